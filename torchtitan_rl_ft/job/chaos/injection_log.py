"""The faults that were injected into a run, on disk, so that a restart does not repeat them."""

from __future__ import annotations

import hashlib
from typing import Any

import msgspec

from torchtitan_rl_ft.base.files import write_atomic
from torchtitan_rl_ft.base.run_folder import ProcessId, RunFolder

FILE = "chaos.json"


class _Content(msgspec.Struct):
    started_wall_s: float | None
    injected: dict[str, dict[str, Any]] = msgspec.field(name="struck")
    held: dict[str, dict[str, Any]]


class InjectionLog:
    """Records each fault before it is injected, because the fault may kill its own injector.

    It also records what a lasting fault holds, such as stopped processes or a redirected address,
    so that the next injector can undo it. Methods that write are durable and raise OSError.
    """

    def __init__(self, folder: RunFolder, file: str = FILE) -> None:
        self._path = folder.path / file
        try:
            self._content = msgspec.json.decode(self._path.read_bytes(), type=_Content)
        except FileNotFoundError:
            self._content = _Content(None, {}, {})
        except msgspec.DecodeError as e:
            raise ValueError(
                f"{self._path} cannot be read ({e}), so it is unknown which faults were injected; "
                "remove it to inject all of them again"
            ) from e

    def run_started(self, wall_s: float) -> None:
        """Forget the faults of an earlier run in the same folder."""
        if wall_s != self._content.started_wall_s:
            if self._content.started_wall_s is not None:
                self._content.injected = {}
            self._content.started_wall_s = wall_s
            self._write()

    def __contains__(self, key: str) -> bool:
        return key in self._content.injected

    def order_name(self, key: str) -> str:
        """A file name for a fault, which is the same after a resume, and differs in a new run."""
        text = f"{self._path.name} {self._content.started_wall_s} {key}"
        return hashlib.sha256(text.encode()).hexdigest()[:16]

    def add(self, key: str, **details: Any) -> None:
        """Record a fault that is about to be injected, or that missed its target."""
        self._content.injected[key] = details
        self._write()

    def hold(self, key: str, **details: Any) -> None:
        """Record what is needed to undo a lasting fault."""
        self._content.held[key] = details
        self._write()

    def lifted(self, key: str) -> None:
        """Forget a lasting fault that has been undone."""
        if self._content.held.pop(key, None) is not None:
            self._write()

    @property
    def held(self) -> dict[str, dict[str, Any]]:
        return dict(self._content.held)

    def remove(self) -> None:
        self._path.unlink(missing_ok=True)

    def _write(self) -> None:
        write_atomic(self._path, msgspec.json.format(msgspec.json.encode(self._content), indent=1))


def to_json(processes: list[ProcessId]) -> list[list[float]]:
    return [[p.pid, p.start_time] for p in processes]


def from_json(pairs: list[list[float]]) -> list[ProcessId]:
    return [ProcessId(int(pid), start_time) for pid, start_time in pairs]
