"""The input of a rule, with helpers that word its messages."""

from __future__ import annotations

import importlib.util
import os
import re
import shutil
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import cached_property
from urllib.parse import urlsplit

from torchtitan_rl_ft.config.derived.command import argv_of
from torchtitan_rl_ft.config.derived.debug_mode import DebugMode
from torchtitan_rl_ft.config.planning.job_plan import JobPlan
from torchtitan_rl_ft.config.ranges import POSITIVE, Range
from torchtitan_rl_ft.config.resolve import Resolved
from torchtitan_rl_ft.config.schema.keys import load_schema
from torchtitan_rl_ft.job.preflight.findings import Finding, mistake, refusal, warning


def is_url(text: str, schemes: tuple[str, ...] = ("http", "https")) -> bool:
    try:
        parts = urlsplit(text)
        return parts.scheme in schemes and bool(parts.hostname) and parts.port != 0
    except ValueError:  # invalid port
        return False


def _has_module(name: str) -> bool:
    try:
        return importlib.util.find_spec(name) is not None
    except ModuleNotFoundError:  # a parent package is missing
        return False


@dataclass(frozen=True)
class Machine:
    """How the rules look for modules, files and programs. Tests replace these to describe another
    host."""

    has_module: Callable[[str], bool] = _has_module
    exists: Callable[[str], bool] = os.path.exists
    find_program: Callable[[str], str | None] = shutil.which


@dataclass(frozen=True)
class CheckedJob:
    """The job that a rule checks. Its methods word findings that name each key with its value and
    origin."""

    resolved: Resolved
    machine: Machine
    starting: bool = False
    """The job is about to start, so its input files must exist."""

    @cached_property
    def plan(self) -> JobPlan:
        return JobPlan.of(self.resolved.sections)

    @cached_property
    def whole_plan(self) -> JobPlan:
        """With the roles that a debug mode leaves out, whose keys must be valid too."""
        return JobPlan.of(self.resolved.sections, DebugMode.NONE)

    def broken(self, rule: str, *paths: str, hint: str = "") -> Finding:
        """Refuse the job, because the keys in `paths` break `rule`."""
        return refusal(self.describe(rule, *paths) + hint)

    def mistake(self, rule: str, *paths: str) -> Finding:
        """Refuse the job, unless its run already has these values for `paths`."""
        return mistake(self.describe(rule, *paths), paths)

    def warning(self, rule: str, *paths: str) -> Finding:
        """Warn of the values of `paths`."""
        return warning(self.describe(rule, *paths))

    def describe(self, rule: str, *paths: str) -> str:
        """Return `rule: key = value (origin), key = value (origin)`."""
        return f"{rule}: {', '.join(self.resolved.where(p) for p in paths)}"

    def within(self, allowed: Range, section: str, *keys: str) -> Iterator[Finding]:
        """Refuse each of these keys of `section` that has a value outside the range."""
        for key in keys:
            path = f"{section}.{key}"
            value = self.resolved.get(path)
            if value is not None and not allowed.contains(value):
                yield self.broken(f"{path} must {allowed.rule}", path)

    def positive(self, section: str, *keys: str) -> Iterator[Finding]:
        return self.within(POSITIVE, section, *keys)

    def runnable(self, path: str) -> Iterator[Finding]:
        """Check that this host can run the command in the key `path`, if it has one."""
        try:
            argv = argv_of(self.resolved.get(path))
        except ValueError as e:
            yield self.broken(str(e), path)
            return
        if not argv:
            return
        program = argv[0]
        if not self.machine.find_program(program):
            if os.sep not in program:
                rule = f"there is no program {program!r} on PATH; name a file as ./{program}"
            elif self.machine.exists(program):
                rule = f"{program} is not an executable file; use chmod +x, or name its interpreter"
            else:
                rule = f"there is no file {program}; correct the path"
            yield self.broken(rule, path)
        for script in argv[1:2]:
            if re.fullmatch(r"[\w./][\w./-]*\.(py|sh)", script) and not self.machine.exists(script):
                yield self.broken(f"there is no file {script}; correct the path", path)

    def declared_ranges(self, *sections: str) -> Iterator[Finding]:
        """Check the ranges that keys declare in their annotations; by default in all sections."""
        for key in load_schema().all_keys():
            if key.range and (not sections or key.section in sections):
                yield from self.within(key.range, key.section, key.name)
