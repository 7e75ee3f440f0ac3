"""The trainers' fork server (`recovery.fork_server`): imports their libraries once for a job.

The supervisor starts trainer roles as forks of it. A role with one rank becomes that rank, and a
larger group forks its ranks in turn. The server is not a role: nothing waits for it to recover.
On Ray, each place has its own server.

Imports are most of a small trainer's start. With a tiny model, a forked replacement committed its
first step 0.6 s after the kill, and a new process after 9 s
(`python -m benchmarks.trainer_recovery`).
"""

from __future__ import annotations

import contextlib
import os
import socket
import sys
from collections.abc import Callable, Mapping
from pathlib import Path

from torchtitan_rl_ft.base.events import types as ev
from torchtitan_rl_ft.base.events.log import EventSink
from torchtitan_rl_ft.base.host.forking import server
from torchtitan_rl_ft.base.host.forking.client import ForkServer
from torchtitan_rl_ft.base.run_folder import RUN_ENV
from torchtitan_rl_ft.config.derived.model_folder import model_folder
from torchtitan_rl_ft.config.errors import ConfigError
from torchtitan_rl_ft.config.resolve import Resolved
from torchtitan_rl_ft.config.schema.keys import load_schema
from torchtitan_rl_ft.models.families.wrapped import WRAPPED
from torchtitan_rl_ft.models.hf_config import ModelConfigError, read_hf_config
from torchtitan_rl_ft.supervisor import library_env
from torchtitan_rl_ft.supervisor.launchers.selection import FORK_SERVER

LATE_IMPORTS = (
    "torchtitan_rl_ft.cli.dispatch",
    "torchtitan_rl_ft.job.roles.trainer",
    "torchtitan_rl_ft.config_registry",
    "torchtitan_rl_ft.trainer.process.inprocess",
)
"""What a trainer imports apart from `entry.import_libraries`, up to its first step."""

FORK_SAFE_IMPORTS = {
    "PYTORCH_NVML_BASED_CUDA_CHECK": "1",  # look for GPUs without initializing the driver
    "JE_ARROW_MALLOC_CONF": "background_thread:false",  # pyarrow's allocator starts a thread
}
"""Set during the imports only."""


def client(
    env: Mapping[str, str],
    next_log: Callable[[], Path],
    events: EventSink,
    inherited: server.OwnServer | None = None,
) -> ForkServer:
    """Return the handle that starts a server for trainers with `env`. Its problems become warnings,
    since trainers can start without it."""

    def warn(problem: str) -> None:
        with contextlib.suppress(OSError):  # a full disk
            ev.emit(events, ev.Warn, cause=f"the trainers' fork server {problem}")

    return ForkServer(FORK_SERVER, library_env.supervised(env), next_log, warn, inherited)


def preload() -> None:
    """Import the trainers' libraries in the server, without starting a thread or initializing CUDA,
    which a fork would not survive."""
    from torchtitan_rl_ft.trainer import entry

    given = {key: os.environ[key] for key in FORK_SAFE_IMPORTS if key in os.environ}
    os.environ.update(FORK_SAFE_IMPORTS)
    entry.import_libraries(*LATE_IMPORTS, *_model_imports())
    load_schema()  # cached; it searches all installed packages for sections
    for key in FORK_SAFE_IMPORTS:
        del os.environ[key]
    os.environ.update(given)


def _model_imports() -> tuple[str, ...]:
    """Name the modules of transformers that a wrapped family needs. The family's own module is left
    out, because its optional kernels may initialize CUDA."""
    with contextlib.suppress(
        KeyError, ConfigError, ModelConfigError, OSError
    ):  # trainers report it
        model = model_folder(Resolved.read(Path(os.environ[RUN_ENV])))
        if read_hf_config(model)["model_type"] in WRAPPED:
            return ("transformers.modeling_utils", "transformers.modeling_layers")
    return ()


if __name__ == "__main__":
    control = socket.socket(fileno=int(sys.argv[1]))
    server.run(control, preload, library_env.read_at_import)
