"""What a result file records about its run: command, commit, version, date and machine."""

from __future__ import annotations

import datetime
import functools
import os
import re
import shlex
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path

from benchmarks import ROOT

from torchtitan_rl_ft import __version__

DIRTY = "-dirty"

NEUTRAL_OPTIONS = (
    *("--out", "--folder", "--keep", "--trl-folder", "--models"),
    *("--resume", "--verify"),
)
"""These options do not change what is measured, so the recorded command leaves them out."""


@functools.cache
def of_this_run() -> dict[str, str]:
    """Return the provenance of this process's results.

    The first call fixes it. A benchmark's parser makes that call, so that a commit during a long
    run is not credited with the result.
    """
    return {
        "command": command_of(sys.orig_argv[1:]),
        "commit": commit_of(ROOT),
        "version": __version__,
        "date": datetime.date.today().isoformat(),
        "hardware": hardware_of(Path("/proc/cpuinfo").read_text(), len(os.sched_getaffinity(0))),
    }


def command_of(arguments: Sequence[str]) -> str:
    """Return the command that repeats a run of Python with `arguments`.

    A result is shared, so the command keeps only the names of this machine's files.
    """
    words, neutral = ["python"], False
    for word in arguments:
        if word.startswith("--"):
            neutral = word.partition("=")[0] in NEUTRAL_OPTIONS
        if not neutral:
            words.append(re.sub(r"(^|(?<==))/.*/", "", word))
    return shlex.join(words)


def commit_of(tree: Path) -> str:
    """Return the commit that is checked out, with DIRTY appended if the files may differ from it.

    Results and the pages that are generated from them do not count as a difference.
    """

    def git(*words: str) -> str:
        command = ["git", "-C", str(tree), *words]
        return subprocess.run(command, capture_output=True, text=True, check=True).stdout.strip()

    try:
        changes = git("status", "--porcelain", "--", ".", ":!benchmarks/results", ":!*.md")
        return git("rev-parse", "--short", "HEAD") + (DIRTY if changes else "")
    except (OSError, subprocess.CalledProcessError):
        return f"unknown{DIRTY}"


def hardware_of(cpuinfo: str, cores: int) -> str:
    """Name the machine by the text of /proc/cpuinfo, such as "2 Intel Xeon 2.00 GHz cores"."""
    model = re.search(r"^model name\s*: (.+)", cpuinfo, re.MULTILINE)
    name = re.sub(r"\((R|TM)\)| Processor| @", "", model[1]) if model else "CPU"
    return " ".join([str(cores), *name.replace("GHz", " GHz").split(), "cores"])
