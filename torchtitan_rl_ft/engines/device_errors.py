"""Tells from an engine's log that its GPU has failed, so that another host may well run it."""

from __future__ import annotations

import re
from collections.abc import Iterable
from pathlib import Path

from torchtitan_rl_ft.host.log_tail import tail

_TAIL_BYTES = 256 * 1024

_DEVICE_ERROR = re.compile(
    # The texts of the CUDA runtime, and then torch's own.
    "uncorrectable (ECC|NVLink) error|or a hardware error|busy or unavailable"
    "|unspecified launch failure|system not yet initialized|no CUDA-capable device"
    "|CUDA (error: )?unknown error|CUDA driver initialization failed|No CUDA GPUs are available"
)


def has_device_error(logs: Iterable[Path]) -> bool:
    return any(_DEVICE_ERROR.search(tail(log, _TAIL_BYTES)) for log in logs)
