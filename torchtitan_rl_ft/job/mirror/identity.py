"""Compares a job with the experiment in a manifest or a claim, before anything is downloaded."""

from __future__ import annotations

from pathlib import Path

from torchtitan_rl_ft.base.run_format import from_upgrade
from torchtitan_rl_ft.config.resolve import Resolved
from torchtitan_rl_ft.job import user_code
from torchtitan_rl_ft.job.experiment import Change, Experiment
from torchtitan_rl_ft.task.plugins.sources import Sources


class Identity:
    """A job's experiment, in the form that a mirror can compare."""

    def __init__(self, job: Resolved, inputs: Path | None = None) -> None:
        """A running job passes its `inputs`, because the user may have edited its files since.
        Raises OSError."""
        self._job, self._code = job, Sources(files=user_code.stored(inputs).files)
        for specs in user_code.with_libraries(job).values():
            for spec in specs:
                self._code.add(spec)
        self.experiment = Experiment.starting(job, self._code, after_step=0)

    def changes(self, other: Experiment | None) -> list[Change]:
        """Return all differences from another experiment. There are none if it is unknown, as it
        may be in a claim."""
        if other is None:
            return []
        own = self.experiment
        if other.digests != own.digests:
            own = from_upgrade("mirror:experiment_of")(self._job, self._code)
        return own.by_name().changes(other.by_name(), None)

    def differences(self, other: Experiment | None) -> list[str]:
        """The changes that make it another experiment, for the user."""
        found = self.experiment.deliberate(self.changes(other), other) if other else []
        return sorted({f"{c.key} ({c.code})" if c.code else c.key for c in found})
