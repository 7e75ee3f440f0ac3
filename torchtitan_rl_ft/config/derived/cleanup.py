"""The part of `rollout.cleanup_timeout` that the user's code gets."""

from __future__ import annotations


def user_cleanup_s(cleanup_timeout_s: float) -> float:
    """The time for its `finally`, `with` and `close`. A job that stops needs the rest itself."""
    return cleanup_timeout_s * 2 / 3
