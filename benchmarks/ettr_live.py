"""The throughput that a real job keeps under faults, with each way to recover.

    python -m benchmarks.ettr_live [--quick] [--kills N] [--seeds N ...] [--steps N] [--spare]
        [--loads NAME ...] [--only TEXT] [--rounds N] [--out FILE] [--keep FOLDER] [--verify]

Aims: with one trainer kill in ten steps, the default recovery keeps 96 % of the throughput and
loses no sample. A kill costs at most 0.1 step more than its floor, the lost share.

A series of kills in one job on SmolLM2-135M decides the timed aims. All its steps have the same
work. Each kill is charged the extra time of its steps, against the undisturbed step before and
after them, so a drift in the machine's speed cancels. The next kill follows at once. With a mean
cost of c steps, the share kept is 10 / (10 + c). `--only kills` runs the series alone.

`--only mixed` runs another arm on the series' load, with the time limits and restart budgets of
`torchtitan init`. Kills, hangs and lack of memory take turns, one in every ten steps, during a
training pass or a generation. A round has six faults, and gives one trial. Each fault is charged
the extra time of its ten steps, against the median of the steps at full strength around it. The
next fault waits until the job is at full strength. Aims: 95 % of the throughput is kept, and that
figure is known to 3 points. The job is then preempted and resumed. Four rounds (--rounds) take up
to 80 minutes, and the result is ettr_mixed.json. --quick has three faults in a row.

Separate jobs, the arms, compare the ways to recover, and validate the simulator.

Every job has two trainer groups and two engines. Its learning rate is 1e-9, so that the load stays
constant, and it neither evaluates nor exports. A seed sets rl.seed and the fault trace: in every
ten steps, one trainer group gets SIGKILL at a uniform random time (RobustRL's 10 %, OSDI '26).
These arms run for each seed:

    no_fault       the reference. Its step time places the faults of the other arms.
    role_isolated  this package's default: only the killed group restarts. --spare adds an arm with
                   a warm spare group, which counts as a fifth held slot.
    full_restart   every fault restarts the whole job in place, as in ByteRobust (SOSP '25). All
                   roles are killed at once and start in parallel from the newest checkpoint, and
                   later rollouts are lost. Scheduling costs nothing, and files are in the page
                   cache. If a process exits without an injected fault, the arm runs again.

An arm's result is trained samples per second and held slot, as a share of no_fault. Time runs to
the last commit, with and without the first start-up.

Loads:

    pretrained     the default: smollm2_135m.toml, which needs about 15 GB. no_fault and
                   role_isolated keep its checkpoint interval of 20. full_restart depends on its
                   checkpoints, so it saves every 4 steps, which is about the best interval by
                   Young's formula. The result records the cost of a save and that optimum.
    short          the tiny model in async mode. A job restart takes about seven steps, as
                   RobustRL's figures imply. Further aims with --spare: strict ETTR 20 points above
                   full_restart, and a fifth of its recovery time.
    long, sync     as short, with steps twice as long, or in sync mode

--only selects from the arms of all loads, unless --loads names some. It also reaches the arms
`all_roles`, which lose an engine in every ten steps and the rollout role in every twenty as well.

The default run has 16 kills and one seed, and takes about 25 minutes on two cores. Without the
series, it has three seeds. --quick has 2 kills, and does not judge the timed aims. Each kill and
arm is saved when it ends. An interrupted run reuses finished arms and a finished series if the
commit is the same and the tree is clean. Otherwise the run replaces the file.
"""

from __future__ import annotations

import argparse
import itertools
import os
import platform
import signal
import sys
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import psutil

from benchmarks.common import provenance
from benchmarks.common.live import kill_series, mixed, plots, tables
from benchmarks.common.live.accounts import account, key_of
from benchmarks.common.live.arms import ENGINES, GROUPS, LOADS, Arm, config_hash, plan
from benchmarks.common.live.driver import ArmFailed, Disturbed, run
from benchmarks.common.live.results import Results
from benchmarks.common.live.trace import WINDOW_STEPS, TraceFault, draw
from benchmarks.report import Aim, aims_json, finish, options

ROOT = Path(__file__).parents[1]
FULL = ROOT / "benchmarks" / "results" / "ettr_live.json"
QUICK = ROOT / "outputs" / "ettr_live_quick.json"
SERIES, MIXED = "kills", "mixed"


def machine() -> dict[str, Any]:
    """The properties of the machine that results depend on."""
    return {
        "cpus": os.cpu_count(),
        "memory_gib": round(psutil.virtual_memory().total / 2**30),
        "python": platform.python_version(),
    }


def trace_of(arm: Arm, results: Results) -> list[TraceFault]:
    """Draw the trace from the seed, scaled by the fault-free arm's step time. Raises ArmFailed if
    that arm is missing."""
    if arm.faults == "none":
        return []
    calm = [
        a
        for a in results.arms
        if (a["load"], a["seed"], a["strategy"]) == (arm.load, arm.seed, "no_fault")
    ]
    if not calm:
        raise ArmFailed(f"{key_of(arm)} needs the step time of no_fault")
    return draw(
        arm.faults,
        steps=arm.steps,
        step_s=calm[0]["step_s"],
        seed=arm.seed,
        groups=GROUPS,
        engines=ENGINES,
    )


def measure(arms: list[Arm], results: Results, keep: Path | None = None) -> list[str]:
    """Run the missing arms, and return a line per failure. Run folders stay in `keep`."""
    failed = []
    for i, arm in enumerate(arms):
        try:
            trace = trace_of(arm, results)
            saved = results.find(config_hash(arm, trace))
            if saved is None:
                print(f"[{i + 1}/{len(arms)}] {key_of(arm)} ...", flush=True)
                saved = run_one(arm, trace, keep)
                results.put(saved)
            else:
                print(f"[{i + 1}/{len(arms)}] {key_of(arm)}: saved by an earlier run", flush=True)
        except (ArmFailed, ValueError) as e:
            failed.append(f"{key_of(arm)}: {str(e).splitlines()[0]}")
            print(f"FAILED {key_of(arm)}: {e}", flush=True)
            continue
        show(saved)
    return failed


def measure_kills(kills: int, results: Results, keep: Path | None) -> list[str]:
    """Run the series, unless it is saved. Returns its problems."""
    data = results.data

    def save(kill: dict[str, Any]) -> None:
        data["kills"].append(kill)
        results.write()
        print(f"{tables.steps_lost(kill):.2f} steps lost: {kill}", flush=True)

    if len(data.get("kills", ())) != kills or data["kill_problems"]:
        data |= {"kills": [], "kill_problems": ["interrupted"]}
        with tempfile.TemporaryDirectory(prefix="ettr_live_") as temp:
            data["kill_problems"] = kill_series.run(unused(keep or Path(temp), SERIES), kills, save)
        results.write()
    return [f"{SERIES}: {problem}" for problem in data["kill_problems"]]


def measure_mixed(args: argparse.Namespace) -> int:
    """Run the arm with faults of all kinds, which has a result file of its own."""
    faults = 3 if args.quick else args.rounds * len(mixed.FAULTS)
    out = QUICK.with_stem("ettr_mixed_quick") if args.quick else FULL.with_stem("ettr_mixed")
    with tempfile.TemporaryDirectory(prefix="ettr_live_") as temp:
        figures = mixed.run(unused(args.keep or Path(temp), MIXED), faults, quick=args.quick)
    aims = mixed.aims(figures, timed=not args.quick)
    return finish("ettr_mixed", figures, aims, verify=args.verify, out=args.out or out)


def run_one(
    arm: Arm, trace: list[TraceFault], keep: Path | None = None, tries: int = 2
) -> dict[str, Any]:
    """Run the arm, and repeat it if it was disturbed. Raises ArmFailed or ValueError."""
    began = time.monotonic()
    try:
        with tempfile.TemporaryDirectory(prefix="ettr_live_") as temp:
            folder = unused(keep or Path(temp), key_of(arm).replace("/", "-"))
            saved = account(arm, trace, run(arm, trace, folder))
    except Disturbed as e:
        if tries <= 1:
            raise
        print(f"disturbed, once more: {str(e).splitlines()[0]}", flush=True)
        return run_one(arm, trace, keep, tries - 1)
    return {**saved, "took_s": round(time.monotonic() - began, 1)}


def unused(parent: Path, name: str) -> Path:
    """A new folder. That of an interrupted arm is left alone."""
    names = itertools.chain([name], (f"{name}.{i}" for i in itertools.count(1)))
    folder = next(f for n in names if not (f := parent.resolve() / n).exists())
    folder.mkdir(parents=True)
    return folder


def wanted(arms: Sequence[Arm], only: str) -> list[Arm]:
    """The arms whose key contains the text, and the fault-free arms that they depend on."""
    chosen = [a for a in arms if only in key_of(a)]
    places = {(a.load, a.seed) for a in chosen}
    return [
        a for a in arms if a in chosen or (a.strategy == "no_fault" and (a.load, a.seed) in places)
    ]


def show(saved: dict[str, Any]) -> None:
    print(
        f"{saved['key']:50} step {saved['step_s'] or 0:5.2f} s  "
        f"start-up {saved['startup_s']:5.1f} s  wall {saved['wall_s']:6.1f} s",
        flush=True,
    )


def table(found: list[tables.Row]) -> list[str]:
    lines = [tables.HEAD, *(tables.cells(row) for row in found)]
    widths = [max(len(line[i]) for line in lines) for i in range(len(tables.HEAD))]
    return ["  ".join(c.ljust(w) for c, w in zip(line, widths, strict=True)) for line in lines]


def main() -> int:
    parser = options(__doc__)
    parser.add_argument("--kills", type=int, help="in the series; 0 leaves it out")
    parser.add_argument("--seeds", type=int, nargs="+")
    parser.add_argument("--steps", type=int, help="per arm; the default depends on the load")
    parser.add_argument("--loads", nargs="+", choices=LOADS, help="default: pretrained")
    parser.add_argument("--spare", action="store_true", help="add the arm with a warm spare")
    parser.add_argument(
        "--only",
        default="",
        help="run the arms whose key (load/seed/strategy/faults/...) contains this text",
    )
    parser.add_argument("--rounds", type=int, default=mixed.ROUNDS, help=f"of --only {MIXED}")
    parser.add_argument("--keep", type=Path, help="keep the run folders in this folder")
    args = parser.parse_args()
    if args.steps is not None and args.steps < WINDOW_STEPS:
        parser.error(f"--steps {args.steps}: a fault needs a window of {WINDOW_STEPS} steps")
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(128 + signal.SIGTERM))  # jobs are ended
    if args.only == MIXED:
        if args.kills or args.seeds or args.loads or args.spare or args.steps:
            parser.error(f"--only {MIXED} takes no --kills, --seeds, --loads, --spare or --steps")
        return measure_mixed(args)
    kills = args.kills
    if kills is None:
        selected = args.only in ("", SERIES) and (not args.loads or "pretrained" in args.loads)
        kills = (2 if args.quick else 16) if selected else 0
    if kills < 0:
        parser.error(f"--kills {kills}: give 0 or more")
    out = args.out or (QUICK if args.quick else FULL)
    planned = plan(
        quick=args.quick,
        seeds=args.seeds or ([0] if kills else None),
        steps=args.steps,
        loads=args.loads or (list(LOADS) if args.only else ["pretrained"]),
        spare=args.spare or bool(args.only),
        all_roles=bool(args.only),
    )
    arms = wanted(planned, args.only)
    origin = provenance.of_this_run()
    try:
        if not arms and not (kills and args.only == SERIES):
            raise ValueError(f"no arm's key has {args.only!r}")
        results = Results(out, machine(), {a.load: a.steps for a in arms}, origin["commit"])
    except ValueError as e:
        print(f"ettr_live: error: {e}", file=sys.stderr)
        return 2
    failed = measure_kills(kills, results, args.keep) if kills else []
    failed += measure(arms, results, args.keep)
    found = tables.rows(results.arms)
    print("\n".join(table(found)))
    aims = tables.aims(found, results.data.get("kills", ()))
    if args.quick:
        aims.pop("throughput_kept_percent", None)
        aims.pop("steps_above_floor", None)
    if failed:
        print("\n".join(["not measured:", *failed]))
        aims["arms_that_failed"] = Aim(float(len(failed)), 0.0)
    if found or kills:
        results.data |= {"aims": aims_json(aims), "provenance": origin}
        results.write()
    if found:
        plots.save(found, out.with_suffix(".png"))
    lacking = tables.unmeasured(found)
    if args.verify and arms and lacking:
        print("\n".join(["not measured, so nothing is verified:", *lacking]))
        aims["arms_not_measured"] = Aim(float(len(lacking)), 0.0)
    figures = {
        f"{r.load}/{r.name}": {"kept": r.kept_per_slot, "strict": r.strict, "paper": r.paper}
        for r in found
    }
    return finish("ettr_live", figures, aims, verify=args.verify)


if __name__ == "__main__":
    sys.exit(main())
