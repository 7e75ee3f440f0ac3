"""Warns if a checkpoint cannot be written or uploaded in the time that the job has for that."""

from __future__ import annotations

from collections.abc import Iterator

from torchtitan_rl_ft.config.derived.mirror import mirror_of
from torchtitan_rl_ft.config.planning.save_time import (
    UPLOAD_BYTES_PER_S,
    WRITE_BYTES_PER_S,
    SaveTime,
    save_interval,
    save_time,
)
from torchtitan_rl_ft.config.planning.text import amount
from torchtitan_rl_ft.config.resolve import Resolved
from torchtitan_rl_ft.job.preflight.findings import Finding, fact, warning
from torchtitan_rl_ft.job.preflight.start import Start

NOTICE, LIMIT = "recovery.exit_notice_s", "recovery.mirror_timeout_s"
ON_SIGNAL, BY_TIME = "recovery.exit_signal_handler", "recovery.checkpoint_interval_in_mins"

SHORT_S = 60.0
"""A shorter save or upload is not compared with the interval. The estimate of a small job's step
leaves out most of its time."""


def findings(start: Start) -> Iterator[Finding]:
    """Compare the estimated times of a save and an upload with the job's interval and limits.

    The rates are assumed, so nothing is refused, and each message states them.
    """
    job, model, plan = start.job, start.size, start.placed()
    if model is None:
        return
    time = save_time(job, plan, model)
    if time is None:
        return
    interval = save_interval(job, plan, model)
    if interval:
        yield from map(warning, _beyond_interval(job, time, *interval))
    if mirror_of(job) and job.is_set(LIMIT) and time.last_upload_s > job.get(LIMIT):
        nbytes = time.checkpoint_bytes + time.export_bytes
        yield warning(
            f"the last upload, of {amount(nbytes)}, takes {_uploading(time.last_upload_s)}, but "
            f"{job.where(LIMIT)} ends it earlier: raise that limit, or remove it so that the job "
            "waits while the upload advances"
        )
    if job.get(ON_SIGNAL):
        yield from _after_signal(job, time, tell=not start.is_real)


def _beyond_interval(job: Resolved, time: SaveTime, interval_s: float, key: str) -> Iterator[str]:
    """Yield a warning if a save or its upload would not end before the next save, which `key`
    times."""
    checkpoint = f"a checkpoint of {amount(time.checkpoint_bytes)}"
    every = f"{job.where(key)} saves about every {_duration(interval_s)}"
    if time.write_s > max(interval_s, SHORT_S):
        yield (
            f"writing {checkpoint} takes {_writing(time)}, but {every}, so training would wait "
            "for its saves: raise that interval, unless your storage is faster"
        )
    if mirror_of(job) and time.upload_s > max(interval_s, time.write_s, SHORT_S):
        yield (
            f"uploading {checkpoint} takes {_uploading(time.upload_s)}, but {every}, so the "
            "mirror would skip checkpoints: raise that interval, unless your store is faster"
        )


def _after_signal(job: Resolved, time: SaveTime, *, tell: bool) -> Iterator[Finding]:
    """Warn if the save after SIGTERM would outlast the scheduler's notice. With `tell`, state the
    time even if no notice is set."""
    needs = f"after SIGTERM, writing a checkpoint of {amount(time.checkpoint_bytes)} takes "
    needs += _writing(time)
    needed_s = time.write_s
    if mirror_of(job):
        needs += f", and uploading it {_uploading(time.upload_s)}"
        needed_s += time.upload_s
    notice_s = job.get(NOTICE)
    if notice_s is None:
        if tell and needed_s > SHORT_S:
            yield fact(f"{needs}; set {NOTICE} to compare that with your scheduler's notice")
    elif needed_s > notice_s:
        loss = "the next start would repeat the steps since the checkpoint before"
        if time.write_s <= notice_s:
            loss = "a host that is lost with its disk would lose the steps since the upload before"
        yield warning(
            f"{needs}, but {job.where(NOTICE)} allows less, so {loss}: ask your scheduler for a "
            f"longer notice, or limit the loss with a lower {BY_TIME}"
        )


def _writing(time: SaveTime) -> str:
    nodes = f" from each of {time.nodes} nodes" if time.nodes > 1 else ""
    return f"roughly {_duration(time.write_s)} at {WRITE_BYTES_PER_S / 1e9:g} GB/s{nodes}"


def _uploading(seconds: float) -> str:
    return f"roughly {_duration(seconds)} at {UPLOAD_BYTES_PER_S / 1e9:g} GB/s"


def _duration(seconds: float) -> str:
    return f"{seconds:.0f} s" if seconds < 1000 else f"{seconds / 60:.0f} minutes"
