"""The released import path of `compat/holders/directory.py`."""

import sys

from torchtitan_rl_ft.compat.holders.directory import HolderDirectory

__all__ = ["HolderDirectory"]

sys.modules[__name__] = sys.modules["torchtitan_rl_ft.compat.holders.directory"]
