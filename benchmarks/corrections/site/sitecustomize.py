"""Runs at the start of every Python process of a job, and makes its trainer wait until rollout is
as far ahead as it may be. Score centering refuses a user's loss, so a plug-in cannot do that."""

import sys
from importlib.machinery import ModuleSpec, PathFinder
from types import ModuleType
from typing import Any

MODULE = "torchtitan_rl_ft.trainer.losses.policy_loss"


def delay(loss: Any) -> None:
    from benchmarks.common.learning.old_samples import wait_for_rollout

    compute = loss.compute

    def late_compute(*arguments: Any) -> Any:
        wait_for_rollout()
        return compute(*arguments)

    loss.compute = late_compute


class Finder:
    @staticmethod
    def find_spec(name: str, path: Any, target: Any = None) -> ModuleSpec | None:
        if name != MODULE:
            return None
        spec: Any = PathFinder.find_spec(name, path)
        execute = spec.loader.exec_module

        def exec_module(module: ModuleType) -> None:
            execute(module)
            delay(module.PolicyLoss)

        spec.loader.exec_module = exec_module
        return spec


sys.meta_path.insert(0, Finder)
