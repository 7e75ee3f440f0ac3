"""Parses the manifests in trainers' requests. Each group that writes a local copy sends the same
one as the publisher, at about the same time."""

from __future__ import annotations

import functools
import threading

import msgspec

from torchtitan_rl_ft.weights.manifest import Manifest

KEPT = 2
"""The copy of a slow group may arrive after the next version."""


class ManifestParser:
    """Thread-safe. Equal bytes are parsed once."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._parse = functools.lru_cache(KEPT)(_parse)

    def __call__(self, data: bytes) -> Manifest | None:
        """Raises msgspec.DecodeError."""
        with self._lock:
            return self._parse(data)


def _parse(data: bytes) -> Manifest | None:
    manifest = msgspec.json.decode(data, type=Manifest | None)
    return None if manifest is None else manifest.prepared()
