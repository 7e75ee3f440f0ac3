"""Runs the two jobs of one seed, and compares their samples and weights."""

from __future__ import annotations

import shutil
from collections.abc import Sequence
from pathlib import Path

from benchmarks.common.learning import example_job
from benchmarks.common.learning.record import Difference, Run
from benchmarks.common.live.trace import TraceFault

from sample_digests import DUMPS, sample_digests
from torchtitan_rl_ft.config.derived.model_folder import model_folder
from torchtitan_rl_ft.config.resolve import Resolved
from weight_distance import load_weights, share_of_update

OUTPUTS = (*DUMPS, "--export.final", "true")


def run_calm(folder: Path, arguments: Sequence[str], kept: Path) -> Run:
    """Copy the job's samples and weights to `kept`."""
    run = example_job.run(folder, arguments, outputs=OUTPUTS)
    if not run.problems:
        for name in ("rollouts", "export"):
            shutil.copytree(folder / "run" / name, kept / name)
    return run


def run_killed(
    folder: Path, arguments: Sequence[str], trace: Sequence[TraceFault], kept: Path
) -> Run:
    """Compare the job with the one in `kept`, if there is one."""
    run = example_job.run(folder, arguments, trace, outputs=OUTPUTS)
    if not run.problems and kept.exists():
        run.difference = _difference(kept, folder / "run")
    return run


def _difference(calm: Path, killed: Path) -> Difference:
    job = Resolved.read(killed)
    differ = [
        ours != theirs
        for step in range(1, job.get("training.steps") + 1)
        for ours, theirs in zip(
            sample_digests(calm, step), sample_digests(killed, step), strict=True
        )
    ]
    weights = map(load_weights, (model_folder(job), calm / "export", killed / "export"))
    return Difference(len(differ), sum(differ), share_of_update(*weights))
