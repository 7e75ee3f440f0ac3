"""Lets an engine start ahead of time, and wait just before it takes its GPUs' memory.

It is an ordinary start, so SGLang's children are spawned with their usual environment and preloaded
libraries. At the gate, it has its imports, tokenizers, CUDA contexts and process groups. It has not
yet measured the free memory.

The gate is a socket in a folder. Its owner opens it by creating the file OPEN, and then closing the
socket. If the socket closes without that file, the owner has died, and nobody else knows this
engine, so the engine ends itself.

Like sglang_server.py, this file imports nothing from this package.
"""

from __future__ import annotations

import contextlib
import importlib
import os
import shutil
import signal
import socket
import threading
from pathlib import Path
from typing import Any

if __package__:
    from torchtitan_rl_ft.models.platform.patching import patch
else:  # run by path, by an interpreter that may lack this package
    from patching import patch  # type: ignore[import-not-found]

FOLDER_ENV = "TORCHTITAN_RL_FT_ENGINE_GATE"
"""The folder of the gate, which is the engine's scratch folder. Without it, there is no gate."""

SOCKET, OPEN = "gate", "gate-is-open"

LATE_IMPORTS = (
    "sglang.srt.managers.tp_worker",
    "sglang.srt.model_executor.model_runner",
    "sglang.srt.models.registry",
)
"""What a scheduler would import only when it loads the model."""


def end_with_owner() -> None:
    """End this engine as soon as the owner of a closed gate dies. Call it in the server."""
    if FOLDER_ENV in os.environ:
        threading.Thread(target=wait, kwargs={"arrived": False}, daemon=True).start()


def hold_scheduler() -> None:
    """Make a scheduler wait at the gate. Call it before the scheduler is built."""
    if FOLDER_ENV not in os.environ:
        return
    from sglang.srt.managers.scheduler import Scheduler

    load = Scheduler.init_model_worker

    def wait_and_load(scheduler: Any) -> None:
        for name in LATE_IMPORTS:
            importlib.import_module(name)
        wait(arrived=True)
        load(scheduler)

    patch(Scheduler, "init_model_worker", wait_and_load)


def wait(*, arrived: bool) -> None:
    """Return once the gate is open. `arrived` tells the owner that this engine is warm."""
    folder = Path(os.environ[FOLDER_ENV])
    with socket.socket(socket.AF_UNIX) as gate, contextlib.suppress(OSError):
        gate.connect(str(folder / SOCKET))
        if arrived:
            gate.sendall(b"1")
        gate.recv(1)
    if not (folder / OPEN).exists():
        shutil.rmtree(folder, ignore_errors=True)
        os.killpg(0, signal.SIGKILL)  # an engine has a Unix session of its own
