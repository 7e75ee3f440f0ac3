"""Views of the run model: console, status page, Prometheus, OpenTelemetry and trace."""
