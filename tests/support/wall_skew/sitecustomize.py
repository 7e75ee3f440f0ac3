"""Shifts the wall clock of every Python process by $WALL_SKEW_S. Native code keeps the true time.

Linux has no namespace for this clock, and Debian 12's libfaketime breaks Python's `time.sleep`.
"""

import functools
import os
import time

if skew_s := int(os.environ.get("WALL_SKEW_S", 0)):
    true_ns = time.time_ns
    # Like the originals, a partial does not become a method when a class stores it.
    time.time_ns = functools.partial(lambda: true_ns() + skew_s * 10**9)
    time.time = functools.partial(lambda: true_ns() / 1e9 + skew_s)
