"""Environments: what answers the model between the turns of an episode (docs/environments.md).

Every module but `pool.py` runs in worker processes, possibly of another interpreter, and imports
only the standard library and the library that it adapts.
"""
