"""Where a user's state and caches are. They follow `HOME` and the XDG variables.

The session's reaper and an environment's interpreter import this module without libraries, and
call nothing in it.
"""

from __future__ import annotations

from pathlib import Path

PACKAGE = "torchtitan_rl_ft"


def state_home() -> Path:
    """The folder for state that is private to this user. Other hosts may share it, so a pid in it
    means nothing without its host."""
    import platformdirs

    return platformdirs.user_state_path(PACKAGE)


def cache_home() -> Path:
    """The folder for this package's caches. It may be unusable, which only makes starts slower."""
    import platformdirs

    return platformdirs.user_cache_path(PACKAGE)
