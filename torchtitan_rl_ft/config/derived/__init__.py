"""Facts derived from a configuration: engine groups, devices, the model folder, the serving
session, and how the job starts."""
