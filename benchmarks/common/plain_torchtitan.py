"""Plain TorchTitan on the same model, rows and loss as the RL trainer: the yardstick.

    python benchmarks/common/plain_torchtitan.py RUN_FOLDER STEPS OUT GROUPS SAMPLES LONGEST

TorchTitan's own base trainer, optimizer and clipping, fed with the micro-batches that the RL
trainer makes of the same batches; writes the seconds of each step to OUT as JSON.
"""

from __future__ import annotations

import dataclasses
import json
import sys
import time
from pathlib import Path

from torchtitan_rl_ft.models.platform import torchtitan_cpu

torchtitan_cpu.install()

import numpy as np  # noqa: E402
from torchtitan.components.checkpointer import CheckpointManager  # noqa: E402
from torchtitan.components.dataloader import BaseDataLoader  # noqa: E402
from torchtitan.trainer import Trainer  # noqa: E402

sys.path.insert(0, str(Path(__file__).parents[2] / "tests" / "fakes"))
from run_host import made_up_batch  # noqa: E402
from torchtitan_rl_ft.config.resolve import Resolved  # noqa: E402
from torchtitan_rl_ft.config_registry import base, finished  # noqa: E402
from torchtitan_rl_ft.journal.views import prefix_views  # noqa: E402
from torchtitan_rl_ft.trainer.losses.batching import MicroBatcher  # noqa: E402
from torchtitan_rl_ft.trainer.losses.packed_loss import packed_loss  # noqa: E402
from torchtitan_rl_ft.trainer.rl_trainer import without_needless_fsdp  # noqa: E402

SHAPE = [int(v) for v in sys.argv[4:7]]


class SameRows(BaseDataLoader):
    """The RL trainer's rows of batch 1, 2, ..., one micro-batch a step."""

    @dataclasses.dataclass(kw_only=True, slots=True)
    class Config(BaseDataLoader.Config):
        pass

    def __init__(self, config: Config, *, seq_len: int, local_batch_size: int, **kwargs) -> None:
        self._batcher = MicroBatcher(full_samples=local_batch_size, seq_len=seq_len, fill=False)

    def __iter__(self):
        groups, samples, longest = SHAPE
        step = 0
        while True:
            step += 1
            batch = made_up_batch(step, 0, list(range(groups)), samples, longest)
            (view,) = prefix_views(batch, np.arange(batch.n_samples), 1)
            (row,) = self._batcher.split(batch, [view], 0)
            yield {"input": row.input_BS, "row": row}, row.labels_BAC

    def state_dict(self) -> dict:
        return {}

    def load_state_dict(self, state_dict: dict) -> None:
        pass


class TimedTrainer(Trainer):
    @dataclasses.dataclass(kw_only=True, slots=True)
    class Config(Trainer.Config):
        pass

    def forward_backward_step(self, *, input_dict, labels, global_valid_tokens):
        with self.train_context():
            loss = packed_loss(self.model_parts[0], self.loss_fn, input_dict["row"], labels)
            loss.backward()
        return loss

    def train_step(self, data_iterator) -> None:
        begin = time.perf_counter()
        super().train_step(data_iterator)
        SECONDS.append(time.perf_counter() - begin)


SECONDS: list[float] = []


def main() -> None:
    ours = without_needless_fsdp(finished(base(), Resolved.read(sys.argv[1])))
    shared = {f.name for f in dataclasses.fields(TimedTrainer.Config)}
    values = {n: getattr(ours, n) for n in shared if n not in ("dataloader", "checkpoint")}
    values["training"] = dataclasses.replace(values["training"], steps=int(sys.argv[2]))
    config = TimedTrainer.Config(
        **values, dataloader=SameRows.Config(), checkpoint=CheckpointManager.Config(enable=False)
    )
    trainer = config.build()
    trainer.train()
    Path(sys.argv[3]).write_text(json.dumps(SECONDS))


if __name__ == "__main__":
    main()
