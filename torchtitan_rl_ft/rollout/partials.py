"""Journals partial samples, so that generation resumes from them after a fault."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence

from torchtitan_rl_ft.events.log import EventSink, Kind
from torchtitan_rl_ft.host.turns import turn
from torchtitan_rl_ft.journal.store import Journal
from torchtitan_rl_ft.rollout.serving_client import GenerationFailed, OnChunks, ignore_chunks
from torchtitan_rl_ft.samples import Sample, SampleChunk, count_tokens

CHUNKS_PER_WRITE = 1024
"""Keeps a transaction short, because the ledger waits for it."""


class PartialGroup:
    """The tokens received so far for one prompt group. `on_chunks` sees every change."""

    def __init__(self, n: int, on_chunks: OnChunks = ignore_chunks) -> None:
        self.samples = [Sample() for _ in range(n)]
        self._on_chunks = on_chunks
        self.grew = False
        """Set whenever a chunk arrives."""

    @property
    def tokens(self) -> int:
        return count_tokens(self.samples)

    @property
    def oldest_version(self) -> int | None:
        return min((s.versions.bounds()[0] for s in self.samples if s.versions), default=None)

    def load(self, chunks: Sequence[SampleChunk]) -> None:
        """Apply journaled chunks. Skips those after a gap, and those of samples beyond `n`."""
        intact = set(range(len(self.samples)))
        for chunk in chunks:
            if chunk.sample in intact and not self.samples[chunk.sample].apply(chunk):
                intact.remove(chunk.sample)

    def add(self, chunks: Sequence[SampleChunk]) -> None:
        """Apply new chunks. Raises ValueError if one does not fit the tokens so far."""
        for chunk in chunks:
            known = 0 <= chunk.sample < len(self.samples)
            if not (known and self.samples[chunk.sample].apply(chunk)):
                raise ValueError(f"sample {chunk.sample} cannot continue at token {chunk.start}")
            self.grew = True
        self._on_chunks(chunks)

    def held(self) -> list[Sample] | None:
        """The value of `GenerateRequest.held` for the next attempt. It is not a copy."""
        return self.samples if self.tokens else None

    def complete(self, finished: Sequence[Sample]) -> None:
        """Put the tokens that a packed response omitted in front of its samples. Raises
        GenerationFailed."""
        for own, sample in zip(self.samples, finished, strict=True):
            if sample.omitted:
                tail = sample.output_ids, sample.logprobs, sample.versions, sample.finish_reason
                if not own.apply(SampleChunk(0, sample.omitted, *tail)):
                    raise GenerationFailed(f"the first {sample.omitted} tokens never arrived")
                sample.share_tokens(own)

    def clear(self) -> int:
        """Discard all tokens and return their number."""
        if tokens := self.tokens:
            self.add([SampleChunk(i, 0, [], [], []) for i in range(len(self.samples))])
        return tokens


class PartialWriter:
    """Writes the chunks of all groups to the journal in a thread. Those that arrive during one
    write share the next transaction. `interval_tokens` is `recovery.partial_interval_tokens`."""

    def __init__(self, journal: Journal, events: EventSink, interval_tokens: int) -> None:
        self._journal, self._events, self._interval_tokens = journal, events, interval_tokens
        self._unwritten: list[tuple[int, SampleChunk]] = []
        self._arrived = asyncio.Event()

    async def restore(self, group_id: int, n: int) -> PartialGroup:
        """The group's journaled tokens, if any. Later changes to the result are journaled."""

        def write_later(chunks: Sequence[SampleChunk]) -> None:
            self._unwritten += ((group_id, chunk) for chunk in chunks)
            self._arrived.set()

        group = PartialGroup(n, write_later)
        if self._interval_tokens and (chunks := self._journal.partial_count(group_id)):
            await turn(chunks * self._interval_tokens)
            group.load(self._journal.partial(group_id))
        if group.tokens:
            self._events.emit(Kind.PARTIAL, phase="resume", group=group_id, tokens=group.tokens)
        return group

    async def run(self) -> None:
        """Run until cancelled. Raises JournalError."""
        while True:
            await self._arrived.wait()
            chunks: dict[int, list[SampleChunk]] = {}
            for group_id, chunk in self._unwritten[:CHUNKS_PER_WRITE]:
                chunks.setdefault(group_id, []).append(chunk)
            del self._unwritten[:CHUNKS_PER_WRITE]
            if not self._unwritten:
                self._arrived.clear()
            await asyncio.to_thread(self._journal.keep_partials, chunks)
