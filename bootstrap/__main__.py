"""Installs the checkout in the current folder, or updates its lock file."""

from __future__ import annotations

import argparse
import contextlib
import fcntl
import shlex
import subprocess
import sys
from pathlib import Path

from bootstrap import lock, repair
from bootstrap.environment import Environment, InstallError

PROJECT = "torchtitan-rl-ft"


def install(environment: Environment, installer: str) -> None:
    """Install the locked packages, then the checkout as editable. Other packages stay."""
    repair.remove_incomplete(environment.folder, lock.names() | {"pip", PROJECT})
    environment.create()
    run = environment.uv if installer == "uv" else environment.pip
    pip = shlex.quote(str(environment.folder / "bin" / "pip"))
    remedy = (
        "Run make again to continue"
        + (", or add INSTALLER=pip to install without uv" if installer == "uv" else "")
        + f".\nWithout make and the lock file: {pip} install -e '.[dev]'"
    )
    run("install", "--no-deps", "-r", lock.LOCK, remedy=remedy)
    run(  # without an index, this also checks that the lock has met every requirement
        *("install", "--no-index", "--no-build-isolation", "-c", lock.LOCK, "-e", ".[dev]"),
        remedy=f"If you have changed {lock.PYPROJECT}, run `make lock`.\n{remedy}",
    )


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m bootstrap", description=__doc__)
    parser.add_argument("--installer", choices=("uv", "pip"), default="uv")
    parser.add_argument("action", choices=("install", "lock"))
    parser.add_argument("venv", type=Path)
    parser.add_argument("options", nargs=argparse.REMAINDER, help="lock: for `uv pip compile`")
    args = parser.parse_args()
    if args.options and args.action != "lock":
        parser.error(f"unrecognized arguments: {shlex.join(args.options)}")
    try:
        args.venv.mkdir(parents=True, exist_ok=True)
        with open(args.venv / ".installer-lock", "w") as turn:
            # Another make's install would look like an interrupted one.
            with contextlib.suppress(OSError):  # a file system without locks
                fcntl.flock(turn, fcntl.LOCK_EX)
            environment = Environment(args.venv)
            if args.action == "lock":
                environment.create()
                lock.update(environment, args.options)
            else:
                install(environment, args.installer)
    except subprocess.CalledProcessError as e:
        print(f"error: `{shlex.join(map(str, e.cmd))}` failed\n{e.output}", file=sys.stderr)
        return 1
    except (InstallError, OSError) as e:
        print(f"error: {e}", file=sys.stderr)
        return 1
    except KeyboardInterrupt:
        print("interrupted: run make again to continue", file=sys.stderr)
        return 130
    return 0


if __name__ == "__main__":
    sys.exit(main())
