"""Finds the settings of the script's process: environment variables, arguments and logging."""

from __future__ import annotations

import logging
import os
import re
import sys
from pathlib import Path

from torchtitan_rl_ft.api.pickling import is_own_module
from torchtitan_rl_ft.reports.redaction import Redactor
from torchtitan_rl_ft.supervisor.library_env import PER_PROCESS

_SECRET = re.compile(r"(KEY|TOKEN|SECRET|PASSWORD|PASS|AUTH|CREDENTIALS)$", re.IGNORECASE)
_PARSES_ARGUMENTS = re.compile(r"\bargv\b|\bparse_\w*args|\b(from_cli|cli_parse_args|tyro)\b")


def secrets() -> dict[str, str]:
    """The environment variables whose values must not be stored."""
    hide = Redactor()
    return {k: v for k, v in os.environ.items() if _SECRET.search(k) or hide(v) != v}


def set_since_start() -> set[str]:
    """The environment variables that this process has set, except those of one rank or host."""
    at_start = set(os.fsdecode(Path("/proc/self/environ").read_bytes()).split("\0"))
    return {name for name, value in os.environ.items() if f"{name}={value}" not in at_start} - {
        *PER_PROCESS
    }


def arguments_read_by(text: str) -> list[str] | None:
    """The script's arguments, if code with this `text` may read them. A notebook's kernel has only
    the path of its connection file."""
    return list(sys.argv) if _PARSES_ARGUMENTS.search(text) and sys.argv[1:2] != ["-f"] else None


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
