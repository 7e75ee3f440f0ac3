"""torchft's NCCL group, set up so that the loss of a peer does not end this process.

When NCCL reports an error, torch ends the process in two ways. The watchdog of the failed group
rethrows it, in the error handling mode that TorchTitan selects. The watchdog also sets a flag for
the whole process, and the monitor of the default group aborts eight minutes after it sees that.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Generator
from typing import Any, override

import torch
import torchft
from torch._C._distributed_c10d import ErrorType

GROUP_ENVIRONMENT = {
    # Clean up only. The groups inside a replica group keep TorchTitan's mode.
    "TORCH_NCCL_ASYNC_ERROR_HANDLING": "2",
    # After an error the watchdog sleeps four times this long, and keeps the group's memory.
    "TORCH_NCCL_WAIT_TIMEOUT_DUMP_MILSEC": "250",
}
"""torch reads these when it constructs a group."""


def disable_monitor() -> None:
    """Call this before `init_process_group`. The phase limits detect a hung rank instead."""
    os.environ.setdefault("TORCH_NCCL_ENABLE_MONITORING", "0")


@contextlib.contextmanager
def survivable_errors() -> Generator[None]:
    """Wraps the construction of a group between replica groups."""
    before = {name: os.environ.get(name) for name in GROUP_ENVIRONMENT}
    os.environ.update(GROUP_ENVIRONMENT)
    try:
        yield
    finally:
        for name, value in before.items():
            if value is None:
                del os.environ[name]
            else:
                os.environ[name] = value


class ProcessGroupNCCL(torchft.ProcessGroupNCCL):
    @override
    def _wrap_work(self, work: Any, opts: object) -> Any:
        """torchft's wrapper hides `is_completed`. `InterruptibleGroup` applies the timeout."""
        return work

    @override
    def errored(self) -> Exception | None:
        """An aborted collective completes like any other, with garbage. torchft knows only of its
        own aborts, so ask torch about the watchdog's too."""
        group = self._pg
        if group is None or self._errored is not None:
            return self._errored
        error = group._get_backend(torch.device("cuda")).get_error()
        return None if error == ErrorType.SUCCESS else RuntimeError(f"NCCL failed: {error.name}")
