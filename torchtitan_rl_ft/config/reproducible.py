"""Says whether a job is *reproducible*: it ends with the same weights whatever faults it meets.

One key, `debug.deterministic`, asks for that. These parts act on it:

    sections/                            all replica groups train each step; updates abort requests
    planning/engine_options.py           the engines' options
    job/preflight/checks/settling.py       a resume keeps the layout
    job/preflight/rules/reproducible.py  refuses the settings that rule it out
    serving/sampling/sampler.py          on GPUs, an interrupted sample starts over
    trainer/memory/savings.py            a lack of memory changes no pass
"""

from __future__ import annotations

from typing import Any

from torchtitan_rl_ft.config.markers import Automatic, Condition, JobValues

KEY = "debug.deterministic"


def is_reproducible(job: JobValues) -> bool:
    """In other modes, timing shapes the batches. The key then affects only the trainers' kernels,
    which only a job that trains on dumps or continues a run may ask for."""
    in_sync = job.get("rl.mode") == "sync" and not job.get("fault_tolerance.semi_sync_method")
    return job.get(KEY) and in_sync


def if_reproducible(value: Any) -> Automatic:
    """Return the marker of a key that needs `value` in a reproducible job. It replaces only the
    default. A rule refuses another value that the user has written, so recipes set no such key."""
    return Automatic(value, Condition(KEY, KEY, is_reproducible))
