"""Starts the plain loop's process, and collects its results."""

from __future__ import annotations

import contextlib
import json
import sys
import time
from collections.abc import Generator, Iterator, Sequence
from importlib.util import find_spec
from pathlib import Path

from benchmarks import ROOT
from benchmarks.common.live.driver import TimedJob
from benchmarks.gpu_step.figures import Part
from benchmarks.gpu_step.loads import Task
from benchmarks.gpu_step.our_side import STALL_S, STOP_S
from benchmarks.gpu_step.plain_loop import GO, result_file
from benchmarks.versus_trl import install

PINS = install.PINS | install.PEFT_PINS | {"liger_kernel": "0.8.7"}
NAME = "loop"


def libraries() -> Path | None:
    """Return a folder with the plain loop's libraries, or None if Python finds them without one.
    Raises ValueError."""
    if all(map(find_spec, PINS)):
        return None
    install.provide(folder := install.default_folder(PINS), PINS)
    return folder


@contextlib.contextmanager
def waiting(
    task: Task, sides: Sequence[str], sglang: Sequence[str], libraries: Path | None
) -> Generator[Iterator[tuple[str, Part]]]:
    """Start the process, and give an iterator over the results of `sides`. The process only
    imports its libraries until the first result is asked for."""
    folder = Path(task.folder, "plain")
    folder.mkdir(parents=True)
    with TimedJob(folder / "run", "") as job:  # it ends all that the process starts
        for path in filter(None, (libraries, ROOT)):
            job.import_from(path)
        order = json.dumps({"task": task, "sides": sides, "sglang": sglang})
        job.spawn(NAME, sys.executable, "-u", "-m", "benchmarks.gpu_step.plain_loop", order)
        yield _results(job, folder, sides)
    job.wait_for_none_alive(STOP_S)


def _results(job: TimedJob, folder: Path, sides: Sequence[str]) -> Iterator[tuple[str, Part]]:
    (folder / GO).touch()
    process = job.processes[NAME]
    for side in sides:
        file, end_s = result_file(folder, side), time.monotonic() + STALL_S
        while not file.exists() and process.poll() is None and time.monotonic() < end_s:
            time.sleep(0.1)
        if file.exists():
            yield side, json.loads(file.read_bytes())
            continue
        print(job.out(NAME)[-2000:], job.err(NAME)[-6000:], flush=True)
        code = process.poll()
        why = f"no result in {STALL_S:g} s" if code is None else f"exit code {code}"
        yield side, {"problems": [why]}
        return
