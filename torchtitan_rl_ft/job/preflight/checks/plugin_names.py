"""Finds misspelled plug-ins without running the user's code, whose imports may take minutes.
Whatever is in doubt is left to the role that loads it. The words are those of that role."""

from __future__ import annotations

import contextlib
import importlib.util
import os
import re
import symtable
import sys
from collections.abc import Iterator
from importlib.machinery import PathFinder
from pathlib import Path

from torchtitan_rl_ft.config.derived.plugin_spec import PluginSpec, split_library
from torchtitan_rl_ft.config.errors import near_miss
from torchtitan_rl_ft.job import user_code
from torchtitan_rl_ft.job.preflight.findings import Finding, refusal
from torchtitan_rl_ft.job.preflight.start import Start
from torchtitan_rl_ft.task.plugins import objects

_ADDS_NAMES = re.compile(rb"import\s*\*|__getattr__|\b(globals|locals|vars|exec|setattr)\(")
_EDITS_MODULES = re.compile(rb"sys\.modules|__globals__|f_globals|getmodule|__path__")
_EDITS_SEARCH = re.compile(rb"sys\.path|from sys import|addsitedir|meta_path|chdir")


def findings(start: Start) -> Iterator[Finding]:
    """Refuse a plug-in whose module or name certainly does not exist."""
    plan, environments = start.plan, start.job.sections.environments.values()
    files = (start.code or user_code.read(start.job)).files
    if any(map(_EDITS_MODULES.search, files.values())):
        return
    # Roles run with `-m`, and loading a plug-in adds its folder.
    search = ["", *os.environ.get("PYTHONPATH", "").split(os.pathsep), *sys.path]
    search += objects.import_folders()
    later = [*search, *map(os.path.dirname, files)]
    for key, specs in user_code.plugins(start.job).items():
        is_loss = key == "rl.loss_function"
        is_id = key == "environment.factory" and any(
            split_library(each.factory)[0] for each in environments
        )
        replaced = key == "rl.data_source" and start.job.sections.data.has_rows
        if is_id or replaced or not (plan.trainers.count if is_loss else plan.generates):
            continue
        elsewhere = plan.on_cluster if is_loss else any(each.python for each in environments)
        unknown = elsewhere or any(map(_EDITS_SEARCH.search, files.values()))
        for spec in (s for s in specs if s.is_file or not (s.is_object or unknown)):
            with contextlib.suppress(OSError, SyntaxError, ValueError, RecursionError):
                problem = _problem(spec, search)
                if problem and _problem(spec, later):
                    yield refusal(f"{key} = '{spec.location}:{spec.name}': {problem}")


def _problem(spec: PluginSpec, search: list[str]) -> str | None:
    """Look for a plug-in along `search`, and say what is missing. Returns None if it exists, or if
    only running the code could tell."""
    source = Path(spec.location).read_bytes() if spec.is_file else b""
    parts = [] if spec.is_file else spec.location.split(".")
    for depth, name in enumerate(parts):  # `find_spec` of a dotted name would import its packages
        found = PathFinder.find_spec(name, search) or (not depth and importlib.util.find_spec(name))
        if not found:
            missing = ".".join(parts[: depth + 1])
            return f"importing {spec.location}: ModuleNotFoundError: No module named {missing!r}"
        search = list(found.submodule_search_locations or ())
        source = Path(found.origin).read_bytes() if found.origin else b""
        if not (found.origin or ".py").endswith(".py") or _EDITS_MODULES.search(source):
            return None
    names = symtable.symtable(importlib.util.decode_source(source), "", "exec").get_identifiers()
    if spec.name in names or _ADDS_NAMES.search(source):
        return None
    return f"{spec.location} has no {spec.name!r} to call{near_miss(spec.name, names)}"
