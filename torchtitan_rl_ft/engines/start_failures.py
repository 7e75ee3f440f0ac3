"""Tells whether engines that have never served may do so later, or on another host. Any other
failure of all starts is more likely due to the model or to `rollout.engine_args`."""

from __future__ import annotations

import re
from collections.abc import Iterable
from pathlib import Path

from torchtitan_rl_ft.host.log_tail import tail

_TAIL_BYTES = 256 * 1024  # other ranks and the server go on logging after the error

_OF_THE_HOST = re.compile(
    # The CUDA runtime
    r"uncorrectable (ECC|NVLink) error|or a hardware error|busy or unavailable"
    r"|unspecified launch failure|system not yet initialized|no CUDA-capable device"
    # torch
    r"|CUDA (error: )?unknown error|CUDA driver initialization failed|no CUDA GPUs are available"
    r"|Unexpected error from cudaGetDeviceCount"
    r"|address already in use|EADDRINUSE"
    # external.py
    r"|external_urls\) did not become ready .*: it did not answer",
    re.IGNORECASE,
)


def may_pass(cause: str) -> bool:
    return bool(_OF_THE_HOST.search(cause))


def may_pass_by(logs: Iterable[Path]) -> bool:
    """Whether an engine's logs have an error that may pass."""
    return any(may_pass(tail(log, _TAIL_BYTES)) for log in logs)
