"""Numeric guards: anomaly detection, recomputation and state comparison."""
