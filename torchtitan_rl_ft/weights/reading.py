"""A thread pool for reading weights from file systems that may hang.

A read that hangs keeps its thread forever. It must not be one of the event loop's few default
threads, which serving also needs to stop engines.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from torchtitan_rl_ft.base.storage.pause import patiently

READERS = 8
"""If all of them hang, every further read runs into its caller's timeout."""

_readers = ThreadPoolExecutor(READERS, thread_name_prefix="weights")


async def read_in_thread[**P, T](work: Callable[P, T], *args: P.args, **kwargs: P.kwargs) -> T:
    """Like `asyncio.to_thread`. A read continues after its caller's timeout."""
    where = next((arg for arg in args if isinstance(arg, Path)), "the weights")
    loop = asyncio.get_running_loop()
    return await loop.run_in_executor(_readers, patiently, where, lambda: work(*args, **kwargs))
