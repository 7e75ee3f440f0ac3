"""How long `torchtitan check` takes, against importing TorchTitan.

    python -m benchmarks.check_speed [--quick] [--verify] [--out FILE]

Each trial starts every command once, in a new process. A first trial warms the page cache, and is
not counted. Aims: a syntax error and `check --quick` take at most 3 s, and the full check of the 8B
recipe at most 30 s.
"""

from __future__ import annotations

import subprocess
import sys
import tempfile
import time
from pathlib import Path
from statistics import fmean

from benchmarks.report import Aim, finish, options

CHECK = "-m", "torchtitan_rl_ft", "check"
COMMANDS = {  # the interpreter's arguments, and the expected exit code
    "import_s": (("-c", "import torchtitan.trainer"), 0),
    "syntax_error_s": ((*CHECK, "bad.toml"), 2),
    "quick_s": ((*CHECK, "--quick", "rl_ft.toml"), 0),
    "full_s": ((*CHECK, "qwen3_8b_math.toml"), 0),
}
AIMS_S = {"syntax_error_s": 3, "quick_s": 3, "full_s": 30}


def seconds(name: str, folder: Path) -> float:
    (arguments, exit_code), began_s = COMMANDS[name], time.monotonic()
    done = subprocess.run([sys.executable, *arguments], cwd=folder, capture_output=True, text=True)
    if done.returncode != exit_code:
        raise SystemExit(f"{' '.join(arguments)} exited with {done.returncode}:\n{done.stderr}")
    return round(time.monotonic() - began_s, 3)


def main() -> int:
    args = options(__doc__, quick="2 trials instead of 5").parse_args()
    with tempfile.TemporaryDirectory() as temp:
        folder = Path(temp)
        (folder / "bad.toml").write_text("[training]\nsteps = \n")
        (folder / "data").mkdir()
        (folder / "data/math.jsonl").write_text('{"problem": "1+1", "answer": "2"}\n')
        trials = [{n: seconds(n, folder) for n in COMMANDS} for _ in range(3 if args.quick else 6)]
    times = {name: [trial[name] for trial in trials[1:]] for name in COMMANDS}
    ratios = {f"{n}/import_s": fmean(times[n]) / fmean(times["import_s"]) for n in AIMS_S}
    aims = {name: Aim.mean(times[name], aim_s) for name, aim_s in AIMS_S.items()}
    return finish("check_speed", times | ratios, aims, verify=args.verify, out=args.out)


if __name__ == "__main__":
    sys.exit(main())
