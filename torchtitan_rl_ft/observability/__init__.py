"""Released import paths. The code is in `events/` and `reports/`."""
