"""RL post-training on TorchTitan that does not stop when machines do."""

import os

__version__ = "0.3.0"

if "TORCHTITAN_RL_FT_STORAGE_BOARD" in os.environ:  # in every process that a supervisor starts
    from torchtitan_rl_ft.storage import output

    output.protect()
