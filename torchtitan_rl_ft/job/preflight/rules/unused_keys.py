"""Keys that are set but have no effect, given the job's other keys.

Each key's marker (config/markers.py) says when it has none, and how much that matters.
"""

from __future__ import annotations

from collections.abc import Iterator

from torchtitan_rl_ft.config.markers import Needs, OnlyDefault, Refused, Tunes, Unused
from torchtitan_rl_ft.config.registry import base_default
from torchtitan_rl_ft.config.schema.keys import load_schema
from torchtitan_rl_ft.job.preflight.findings import Finding, mistake, refusal, warning
from torchtitan_rl_ft.job.preflight.rules.job import CheckedJob


def problems(job: CheckedJob) -> Iterator[Finding]:
    """Refuse the keys whose markers forbid a value without effect."""
    for key, needed in load_schema().markers(Needs):
        if job.resolved.get(key.path) and not job.resolved.get(needed.path):
            yield refusal(_message(job, key.path, needed.path))
    for path, marker in _idle(job, Refused, changed=True):
        yield refusal(_message(job, path, marker.condition.cause))
    for key, marker in load_schema().markers(OnlyDefault):
        if job.resolved.is_set(key.path) and job.resolved.get(key.path) != base_default(key):
            yield refusal(f"remove {job.resolved.where(key.path)}: {marker.reason}")


def mistakes(job: CheckedJob) -> Iterator[Finding]:
    """Find a key that tunes a feature which the user has forgotten to turn on."""
    for path, marker in _idle(job, Tunes, changed=True):
        if _is_forgotten(job, marker):
            cause = marker.condition.cause
            yield mistake(f"{_message(job, path, cause)}: set {cause}, or remove it", (path, cause))


def warnings(job: CheckedJob) -> Iterator[Finding]:
    """Warn of the other keys without effect, such as those of a feature that the user has turned
    off."""
    for path, marker in (*_idle(job, Refused, changed=False), *_idle(job, Unused, changed=True)):
        if not _is_forgotten(job, marker):
            yield warning(_message(job, path, marker.condition.cause))


def _is_forgotten(job: CheckedJob, marker: Refused | Unused) -> bool:
    """Whether the key tunes a feature that is off only by default."""
    return isinstance(marker, Tunes) and not job.resolved.given(marker.condition.cause)


def _idle(
    job: CheckedJob, kind: type[Refused | Unused], *, changed: bool
) -> Iterator[tuple[str, Refused | Unused]]:
    """The user's keys without effect. `changed` selects those that differ from their default."""
    resolved = job.resolved
    for key, marker in load_schema().markers(kind):
        differs = resolved.get(key.path) != key.default
        if resolved.given(key.path) and differs == changed and marker.condition.holds(resolved):
            yield key.path, marker


def _message(job: CheckedJob, path: str, cause: str) -> str:
    return f"{job.resolved.where(path)} has no effect with {job.resolved.where(cause)}"
