"""The checks that take a `Start`, by subject. `job/preflight/table.py` lists them."""
