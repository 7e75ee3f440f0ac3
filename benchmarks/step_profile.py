"""Where the time of a step goes in fault_cost's job, without the kills.

    python -m benchmarks.step_profile [--steps N] [--before RUN] [--folder DIR] [--out FILE]

The first two steps are left out. The shares depend on the processor, so judge a change on one
machine: keep a run of the old code with --folder DIR, and pass DIR/run as --before.

Aim: publishing, loading, the weight proof and the gradient sum take at most 10 % of a step.
--quick profiles one step, and judges nothing.
"""

from __future__ import annotations

import sys
import tempfile
from pathlib import Path

from benchmarks import report
from benchmarks.fault_cost import jobs, step_parts
from benchmarks.sections.step_profile import parts_table

from torchtitan_rl_ft.events.log import read_events
from torchtitan_rl_ft.run_folder import RunFolder


def main() -> int:
    parser = report.options(__doc__)
    parser.add_argument("--steps", type=int, default=12)
    parser.add_argument("--before", type=Path, help="the run folder of an earlier profile")
    parser.add_argument("--folder", type=Path, help="a new folder in which the run folder is kept")
    args = parser.parse_args()
    if args.steps < 3:
        parser.error("--steps must be at least 3")
    if args.folder and args.folder.exists():
        parser.error(f"--folder {args.folder} exists: name a new folder")
    found = {}
    if args.before:
        log = RunFolder(args.before).events
        found["before"] = step_parts.seconds(list(read_events(log)) if log.is_file() else [])
        if not found["before"]:
            parser.error(f"--before {args.before} is not the folder of a run with 3 steps or more")
    with tempfile.TemporaryDirectory() as temp:
        folder = (args.folder or Path(temp, "calm")).resolve()
        ran = jobs.run(folder, steps=3 if args.quick else args.steps)
    found["now"] = step_parts.seconds(ran.events)
    print(parts_table(found))
    aims = {} if args.quick else step_parts.aims(step_parts.percents(found["now"]))
    return report.finish("step_profile", {"seconds": found}, aims, verify=args.verify, out=args.out)


if __name__ == "__main__":
    sys.exit(main())
