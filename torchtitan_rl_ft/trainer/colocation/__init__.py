"""A trainer rank that shares its device with engines."""
