"""The command line and environment of a weight server."""

from __future__ import annotations

import os
import sys
from pathlib import Path

import msgspec

from torchtitan_rl_ft.config.sections.weights import WeightsSection
from torchtitan_rl_ft.host import process
from torchtitan_rl_ft.run_folder import TOKEN_ENV, ProcessId

_NOT_INHERITED = ("UCX_", "NIXL_", "CUDA_", "NCCL_", "TORCH_", "PYTORCH_", "LD_PRELOAD")
"""Only `[weights]` configures UCX, and a weight server uses no accelerator."""


class ServerSettings(msgspec.Struct, frozen=True):
    name: str
    """Identifies the node."""

    port: int
    folder: str
    """In a memory file system. It outlives the process, and the next one takes it over."""

    model: str
    """The folder with the config and tokenizer files."""

    owner: ProcessId
    """Once this process and the server are dead, anybody may remove `folder`."""

    weights: WeightsSection

    @property
    def url(self) -> str:
        return f"http://{self.weights.host}:{self.port}"

    @property
    def command(self) -> list[str]:
        module = "torchtitan_rl_ft.weights.server"
        return [sys.executable, "-m", module, msgspec.json.encode(self).decode()]


def environment(secret: str) -> dict[str, str]:
    inherited = {k: v for k, v in os.environ.items() if not k.startswith(_NOT_INHERITED)}
    return {**inherited, "CUDA_VISIBLE_DEVICES": "", TOKEN_ENV: secret}


def start(settings: ServerSettings, secret: str, log: Path) -> process.Child:
    """Start a server that dies with this process. Call it from the main thread. Raises OSError."""
    return process.spawn(settings.command, log=log, env=environment(secret))
