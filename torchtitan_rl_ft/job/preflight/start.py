"""The input of every start check: a job, and what earlier checks have learned about it."""

from __future__ import annotations

import contextlib
import functools
import os
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING

import psutil

from torchtitan_rl_ft.base.host.gpus import visible_gpus
from torchtitan_rl_ft.config.errors import ConfigError
from torchtitan_rl_ft.config.planning.job_plan import JobPlan
from torchtitan_rl_ft.config.resolve import Resolved
from torchtitan_rl_ft.job.preflight.rules.job import CheckedJob, Machine
from torchtitan_rl_ft.job.preflight.table import Command
from torchtitan_rl_ft.job.start_warnings import StartWarnings
from torchtitan_rl_ft.models.hub import is_hub_name

if TYPE_CHECKING:
    from torchtitan_rl_ft.job.mirror.manifest import Manifest
    from torchtitan_rl_ft.job.preflight.auto_layout import Planner
    from torchtitan_rl_ft.job.preflight.layout import ClusterLayout
    from torchtitan_rl_ft.models.size import ModelSize
    from torchtitan_rl_ft.task.plugins.sources import Sources
    from torchtitan_rl_ft.weights.transports.choice import TransportChoice


@dataclass
class Start:
    """A start of a job, real or only considered.

    The checks run in the table's order, and share this object. Each may store what it has found
    out, so that a later one need not open the model or ask the cluster again.
    """

    job: Resolved
    """Replaced by the checks that settle its layout, steps, nodes and transport."""

    command: Command
    role: str | None = None
    quick: bool = False
    this_host: bool = True
    """False if `check` plans for another host or cluster."""

    nodes: int | None = None
    """The size of that cluster."""

    extra_rules: Sequence[Callable[[Resolved], Iterable[str]]] = ()
    """Rules from packages that this one must not import."""

    code: Sources | None = None
    """The user's code. `run` reads it first, because checks and downloads may take minutes."""

    planner: Planner | None = None
    size: ModelSize | None = None
    cluster: ClusterLayout | None = None
    unreachable: ConfigError | None = None
    """Why the cluster could not be joined."""

    transport: TransportChoice | None = None
    session_lost: bool = False
    """`run` ends the recorded session: its cluster is gone, or a new layout replaces it."""

    mirrored: Manifest | None = None
    downloads: bool = False
    """`run` replaces what the run folder holds with its mirror's run."""

    failed: set[str] = field(default_factory=set)
    """The checks that refused the job, or were skipped because of one that did."""

    warnings: StartWarnings = field(default_factory=StartWarnings)

    @property
    def is_real(self) -> bool:
        """Whether roles will start if the checks pass."""
        return self.command in Command.RUN | Command.ROLE

    @property
    def has_model(self) -> bool:
        """Whether the model is on this host, or can be made or fetched."""
        model = self.job.sections.model.hf_assets_path
        return not model or is_hub_name(model) or os.path.exists(model)

    @property
    def for_rules(self) -> CheckedJob:
        """The job as it now stands, in the form that a rule takes."""
        return CheckedJob(self.job, Machine(), starting=self.is_real)

    @property
    def plan(self) -> JobPlan:
        return JobPlan.of(self.job.sections)

    @property
    def engines_on_gpus(self) -> bool:
        """Whether the engines will have GPUs. On a cluster, this host need not see any."""
        return self.job.sections.job.use_gpus and bool(self.plan.on_cluster or visible_gpus())

    @property
    def host_bytes(self) -> int | None:
        """The host's memory, or None in a plan for another host."""
        return psutil.virtual_memory().total if self.this_host else None

    def with_images[T: (ModelSize, Planner)](self, model: T) -> T:
        """Add the size of the data's images. Only a model that can see them opens the data."""
        return replace(model, image_bytes=self._image_bytes) if model.tower else model

    @functools.cached_property
    def _image_bytes(self) -> int | None:
        """The size of the data's images, or None if that cannot be known here."""
        if self.quick or not (self.plan.generates and self.job.sections.data.has_rows):
            return None
        from torchtitan_rl_ft.job.preflight.inputs import opened  # slow to import

        with contextlib.suppress(ConfigError), opened(self.job) as inputs:  # a later check says why
            return inputs.dataset.image_bytes if inputs.dataset else None
        return None

    def placed(self) -> JobPlan:
        """The roles on their host or nodes. Raises ConfigError if there are too few GPUs."""
        if self.cluster is not None and self.cluster.plan is not None:
            return self.cluster.plan
        return self.plan.on_host(visible_gpus(), self.host_bytes)
