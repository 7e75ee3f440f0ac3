"""Whether this host has room for more engines."""

from __future__ import annotations

import contextlib
from collections.abc import Collection, Iterable

import psutil

from torchtitan_rl_ft.host.gpus import visible_gpus

MIN_ENGINE_BYTES = 256 << 20
"""Importing torch alone takes this much."""


def memory_problem(more: int, engine_pids: Iterable[int]) -> str | None:
    """Why `more` engines cannot fit in main memory, judged by the running servers."""
    each = MIN_ENGINE_BYTES
    for pid in engine_pids:
        with contextlib.suppress(psutil.Error):
            each = max(each, psutil.Process(pid).memory_info().rss)
    available = psutil.virtual_memory().available
    if more * each <= available:
        return None
    return (
        f"an engine needs at least {each >> 20} MiB of main memory and {available >> 20} MiB are "
        f"available: add at most {available // each}"
    )


def device_problem(wanted: Collection[int], taken: Collection[int]) -> str | None:
    """Why new engines cannot have the GPUs `wanted`."""
    if shared := set(wanted) & set(taken):
        return f"GPU {min(shared)} already has an engine: remove --base-gpu-id from engine_args"
    visible = len(visible_gpus())
    if wanted and visible and max(wanted) >= visible:
        return f"the engines would need {max(wanted) + 1} GPUs and {visible} are visible"
    return None


def trainer_conflict(wanted: Collection[int], allowed: Collection[int] | None) -> str | None:
    """Why engines cannot be on the GPUs `wanted`, if trainers leave them only `allowed`."""
    if allowed is None or not (shared := set(wanted) - set(allowed)):
        return None
    return (
        f"an engine and a replica group would both need GPU {min(shared)}: scale one of them down "
        "first, and wait until it has stopped"
    )
