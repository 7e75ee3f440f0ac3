"""Keeps a run that was copied or moved away from the files and the session of its earlier folders.

`config.resolved.json` lists each folder in which the run has had a job. A copy inherits the list,
so it knows what belongs to its original.
"""

from __future__ import annotations

import contextlib
import hashlib
import os
from pathlib import Path
from typing import Any

import msgspec

from torchtitan_rl_ft.base.run_folder import RunFolder
from torchtitan_rl_ft.base.storage.errors import ERRNOS
from torchtitan_rl_ft.config import stored
from torchtitan_rl_ft.config.derived.session_identity import identify
from torchtitan_rl_ft.config.errors import ConfigError
from torchtitan_rl_ft.config.job_view import JobView
from torchtitan_rl_ft.config.markers import OUTPUT_PATH
from torchtitan_rl_ft.config.schema.keys import load_schema

CHECKPOINTS, SESSION = "checkpoint.folder", "rollout.session_id"
_NOT_IN_RUN = ("job.dump_folder", "weights.memory_folder")


class Home(msgspec.Struct):
    """A folder of the run, with what its last job there used."""

    folder: str
    outputs: dict[str, str]
    """Real paths, by key."""

    session: str

    copied: bool = False
    """The run has been seen in this folder and in a later one at once."""

    @classmethod
    def of(cls, job: JobView) -> Home:
        folder = job.run_folder.path
        return cls(str(folder), _outputs(folder, job.values), identify(job).id)


def former_homes(folder: RunFolder) -> list[Home]:
    """The other folders of the run in `folder`, oldest first."""
    former = [home for home in _stored(folder) if not _same(home.folder, folder.path)]
    for home in former:
        home.copied = home.copied or _still_holds(home, folder)
    return former


def is_new_copy(folder: RunFolder) -> bool:
    """Whether no job has started in `folder` since it was copied. The processes that its files
    name are then the original's."""
    last = _stored(folder)[-1:]
    return any(not _same(home.folder, folder.path) and _still_holds(home, folder) for home in last)


def _still_holds(home: Home, run: RunFolder) -> bool:
    """Another run may have taken the place of one that was moved. That matters only for outputs
    outside the folder, and then the first event tells."""
    there = RunFolder(home.folder)
    if not os.path.exists(there.resolved_config):
        return False
    if all(Path(path).is_relative_to(home.folder) for path in home.outputs.values()):
        return True
    logs = [folder.path / folder.events.name for folder in (there, run)]
    with contextlib.suppress(OSError), open(logs[0], "rb") as a, open(logs[1], "rb") as b:
        return a.readline() == b.readline()
    return True


def on_its_own[Job: JobView](job: Job, former: list[Home] | None = None) -> Job:
    """The job with its own outputs and session in place of those of its run's `former` homes."""
    run = job.run_folder.path
    for home in former_homes(job.run_folder) if former is None else former:
        why = f"the run was {'copied' if home.copied else 'moved'} from {home.folder}"
        for key, path in _outputs(run, job.values).items():
            if path == home.outputs.get(key) and (own := _own_output(key, Path(path), home, run)):
                job = job.with_choice(key, own, why)
        if home.copied and identify(job).id == home.session:
            job = job.with_choice(SESSION, f"{identify(job).id[:80]}{_suffix(run)}", why)
    return job


def own_checkpoint(job: JobView, former: list[Home], recorded: str) -> str:
    """Where this run has the checkpoint that its journal lists as `recorded`."""
    run = job.run_folder.path
    path, usual = run / recorded, run / job.get(CHECKPOINTS) / Path(recorded).name
    if path == usual:
        return recorded
    if os.path.isdir(usual) and (former or not os.path.isdir(path)):
        return str(usual)
    for home in reversed(former):
        if home.copied and os.path.realpath(path.parent) == home.outputs.get(CHECKPOINTS):
            return str(usual)
        if path.is_relative_to(home.folder) and not path.is_relative_to(run):
            return str(run / path.relative_to(home.folder))
    return recorded


def usual_output(key: str, outside: Path) -> str:
    """A path in the run folder for the output that `key` names."""
    known = load_schema().find(key)
    template = next((i for i, part in enumerate(outside.parts) if "{" in part), -1)
    return known.default or str(Path(known.name, *outside.parts[template:]))


def _own_output(key: str, path: Path, home: Home, run: Path) -> str | None:
    """A run that was moved keeps the outputs that have stayed where they were."""
    if path.is_relative_to(home.folder):
        inside = path.relative_to(home.folder)
        if home.copied or os.path.exists(run / inside) or not os.path.exists(path):
            return str(inside)
    if not home.copied:
        return None
    own = usual_output(key, path)
    linked = os.path.realpath(run / own) == str(path)
    return f"own_{own}" if linked else own


def _suffix(run: Path) -> str:
    return f"-copy-{hashlib.sha256(bytes(run)).hexdigest()[:8]}"


def _outputs(folder: Path, values: dict[str, dict[str, Any]]) -> dict[str, str]:
    found = {}
    for key in map(load_schema().find, load_schema().marked(OUTPUT_PATH)):
        if key.path not in _NOT_IN_RUN and (value := values.get(key.section, {}).get(key.name)):
            found[key.path] = os.path.realpath(folder / value)
    return found


def _stored(folder: RunFolder) -> list[Home]:
    """Empty without a readable configuration, which `Resolved.read` reports. Raises ConfigError."""
    try:
        return msgspec.convert(stored.read(folder.resolved_config)["homes"], list[Home])
    except (OSError, ValueError, LookupError, TypeError, AttributeError) as e:
        if isinstance(e, OSError) and e.errno in ERRNOS:  # or a copy would pass for an original
            raise ConfigError(f"{folder.resolved_config} cannot be read: {e}") from e
        return []


def _same(a: str, b: Path) -> bool:
    """One folder may be mounted at two paths."""
    with contextlib.suppress(OSError):
        return a == str(b) or os.path.samefile(a, b)
    return False
