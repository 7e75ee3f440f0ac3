"""The steps that one kill costs a job with two replica groups, on SmolLM2-135M.

    python -m benchmarks.fault_cost [--rounds N] [--quick] [--verify] [--out FILE] [--folder DIR]

One sync job loses a trainer group in each phase of a step, then rollout and an engine. A second job
trains the same samples without faults. Neither learns, or saves checkpoints. A kill is charged the
extra time of all steps from the kill to one step after the recovery. The undisturbed steps on both
sides of those correct for a drift in the machine's speed.

A third job is restarted as a whole, 1.5 steps after a checkpoint. It pays nothing for checkpoints
or for scheduling.

Aims: a trainer kill costs at most 0.1 step more than its floor, which is the lost share
(benchmarks/common/live/floor.py), and a twentieth of the restart. Handing the weights to the
engines and summing the gradients take at most 10 % of a step together.

The arm for one replica group runs by itself: `python -m benchmarks.fault_cost.lone_group`.

--quick kills a trainer in three phases, and judges only whether the jobs were sound.
"""

from __future__ import annotations

import os
import sys
import tempfile
from pathlib import Path
from statistics import median

from benchmarks.fault_cost import figures, jobs
from benchmarks.report import finish, options

QUICK = ("waiting_for_batch", "forward_backward", "publish")


def main() -> int:
    parser = options(__doc__)
    parser.add_argument("--rounds", type=int, default=1, help="trainer kills in each phase")
    parser.add_argument("--folder", type=Path, help="a new folder in which run folders are kept")
    args = parser.parse_args()
    if args.rounds < 1:
        parser.error("--rounds must be at least 1")
    if args.folder and args.folder.exists():
        parser.error(f"--folder {args.folder} exists: name a new folder")
    targets = (
        QUICK * args.rounds if args.quick else (*jobs.PHASES * args.rounds, "rollout", "engine-0")
    )
    with tempfile.TemporaryDirectory() as temp:
        folder = Path(args.folder or temp).resolve()
        killed = jobs.run(folder / "killed", targets)
        calm = jobs.run(folder / "calm", steps=len(killed.samples))
        found = figures.compare(killed, calm, len(os.sched_getaffinity(0)))
        if not args.quick:
            step_s = figures.step_times(calm.events)[jobs.RESTART_STEP]
            extra_s = jobs.restarted_step_s(folder / "restarted", step_s) - step_s
            found["restart_steps"] = extra_s / found["step_s"]
    for kill in found["kills"]:
        row = "{subject} {phase}: {steps:.2f} steps, floor {floor:.2f}, CPU to start {start:.2f}"
        print(row.format(**kill))
    for name, percents in found["profile"].items():
        print(f"{name}: {median(percents):.1f} % of a step of {found['step_s']:.1f} s")
    return finish("fault_cost", found, figures.aims(found), verify=args.verify, out=args.out)


if __name__ == "__main__":
    sys.exit(main())
