"""Finds the settings of the script's process: environment variables, arguments and logging."""

from __future__ import annotations

import logging
import os
import re
import sys
from pathlib import Path

from torchtitan_rl_ft.api import code_use
from torchtitan_rl_ft.api.pickling import is_own_module
from torchtitan_rl_ft.reports.redaction import Redactor
from torchtitan_rl_ft.supervisor.library_env import PER_PROCESS

_SECRET = re.compile(r"(KEY|TOKEN|SECRET|PASSWORD|PASS|AUTH|CREDENTIALS)$", re.IGNORECASE)
_PARSES_ARGUMENTS = re.compile(r"\bargv\b|\bparse_\w*args|\b(from_cli|cli_parse_args|tyro)\b")


class Environment:
    """Which environment variables a command needs to continue the run without the script."""

    def __init__(self) -> None:
        hide = Redactor()
        self.secrets = {k: v for k, v in os.environ.items() if _SECRET.search(k) or hide(v) != v}
        at_start = set(os.fsdecode(Path("/proc/self/environ").read_bytes()).split("\0"))
        self._set = {k for k, v in os.environ.items() if f"{k}={v}" not in at_start} - PER_PROCESS
        self._read: set[str] = set()

    def read_by(self, text: str) -> list[tuple[str, str]]:
        """Note those that a plug-in's `text` names. Returns the settings among them."""
        read = {*re.findall(r"""["'](\w\w+)["']""", text)} & os.environ.keys() - PER_PROCESS
        self._read |= read
        return sorted((name, os.environ[name]) for name in read & self._set - {*self.secrets})

    def divided(self) -> tuple[dict[str, str], list[str]]:
        """Those to store, and the names of those that must come from the shell. Libraries set
        variables too, so one is stored only if the user's code names it."""
        named = self._read | code_use.mentioned(code_use.of_script(()) if self._set else ())
        kept = {name: os.environ[name] for name in self._set & named - {*self.secrets}}
        return kept, sorted((self._read | self._set & {*self.secrets}) - {*kept})


def arguments_read_by(text: str) -> list[str]:
    """`sys.argv`, if code with this `text` may read it. A notebook's kernel has only `-f FILE`."""
    return list(sys.argv) if _PARSES_ARGUMENTS.search(text) and sys.argv[1:2] != ["-f"] else []


def logging_levels() -> dict[str, int]:
    """By logger, where "" is the root. Empty if the script has left logging alone."""
    root = logging.root
    levels = {"": root.level} if root.handlers or root.level != logging.WARNING else {}
    for name, logger in [*root.manager.loggerDict.items()]:
        package = sys.modules.get(name.partition(".")[0])
        is_library = package is not None and name != "__main__" and not is_own_module(package)
        level = getattr(logger, "level", logging.NOTSET)
        if level and not name.startswith("torchtitan") and ("" in levels or not is_library):
            levels[name] = level
    return levels
