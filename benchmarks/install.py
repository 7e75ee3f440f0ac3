"""The time from a fresh clone to the first step: `make run` against pip.

    python -m benchmarks.install [--quick] [--verify] [--out FILE] [--pairs N] [--only ARM]

The arm `make` runs `make run`. The arm `pip` does what that target did in release 0.2.0: it creates
a virtual environment, runs `pip install -e ".[dev]"`, and starts the same job. The clock stops at
the job's first committed step, so it includes the bytecode that uv leaves to the first imports.

Every trial has its own copy of the checkout and empty caches. Both arms get their packages from the
sources in pip's configuration, so wheels on a local disk serve both. The result has the number of
such sources, and the bytes that the host received in each trial. A slower network adds to both
times, and moves their ratio towards 1. The arms take turns to go first, starting with `make`.

A trial needs up to 20 GB in the temporary folder, and frees them when it ends.
"""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import psutil

from benchmarks.report import Aim, finish, options

from bootstrap import pip_settings
from torchtitan_rl_ft.events.log import Kind, read_events
from torchtitan_rl_ft.run_folder import RunFolder

ROOT = Path(__file__).parents[1]
AIM = 0.5
RUN = "outputs/run"
JOB = ["--training.steps", "5", "--rollout.retain_ttl", "0"]
ARMS = {
    "make": [
        ["make", "run", f"PYTHON={sys.executable}", f"RUN_FOLDER={RUN}", f"ARGS={' '.join(JOB)}"]
    ],
    "pip": [
        [sys.executable, "-m", "venv", ".venv"],
        [".venv/bin/python", "-m", "pip", "install", "--quiet", "-e", ".[dev]"],
        [".venv/bin/torchtitan", "run", "rl_ft.toml", "--job.dump_folder", RUN, *JOB],
    ],
}

Trial = dict[str, float]


def copy_checkout(clone: Path) -> None:
    for name in subprocess.check_output(["git", "ls-files", "-z"], cwd=ROOT, text=True).split("\0"):
        if (ROOT / name).is_file():
            (clone / name).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(ROOT / name, clone / name)


def variables(cache: Path) -> dict[str, str]:
    """Ours, without those that would select another environment or serve only one arm."""
    dropped = "UV_", "VENV", "VIRTUAL_ENV", "INSTALLER", "MAKEFLAGS", "PYTHONPATH", "PYTHONPYCACHE"
    return {key: value for key, value in os.environ.items() if not key.startswith(dropped)} | {
        "XDG_CACHE_HOME": str(cache),
        "PIP_CACHE_DIR": str(cache / "pip"),
        "UV_CACHE_DIR": str(cache / "uv"),
        "UV_NO_CONFIG": "1",
        "OMP_NUM_THREADS": "1",
        "CUDA_VISIBLE_DEVICES": "",
    }


def received_bytes() -> int:
    devices = psutil.net_io_counters(pernic=True)
    return sum(counters.bytes_recv for name, counters in devices.items() if name != "lo")


def trial(arm: str, folder: Path) -> Trial:
    """Run `arm` in the empty `folder`."""
    clone, env = folder / "clone", variables(folder / "cache")
    copy_checkout(clone)
    os.sync()  # the previous trial's writes
    received, wall_s, mono_s = received_bytes(), time.time(), time.monotonic()
    for command in ARMS[arm]:
        done = subprocess.run(command, cwd=clone, env=env, capture_output=True, text=True)
        if done.returncode:
            sys.exit(f"`{' '.join(command)}` failed:\n{done.stdout[-3000:]}{done.stderr[-3000:]}")
    step = next(e for e in read_events(RunFolder(clone / RUN).events) if e.kind == Kind.COMMIT)
    return {
        # Both arms install this project last.
        "install_s": (clone / ".venv/bin/torchtitan").stat().st_mtime - wall_s,
        "first_step_s": step.mono_s - mono_s,
        "received_gb": (received_bytes() - received) / 1e9,
    }


def local_sources() -> int:
    settings = pip_settings.read(Path(sys.executable))
    listed = (settings.get(key, "") for key in ("index-url", "extra-index-url", "find-links"))
    return sum(not source.startswith("http") for source in " ".join(listed).split())


def aims_of(trials: dict[str, list[Trial]]) -> dict[str, Aim]:
    if trials.keys() != ARMS.keys():
        return {}
    pairs = zip(trials["make"], trials["pip"], strict=True)
    ratios = [make["first_step_s"] / pip["first_step_s"] for make, pip in pairs]
    return {"make_over_pip": Aim.mean(ratios, AIM)}


def main() -> int:
    parser = options(__doc__, quick="one pair of trials")
    parser.add_argument("--pairs", type=int, help="trials of each arm (default: 3)")
    parser.add_argument("--only", choices=list(ARMS), help="run one arm, without an aim")
    args = parser.parse_args()
    if args.pairs is not None and args.pairs < 1:
        parser.error("--pairs must be at least 1")
    trials: dict[str, list[Trial]] = {arm: [] for arm in ARMS if args.only in (None, arm)}
    for pair in range(args.pairs or (1 if args.quick else 3)):
        for arm in reversed(trials) if pair % 2 else trials:
            with tempfile.TemporaryDirectory(prefix="install-") as folder:
                trials[arm].append(found := trial(arm, Path(folder)))
            print(f"{arm:5}", *(f"{name} {value:.1f}" for name, value in found.items()), flush=True)
    figures = {"trials": trials, "local_sources": local_sources()}
    return finish("install", figures, aims_of(trials), verify=args.verify, out=args.out)


if __name__ == "__main__":
    sys.exit(main())
