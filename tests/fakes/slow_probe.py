"""Slows the work of a trainer rank without stopping it (trainer_probe.py).

While RUN/slow-<work>-<replica>.<rank> exists, each piece of that work takes the seconds in the file
longer.
"""

from __future__ import annotations

import contextlib
import os
import time
from pathlib import Path

from torch.distributed.checkpoint import filesystem

from torchtitan_rl_ft.trainer.rl_trainer import RLFaultTolerantTrainer
from torchtitan_rl_ft.weights import publisher

PIECES = {
    "save": (filesystem, "_write_item"),
    "restore": (filesystem, "narrow_tensor_by_index"),
    "publish": (publisher, "is_finite"),
    "compute": (RLFaultTolerantTrainer, "forward_backward"),
}


def install() -> None:
    rank = f"{os.environ.get('TORCHTITAN_RL_FT_REPLICA_ID')}.{os.environ['RANK']}"
    for work, (owner, name) in PIECES.items():
        path = Path(os.environ["TORCHTITAN_RL_FT_RUN"], f"slow-{work}-{rank}")
        setattr(owner, name, _slowed(getattr(owner, name), path))


def _slowed(call, path: Path):
    def slowed(*args, **kwargs):
        with contextlib.suppress(FileNotFoundError):
            time.sleep(float(path.read_text()))
        return call(*args, **kwargs)

    return slowed
