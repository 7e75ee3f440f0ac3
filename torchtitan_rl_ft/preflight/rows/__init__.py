"""The checks that `preflight/table.py` lists. Each takes a `Start`."""
