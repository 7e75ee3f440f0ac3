"""Where the time of an undisturbed step goes, in two jobs.

    python -m benchmarks.step_profile [--steps N] [--only ARM] [--before DIR] [--folder DIR]

`separate` is fault_cost's job without the kills. `colocated` trains SmolLM2-360M with LoRA, in one
group that takes turns with one engine. Its hand-over is all but generation and training.

The first two steps are left out. The times depend on the processor, so judge a change on one
machine: keep the runs of the old code with --folder DIR, and pass DIR as --before.

Aims: publishing, loading, the weight proof and the gradient sum take at most 10 % of a separate
step. With --before, the hand-over takes at most 40 % as long as there; that is meant for runs of
commit ca606e66. --quick profiles one step of the separate job, and judges nothing.
"""

from __future__ import annotations

import sys
import tempfile
import time
from collections.abc import Mapping
from pathlib import Path

from benchmarks import report
from benchmarks.common.live import driver
from benchmarks.fault_cost import jobs, step_parts
from benchmarks.sections.text import markdown_table, mean_of

from torchtitan_rl_ft.events.log import Event, read_events
from torchtitan_rl_ft.run_folder import RunFolder

COLOCATED = (
    *("--model.hf_assets_path", "HuggingFaceTB/SmolLM2-360M-Instruct", "--lora.rank", "16"),
    *("--fault_tolerance.enable", "false", "--rl.mode", "sync"),
    *("--rollout.placement", "colocated", "--rollout.engines", "1"),
    *("--rl.groups_per_step", "4", "--rollout.max_response_tokens", "8"),
    *("--rl.eval_prompts", "0", "--export.final", "false", "--recovery.disable_last_saving"),
)
ENDS = {"separate": step_parts.ENDS, "colocated": step_parts.COLOCATED_ENDS}
ROWS = {name: (name,) for name in step_parts.ENDS} | {
    "publish, load and sum": step_parts.MOVING,
    "the same with the proof": step_parts.FIXED,
}
COLOCATED_ROWS = {name: (name,) for name in step_parts.COLOCATED_ENDS} | {
    "the hand-over": step_parts.HAND_OVER
}


def run(arm: str, folder: Path, steps: int) -> list[Event]:
    if arm == "separate":
        return jobs.run(folder, steps=steps).events
    folder.mkdir(parents=True)
    with driver.TimedJob(folder / "run", driver.PRETRAINED) as job:
        job.start(*COLOCATED, "--training.steps", str(steps))
        driver.wait_for_step(job, steps, time.monotonic() + driver.STEP_LIMIT_S * steps)
        if job.end():
            raise SystemExit(f"the colocated job failed\n{job.story()}")
        return list(read_events(job.folder.events))


def aims(found: dict[str, dict[str, step_parts.Parts]]) -> dict[str, report.Aim]:
    separate, colocated = found["separate"], found["colocated"]
    judged = step_parts.aims(step_parts.percents(separate["now"])) if separate else {}
    if "before" in colocated:
        before, now = (
            step_parts.total(parts, step_parts.HAND_OVER) for parts in colocated.values()
        )
        judged["hand_over_ratio"] = report.Aim.ratio(now, before, 0.4)
    return judged


def parts_table(
    runs: Mapping[str, step_parts.Parts], sums: Mapping[str, tuple[str, ...]] = ROWS
) -> str:
    columns = {}
    for run, parts in runs.items():
        columns |= {f"{run}, s": (parts, ".2f"), f"{run}, %": (step_parts.percents(parts), ".1f")}
    rows = [
        (row, *(mean_of(step_parts.total(parts, names), form) for parts, form in columns.values()))
        for row, names in sums.items()
    ]
    return markdown_table(("part of a step", *columns), rows)


def main() -> int:
    parser = report.options(__doc__)
    parser.add_argument("--steps", type=int, default=12)
    parser.add_argument("--only", choices=ENDS, help="run one of the two jobs")
    parser.add_argument("--before", type=Path, help="the --folder of an earlier profile")
    parser.add_argument("--folder", type=Path, help="a new folder in which the runs are kept")
    args = parser.parse_args()
    if args.steps < 3:
        parser.error("--steps must be at least 3")
    if args.folder and args.folder.exists():
        parser.error(f"--folder {args.folder} exists: name a new folder")
    arms = [args.only or "separate"] if args.only or args.quick else list(ENDS)
    found: dict[str, dict[str, step_parts.Parts]] = {arm: {} for arm in ENDS}
    for arm in arms if args.before else ():
        log = RunFolder(args.before / arm / "run").events
        events = list(read_events(log)) if log.is_file() else []
        found[arm]["before"] = step_parts.seconds(events, ENDS[arm])
        if not found[arm]["before"]:
            parser.error(f"--before: {log.parent} is not the folder of a run with 3 steps or more")
    for arm in arms:
        with tempfile.TemporaryDirectory() as temp:
            folder = Path(args.folder or temp, arm).resolve()
            events = run(arm, folder, 3 if args.quick else args.steps)
        found[arm]["now"] = step_parts.seconds(events, ENDS[arm])
        print(parts_table(found[arm], ROWS if arm == "separate" else COLOCATED_ROWS), flush=True)
    figures = {"seconds": found["separate"], "colocated_seconds": found["colocated"]}
    judged = {} if args.quick else aims(found)
    return report.finish("step_profile", figures, judged, verify=args.verify, out=args.out)


if __name__ == "__main__":
    sys.exit(main())
