"""The start checks, in order. `preview`, `check`, `doctor` and `run` each select rows.

A check yields findings, or raises ConfigError to refuse the job. It leaves the run folder as it is.
A row for CHECK alone predicts what `run` or a role finds by acting, such as by taking a lock, and
takes its words from that code. A refusal whose text is `Transient` may pass by itself. If all
refusals are, the command exits with 1 instead of 2.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, replace
from enum import Enum, auto

from torchtitan_rl_ft.config.errors import ConfigError
from torchtitan_rl_ft.job.preflight import cluster
from torchtitan_rl_ft.job.preflight.findings import Finding, refusal
from torchtitan_rl_ft.job.preflight.rows import (
    busy_gpus,
    drafts,
    home,
    host,
    initial_weights,
    kernels,
    keys,
    libraries,
    mirror,
    model_and_data,
    plugin_names,
    run_folder,
    sandbox,
    saving,
    settling,
    sharding,
    teacher,
)
from torchtitan_rl_ft.job.preflight.start import Command, Start


class Need(Enum):
    """What a check reads. `run` gets these in this order, and checks each as soon as it has it."""

    JOB = auto()
    """The configuration, its input files and this host. Nothing has been created yet."""

    FOLDER = auto()
    """The run folder, which `run` has locked."""

    MODEL = auto()
    """The model, which `run` has fetched."""

    NODES = auto()
    """The hosts of the roles, for which `run` may wait."""


@dataclass(frozen=True)
class Check:
    name: str
    find: Callable[[Start], Iterable[Finding] | None]
    commands: Command
    needs: Need = Need.JOB
    after: tuple[str, ...] = ("keys",)
    """It is skipped if one of these checks has failed."""

    slow: bool = False
    """Skipped by `check --quick`, and by a `run` that is already refused."""

    here: bool = False
    """It is about this host, so a plan for another one skips it."""


PREVIEW, CHECK, DOCTOR, RUN, ROLE = Command
JOB, FOLDER, MODEL, NODES = Need
BOTH = CHECK | RUN

TABLE = (
    Check("URLs", keys.urls, PREVIEW | BOTH | DOCTOR | ROLE, after=()),
    Check("objects", keys.script_objects, PREVIEW | BOTH | ROLE, after=("URLs",)),
    Check("input keys", keys.input_rules, PREVIEW, after=()),
    # Later checks download files, so all of them depend on this one, most through the layout.
    Check("GPU models", host.gpu_models, BOTH | DOCTOR, after=(), slow=True, here=True),
    Check(
        "prompt limit",
        settling.prompt_limit,
        PREVIEW | BOTH | ROLE,
        after=("URLs", "objects", "GPU models"),
    ),
    Check("layout", settling.layout, BOTH | DOCTOR | ROLE, after=("GPU models",)),
    Check("steps", settling.steps, PREVIEW | BOTH | ROLE, after=("URLs", "layout")),
    Check("keys", keys.rules, BOTH | DOCTOR | ROLE, after=("layout",)),
    Check("plug-ins", plugin_names.findings, RUN, after=("URLs", "keys")),
    Check("cluster", cluster.findings, BOTH | DOCTOR, NODES, after=("URLs", "keys")),
    Check("old cluster", cluster.of_session, CHECK, NODES, after=("cluster",), here=True),
    Check("advice", keys.advice, BOTH | ROLE, after=("layout",)),
    Check("libraries", libraries.installed, BOTH | ROLE, here=True),
    Check("interpreter", libraries.engine_python, BOTH | DOCTOR, here=True),
    Check("external", libraries.external_engines, CHECK | DOCTOR, slow=True, here=True),
    Check("GPUs", host.gpu_count, BOTH | ROLE, after=("keys", "cluster")),
    Check("trainers", host.process_group, BOTH | ROLE),
    Check("drafts", drafts.findings, BOTH),
    Check("model", model_and_data.build, CHECK, after=("URLs", "keys"), slow=True),
    Check("sharding", sharding.engines, BOTH, NODES, after=("keys", "cluster")),
    Check("memory", host.memory, BOTH, NODES, after=("GPUs", "model")),
    Check("saving", saving.findings, BOTH, NODES, after=("GPUs", "model")),
    Check("kernels", kernels.recurrent_layers, BOTH | DOCTOR, NODES, after=("cluster", "model")),
    Check("CUDA", host.cuda, BOTH | DOCTOR, after=("keys", "GPU models"), slow=True, here=True),
    Check("home", home.findings, BOTH | DOCTOR, after=(), here=True),
    Check("sandbox", sandbox.findings, BOTH | DOCTOR, here=True),
    Check("writable", run_folder.writable, CHECK, FOLDER, after=("URLs",), here=True),
    Check("lock", run_folder.lock, CHECK, FOLDER, after=("URLs", "writable")),
    Check("checkpoints", run_folder.checkpoint_folder, BOTH, FOLDER, after=("lock",), here=True),
    Check("mirror", mirror.mirror, BOTH | ROLE, after=("URLs", "keys"), slow=True, here=True),
    Check("mistakes", keys.mistakes, BOTH | ROLE, after=("URLs", "keys", "mirror")),
    Check("imports", keys.moved_imports, PREVIEW | BOTH | ROLE, after=("objects", "mistakes")),
    Check("initial", initial_weights.exists, BOTH | ROLE, after=("keys", "mirror"), here=True),
    Check("earlier run", run_folder.earlier_run, BOTH, FOLDER, after=("lock",)),
    Check("model files", model_and_data.files, CHECK, MODEL, after=("URLs", "keys")),
    Check("teacher", teacher.fits_policy, BOTH, MODEL, after=("keys", "model files")),
    Check("KL reference", model_and_data.reference, BOTH, MODEL, after=("keys", "model files")),
    Check("initial model", initial_weights.fits_model, BOTH, MODEL, after=("initial",), slow=True),
    Check("resume", run_folder.resume, BOTH, MODEL, after=("earlier run", "model files")),
    Check("dumps", model_and_data.dumps, BOTH, MODEL, after=("model files",), slow=True),
    Check("session", run_folder.session, BOTH, NODES, after=("earlier run", "cluster"), here=True),
    Check("busy GPUs", busy_gpus.findings, BOTH, NODES, after=("memory", "session"), here=True),
    Check("transport", host.transport, BOTH, NODES, after=("cluster",), slow=True, here=True),
    Check("disk", host.capacity, BOTH, NODES, after=("cluster",), slow=True, here=True),
    Check("serving", host.serving, CHECK, slow=True, here=True),
    Check("trainer start", host.trainer, CHECK, here=True),
    Check("data", model_and_data.data, BOTH, after=("keys", "objects", "steps"), slow=True),
    Check("Ray", cluster.connects, RUN, slow=True),
)


def selected(start: Start) -> list[Check]:
    """The checks of the start's command."""
    return [check for check in TABLE if start.command in check.commands]


def findings(start: Start, check: Check) -> Iterator[Finding]:
    """Run one check, unless it is to be skipped, and note in `start` whether it failed."""
    if start.failed.intersection(check.after):
        start.failed.add(check.name)
        return
    hurried = start.quick or (start.is_real and start.failed)
    if (check.slow and hurried) or (check.here and not start.this_host):
        return
    for finding in _attempt(start, check):
        if finding.ok is False:
            start.failed.add(check.name)
        yield replace(finding, name=finding.name or check.name)


def _attempt(start: Start, check: Check) -> Iterator[Finding]:
    try:
        yield from check.find(start) or ()
    except ConfigError as e:
        yield from map(refusal, e.problems)
    except OSError as e:
        if start.is_real:  # it exits with 1, because a restart may help
            raise
        yield refusal(run_folder.describe_error(start.job, e))


def require(start: Start, need: Need = JOB) -> None:
    """Run the command's checks that read `need`, and print their facts and warnings.

    Raises ConfigError with all refusals, and OSError.
    """
    refusals = []
    for check in selected(start):
        for finding in findings(start, check) if check.needs is need else ():
            if finding.ok:
                start.warnings.tell(finding.text)
            elif finding.ok is None:
                start.warnings.add(finding.text)
            else:
                refusals.append(finding.text)
    if refusals:
        raise ConfigError(dict.fromkeys(refusals))
