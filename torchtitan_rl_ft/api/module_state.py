"""Finds what a script has changed in its own modules. The job imports them afresh, without that."""

from __future__ import annotations

import importlib
import json
import os
import pickle
import subprocess
import sys
from collections.abc import Iterable

from torchtitan_rl_ft.api.contents import Contents
from torchtitan_rl_ft.api.job_process import IN_JOB_ENV
from torchtitan_rl_ft.api.pickling import is_own_module

IMPORT_TIMEOUT_S = 120


def changed_variables(modules: Iterable[str]) -> list[str]:
    """As "module.name". Leaves out those that differ at each import, such as a start time."""
    here = _digests(modules)
    first = _after_import(here)
    changed = [name for name in here if first.get(name, here[name]) != here[name]]
    second = _after_import(here) if changed else {}
    return sorted(name for name in changed if second.get(name) == first[name])


def _digests(modules: Iterable[str]) -> dict[str, str]:
    """Of the variables in the user's `modules`, and in those that they refer to."""
    digests, names = {}, sorted(modules)
    for name in names:  # the list grows
        module = sys.modules.get(name)
        if not is_own_module(module) or module is sys.modules["__main__"]:
            continue
        for variable in [each for each in vars(module) if not each.startswith("__")]:
            value = vars(module)[variable]
            attributes = vars(value) if isinstance(value, type) and value.__module__ == name else {}
            public = {k: v for k, v in attributes.items() if not k.startswith("_")}
            try:
                contents = Contents(variable, (value, public))
            except pickle.PicklingError:
                contents = Contents(variable, type(value).__name__)
            digests[f"{name}.{variable}"] = contents.digest
            names += sorted(contents.modules - {*names})
    return digests


def _after_import(variables: Iterable[str]) -> dict[str, str]:
    """The digests in a new interpreter. Empty if an import fails, which the job reports."""
    modules = list(dict.fromkeys(name.rpartition(".")[0] for name in variables))
    if not modules:
        return {}
    try:
        done = subprocess.run(
            [sys.executable, "-m", __name__],
            input=json.dumps([sys.path, modules], default=str).encode(),
            capture_output=True,
            env=os.environ | {IN_JOB_ENV: "1"},
            timeout=IMPORT_TIMEOUT_S,
        )
        return json.loads(done.stdout)
    except (subprocess.TimeoutExpired, ValueError):
        return {}


if __name__ == "__main__":
    sys.path[:], wanted = json.load(sys.stdin)
    with open(os.dup(1), "w") as answer:
        os.dup2(2, 1)  # a module may print
        json.dump(_digests([importlib.import_module(name).__name__ for name in wanted]), answer)
