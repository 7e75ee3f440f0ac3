"""Programs per second of the reward `code`, against plain subprocesses.

    python -m benchmarks.sandbox_speed [--quick] [--verify] [--out FILE]

Both sides run one program at a time. The plain side starts this Python once for a function with its
assert statements, and once for each of a script's ten inputs. The bare side also leaves out
`site`, and so cannot import installed packages.
Aim: the reward costs at most as much as the plain side.
"""

from __future__ import annotations

import subprocess
import sys
import time
from collections.abc import Callable
from statistics import fmean
from typing import Any

from benchmarks.report import Aim, finish, options

from torchtitan_rl_ft.config.sections import RLSection
from torchtitan_rl_ft.task.plugins.protocols import Prompt, Response
from torchtitan_rl_ft.task.rewards.programs.reward import code
from torchtitan_rl_ft.task.rewards.programs.trial import limits_of

FUNCTION = "def double(x):\n    return 2 * x\n"
ASSERTS = [f"assert double({i}) == {2 * i}" for i in range(3)]
SCRIPT = "print(2 * int(input()))\n"
CASES = {"inputs": [f"{i}\n" for i in range(10)], "outputs": [f"{2 * i}\n" for i in range(10)]}


def reward(source: str, **row: Any) -> bool:
    response = Response(f"```python\n{source}```", [], "stop")
    return code(Prompt("", columns=row), response, **vars(limits_of(RLSection()))) == 1


def python(flags: list[str], source: str, stdin: str = "") -> str:
    command = [sys.executable, *flags, "-c", source]
    return subprocess.run(command, input=stdin, capture_output=True, text=True, check=True).stdout


def plain_function(*flags: str) -> bool:
    return not python([*flags], FUNCTION + "\n".join(ASSERTS))


def plain_script(*flags: str) -> bool:
    return [python([*flags], SCRIPT, given) for given in CASES["inputs"]] == CASES["outputs"]


TASKS: dict[str, dict[str, Callable[[], bool]]] = {
    "function": {
        "sandbox": lambda: reward(FUNCTION, test_list=ASSERTS),
        "plain": plain_function,
        "bare": lambda: plain_function("-S"),
    },
    "script": {
        "sandbox": lambda: reward(SCRIPT, input_output=CASES),
        "plain": plain_script,
        "bare": lambda: plain_script("-S"),
    },
}


def trial(sides: dict[str, Callable[[], bool]], programs: int) -> dict[str, float]:
    """The seconds for one program on each side. The sides take turns."""
    seconds = dict.fromkeys(sides, 0.0)
    for _ in range(programs):
        for name, passes in sides.items():
            began_s = time.monotonic()
            if not passes():
                raise RuntimeError(f"a right program has failed on the side {name}")
            seconds[name] += (time.monotonic() - began_s) / programs
    return seconds


def main() -> int:
    args = options(__doc__, quick="3 programs in each trial instead of 20").parse_args()
    figures, aims = {}, {}
    for task, sides in TASKS.items():
        trial(sides, 1)
        trials = [trial(sides, 3 if args.quick else 20) for _ in range(5)]
        rates = {side: 1 / fmean(each[side] for each in trials) for side in sides}
        print(f"{task}: " + ", ".join(f"{side} {rate:.1f}/s" for side, rate in rates.items()))
        figures[task] = {"programs_per_s": rates, "trials": trials}
        aims[f"{task}_over_plain"] = Aim.mean([t["sandbox"] / t["plain"] for t in trials], 1.0)
    return finish("sandbox_speed", figures, aims, verify=args.verify, out=args.out)


if __name__ == "__main__":
    sys.exit(main())
