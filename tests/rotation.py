"""The order in which CI runs the files of extended tests. `make ci-plan` prints it."""

import json
import math
import os
import subprocess
import sys
from dataclasses import asdict, dataclass
from pathlib import Path

from tiers import extended_seconds

TURN_S = 600
"""What a CI run has left for extended tests if it has to install first."""


@dataclass(frozen=True)
class LastRun:
    number: int
    """Greater than that of every file that ran before."""
    seconds: float
    failed: bool


class History:
    """The last run of each file on this machine. Without a `path`, nothing is stored."""

    def __init__(self, path: Path | None = None) -> None:
        self.path = path
        self.runs: dict[str, LastRun] = {}
        if path is not None and path.exists():
            try:
                self.runs = {f: LastRun(**run) for f, run in json.loads(path.read_text()).items()}
            except (ValueError, TypeError, AttributeError) as error:
                print(f"ignoring the unreadable test history {path}: {error}", file=sys.stderr)

    def record(self, file: str, seconds: float, failed: bool) -> None:
        number = 1 + max((run.number for run in self.runs.values()), default=0)
        self.runs[file] = LastRun(number, round(seconds, 1), failed)
        if self.path is not None:
            written = self.path.with_suffix(".new")
            written.write_text(json.dumps({f: asdict(r) for f, r in self.runs.items()}, indent=1))
            written.replace(self.path)


@dataclass(frozen=True)
class Plan:
    reason: str
    seconds: dict[str, float]
    """The expected duration of each file, in running order."""
    due: list[str]
    """The first files. They run even after the deadline, so that the rotation always advances."""

    def starts(self, file: str, left_s: float) -> bool:
        return file in self.due or self.seconds[file] <= left_s


def shards(seconds: dict[str, float], count: int) -> list[list[str]]:
    """Split the files into `count` parts of similar duration."""
    parts: list[list[str]] = [[] for _ in range(count)]
    for file in sorted(seconds, key=lambda file: (-seconds[file], file)):
        min(parts, key=lambda part: sum(seconds[f] for f in part)).append(file)
    return parts


def turns(seconds: dict[str, float]) -> int:
    return min(len(seconds), math.ceil(sum(seconds.values()) / TURN_S))


def plan(seconds: dict[str, float], turn: int, runs: dict[str, LastRun]) -> Plan:
    """Without earlier `runs`, the shard of this turn and then the following ones. With them, the
    failed files and then the stalest."""
    parts = shards(seconds, turns(seconds))
    first = (turn - 1) % len(parts)
    order = [file for part in parts[first:] + parts[:first] for file in part]
    last = {file: runs.get(file, LastRun(0, seconds[file], False)) for file in order}
    if runs:
        order.sort(key=lambda file: (not last[file].failed, last[file].number))
        reason = "failed files first, then the stalest"
        due = order[: 1 + sum(run.failed for run in last.values())]
    else:
        reason, due = f"shard {first + 1}/{len(parts)} first (CI_TURN={first + 1})", parts[first]
    return Plan(reason, {file: last[file].seconds for file in order}, due)


def plan_of_checkout(seconds: dict[str, float], history: History) -> Plan:
    """CI_TURN overrides the history and the commit. The commit counts by its hash, which a shallow
    clone has too."""
    if turn := os.environ.get("CI_TURN"):
        if not turn.isdecimal():
            sys.exit(f"CI_TURN must be a whole number, not {turn!r}")
        return plan(seconds, int(turn), {})
    head = subprocess.run(
        ["git", "rev-parse", "HEAD"], cwd=Path(__file__).parent, capture_output=True, text=True
    )
    if head.returncode:
        print("no commit found: taking turn 1; set CI_TURN for another", file=sys.stderr)
    return plan(seconds, 1 if head.returncode else int(head.stdout, 16), history.runs)


def main(history: Path | None = None) -> None:
    planned = plan_of_checkout(extended_seconds(), History(history))
    print(f"{planned.reason}\nseconds  total minutes  runs")
    total_s = 0.0
    for file, seconds in planned.seconds.items():
        total_s += seconds
        when = "always" if file in planned.due else "if it fits"
        print(f"{seconds:7.0f}  {total_s / 60:13.1f}  {when:10}  {file}")


if __name__ == "__main__":
    main(*map(Path, sys.argv[1:]))
