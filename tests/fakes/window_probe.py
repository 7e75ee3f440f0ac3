"""The part of trainer_probe.py for semi-sync.

RUN/window-<replica>.<rank>.jsonl gets each inner step's samples before it is done, and what the
model holds after a refusal and after a restore. While RUN/hold-<replica> names an inner step
(from 0), the group stops before it in any window, and says so by RUN/held-<replica>. With
"exchange", it stops after it has started a sum of pseudo-gradients.
"""

from __future__ import annotations

import time
import weakref
from collections.abc import Callable

from torchtitan_rl_ft.trainer.learner import Learner
from torchtitan_rl_ft.trainer.rl_trainer import RLFaultTolerantTrainer
from torchtitan_rl_ft.trainer.semi_sync.windows import WindowAttempt


def install(
    held: Callable[[RLFaultTolerantTrainer], dict],
    append: Callable[[RLFaultTolerantTrainer, str, dict], None],
) -> None:
    train, restore = RLFaultTolerantTrainer.train, Learner.restore
    run, inner_step = WindowAttempt.run, WindowAttempt._inner_step
    start_sum = WindowAttempt._start_sum
    trainers: list[weakref.ref] = []  # of this process now; a restart in process lets it go

    def probed_train(self):
        trainers[:] = [weakref.ref(self)]
        return train(self)

    def probed_restore(self, *args, **kwargs):
        restore(self, *args, **kwargs)
        append(self.model, "window", {"kind": "restored", **held(self.model)})

    def probed_run(self, work):
        result = run(self, work)
        if not result.committed:
            append(trainers[0](), "window", {"kind": "refused", **held(trainers[0]())})
        return result

    def probed_inner_step(self, batch, samples):
        trainer, inner = trainers[0](), self._window.totals.inner_steps
        line = {"kind": "inner", "step": trainer.train_state.step + 1, "inner": inner}
        append(trainer, "window", {**line, "samples": samples.tolist()})
        wait_while_held(trainer, inner)
        return inner_step(self, batch, samples)

    def probed_start_sum(self, work, flat):
        pending = start_sum(self, work, flat)
        wait_while_held(trainers[0](), "exchange")
        return pending

    WindowAttempt._start_sum = probed_start_sum
    RLFaultTolerantTrainer.train, Learner.restore = probed_train, probed_restore
    WindowAttempt.run, WindowAttempt._inner_step = probed_run, probed_inner_step


def wait_while_held(trainer: RLFaultTolerantTrainer, inner: int | str) -> None:
    folder, group = trainer.run_folder.path, trainer.ft_manager.replica_id
    hold = folder / f"hold-{group}"
    while hold.exists() and hold.read_text() == str(inner):
        (folder / f"held-{group}").touch()
        time.sleep(0.02)
