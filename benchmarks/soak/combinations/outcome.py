"""Judges a job of the plan that has run to its end."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from pathlib import Path

from benchmarks.common.live.driver import Job
from benchmarks.soak.combinations.plan import STEPS, STRUCK_AFTER, Combination

from sample_digests import sample_digests
from strength import degraded
from torchtitan_rl_ft.events.log import Event, Kind
from torchtitan_rl_ft.events.processes import role_of
from torchtitan_rl_ft.export.checkpoint import export_checkpoint
from torchtitan_rl_ft.export.writer import ExportError
from weight_distance import load_weights, share_of_update

SUMMATION_ORDER = 1e-4
"""The share of the update by which twins may differ if other groups trained a step."""

MERGE_ROUNDING = 1e-5
"""Trainer and export may round the merge of an adapter differently."""


def problems(job: Job, combination: Combination, model: Path) -> dict[str, list[str]]:
    """By their keys in verdicts.OF_COMBINATIONS."""
    events = job.events()
    return {
        "degraded": degraded(events),
        "spread": list(spread(events)),
        "skipped": list(skipped(events, combination)),
        "export": list(_export(job, model, MERGE_ROUNDING * combination.has("LoRA"))),
    }


def injected(events: list[Event]) -> list[Event]:
    return [e for e in events if e.kind is Kind.CHAOS and e.phase == "inject"]


def deadlocks(events: list[Event]) -> list[str]:
    """Those from which the job's own guard has freed it."""
    return [e.cause for e in events if e.cause and e.cause.startswith("deadlock:")]


def spread(events: list[Event]) -> Iterator[str]:
    """The processes that failed although nothing killed them."""
    kills = Counter(e.data["subject"] for e in injected(events) if e.data["fault"] == "kill")
    for event in events:
        if event.kind is Kind.EXIT and event.phase == "fault":
            kills[name := event.data["subject"]] -= 1
            if kills[name] < 0:
                yield f"{name} failed: {event.cause}"
    starts = Counter(
        e.data["subject"] for e in events if e.kind is Kind.SPAWN and e.phase != "adopted"
    )
    lent = {e.data["subject"] for e in events if e.kind is Kind.LEND}
    for name, count in starts.items():  # an engine that dies with serving has no exit event
        if role_of(name) == "engine" and count > 1 and name not in {*kills, *lent}:
            yield f"{name} was started {count} times"


def skipped(events: list[Event], combination: Combination) -> Iterator[str]:
    """What the plan asked for, and the job has not done."""
    for line in sorted(set(combination.faults) - {e.cause for e in injected(events)}):
        yield f"not injected: {line}"
    kinds = {e.kind for e in events}
    for level, kind in (("spares", Kind.PROMOTE), ("borrowed engine", Kind.LEND)):
        if combination.has(level) and kind not in kinds:
            yield f"no {kind} event"
    if combination.has("evaluation"):
        due = {STEPS, *(range(0, STEPS, STRUCK_AFTER) if combination.has("sync") else ())}
        for step in sorted(due - {e.step for e in events if e.kind is Kind.EVAL}):
            yield f"step {step} was not evaluated"


def _export(job: Job, model: Path, limit: float) -> Iterator[str]:
    saved = job.folder.path.parent / "from_checkpoint"
    if not job.folder.export.is_dir():
        yield "the job exported nothing"
        return
    try:
        export_checkpoint(job.folder.path, saved, step=STEPS)
        share = share_of_update(*map(load_weights, (model, saved, job.folder.export)))
    except ExportError as e:
        yield str(e)
    except ZeroDivisionError:
        yield "training changed no weight"
    else:
        if not share <= limit:
            yield f"export and last checkpoint differ by {share:.1e} of the update"


def against_twin(job: Job, twin: Job, model: Path, groups: int) -> tuple[float, list[str]]:
    """The distance of their weights as a share of the update, and the problems."""
    found = [
        f"step {step} trained on other tokens"
        for step in range(1, STEPS + 1)
        if sample_digests(job.folder.path, step) != sample_digests(twin.folder.path, step)
    ]
    share = share_of_update(*map(load_weights, (model, twin.folder.export, job.folder.export)))
    always_all = all(c.participants == groups for j in (job, twin) for c in j.audit().history)
    if not share <= (0 if always_all else SUMMATION_ORDER):
        found.append(f"the weights differ by {share:.1e} of the update")
    return share, found
