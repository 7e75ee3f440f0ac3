"""Weights & Biases: one run for each history.

W&B accepts each step only once, so a rewind starts a new run in the same group and copies the valid
history into it. A restart continues the existing run. Runs are offline unless WANDB_MODE is set.
"""

from __future__ import annotations

import hashlib
import os
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from torchtitan_rl_ft.reports.metric_sinks import History, titan_values


class WandbSink:
    """Raises wandb's errors, OSError."""

    def __init__(self, folder: Path, config: Mapping[str, Any]) -> None:
        """`folder` is the run folder. W&B shows `config` on the page of the run."""
        self._folder, self._config = folder, dict(config)
        self._run: Any = None
        self._rewinds = -1

    def begin(self, step: int, rewinds: int, history: History | None) -> None:
        if self._run is not None and rewinds == self._rewinds:
            return
        self.close()
        import wandb

        offline = "WANDB_MODE" not in os.environ
        run_id = f"{self._folder.name}-{_short_hash(self._folder)}"
        name = os.environ.get("WANDB_RUN_NAME", self._folder.name)
        again = f"-{rewinds}" if rewinds else ""
        self._run = wandb.init(
            entity=os.environ.get("WANDB_TEAM"),
            project=os.environ.get("WANDB_PROJECT", "torchtitan"),
            group=os.environ.get("WANDB_RUN_GROUP", self._folder.name),
            name=f"{name}{again}",
            id=os.environ.get("WANDB_RUN_ID", run_id) + again,
            resume=None if offline else "allow",
            mode="offline" if offline else None,
            dir=str(self._folder),
            config=self._config,
            settings=wandb.Settings(
                silent=True,
                console="off",
                disable_git=True,
                disable_code=True,
                x_disable_stats=True,
                x_disable_meta=True,
            ),
        )
        self._rewinds = rewinds
        for line in history() if history is not None else ():
            self.write(line["step"], titan_values(line))

    def write(self, step: int, values: Mapping[str, float]) -> None:
        self._run.log(dict(values), step=step)

    def flush(self) -> None:
        """W&B flushes on its own."""

    def close(self) -> None:
        if self._run is not None:
            run, self._run = self._run, None
            run.finish()


def _short_hash(folder: Path) -> str:
    return hashlib.sha256(str(folder).encode()).hexdigest()[:8]
