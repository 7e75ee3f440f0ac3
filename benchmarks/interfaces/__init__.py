"""Times every command and the Python API. `__main__.py` has the method."""
