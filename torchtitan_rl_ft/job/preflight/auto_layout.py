"""The inputs of the planner for `job.layout = "auto"`: the model, the rules and a kept session."""

from __future__ import annotations

import contextlib
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, Self

from torchtitan_rl_ft.base.exit_codes import like
from torchtitan_rl_ft.base.session_folder import SessionUnreadable
from torchtitan_rl_ft.config.derived.experts import check_experts
from torchtitan_rl_ft.config.derived.lora import job_lora
from torchtitan_rl_ft.config.derived.model_folder import model_errors, preview_folder
from torchtitan_rl_ft.config.errors import ConfigError
from torchtitan_rl_ft.config.planning.job_plan import Host, Nodes
from torchtitan_rl_ft.config.planning.layout.choices import (
    OFFLOAD,
    assign,
    default_layout,
    earlier_job,
    fixed_by_session,
    is_open,
    recorded_layout,
    widened,
)
from torchtitan_rl_ft.config.planning.layout.remedies import no_layout
from torchtitan_rl_ft.config.planning.layout.search import Search
from torchtitan_rl_ft.config.planning.layout.summary import machine, summary
from torchtitan_rl_ft.config.planning.memory_changes import must_offload
from torchtitan_rl_ft.config.resolve import Resolved
from torchtitan_rl_ft.job.preflight import key_rules
from torchtitan_rl_ft.job.session import Session
from torchtitan_rl_ft.models.architecture import Architecture
from torchtitan_rl_ft.models.families import read_architecture
from torchtitan_rl_ft.models.files import carried_parameters
from torchtitan_rl_ft.models.hf_config import ModelConfigError
from torchtitan_rl_ft.models.size import ModelSize
from torchtitan_rl_ft.models.tower_size import TowerSize, read_tower


@dataclass(frozen=True)
class Chosen:
    """The planner's answer: the job with its layout, unless none `fits`."""

    job: Resolved
    text: str
    """One line about the layout, or about why there is none."""

    fits: bool = True
    keeps_engines: bool = False


@dataclass(frozen=True)
class Planner:
    """Chooses a job's numbers of engines and ranks, from its model's dimensions and the hosts.

    The search itself is in `config/planning/layout/`, which cannot import the rules or read a
    session. This class supplies both. `model` is None if the dimensions are unknown.
    """

    model: Architecture | None
    carried: int = 0
    tower: TowerSize | None = None
    image_bytes: int | None = None

    @classmethod
    def of(cls, job: Resolved, *, quick: bool = False) -> Self:
        """Read the model's dimensions, without its weights. If `quick`, do without a model that
        cannot be fetched, or that only TorchTitan knows. Raises ConfigError."""
        unknown = (ModelConfigError, ConfigError) if quick else (ModelConfigError,)
        with tempfile.TemporaryDirectory() as scratch, contextlib.suppress(*unknown):
            folder = preview_folder(job, Path(scratch))
            return cls(read_architecture(folder), carried_parameters(folder), read_tower(folder))
        if quick or job.sections.model.flavor in ("tiny", "hf"):
            return cls(None)
        from torchtitan_rl_ft.job.preflight.deep_checks import flavor_architecture  # imports torch

        return cls(flavor_architecture(job))

    def search(self, job: Resolved, hosts: Sequence[Host]) -> Search:
        """Set up the search for a job's layout on these hosts. A run that has had to offload keeps
        doing so."""
        first, earlier = default_layout(job), earlier_job(job)
        search = Search(first, hosts, self._size, self._problems, _is_valid, earlier=earlier)
        if is_open(first, OFFLOAD) and must_offload(job.run_folder).read():
            return replace(search, fixed={OFFLOAD: True})
        return search

    def on_host(self, job: Resolved, host: Host, session: Mapping[str, Any] | None) -> Chosen:
        """Plan around the engines of a kept `session`, given its keys, or else afresh."""
        search = self.search(job, [host])
        return (session and _around(search, session, {})) or _afresh(search)

    def on_cluster(self, job: Resolved, hosts: Sequence[Host], kept: Nodes) -> Chosen:
        """If the nodes have no room around `kept` engines, the run's last layout stays, and starts
        with the roles that have room."""
        if not job.sections.job.use_gpus:
            return Chosen(job, summary(job, "the CPU"))
        search = self.search(job, hosts)
        session = kept_keys(job) if kept else None
        if session is None:
            return _afresh(search)
        # If the run needs other engines, the session refuses it, and says how to end them.
        last = assign(widened(recorded_layout(job)), search.fixed)
        return _around(search, session, kept) or Chosen(last, summary(last, "the kept session"))

    def _size(self, job: Resolved) -> ModelSize | None:
        """Return the model's size in one layout, with the job's adapter and images."""
        if self.model is None:
            return None
        with model_errors(job):
            lora = job_lora(job, self.model.tensor_shapes())
        size = ModelSize.of(self.model, self.tower, carried=self.carried)
        return replace(size, adapter=lora.parameters if lora else 0, image_bytes=self.image_bytes)

    def _problems(self, job: Resolved) -> Iterator[str]:
        """Yield why a job cannot have the layout that the search has given it."""
        for finding in key_rules.layout_problems(job):
            yield finding.text
        try:
            if self.model is not None:
                check_experts(job, self.model.experts, self.model.hidden_dim)
        except ModelConfigError as e:
            yield like(e, str(e))


def _is_valid(job: Resolved) -> bool:
    return not key_rules.problems(job)


def _afresh(search: Search) -> Chosen:
    """Choose the best layout, or else the nearest one, without regard to a kept session."""
    job = search.best() or search.nearest()
    if job is None:
        return Chosen(search.job, no_layout(search), fits=False)
    return Chosen(job, summary(job, machine(search)))


def _around(search: Search, session: Mapping[str, Any], kept: Nodes) -> Chosen | None:
    """Choose the best layout that keeps a session's engines. Returns None if there is none."""
    fixed = fixed_by_session(search.job, session)
    if fixed | dict(search.fixed) != fixed:  # the run needs other engines
        return None
    search = replace(search, fixed=fixed, kept=kept)
    job = search.best()
    if job is None:
        return None
    where = f"{machine(search)}, with the kept session's engines"
    return Chosen(job, summary(job, where), keeps_engines=True)


def kept_keys(job: Resolved) -> Mapping[str, Any] | None:
    """Return the keys that the job's recorded session cannot change, or None without one."""
    with contextlib.suppress(SessionUnreadable):  # the check of the session reports it
        record = Session(job).folder.read()
        return record.frozen if record else None
    return None
