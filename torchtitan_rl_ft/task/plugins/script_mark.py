"""Keeps a command from running plug-ins without the script that has set them up.

What they return may depend on anything in the script's process, such as a library's state, and no
file can hold that. So a run notes which plug-ins a script has given to it. Its mirror has the note
too.
"""

from __future__ import annotations

import contextlib
import json
import os
from collections.abc import Iterable
from typing import Any

from torchtitan_rl_ft.base.files import read_if_exists, write_atomic
from torchtitan_rl_ft.base.run_folder import RunFolder
from torchtitan_rl_ft.base.run_format import from_upgrade
from torchtitan_rl_ft.config.derived.plugin_spec import PluginSpec
from torchtitan_rl_ft.config.errors import listed
from torchtitan_rl_ft.task.plugins import objects
from torchtitan_rl_ft.task.plugins.loading import is_built_in

FILE = "script_settings.json"


def write(run: RunFolder, plugins: Iterable[PluginSpec]) -> None:
    """Call this for each job. Raises OSError."""
    if not os.getenv(objects.SCRIPT_ENV):
        return
    names = _names(plugins)
    if names:
        note = {"plugins": sorted(names), "aliases": aliases(run)}
        write_atomic(run.path / FILE, json.dumps(note).encode())
    else:
        (run.path / FILE).unlink(missing_ok=True)


def aliases(run: RunFolder) -> dict[str, str]:
    """By a digest of this process's script, the one that the run's records have instead. Raises
    OSError."""
    note = _read(run) or {}
    if "aliases" in note:
        return note["aliases"]
    if not _is_of_bytecode(run, note):
        return {}
    return from_upgrade("script_digests:aliases")(run.latest_inputs())


def may_need_bytecode(run: RunFolder, is_mirrored: bool) -> bool:
    """Whether `aliases` may need the digests of the script's bytecode. A mirror may hold a run of
    any release. Raises OSError."""
    note = _read(run) or {}
    return "aliases" not in note and (is_mirrored or _is_of_bytecode(run, note))


def _is_of_bytecode(run: RunFolder, note: dict[str, Any]) -> bool:
    inputs = run.latest_inputs()
    stored = objects.index_in(inputs and inputs / objects.FOLDER)
    return "bytecode" not in stored if stored else bool(note)


def problem(run: RunFolder, plugins: Iterable[PluginSpec]) -> str:
    """Why this process cannot use `plugins` for the run. Empty if it can. Raises OSError."""
    if os.getenv(objects.SCRIPT_ENV) or (note := _read(run)) is None:
        return ""
    names = _names(plugins)
    needed = sorted(names.intersection(note.get("plugins", names)))
    if not needed:
        return ""
    has_objects = any(PluginSpec.parse(name).is_object for name in needed)
    instead = f". To use your files as they are instead, delete {run.path / FILE}"
    return (
        f"the run in {run.path} needs the state of the script that started it, for "
        f"{listed(needed)}. Run the script again, or call evaluate() in it with the job and "
        f"step=N{'' if has_objects else instead}"
    )


def _read(run: RunFolder) -> dict[str, Any] | None:
    """Empty if the note is damaged, and None if there is none."""
    text = read_if_exists(run.path / FILE)
    if text is None:
        return None
    with contextlib.suppress(ValueError, TypeError):
        return dict(json.loads(text))
    return {}


def _names(plugins: Iterable[PluginSpec]) -> set[str]:
    """Without folders, which differ when the run has moved."""
    own = (spec for spec in plugins if not is_built_in(spec))
    return {f"{os.path.basename(spec.location)}:{spec.name}" for spec in own}
