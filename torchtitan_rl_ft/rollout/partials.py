"""Stores the progress of unfinished prompt groups in the journal, so that a fault does not lose it.

Two things are stored: the tokens of replies that are still being generated (*chunks*), and the
finished turns of episodes with an environment. `PartialGroup` holds them in memory, and
`PartialWriter` writes and restores them.

The interval between chunks (`recovery.partial_interval_tokens`) trades the tokens that a fault
loses against CPU time. Rollout and serving together used 7 µs per token without these writes, 10 µs
with an interval of 256 tokens, and 31 µs with one of 16.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence

from msgspec.structs import replace

from torchtitan_rl_ft.base.concurrency.fairness import turn
from torchtitan_rl_ft.base.events import types as ev
from torchtitan_rl_ft.base.events.log import EventSink
from torchtitan_rl_ft.journal.episode_turns import TurnRow
from torchtitan_rl_ft.journal.samples import Sample, SampleChunk, count_tokens
from torchtitan_rl_ft.journal.store import Journal
from torchtitan_rl_ft.rollout.episode import Episode
from torchtitan_rl_ft.rollout.serving_client import GenerationFailed, OnChunks, ignore_chunks

# These two limits keep each journal transaction short, because the ledger has to wait for it.
CHUNKS_PER_WRITE = 1024
TURNS_PER_WRITE = 64


class PartialGroup:
    """The unfinished replies and the episodes of one prompt group.

    Args:
        n: The number of samples in the group.
        on_chunks: Called with every change to the tokens of an unfinished reply.
        on_turn: Called and awaited with every new record of an episode with an environment.
    """

    def __init__(
        self,
        n: int,
        on_chunks: OnChunks = ignore_chunks,
        on_turn: Callable[[TurnRow], Awaitable[None]] | None = None,
    ) -> None:
        self.samples = [Sample() for _ in range(n)]
        """The reply that is currently being generated for each episode."""
        self.turns: dict[int, list[TurnRow]] = {}
        """The records that were restored from the journal, by sample index. Each episode removes
        its own records when it loads them."""
        self.episodes: list[Episode] = []
        self._on_chunks = on_chunks
        self._on_turn = on_turn
        self.grew = False
        """Set to True whenever a chunk arrives. A caller resets it to find out whether a request
        made progress."""

    @property
    def tokens(self) -> int:
        return count_tokens(self.samples)

    @property
    def oldest_version(self) -> int | None:
        """The oldest policy version that sampled a token of the unfinished replies, or None if they
        have no tokens."""
        return min((s.versions.bounds()[0] for s in self.samples if s.versions), default=None)

    def select(self, indices: Sequence[int]) -> PartialGroup:
        """Return a view of the unfinished replies at `indices`, for a request that covers only
        those.

        `indices` must be in ascending order. The view numbers its samples from 0, as the request
        does, and its changes also apply to this group.
        """
        if len(indices) == len(self.samples):
            return self

        def renumber(chunks: Sequence[SampleChunk]) -> None:
            self._on_chunks([replace(chunk, sample=indices[chunk.sample]) for chunk in chunks])

        view = PartialGroup(0, renumber)
        view.samples = [self.samples[i] for i in indices]
        return view

    async def keep_turn(self, row: TurnRow) -> None:
        """Store one record of an episode, and return once it is written.

        If the record ends a reply, the episode's next reply starts empty.
        """
        if row.ends_reply:
            self.samples[row.sample] = Sample()
        if self._on_turn is not None:
            await self._on_turn(row)

    def close(self) -> None:
        """Close all episodes, which releases their environment instances."""
        while self.episodes:
            self.episodes.pop().close()

    def load(self, chunks: Sequence[SampleChunk]) -> None:
        """Rebuild the unfinished replies from the chunks in the journal.

        If a sample's chunks have a gap, the chunks after the gap are skipped. So are chunks for a
        sample index that this group does not have.
        """
        intact = set(range(len(self.samples)))
        for chunk in chunks:
            if chunk.sample in intact and not self.samples[chunk.sample].apply(chunk):
                intact.remove(chunk.sample)

    def add(self, chunks: Sequence[SampleChunk]) -> None:
        """Apply chunks that have just arrived, and pass them to `on_chunks`.

        Raises ValueError if a chunk names an unknown sample or would leave a gap.
        """
        for chunk in chunks:
            known = 0 <= chunk.sample < len(self.samples)
            if not (known and self.samples[chunk.sample].apply(chunk)):
                raise ValueError(f"sample {chunk.sample} cannot continue at token {chunk.start}")
            self.grew = True
        self._on_chunks(chunks)

    def held(self) -> list[Sample] | None:
        """Return the unfinished replies for the next request to continue, or None if they have no
        tokens.

        The list is not a copy.
        """
        return self.samples if self.tokens else None

    def complete(self, finished: Sequence[Sample]) -> None:
        """Complete the `finished` samples in place with the tokens that were streamed earlier.

        Serving's final response may omit the leading tokens that this group already has. Raises
        GenerationFailed if some of the omitted tokens never arrived.
        """
        for own, sample in zip(self.samples, finished, strict=True):
            if sample.omitted:
                tail = sample.output_ids, sample.logprobs, sample.versions, sample.finish_reason
                if not own.apply(SampleChunk(0, sample.omitted, *tail)):
                    raise GenerationFailed(f"the first {sample.omitted} tokens never arrived")
                sample.share_tokens(own)

    def clear(self) -> int:
        """Discard the tokens of all unfinished replies, and return how many there were."""
        tokens = self.tokens
        if tokens:
            self.add([SampleChunk(i, 0, [], [], []) for i in range(len(self.samples))])
        return tokens


class PartialWriter:
    """Writes the streamed tokens and the episode records of all groups to the journal.

    Writes happen in a thread, and everything that arrives during one write shares the next
    transaction. `interval_tokens` is the value of `recovery.partial_interval_tokens`.
    """

    def __init__(self, journal: Journal, events: EventSink, interval_tokens: int) -> None:
        self._journal = journal
        self._events = events
        self._interval_tokens = interval_tokens
        self._unwritten: list[tuple[int, SampleChunk]] = []
        self._turns: list[tuple[tuple[int, int, TurnRow], asyncio.Event]] = []
        self._arrived = asyncio.Event()
        self._idle = asyncio.Event()
        self._restoring = asyncio.Lock()  # or a restart would occupy the whole thread pool

    async def restore(self, group_id: int, n: int, policy_step: int | None = None) -> PartialGroup:
        """Return the group as far as the journal has it. Later changes to it are journaled too.

        Args:
            group_id: The group's id in the journal.
            n: The number of samples in the group.
            policy_step: For a group with an environment, the training step of the policy that it
                started with. None for any other group.
        """

        def write_later(chunks: Sequence[SampleChunk]) -> None:
            if self._interval_tokens:  # chunks also come for the sake of records
                self._unwritten += ((group_id, chunk) for chunk in chunks)
                self._arrived.set()

        async def write(row: TurnRow) -> None:
            assert policy_step is not None
            # This record has the whole reply, so drop the reply's unwritten chunks. If they were
            # written after the record, they would look like the start of the next reply.
            if row.ends_reply:
                own = group_id, row.sample
                self._unwritten = [(g, c) for g, c in self._unwritten if (g, c.sample) != own]
            written = asyncio.Event()
            self._turns.append(((group_id, policy_step, row), written))
            self._arrived.set()
            await written.wait()

        group = PartialGroup(n, write_later, write)
        if policy_step is not None:
            # A crashed task of this group may have left records in the queue. Wait until they are
            # written, so that the read below includes them.
            unwritten = [written for entry, written in self._turns if entry[0] == group_id]
            for written in unwritten:
                await written.wait()
            for row in await asyncio.to_thread(self._journal.turns, group_id):
                group.turns.setdefault(row.sample, []).append(row)
        chunks = self._journal.partial_count(group_id) if self._interval_tokens else 0
        if chunks:
            async with self._restoring:
                stored = await asyncio.to_thread(self._journal.partial, group_id)
            await turn(chunks * self._interval_tokens)
            group.load(stored)
        if group.tokens:
            ev.emit(self._events, ev.Partial, phase="resume", group=group_id, tokens=group.tokens)
        return group

    async def flush(self) -> None:
        """Wait until everything that has arrived so far is in the journal.

        `run` must be running.
        """
        self._idle.clear()
        self._arrived.set()
        await self._idle.wait()

    async def run(self) -> None:
        """Write queued tokens and records to the journal until cancelled.

        Raises JournalError if a write fails.
        """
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
