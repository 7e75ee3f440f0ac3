"""The numbers of published versions. They only grow, and are stored in the run folder."""

from __future__ import annotations

import shutil
from collections.abc import Callable, Iterable
from dataclasses import replace
from functools import partial
from pathlib import Path

import msgspec

from torchtitan_rl_ft.files import write_atomic
from torchtitan_rl_ft.storage.pause import patiently
from torchtitan_rl_ft.version import Version
from torchtitan_rl_ft.weights.manifest import MANIFEST_FILE, Manifest
from torchtitan_rl_ft.weights.transports.base import NumberedVersion

KEPT_VERSIONS = 2
VERSIONS_FILE = "versions.json"


class VersionsCorrupt(Exception):
    """`versions.json` cannot be read. Continuing could assign a number twice."""


class _StoredVersion(msgspec.Struct):
    version: int
    step: int
    token: str
    path: str
    manifest_digest: str
    layout_digest: str = ""
    nbytes: int = 0


class _Stored(msgspec.Struct):
    next: int
    releases: list[_StoredVersion]


class VersionStore:
    """The recent versions of a run, newest last. Raises VersionsCorrupt."""

    def __init__(self, folder: Path) -> None:
        self._folder, self._path = folder, folder / VERSIONS_FILE
        try:
            stored = msgspec.json.decode(self._path.read_bytes(), type=_Stored)
        except FileNotFoundError:
            stored = _Stored(1, [])
        except msgspec.DecodeError as e:
            raise VersionsCorrupt(f"{self._path} cannot be read ({e}); restore or remove it") from e
        self.next = stored.next
        """The number of the next version."""

        self._recent = [
            NumberedVersion(
                number=v.version,
                version=Version(v.step, v.token),
                path=v.path,
                manifest_digest=v.manifest_digest,
                layout_digest=v.layout_digest,
                nbytes=v.nbytes,
            )
            for v in stored.releases
        ]

    def raise_to(self, number: int) -> None:
        """Assign no number below `number`. Durable when this returns."""
        self.next = max(self.next, number)
        self._write()

    @property
    def newest(self) -> NumberedVersion | None:
        return self._recent[-1] if self._recent else None

    def find(self, version: Version) -> NumberedVersion | None:
        """The latest publish of `version`."""
        return next((v for v in reversed(self._recent) if v.version == version), None)

    def of(self, number: int | None) -> NumberedVersion | None:
        return next((v for v in self._recent if v.number == number), None)

    def add(self, manifest: Manifest, path: str) -> NumberedVersion:
        """Assign the next number, durably. `path` is empty for weights in memory."""
        numbered = NumberedVersion(self.next, manifest.version, path, manifest.digest)
        if not path:
            image = manifest.image
            numbered = replace(numbered, layout_digest=image.layout_digest, nbytes=image.nbytes)
        self.next += 1
        self._recent.append(numbered)
        self._write()
        return numbered

    def forget(self, unwanted: Callable[[NumberedVersion], bool]) -> None:
        """Keep the next serving role from restoring these versions. Their numbers stay used."""
        kept = [v for v in self._recent if not unwanted(v)]
        if kept != self._recent:
            self._recent = kept
            self._write()

    def relocate(self, former: Path) -> None:
        """Use this run's copies of the versions that were published in the folder `former`."""
        for i, numbered in enumerate(self._recent):
            path = Path(numbered.path)
            if path.parent == former:
                self._recent[i] = replace(numbered, path=str(self._folder / path.name))
                self._write()

    def prune(self, needed: Iterable[int]) -> list[NumberedVersion]:
        """Forget the versions that are neither among the newest nor `needed`, and remove their
        folders. A folder outside the run's own weights folder is left alone."""
        keep = {v.number for v in self._recent[-KEPT_VERSIONS:]} | set(needed)
        gone = [v for v in self._recent if v.number not in keep]
        if not gone:
            return []
        self._recent = [v for v in self._recent if v.number in keep]
        self._write()
        unused = {v.path for v in gone if v.path} - {v.path for v in self._recent}
        for path in map(Path, unused):
            if path.parent == self._folder:
                # The manifest goes first, so that a half-removed folder counts as incomplete.
                patiently(path, partial((path / MANIFEST_FILE).unlink, missing_ok=True))
                shutil.rmtree(path, ignore_errors=True)
        return gone

    def _write(self) -> None:
        versions = [
            _StoredVersion(
                v.number,
                v.version.step,
                v.version.history_id,
                v.path,
                v.manifest_digest,
                v.layout_digest,
                v.nbytes,
            )
            for v in self._recent
        ]
        data = msgspec.json.encode(_Stored(self.next, versions))
        write_atomic(self._path, msgspec.json.format(data, indent=1))
