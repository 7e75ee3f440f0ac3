"""Tells whether engines that have never served may do so later, or on another host."""

from __future__ import annotations

import re

_OF_THE_HOST = re.compile(
    r"external_urls\) did not become ready .*: it did not answer"
    r"|ECC error|CUDA unknown error|CUDA error: unknown error|busy or unavailable"
    r"|no CUDA GPUs are available|no CUDA-capable device|system not yet initialized"
    r"|CUDA driver initialization failed|Unexpected error from cudaGetDeviceCount"
    r"|address already in use|EADDRINUSE",
    re.IGNORECASE,
)


def may_pass(cause: str) -> bool:
    """`cause` is the pool's, with the end of an engine's log. Any other failure of all starts is
    more likely due to the model or to `rollout.engine_args`."""
    return bool(_OF_THE_HOST.search(cause))
