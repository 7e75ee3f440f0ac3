"""Adapters that exist only for programs and files of earlier releases.

CONTRIBUTING.md names each release's commit. `pyproject.toml` lists the few modules that may import
this package. Adapters of a few lines are not here: they stay beside the format or the name that
they adapt. This package holds the following ones:

    adapter              for                                                       needed by
    stored_adapters.py   programs that read the run folder's `adapters/`           41bc0ae
    released_logs.py     event logs that state some fields only in a sentence      5b6c6ea
    released_recipes.py  runs and command lines of the two math recipes            all
"""
