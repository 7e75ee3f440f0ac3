"""Where the mirror has a run's exports, and how long they stay. Nothing here makes a request."""

from __future__ import annotations

import json
from collections.abc import Iterable

from torchtitan_rl_ft.job.mirror.manifest import Entry, Manifest, Rollback, digest
from torchtitan_rl_ft.weights.export.writer import RECORD_FILE

_OF_COMPLETE_RUN = ("export-step-", "export_adapter-step-")


def top(name: str) -> str:
    """Return the first folder of a name in the mirror."""
    return name.partition("/")[0]


def step_of(whole: str) -> int:
    """Return the step in a name such as "export-step-20-HASH/FILE"."""
    return int(top(whole).split("-")[-2])


def wholes(entries: Iterable[Entry]) -> set[str]:
    """Return the mirror's names of those files that it has in one piece."""
    return {entry.whole for entry in entries if entry.whole}


def inherit(manifest: Manifest, held: Manifest) -> None:
    """Make a new manifest list the exports of the previous one, `held`, until their successors have
    arrived.

    Those that a rollback has undone are left out.
    """
    rollbacks = manifest.rollbacks[len(held.rollbacks) :]
    listed = wholes(held.files.values())
    finals = {top(n) for n in listed if held.is_complete or n.startswith(_OF_COMPLETE_RUN)}
    manifest.finals = sorted(f for f in {*held.finals, *finals} if not _undone(f, rollbacks))
    manifest.exported = sorted({*held.exported, *listed})
    valid = {n for n in listed if step_of(n) <= manifest.tip and not _undone(n, rollbacks)}
    exports = {top(name) for name, entry in held.files.items() if entry.whole in valid}
    manifest.files |= {name: entry for name, entry in held.files.items() if top(name) in exports}


def _undone(whole: str, rollbacks: list[Rollback]) -> bool:
    """Whether one of these rollbacks went back before the export's step, and may take the export
    with it."""
    return any(r.to_step is not None and r.to_step < step_of(whole) for r in rollbacks)


def placed(export: str, step: int, files: dict[str, Entry], held: Manifest) -> dict[str, Entry]:
    """The entries of an export, with their names in the mirror. A complete run that starts again
    writes the same weights with another record, which then becomes a block."""
    record = f"{export}/{RECORD_FILE}"
    old = {name: entry for name, entry in held.files.items() if top(name) == export}
    if old.keys() == files.keys() and {step} == set(map(step_of, wholes(old.values()))):
        changed = {name: e for name, e in files.items() if e.blocks != old[name].blocks}
        if changed.keys() <= {record}:
            return old | changed
    content = digest(json.dumps({name: e.blocks for name, e in files.items()}).encode())
    folder = f"{export}-step-{step}-{content[:8]}"
    return {n: Entry(e.size, e.blocks, folder + n.removeprefix(export)) for n, e in files.items()}


def unused(held: Manifest, coming: Iterable[str] = ()) -> set[str]:
    """Return the files of the exports that are neither current, final, nor `coming`, and can be
    removed."""
    folders = set(map(top, (*held.finals, *wholes(held.files.values()), *coming)))
    return {name for name in held.exported if top(name) not in folders}
