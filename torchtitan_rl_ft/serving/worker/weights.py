"""A worker's copy of the job's weights: one file, which is patched in place for each version.

The copy follows every version, also while it is incomplete. So a first download may take many
steps: what has arrived is patched at each of them, and the job keeps nothing for this worker.
"""

from __future__ import annotations

import asyncio
import math
import mmap
import os
from collections.abc import Callable
from pathlib import Path

import numpy as np

from torchtitan_rl_ft.base.concurrency.changes import Changes
from torchtitan_rl_ft.base.concurrency.tasks import cancel_and_wait
from torchtitan_rl_ft.base.liveness import clock
from torchtitan_rl_ft.serving.worker.job_client import RETRY_S, STALL_S, JobClient
from torchtitan_rl_ft.weights.chunk_set import ChunkSet
from torchtitan_rl_ft.weights.chunk_stream import Base, PullFailed, pull
from torchtitan_rl_ft.weights.image import WEIGHTS_FILE
from torchtitan_rl_ft.weights.manifest import Manifest

PROGRESS_S = 5.0


class LocalWeights:
    """Keeps the model folder `folder` at the job's current version."""

    def __init__(self, folder: Path, job: JobClient, say: Callable[[str], None]) -> None:
        self.folder, self._job, self._say = folder, job, say
        self.manifest: Manifest | None = None
        """The version that is complete, or is being fetched."""

        self.data = memoryview(b"")
        self._chunks: dict[str, ChunkSet] = {}
        """The chunks in the file, by the digest of their version, oldest first."""

        self._readers: set[object] = set()
        self._changes = Changes()

    async def follow(self) -> None:
        """Runs until cancelled. Raises OSError, and the errors of `JobClient`."""
        asking = asyncio.create_task(self._job.next_manifest(""))
        fetching = None
        try:
            while True:
                manifest = await asking
                await self._changes.wait_until(lambda: not self._readers, math.inf)
                earlier, self.manifest = self.manifest, None  # from here on, nobody gets it
                await cancel_and_wait(fetching)
                if earlier is None or not _same_chunks(earlier, manifest):
                    self._chunks = {}
                    self.data = await asyncio.to_thread(self._create, manifest)
                # If the job returns to a version, its chunks may have been patched since.
                self._chunks.pop(manifest.digest, None)
                self._chunks[manifest.digest] = ChunkSet()
                self.manifest = manifest
                asking = asyncio.create_task(self._job.next_manifest(manifest.digest))
                fetching = asyncio.create_task(self._keep_complete(manifest))
                done, _ = await asyncio.wait(
                    {asking, fetching}, return_when=asyncio.FIRST_COMPLETED
                )
                done.pop().result()
        finally:
            asking.cancel()
            await cancel_and_wait(fetching)

    async def until_complete(self, digest: str = "") -> Manifest:
        """Wait for the version with this digest, or by default for any."""
        while True:
            manifest = self.manifest
            if manifest and digest in ("", manifest.digest) and not self._missing(manifest):
                return manifest
            await self._changes.next(math.inf)

    async def hold(self, digest: str, reader: object) -> Manifest:
        """Wait for a version, and keep it in the file until `reader` releases it."""
        self.release(reader)
        manifest = await self.until_complete(digest)
        self._readers.add(reader)
        return manifest

    def release(self, reader: object) -> None:
        self._readers.discard(reader)
        self._changes.notify()

    async def verify(self) -> int:
        """Hash the copy, and have the damaged chunks fetched again. Returns their number."""
        manifest = self.manifest
        if manifest is None:
            return 0
        held, data = self._chunks[manifest.digest], self.data
        damaged = await asyncio.to_thread(
            lambda: [i for i in held if not manifest.chunks[i].matches(data)]
        )
        if self.manifest is not manifest:  # it was being patched
            return 0
        self._chunks[manifest.digest] -= damaged
        self._changes.notify()
        return len(damaged)

    def _create(self, manifest: Manifest) -> memoryview:
        path, image = self.folder / WEIGHTS_FILE, manifest.image
        path.unlink(missing_ok=True)
        with path.open("x+b") as file:
            try:
                os.posix_fallocate(file.fileno(), 0, image.nbytes)
            except OSError as e:
                needs = f"{self.folder} cannot take {image.nbytes / 1e9:.2f} GB of weights"
                raise OSError(f"{needs} ({e.strerror}): name another place with --folder") from e
            data = memoryview(mmap.mmap(file.fileno(), image.nbytes))
        data[: len(image.header)] = image.header
        return data

    def _missing(self, manifest: Manifest) -> ChunkSet:
        return manifest.all_chunks - self._chunks[manifest.digest]

    async def _keep_complete(self, manifest: Manifest) -> None:
        while True:
            self._changes.notify()
            await self._changes.wait_until(lambda: bool(self._missing(manifest)), math.inf)
            progress = _Progress(manifest, self._missing(manifest), self._say)
            while missing := self._missing(manifest):
                # Patches come first, while the job still has their base.
                bases = [(d, c) for d, c in self._chunks.items() if c and d != manifest.digest]
                base, wanted = bases[-1] if bases else ("", missing)
                try:
                    await self._pull(manifest, wanted, base, progress)
                except PullFailed:  # if the job is away, `follow` notices
                    await asyncio.sleep(RETRY_S)
            progress.end()

    async def _pull(
        self, manifest: Manifest, wanted: ChunkSet, base: str, progress: _Progress
    ) -> None:
        arrived: list[int] = []

        def on_chunk(index: int, wire_bytes: int) -> None:
            arrived.append(index)
            progress.add(index, wire_bytes)

        job, data = self._job, self.data
        try:
            old = Base(base, data) if base else None
            await pull(
                job.http, job.url, manifest, data, wanted, old, stall_s=STALL_S, on_chunk=on_chunk
            )
        finally:
            chunks = ChunkSet.of(arrived)
            others = {digest: held - chunks for digest, held in self._chunks.items()}
            self._chunks = {digest: held for digest, held in others.items() if held}
            self._chunks[manifest.digest] = others[manifest.digest] | chunks


def _same_chunks(a: Manifest, b: Manifest) -> bool:
    same_image = a.image.layout_digest == b.image.layout_digest
    return same_image and np.array_equal(a.offsets, b.offsets)


class _Progress:
    """Tells the user about one fetch."""

    def __init__(self, manifest: Manifest, missing: ChunkSet, say: Callable[[str], None]) -> None:
        self._manifest, self._say = manifest, say
        self._held_bytes, self._wire_bytes = manifest.nbytes - manifest.bytes_in(missing), 0
        self._began_s = self._said_s = clock.real()

    def add(self, index: int, wire_bytes: int) -> None:
        offsets = self._manifest.offsets
        self._held_bytes += int(offsets[index + 1] - offsets[index])
        self._wire_bytes += wire_bytes
        if clock.real() - self._said_s >= PROGRESS_S:
            self._said_s, nbytes = clock.real(), self._manifest.nbytes
            self._report(f"{self._held_bytes / nbytes:.0%} of {nbytes / 1e6:,.0f} MB")

    def end(self) -> None:
        seconds = clock.real() - self._began_s
        self._report(f"received {self._wire_bytes / 1e6:,.2f} MB in {seconds:.1f} s")

    def _report(self, text: str) -> None:
        self._say(f"weights of step {self._manifest.version.step}: {text}")
