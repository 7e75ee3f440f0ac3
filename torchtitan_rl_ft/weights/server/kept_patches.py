"""The patches that a weight server has encoded or received, so that it can send them again."""

from __future__ import annotations

import threading
from collections.abc import Callable
from dataclasses import dataclass, field

from torchtitan_rl_ft.config.planning.patch_memory import kept_patch_bytes
from torchtitan_rl_ft.weights.manifest import Manifest

LOCKS = 1024

MAX_PAIRS = 8
"""The most pairs of a version and a base whose patches are kept, however small they are."""


@dataclass
class _Pair:
    patches: dict[int, bytes | None] = field(default_factory=dict)
    """By the index of the chunk. None means that a patch would not be smaller."""

    nbytes: int = 0


class KeptPatches:
    """Holds at most `kept_patch_bytes`, and forgets the oldest pairs of versions first. It is
    thread-safe. `base` is always a manifest digest."""

    def __init__(self) -> None:
        self._pairs: dict[tuple[str, str], _Pair] = {}
        self._mutex = threading.Lock()
        self._encoding = [threading.Lock() for _ in range(LOCKS)]

    def get(
        self, manifest: Manifest, base: str, index: int, encode: Callable[[], bytes | None] | None
    ) -> bytes | None:
        """The kept patch of a chunk, or else the one from `encode`, which is then kept. Of several
        threads that ask at once, only one encodes."""
        with self._encoding[index % LOCKS]:
            pair = self._pairs.get((manifest.digest, base))
            if pair is not None and index in pair.patches:
                return pair.patches[index]
            if encode is None:
                return None
            self.keep(manifest, base, index, patch := encode())
            return patch

    def keep(self, manifest: Manifest, base: str, index: int, patch: bytes | None) -> None:
        room = kept_patch_bytes(manifest.nbytes) - len(patch or b"")
        with self._mutex:
            pair = self._pairs.setdefault((manifest.digest, base), _Pair())
            while len(self._pairs) > MAX_PAIRS or self.nbytes > room:
                oldest = next(iter(self._pairs))
                if oldest == (manifest.digest, base):
                    return
                del self._pairs[oldest]
            pair.nbytes += len(patch or b"") - len(pair.patches.get(index) or b"")
            pair.patches[index] = patch

    @property
    def nbytes(self) -> int:
        return sum(pair.nbytes for pair in self._pairs.values())
