"""Journals open replies and finished turns, so that a group resumes from them after a fault."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence

from msgspec.structs import replace

from torchtitan_rl_ft.concurrency.fairness import turn
from torchtitan_rl_ft.events import types as ev
from torchtitan_rl_ft.events.log import EventSink
from torchtitan_rl_ft.journal.episode_turns import TurnRow
from torchtitan_rl_ft.journal.store import Journal
from torchtitan_rl_ft.rollout.episode import Episode
from torchtitan_rl_ft.rollout.serving_client import GenerationFailed, OnChunks, ignore_chunks
from torchtitan_rl_ft.samples import Sample, SampleChunk, count_tokens

CHUNKS_PER_WRITE = 1024
TURNS_PER_WRITE = 64
"""They keep a transaction short, because the ledger waits for it."""


class PartialGroup:
    """What exists so far of one prompt group. `on_chunks` and `on_turn` see every change."""

    def __init__(
        self,
        n: int,
        on_chunks: OnChunks = ignore_chunks,
        on_turn: Callable[[TurnRow], Awaitable[None]] | None = None,
    ) -> None:
        self.samples = [Sample() for _ in range(n)]
        """The open reply of each episode."""
        self.turns: dict[int, list[TurnRow]] = {}
        """From the journal, by sample, until its episode takes them."""
        self.episodes: list[Episode] = []
        self._on_chunks = on_chunks
        self._on_turn = on_turn
        self.grew = False
        """Set whenever a chunk arrives."""

    @property
    def tokens(self) -> int:
        return count_tokens(self.samples)

    @property
    def oldest_version(self) -> int | None:
        return min((s.versions.bounds()[0] for s in self.samples if s.versions), default=None)

    def select(self, indices: Sequence[int]) -> PartialGroup:
        """A view of the open replies of some samples, for one request. `indices` ascend."""
        if len(indices) == len(self.samples):
            return self

        def renumber(chunks: Sequence[SampleChunk]) -> None:
            self._on_chunks([replace(chunk, sample=indices[chunk.sample]) for chunk in chunks])

        view = PartialGroup(0, renumber)
        view.samples = [self.samples[i] for i in indices]
        return view

    async def keep_turn(self, row: TurnRow) -> None:
        if row.ends_reply:
            self.samples[row.sample] = Sample()
        if self._on_turn is not None:
            await self._on_turn(row)

    def close(self) -> None:
        while self.episodes:
            self.episodes.pop().close()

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
    """Writes the chunks and turns of all groups in a thread. Those that arrive during one write
    share the next transaction. `interval_tokens` is `recovery.partial_interval_tokens`."""

    def __init__(self, journal: Journal, events: EventSink, interval_tokens: int) -> None:
        self._journal = journal
        self._events = events
        self._interval_tokens = interval_tokens
        self._unwritten: list[tuple[int, SampleChunk]] = []
        self._turns: list[tuple[tuple[int, int, TurnRow], asyncio.Event]] = []
        self._arrived = asyncio.Event()
        self._idle = asyncio.Event()

    async def restore(self, group_id: int, n: int, policy_step: int | None = None) -> PartialGroup:
        """What the journal has of the group. Later changes to the result are journaled. A group
        with an environment names the `policy_step` at which it started."""

        def write_later(chunks: Sequence[SampleChunk]) -> None:
            self._unwritten += ((group_id, chunk) for chunk in chunks)
            self._arrived.set()

        async def write(row: TurnRow) -> None:
            assert policy_step is not None
            if row.ends_reply:  # a chunk that was written later would open the next reply
                own = group_id, row.sample
                self._unwritten = [(g, c) for g, c in self._unwritten if (g, c.sample) != own]
            written = asyncio.Event()
            self._turns.append(((group_id, policy_step, row), written))
            self._arrived.set()
            await written.wait()

        group = PartialGroup(n, write_later, write)
        if policy_step is not None:
            unwritten = [written for entry, written in self._turns if entry[0] == group_id]
            for written in unwritten:
                await written.wait()  # from an attempt that crashed
            for row in await asyncio.to_thread(self._journal.turns, group_id):
                group.turns.setdefault(row.sample, []).append(row)
        chunks = self._journal.partial_count(group_id) if self._interval_tokens else 0
        if chunks:
            await turn(chunks * self._interval_tokens)
            group.load(self._journal.partial(group_id))
        if group.tokens:
            ev.emit(self._events, ev.Partial, phase="resume", group=group_id, tokens=group.tokens)
        return group

    async def flush(self) -> None:
        """Wait until `run` has written all that has arrived."""
        self._idle.clear()
        self._arrived.set()
        await self._idle.wait()

    async def run(self) -> None:
        """Run until cancelled. Raises JournalError."""
        while True:
            await self._arrived.wait()
            chunks: dict[int, list[SampleChunk]] = {}
            for group_id, chunk in self._unwritten[:CHUNKS_PER_WRITE]:
                chunks.setdefault(group_id, []).append(chunk)
            del self._unwritten[:CHUNKS_PER_WRITE]
            turns = self._turns[:TURNS_PER_WRITE]
            if not self._unwritten and len(turns) == len(self._turns):
                self._arrived.clear()
            if chunks:
                await asyncio.to_thread(self._journal.keep_partials, chunks)
            if turns:
                await asyncio.to_thread(self._journal.keep_turns, [row for row, _ in turns])
            del self._turns[: len(turns)]
            for _, written in turns:
                written.set()
            if not self._arrived.is_set():
                self._idle.set()
