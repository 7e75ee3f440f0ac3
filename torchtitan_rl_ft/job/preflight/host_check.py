"""Checks a host's GPUs, disk and limits before anything trains, for `check`, `doctor` and `run`.

The GPUs are tried in a child process, so that the command itself never initializes CUDA. On a
cluster, the survey runs the same functions on each node.
"""

from __future__ import annotations

import contextlib
import json
import os
import re
import subprocess
import sys
from collections import defaultdict
from collections.abc import Iterator, Sequence
from pathlib import Path
from shutil import disk_usage, which
from typing import NamedTuple

from torchtitan_rl_ft.base.exit_codes import Transient, like
from torchtitan_rl_ft.base.host import open_files, process
from torchtitan_rl_ft.base.host.brief_command import run_briefly
from torchtitan_rl_ft.base.host.gpus import (
    QUERY_TIMEOUT_S,
    is_identified,
    mask_variable,
    visible_gpus,
)
from torchtitan_rl_ft.config.derived.retention import keeping_fewer, limited_by_disk
from torchtitan_rl_ft.config.planning.concurrency import peak_groups, peak_load
from torchtitan_rl_ft.config.planning.disk import CHECKPOINTS, DiskUse, disk_uses
from torchtitan_rl_ft.config.planning.job_plan import JobPlan
from torchtitan_rl_ft.config.planning.text import amount, itemized
from torchtitan_rl_ft.config.resolve import Resolved
from torchtitan_rl_ft.config.sections import Sections
from torchtitan_rl_ft.job.preflight import old_gpus
from torchtitan_rl_ft.job.preflight.findings import WARNING, Finding, refusal, warning
from torchtitan_rl_ft.models.platform import versions
from torchtitan_rl_ft.models.size import ModelSize
from torchtitan_rl_ft.serving.engines import environment

PROBE_TIMEOUT_S = 300.0
"""Importing torch from shared storage can take minutes."""

GPU_CHECK_S = 3 * PROBE_TIMEOUT_S
"""`gpu_findings` returns within this time."""

OTHER_FILES = 256
"""An allowance for a role's logs, pipes and control connections."""

_BAD_INSTALLATION = re.compile(
    r"\A\s*\Z|^(ModuleNotFound|Import|Syntax|Attribute)Error|cannot open shared object", re.M
)
"""The errors of a probe whose interpreter lacks a library, or is not Python and says nothing."""

_NAMES_A_GPU = re.compile(r"\d+$|GPU-|MIG-")


def gpu_findings(sections: Sections, offered: int | None = None) -> list[Finding]:
    """Whether trainers and engines can use this host's visible GPUs, if there are any. On a node,
    `offered` is the number that Ray may give to roles."""
    if not visible_gpus():
        return []
    plan, python = JobPlan.of(sections), sections.rollout.engine_python
    has_engines = plan.count("engine") > 0
    trial = Trial()
    if plan.trains and (python or not has_engines):
        trial = _probe(sys.executable, takes_turns=False)
    if has_engines and not trial.problem:
        trial = _probe(python or sys.executable, takes_turns=plan.sections.rollout.takes_turns)
        if python and trial.problem:
            text = f"with rollout.engine_python = {python!r}, {trial.problem}"
            trial = trial._replace(problem=like(trial.problem, text))
    problem = old_gpus.problem(trial.models, sections, offered) or trial.problem
    if has_engines and not (python or problem):
        problem = environment.host_problem(python)
        toolkit = environment.toolkit_warning(trial.cuda) if trial.cuda and not problem else None
        if toolkit:
            return [Finding("toolkit", WARNING, toolkit)]
    return [refusal(problem)] if problem else []


def engine_host_problem(python: str) -> str | None:
    """Why a worker's engines cannot run on this host, or None. `python` is their interpreter, or
    empty for this one."""
    if python and which(python) is None:
        return f"--engine-python {python} is not a program"
    if not python and versions.installed("sglang") is None:
        return "SGLang is not installed: install this package with its extra [sglang]"
    if not visible_gpus():
        sign = missing_gpus()
        return sign and f'no GPU is visible, because {sign}; CUDA_VISIBLE_DEVICES="" uses the CPU'
    trial = _probe(python or sys.executable, takes_turns=False)
    old = [name for name, _ in filter(old_gpus.is_old, trial.models)]
    if old:
        return f"SGLang's kernels do not run on the {old[0]}: hide it with CUDA_VISIBLE_DEVICES"
    return trial.problem or environment.host_problem(python)


class Trial(NamedTuple):
    """What `models/platform/cuda_probe.py` has found."""

    problem: str | None = None
    cuda: str | None = None
    may_pass: bool = False
    models: Sequence[old_gpus.Model] = ()


def _probe(python: str, *, takes_turns: bool) -> Trial:
    """Try the GPUs in a child process of the interpreter `python`, since a broken driver may hang
    or crash it.

    A failure is transient unless it is one of Python's own errors, which are the installation's.
    """
    command = [python, str(environment.PROGRAMS / "cuda_probe.py"), str(len(visible_gpus()))]
    if takes_turns:
        command.append("--memory-saver")
    try:
        env = os.environ | (environment.cuda_runtime(python) if takes_turns else {})
        done = run_briefly(command, PROBE_TIMEOUT_S, env)
    except (OSError, subprocess.TimeoutExpired) as e:
        failure = str(e)
        may_pass = not isinstance(e, FileNotFoundError | PermissionError)
    else:
        answers = [line for line in done.stdout.splitlines() if line.startswith(('["', "[null"))]
        if answers:  # libraries print too
            trial = Trial(*json.loads(answers[-1]))
            return trial._replace(problem=Transient(trial.problem)) if trial.may_pass else trial
        failure = ": ".join([process.describe(done.returncode), *done.stderr.splitlines()[-1:]])
        may_pass = done.returncode < 0 or not _BAD_INSTALLATION.search(done.stderr)
    problem = f"the trial of the GPUs failed ({failure}): check the installation and the driver"
    return Trial(Transient(problem) if may_pass else problem, may_pass=may_pass)


def old_gpu_problem(sections: Sections, offered: int | None = None) -> str | None:
    """The part of `gpu_findings` that names old GPUs. On most hosts it only asks the driver, and if
    that does not say, it finds nothing."""
    gpus = visible_gpus()
    if not any(gpu.uuid for gpu in gpus):
        return None
    rows = re.findall(r"^(\S+), (\d+)\.(\d+)$", _ask_driver("uuid,compute_cap")[0], re.MULTILINE)
    capabilities = {uuid: (int(major), int(minor)) for uuid, major, minor in rows}
    if min(capabilities.values(), default=old_gpus.MIN_CAPABILITY) >= old_gpus.MIN_CAPABILITY:
        return None
    if all(is_identified(gpu) and gpu.uuid in capabilities for gpu in gpus):
        return old_gpus.problem([(g.name, capabilities[g.uuid]) for g in gpus], sections, offered)
    return old_gpus.problem(_probe(sys.executable, takes_turns=False).models, sections, offered)


def missing_gpus() -> str | None:
    """The sign that this host should have more GPUs than are visible, if there is one."""
    variable = mask_variable(os.environ)
    mask = os.environ.get(variable)
    named = [entry.strip() for entry in (mask or "").split(",")]
    if mask is not None and not _NAMES_A_GPU.match(named[0]):  # the user has hidden them
        return None
    output, failure = _ask_driver("uuid")
    if failure:
        return f"`nvidia-smi` fails ({failure})"
    absent = named[len(visible_gpus()) :][:1] if output and len(set(named)) == len(named) else []
    if absent and _NAMES_A_GPU.match(absent[0]):
        return f"{variable} names GPU {absent[0]}, which `nvidia-smi` does not list"
    return None


def _ask_driver(fields: str) -> tuple[str, str | None]:
    """The rows of `nvidia-smi`, and why it has failed. A host without the program has neither."""
    command = ["nvidia-smi", f"--query-gpu={fields}", "--format=csv,noheader,nounits"]
    try:
        done = run_briefly(command, QUERY_TIMEOUT_S)
    except OSError:
        return "", None
    except subprocess.TimeoutExpired:
        return "", f"no answer within {QUERY_TIMEOUT_S:g} s"
    if done.returncode == 0:
        return done.stdout, None
    said = (done.stdout + done.stderr).strip().splitlines()[:1]
    return "", ": ".join([process.describe(done.returncode), *said])


class _Volume(NamedTuple):
    """A file system with the job's `uses` of it. `held` is what these already take."""

    uses: list[DiskUse]
    free: int
    held: int

    @property
    def most(self) -> int:
        return sum(use.most for use in self.uses)

    @property
    def room(self) -> int:
        return self.free + self.held


def within_disk(job: Resolved, model: ModelSize | None) -> Resolved:
    """Return the job with as many checkpoints as its disk holds, or else with the fewest.

    The run's own files count as room, so they cost a resumed job no checkpoint.
    """
    disk = next((v for v in _volumes(job, model) if v.uses[0].name == CHECKPOINTS), None)
    if disk is None or model is None:
        return job
    chosen, names = job, {use.name for use in disk.uses}
    for fewer in keeping_fewer(job):
        uses = [use for use in disk_uses(fewer, model) if use.name in names]
        if disk.most > disk.room and uses[0].most < disk.uses[0].most:
            chosen, disk = fewer, disk._replace(uses=uses)
    return chosen


def capacity_findings(job: Resolved, model: ModelSize | None) -> Iterator[Finding]:
    """Check the job's disk space and its limit on open files.

    A disk that cannot hold the least that the job needs is refused. One that may fill up gets a
    warning.
    """
    too_few_files = open_files_warning(job)
    if too_few_files:
        yield warning(too_few_files)
    for disk in _volumes(job, model):
        uses, folder = disk.uses, _existing(disk.uses[0].folder)
        run = job.run_folder.path
        if not run.exists() and uses[0].folder.is_relative_to(run):
            folder = run  # as `run` names it, having made it
        room = f"{folder} has {amount(disk.free)} free"
        if disk.held:
            room += f", besides the {amount(disk.held)} that these already take"
        remedy = "free some space, move job.dump_folder, or lower checkpoint.keep_latest_k"
        if limited_by_disk(job):
            remedy = "free some space, or move job.dump_folder"
        if job.sections.recovery.keep_every_nth_checkpoint:
            remedy += ", or raise recovery.keep_every_nth_checkpoint"
        if sum(use.least for use in uses) > disk.room:
            needs = itemized({use.name: use.least for use in uses})
            yield refusal(f"the disk must hold at least {needs}, but {room}: {remedy}")
        elif disk.most > disk.room:
            needs = itemized({use.name: use.most for use in uses})
            yield warning(
                f"the disk may have to hold {needs}, but {room}: {remedy}; a shorter "
                "checkpoint.interval keeps fewer batches"
            )


def _volumes(job: Resolved, model: ModelSize | None) -> Iterator[_Volume]:
    """Group the job's uses of disk space by the file system that they are on."""
    if model is None:
        return
    by_device: dict[int, list[DiskUse]] = defaultdict(list)
    for use in disk_uses(job, model):
        by_device[_existing(use.folder).stat().st_dev].append(use)
    for uses in by_device.values():
        total, _, free = disk_usage(_existing(uses[0].folder))
        if total:  # some network file systems report no size
            yield _Volume(uses, free, sum(map(_stored_bytes, {use.folder for use in uses})))


def _existing(path: Path) -> Path:
    return next(folder for folder in (path, *path.parents) if os.path.exists(folder))


def _stored_bytes(folder: Path) -> int:
    """Return the size of all files below a folder."""
    total = 0
    for parent, _, names in os.walk(folder):
        for name in names:
            with contextlib.suppress(OSError):  # a running job has removed it
                total += Path(parent, name).lstat().st_size
    return total


def open_files_warning(job: Resolved) -> str | None:
    """Warn if the job may need more open files than this host allows.

    Serving holds a connection from rollout for each prompt group, and up to one to an engine for
    each sample.
    """
    groups, ft = peak_groups(job), job.sections.fault_tolerance
    needed = groups + peak_load(job) + 2 * ft.replica_groups * ft.ranks_per_group + OTHER_FILES
    limit = open_files.raise_limit()
    if limit >= needed:
        return None
    return (
        f"{groups:,} concurrent prompt groups need up to {needed:,} open files, but this host "
        f"allows {limit:,}: raise the hard limit (`ulimit -Hn`), or lower "
        "rollout.max_concurrent_groups"
    )
