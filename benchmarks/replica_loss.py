"""Time that a killed replica group adds to a step, with the default limits.

    python -m benchmarks.replica_loss [--layouts 2 3 2x2 semi job] [--quick] [--verify] [--out FILE]

Group 1 gets SIGKILL as it enters a phase of its step, and is started again for the next kill. The
time added is the longest interval between commits, from the kill to the survivors' second commit,
less the median interval just before the kill. Aim: under 1 s at every point.

Layout `job` is rl_ft.toml under the supervisor, with engines. The others are real trainers on a
real lighthouse and ledger with generated batches: N groups, N x ranks (the first and the last rank
are killed in turn), or `semi`, two groups under DiLoCo.
"""

from __future__ import annotations

import contextlib
import os
import statistics
import sys
import tempfile
from collections.abc import Callable, Generator, Iterator, Sequence
from dataclasses import dataclass
from itertools import pairwise
from pathlib import Path
from typing import Any

from benchmarks.report import Aim, aims_json, finish, options, store

from job_run import COMMAND, SUPERVISOR, Job
from phase_strike import POINTS, EventTail, strike
from torchtitan_rl_ft.config.sections import FaultToleranceSection
from torchtitan_rl_ft.liveness.phase_file import records
from torchtitan_rl_ft.run_folder import RunFolder
from trainer_run import TOKEN, TrainerRun, assert_each_step_once
from warm.client import SWITCH_ENV, WarmStarts

LIMITS = {
    key: getattr(FaultToleranceSection(), key)
    for key in ("process_group_timeout_ms", "heartbeat_timeout_ms", "join_timeout_ms")
}
LAYOUTS = ("2", "3", "2x2", "semi", "job")
MAIN_POINTS = ("waiting_for_batch", "reduce", "publish")
"""For --quick, and for layouts in which a restart is slow."""

AIM_S = 1.0
CALM_STEPS = 5
STEPS = 100_000
VICTIM = "trainer-1"


@dataclass(frozen=True)
class Target:
    """A running job whose group 1 is killed."""

    run: TrainerRun | Job
    folder: RunFolder
    groups: int
    ranks: int
    restart: Callable[[], None]


@dataclass(frozen=True)
class Kill:
    point: str
    step_s: float
    added_s: float


@contextlib.contextmanager
def trainers(path: Path, layout: str) -> Generator[Target]:
    keys: dict[str, Any] = {f"fault_tolerance__{key}": value for key, value in LIMITS.items()}
    keys |= {"checkpoint__interval": 5, "checkpoint__keep_latest_k": 2}
    if layout == "semi":
        layout = "2"
        keys |= {"fault_tolerance__semi_sync_method": "diloco", "fault_tolerance__sync_steps": 2}
    groups, ranks = map(int, f"{layout}x1".split("x")[:2])
    keys |= {"launched": ranks > 1, "forked": ranks == 1}
    with TrainerRun(path, steps=STEPS, groups=groups, ranks=ranks, **keys) as run:

        def restart() -> None:
            run.kill(VICTIM)
            run.start(VICTIM)

        run.start_all()
        yield Target(run, run.run, groups, ranks, restart)


@contextlib.contextmanager
def whole_job(path: Path) -> Generator[Target]:
    with Job(path) as job:
        job.env[SWITCH_ENV] = "0"
        keys = [f"--job.dump_folder={path}", f"--training.steps={STEPS}"]
        job.spawn(SUPERVISOR, *COMMAND, "run", "rl_ft.toml", *keys)
        yield Target(job, job.folder, groups=2, ranks=1, restart=lambda: None)
        job.interrupt()
        job.end()


def kill_once(target: Target, point: str, rank: int) -> Kill:
    commits: list[dict[str, Any]] = []
    with EventTail(target.folder.events) as tail:

        def trained_by(groups: int, steps: int) -> bool:
            commits.extend(e for e in tail.read() if e["kind"] == "commit")
            return [e["data"]["participants"] for e in commits[-steps:]] == [groups] * steps

        target.run.wait_for(lambda: trained_by(target.groups, CALM_STEPS), "all groups to train")
        step_s = statistics.median(
            b["mono_s"] - a["mono_s"] for a, b in pairwise(commits[-CALM_STEPS:])
        )
        pids = {r.rank: r.pid for r in records(target.folder.phases) if r.name == VICTIM}
        hit = strike(target.folder.events, VICTIM, point, pid=pids[str(rank)])

        def went_on() -> bool:
            """Under the supervisor, the group can be back before the survivors' second commit."""
            return trained_by(target.groups - 1, 2) or commits[-4]["mono_s"] > hit.mono_s

        target.run.wait_for(went_on, "the survivors to train")
    longest_s = max(
        b["mono_s"] - a["mono_s"] for a, b in pairwise(commits) if b["mono_s"] > hit.mono_s
    )
    return Kill(hit.point, step_s, longest_s - step_s)


def measure(path: Path, layout: str, points: Sequence[str]) -> Iterator[Kill]:
    with whole_job(path) if layout == "job" else trainers(path, layout) as target:
        target.run.wait_for(target.run.metrics, "the first commit")
        for turn, point in enumerate(points):
            if turn:
                target.restart()
            yield kill_once(target, point, rank=turn % 2 * (target.ranks - 1))
        assert_each_step_once(target.run)


def write(path: Path, rows: list[list[Any]], aims: dict[str, Aim]) -> None:
    table = {"title": "Kills", "head": ["layout", "killed in", "step s", "added s"], "rows": rows}
    result = {"figures": LIMITS, "tables": [table], "aims": aims_json(aims)}
    store(path, result)


def main() -> int:
    WarmStarts().install()  # for the groups of one rank
    parser = options(__doc__, quick="two groups, three points")
    parser.add_argument("--layouts", nargs="+")
    parser.add_argument("--points", nargs="+", choices=POINTS)
    parser.add_argument("--repeats", type=int, default=1)
    args = parser.parse_args()
    os.environ["TORCHTITAN_RL_FT_TOKEN"] = TOKEN
    rows: list[list[Any]] = []
    aims: dict[str, Aim] = {}
    with tempfile.TemporaryDirectory() as temp:
        for layout in args.layouts or (LAYOUTS[:1] if args.quick else LAYOUTS):
            few = args.quick or layout == "job" or "x" in layout
            points = args.points or (MAIN_POINTS if few else POINTS)
            added = []
            for kill in measure(Path(temp) / layout, layout, points * args.repeats):
                row = [layout, kill.point, f"{kill.step_s:.3f}", f"{kill.added_s:.3f}"]
                print("{:5} killed in {:18} step {} s, added {} s".format(*row), flush=True)
                rows.append(row)
                added.append(kill.added_s)
            aims[f"{layout}/most_added_s"] = Aim(max(added), AIM_S)
            aims[f"{layout}/mean_added_s"] = Aim.mean(added, AIM_S)
            if args.out is not None:  # an interrupted run keeps its finished layouts
                write(args.out, rows, aims)
    return finish("replica_loss", LIMITS, aims, verify=args.verify)


if __name__ == "__main__":
    sys.exit(main())
