"""A run model in a file, so that a reader need not start at the first event.

This cache is ignored if it is damaged, if other code wrote it, or if the run's files
no longer match it. It is a pickle from which only the model's own classes are loaded.
"""

from __future__ import annotations

import functools
import hashlib
import io
import os
import pickle
import zlib
from pathlib import Path
from typing import Any, NamedTuple

from torchtitan_rl_ft.base.events.model import RunModel
from torchtitan_rl_ft.base.events.outages import Outages
from torchtitan_rl_ft.base.events.parts import STRIDE, part_path
from torchtitan_rl_ft.base.files import write_atomic
from torchtitan_rl_ft.base.run_folder import RunFolder

MARK_BYTES = 256

_MODULES = {
    f"{__package__}.{name}"
    for name in (
        *("accounts", "bounded", "delay", "history", "model", "nodes", "outage", "outage_samples"),
        *("outages", "processes", "slot_time", "slots", "tracks", "types", "whole_run"),
        *("eval_trend", "faults", "mirror_state", "vitals"),
    )
}
"""Their classes only hold data: none opens a file or starts a process."""

_OTHERS = {
    f"{__package__}.log": ("Event", "Kind"),
    "array": ("array", "_array_reconstructor"),
    "builtins": ("float", "list", "range"),
    "collections": ("Counter", "defaultdict", "deque"),
    "msgspec._utils": ("rebuild",),
}


class Position(NamedTuple):
    """How far a model has read."""

    events: int
    metrics: int
    unreadable: int


def save(folder: RunFolder, model: RunModel, position: Position) -> None:
    """Only one process may save at a time. Raises OSError."""
    path = _path(folder, model)
    for unfinished in path.parent.glob(f".{path.name}.*"):
        unfinished.unlink()
    header = b"%s %d %d %d\n" % (_mark(folder, position, sync=True), *position)
    write_atomic(path, header + zlib.compress(pickle.dumps(model), 1))


def load(folder: RunFolder, like: RunModel, after: int) -> tuple[RunModel, Position] | None:
    """The stored model of the same sort as `like`, if it has read past the offset `after`."""
    return _load(folder, _path(folder, like), after)


def forget_metrics(folder: RunFolder) -> None:
    """Make the stored models read all metrics again, so that they outlast a change of that file.
    Raises OSError."""
    for path in list(folder.path.glob("snapshots/[!.]*")):
        found = _load(folder, path, after=0)
        if found:
            save(folder, found[0], found[1]._replace(metrics=0))


def _load(folder: RunFolder, path: Path, after: int) -> tuple[RunModel, Position] | None:
    try:
        with open(path, "rb") as f:
            mark, *numbers = f.readline().split()
            position = Position(*map(int, numbers))
            if position.events <= after or mark != _mark(folder, position):
                return None
            return _Unpickler(io.BytesIO(zlib.decompress(f.read()))).load(), position
    except (OSError, ValueError, TypeError, zlib.error, pickle.UnpicklingError):
        return None


def _path(folder: RunFolder, model: RunModel) -> Path:
    return folder.path / "snapshots" / ("report" if model.for_report else "live")


def _mark(folder: RunFolder, position: Position, sync: bool = False) -> bytes:
    """A hash of the model's code, and of the last bytes that the model has read."""
    digest = hashlib.sha256(_code())
    for log, offset in ((folder.events, position.events), (folder.metrics, position.metrics)):
        number, end = divmod(offset, STRIDE)
        if offset:
            with open(part_path(log, number), "rb") as f:
                digest.update(os.pread(f.fileno(), min(end, MARK_BYTES), max(0, end - MARK_BYTES)))
                if sync:
                    os.fsync(f.fileno())
    return digest.hexdigest().encode()


@functools.cache
def _code() -> bytes:
    sources = sorted(Path(__file__).parent.glob("*.py"))
    return hashlib.sha256(b"".join(map(Path.read_bytes, sources))).digest()


class _Unpickler(pickle.Unpickler):
    def find_class(self, module: str, name: str, /) -> Any:
        if (module, name) == ("builtins", "getattr"):
            return _outages_method
        if name in _OTHERS.get(module, ()):
            return super().find_class(module, name)
        if module in _MODULES:
            found = super().find_class(module, name)
            if isinstance(found, type) and found.__module__ == module:
                return found
        raise pickle.UnpicklingError(f"{module}.{name} is not part of a run model")


def _outages_method(outages: Outages, name: str) -> Any:
    """These are the only bound methods that a model holds."""
    return outages.all if name == "all" else outages.current
