"""Reads the user's code for a starting job, and compares it with that of the job before.

A job runs the version of each file that it read at its start, also in a role that restarts hours
later. The copies are in `inputs/job-N`, and `task/plugins/kept_code.py` imports them. An edit thus
applies from the next job on, and the user is told so.
"""

from __future__ import annotations

import contextlib
import os
import threading
from collections.abc import Collection, Generator
from pathlib import Path

from torchtitan_rl_ft.base.host.stderr import say
from torchtitan_rl_ft.base.run_folder import job_inputs
from torchtitan_rl_ft.config.derived.plugin_spec import PluginSpec, reward_specs, split_library
from torchtitan_rl_ft.config.errors import listed
from torchtitan_rl_ft.config.loading.file_paths import marked_values
from torchtitan_rl_ft.config.markers import PLUGIN, SHAPES_REWARD
from torchtitan_rl_ft.config.resolve import Resolved
from torchtitan_rl_ft.config.schema.keys import load_schema
from torchtitan_rl_ft.config.sections.data import CODE_KEYS
from torchtitan_rl_ft.task.plugins import history, kept_code, objects, script_mark
from torchtitan_rl_ft.task.plugins.sources import Sources, written_mark

LOOK_EVERY_S = 30.0


def plugins(job: Resolved) -> dict[str, list[PluginSpec]]:
    """Return the valid specs of each key that names a plug-in. Those of `data.sets` count for the
    key that they replace."""
    named = job.sections.environment_plugins  # these keys also have other forms
    for path, key, table in marked_values(job.values, PLUGIN):
        if key.section != "environment" and not (path == "data.sets" and key.name in CODE_KEYS):
            owner = "rl.reward" if path == "data.sets" else path
            named += [(owner, text) for text in reward_specs(table[key.name])]
    found: dict[str, list[PluginSpec]] = {}
    for path, text in named:
        if PluginSpec.parse(text).valid:
            found.setdefault(path, []).append(PluginSpec.parse(text))
    return found


def specs(job: Resolved, without: Collection[str] = ()) -> list[PluginSpec]:
    """Return the specs of all the job's plug-ins, `without` those of some keys."""
    return [spec for key, found in plugins(job).items() if key not in without for spec in found]


def with_libraries(job: Resolved) -> dict[str, list[PluginSpec]]:
    """Return `plugins`, and the module that an environment's library imports for it."""
    found = plugins(job)
    for factory in dict.fromkeys(each.factory for each in job.sections.environments.values()):
        library, name = split_library(factory)
        if library == "verifiers":
            module = PluginSpec(name.rpartition("/")[2].replace("-", "_"), "", {})
            found.setdefault("environment.factory", []).append(module)
    return found


def read(job: Resolved, code: Sources | None = None) -> Sources:
    """Read the sources of all plug-ins that the job names, and the user's files that they import.

    Nothing is run. Files that `code` has are not read again, so a job keeps the version that it saw
    first. Raises OSError.
    """
    code = code or kept_code.sources()
    registry = PluginSpec(f"{job.sections.job.module}.config_registry", "", {})
    for found in (*with_libraries(job).values(), [registry]):
        for spec in found:
            code.add(spec)
    if os.getenv(objects.SCRIPT_ENV) and not job_inputs() and objects.index():
        code.use_aliases(script_mark.aliases(job.run_folder))
    return code


def keep(job: Resolved, code: Sources | None, inputs: Path, earlier: Path | None) -> None:
    """Store the code in the job's `inputs`, and say what has changed. Raises OSError."""
    code = read(job, code)
    old = stored(earlier)
    if old.named and code.values is not None and old.values in (None, code.values):
        code.settings = old.settings  # equal settings keep their digests
    code.write(inputs)
    script_mark.write(job.run_folder, specs(job))
    changed = changes(earlier, code)
    if changed:
        say(f"this job runs other code than the last one: {listed(changed)}")
    for key, named in plugins(job).items():
        used = {path for spec in named for path in code.imported[code.add(spec)]}
        if key in load_schema().marked(SHAPES_REWARD) and used & set(changed):
            # Its fingerprint covers only the files that the keys name.
            history.forget(job.run_folder.plugin_history)


@contextlib.contextmanager
def reporting_edits(inputs: Path | None) -> Generator[None]:
    """Say once for each file that an edit during the block has no effect."""
    over, told = threading.Event(), set[str]()

    def watch() -> None:
        while not over.wait(LOOK_EVERY_S):
            with contextlib.suppress(OSError):
                for path in sorted(set(changes(inputs, Sources())) - told):
                    told.add(path)
                    say(f"{path} has changed, but this job runs the version that it started with")

    threading.Thread(target=watch, name="edits", daemon=True).start()
    try:
        yield
    finally:
        over.set()


def changes(earlier: Path | None, code: Sources) -> list[str]:
    """Name the files, objects and settings in `code` that differ from those in a job's inputs.

    A moved file does not count, nor one that the job wrote itself.
    """
    old = stored(earlier)
    if earlier is None or not old.named:
        return []
    now = Sources(files=dict(code.files))
    edited = [path for path in now.read(old.files) if now.files[path] != old.files[path]]
    imported = {path for paths in code.imported.values() for path in paths}
    edited += [path for path in imported if code.files[path] not in old.files.values()]
    edited += [name for name, stub in code.stubs.items() if old.stubs.get(name, stub) != stub]
    values = set[str]()
    if old.values is not None and code.values is not None:
        for key in old.named.keys() & code.named.keys():
            differing = old.values.get(key, {}).items() ^ code.values.get(key, {}).items()
            values.update(name for name, _ in differing)
    unwritten = {path for path in edited if not written_mark(path, earlier).exists()}
    return [*sorted(unwritten), *sorted(values)]


def stored(inputs: Path | None) -> Sources:
    """The code that a job has kept in its `inputs`. Raises OSError."""
    with contextlib.suppress(ValueError, TypeError):  # a damaged record must not prevent a resume
        return Sources.load(inputs)
    return Sources()
