"""Keys that are set but have no effect, given the job's other keys."""

from __future__ import annotations

from collections.abc import Iterator

from torchtitan_rl_ft.config.markers import Needs, OnlyDefault, Refused, Unused
from torchtitan_rl_ft.config.registry import base_default
from torchtitan_rl_ft.config.schema.keys import load_schema
from torchtitan_rl_ft.preflight.rules.job import CheckedJob


def problems(job: CheckedJob) -> Iterator[str]:
    for key, needed in load_schema().markers(Needs):
        if job.resolved.get(key.path) and not job.resolved.get(needed.path):
            yield _message(job, key.path, needed.path)
    yield from _messages(job, Refused, changed=True)
    for key, marker in load_schema().markers(OnlyDefault):
        if job.resolved.is_set(key.path) and job.resolved.get(key.path) != base_default(key):
            yield f"remove {job.resolved.where(key.path)}: {marker.reason}"


def warnings(job: CheckedJob) -> Iterator[str]:
    yield from _messages(job, Refused, changed=False)
    yield from _messages(job, Unused, changed=True)


def _messages(job: CheckedJob, kind: type[Refused | Unused], *, changed: bool) -> Iterator[str]:
    """Report the keys that the user set. `changed` selects those that differ from their default."""
    resolved = job.resolved
    for key, marker in load_schema().markers(kind):
        differs = resolved.get(key.path) != key.default
        if resolved.given(key.path) and differs == changed and marker.condition.holds(resolved):
            yield _message(job, key.path, marker.condition.cause)


def _message(job: CheckedJob, path: str, cause: str) -> str:
    return f"{job.resolved.where(path)} has no effect with {job.resolved.where(cause)}"
