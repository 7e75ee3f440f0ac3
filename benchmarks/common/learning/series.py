"""The command line of a benchmark that consists of named runs, and the file that keeps them."""

from __future__ import annotations

import argparse
import contextlib
import hashlib
import json
import tempfile
import traceback
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import msgspec

from benchmarks.common import provenance
from benchmarks.common.learning.example_job import PRETRAINED, resolved
from benchmarks.common.learning.record import Run, stored_runs

from torchtitan_rl_ft.config.errors import ConfigError

SELECTORS = {"verify", "out", "resume", "folder", "parts", "sides", "seeds", "redraw"}
"""The options that change no run."""


def parser(description: str | None) -> argparse.ArgumentParser:
    provenance.of_this_run()
    found = argparse.ArgumentParser(
        description=description,
        formatter_class=argparse.RawDescriptionHelpFormatter,
        allow_abbrev=False,
    )
    found.add_argument("--quick", action="store_true", help="tiny runs that only test the script")
    found.add_argument("--verify", action="store_true", help="exit with 1 if an aim is missed")
    found.add_argument("--out", type=Path, help="the result file, written after every run")
    found.add_argument(
        "--resume",
        action="store_true",
        help="reuse the runs in --out that had no problem, if commit and options are the same",
    )
    found.add_argument("--folder", type=Path, help="a new folder in which run folders are kept")
    return found


def parse(
    found: argparse.ArgumentParser, config: str = PRETRAINED
) -> tuple[argparse.Namespace, list[str]]:
    """The benchmark's options, and the remaining arguments, which are the job's."""
    args, arguments = found.parse_known_args()
    if args.resume and not (args.out and args.out.is_file()):
        found.error("--resume needs an existing result file as --out")
    if args.folder and args.folder.exists():
        found.error(f"--folder {args.folder} exists: name a new folder")
    try:
        resolved(arguments, config)
    except ConfigError as e:
        found.error(str(e))
    return args, arguments


class Series:
    """Runs one arm after the other. One that fails leaves the others, and the file, intact."""

    def __init__(self, args: argparse.Namespace, arguments: Sequence[str] = ()) -> None:
        """`arguments` are the job's."""
        self._out: Path | None = args.out
        self._folder: Path | None = args.folder
        self.runs: dict[str, Run] = {}
        self.extra: dict[str, Any] = {}
        """Further figures that arms add. `--resume` keeps them with the runs."""
        options = sorted((k, v) for k, v in vars(args).items() if k not in SELECTORS)
        inputs = json.dumps([provenance.of_this_run()["commit"], options, arguments], default=str)
        self._inputs = hashlib.sha256(inputs.encode()).hexdigest()[:16]
        if args.resume:
            stored = json.loads(args.out.read_bytes())["figures"]
            if stored.get("inputs") != self._inputs:
                raise SystemExit(
                    f"--resume: {args.out} is from another commit or other options: give the same "
                    "ones, or leave out --resume to replace it"
                )
            self.runs = stored_runs(stored)
            self.extra = {name: stored[name] for name in stored.get("extra", ())}

    def measure(self, name: str, arm: Callable[[Path], Run]) -> Run:
        """`arm` gets a folder that does not exist yet."""
        if name in self.runs and not self.runs[name].problems:
            return self.runs[name]
        print(f"{name}: running", flush=True)
        with self._parent() as parent:
            try:
                run = arm(Path(parent).resolve() / name.replace("/", "-"))
            except Exception as e:
                traceback.print_exc()
                run = Run([], [], [], [], 0.0, [repr(e)])
        # A result is shared, so it keeps only the names of this machine's files.
        run.arguments[:] = [Path(a).name if a.startswith("/") else a for a in run.arguments]
        self.runs[name] = run
        print(f"{name}: {'; '.join(_describe(run))}", flush=True)
        if self._out is not None:
            self._out.parent.mkdir(parents=True, exist_ok=True)
            self._out.write_text(json.dumps({"figures": self.figures()}) + "\n")
        return run

    def figures(self) -> dict[str, Any]:
        runs = msgspec.to_builtins(self.runs)
        return {"inputs": self._inputs, "runs": runs, "extra": list(self.extra), **self.extra}

    def _parent(self) -> contextlib.AbstractContextManager[str | Path]:
        if self._folder is not None:
            return contextlib.nullcontext(self._folder)
        return tempfile.TemporaryDirectory(ignore_cleanup_errors=True)


def _describe(run: Run) -> Sequence[str]:
    return [
        f"{len(run.steps)} steps of {run.step_s():.1f} s, {run.peak_gb:.1f} GB",
        *(f"{e.accuracy:.0%} at step {e.step} ({e.at_s:.0f} s)" for e in run.evaluations),
        *(f"killed {kill.subject} ({kill.at_s:.0f} s)" for kill in run.kills),
        *([str(run.difference)] if run.difference else []),
        *(f"{name} {percent:.0f}%" for name, percent in run.scores.items()),
        *(f"PROBLEM: {problem}" for problem in run.problems),
    ]
