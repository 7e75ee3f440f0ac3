"""Checks a host's GPUs, disk and limits before anything trains, for `check`, `doctor` and `run`."""

from __future__ import annotations

import contextlib
import json
import os
import subprocess
import sys
from collections import defaultdict
from pathlib import Path
from shutil import disk_usage

from torchtitan_rl_ft.config.resolve import Resolved
from torchtitan_rl_ft.config.sections import Sections
from torchtitan_rl_ft.engines import environment
from torchtitan_rl_ft.host import open_files, process
from torchtitan_rl_ft.host.gpus import visible_gpus
from torchtitan_rl_ft.models.size import ModelSize
from torchtitan_rl_ft.planning.concurrency import peak_groups, peak_load
from torchtitan_rl_ft.planning.disk import DiskUse, disk_uses
from torchtitan_rl_ft.planning.job_plan import JobPlan
from torchtitan_rl_ft.planning.text import amount, itemized
from torchtitan_rl_ft.preflight.checks import CheckReport

PROBE_TIMEOUT_S = 300.0
"""Importing torch from shared storage can take minutes."""

GPU_CHECK_S = 3 * PROBE_TIMEOUT_S
"""`gpu_report` returns within this time."""

OTHER_FILES = 256
"""An allowance for a role's logs, pipes and control connections."""


def gpu_report(sections: Sections) -> CheckReport:
    """Whether trainers and engines can use this host's visible GPUs, if there are any."""
    if not visible_gpus():
        return CheckReport([], [])
    plan, python = JobPlan.of(sections), sections.rollout.engine_python
    has_engines = plan.count("engine") > 0
    problem = warning = None
    if plan.trains and (python or not has_engines):
        problem, _ = _probe(sys.executable, colocated=False)
    if has_engines and not problem:
        problem, cuda = _probe(python or sys.executable, colocated=plan.colocated)
        if python:
            problem = problem and f"with rollout.engine_python = {python!r}, {problem}"
        elif not (problem := problem or environment.host_problem(python)) and cuda:
            warning = environment.toolkit_warning(cuda)
    return CheckReport([problem] if problem else [], [warning] if warning else [])


def _probe(python: str, *, colocated: bool) -> tuple[str | None, str | None]:
    """(the problem, torch's version of CUDA). A broken driver may hang or crash the child."""
    command = [python, str(environment.PROGRAMS / "cuda_probe.py"), str(len(visible_gpus()))]
    try:
        done = subprocess.run(
            command + ["--memory-saver"] * colocated,
            env=os.environ | (environment.cuda_runtime(python) if colocated else {}),
            capture_output=True,
            errors="replace",
            timeout=PROBE_TIMEOUT_S,
        )
    except (OSError, subprocess.TimeoutExpired) as e:
        failure = str(e)
    else:
        answers = [line for line in done.stdout.splitlines() if line.startswith(('["', "[null"))]
        if answers:  # libraries print too
            problem, cuda = json.loads(answers[-1])
            return problem, cuda
        failure = ": ".join([process.describe(done.returncode), *done.stderr.splitlines()[-1:]])
    return f"the trial of the GPUs failed ({failure}): check the installation and the driver", None


def capacity_report(job: Resolved, model: ModelSize | None) -> CheckReport:
    """Whether the job has enough disk space and open files."""
    report = CheckReport([], [warning] if (warning := open_files_warning(job)) else [])
    volumes: dict[int, list[DiskUse]] = defaultdict(list)
    for use in disk_uses(job, model) if model else ():
        volumes[_existing(use.folder).stat().st_dev].append(use)
    for uses in volumes.values():
        folder = _existing(uses[0].folder)
        total, _, free = disk_usage(folder)
        if not total:  # some network file systems report no size
            continue
        held = sum(map(_stored_bytes, {use.folder for use in uses}))
        if not (run := job.run_folder.path).exists() and uses[0].folder.is_relative_to(run):
            folder = run  # as `run` names it, having made it
        room = f"{folder} has {amount(free)} free"
        room += f", besides the {amount(held)} that these already take" * bool(held)
        remedy = "free some space, move job.dump_folder, or lower checkpoint.keep_latest_k"
        if job.sections.recovery.keep_every_nth_checkpoint:
            remedy += ", or raise recovery.keep_every_nth_checkpoint"
        if sum(use.least for use in uses) > free + held:
            needs = itemized({use.name: use.least for use in uses})
            report.problems.append(f"the disk must hold at least {needs}, but {room}: {remedy}")
        elif sum(use.most for use in uses) > free + held:
            needs = itemized({use.name: use.most for use in uses})
            report.warnings.append(
                f"the disk may have to hold {needs}, but {room}: {remedy}; a shorter "
                "checkpoint.interval keeps fewer batches"
            )
    return report


def _existing(path: Path) -> Path:
    return next(folder for folder in (path, *path.parents) if os.path.exists(folder))


def _stored_bytes(folder: Path) -> int:
    total = 0
    for parent, _, names in os.walk(folder):
        for name in names:
            with contextlib.suppress(OSError):  # a running job has removed it
                total += Path(parent, name).lstat().st_size
    return total


def open_files_warning(job: Resolved) -> str | None:
    """Serving holds a connection from rollout for each prompt group, and up to one to an engine
    for each sample."""
    groups, ft = peak_groups(job), job.sections.fault_tolerance
    needed = groups + peak_load(job) + 2 * ft.replica_groups * ft.ranks_per_group + OTHER_FILES
    if (limit := open_files.raise_limit()) >= needed:
        return None
    return (
        f"{groups:,} concurrent prompt groups need up to {needed:,} open files, but this host "
        f"allows {limit:,}: raise the hard limit (`ulimit -Hn`), or lower "
        "rollout.max_concurrent_groups"
    )
