"""The keys that a job may set: their names, types, defaults and help."""
