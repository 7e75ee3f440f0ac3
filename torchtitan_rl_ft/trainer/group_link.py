"""Communication inside a replica group: rank 0 calls other roles and shares the answers."""

from __future__ import annotations

import pickle
from collections.abc import Callable, Sequence
from typing import Any

import torch
import torch.distributed as dist

from torchtitan_rl_ft.base.liveness import progress
from torchtitan_rl_ft.base.storage import pause

SLICE_BYTES = 32 << 20
"""The size of one broadcast, so that the group's timeout measures lack of progress."""


class PeerRankFailed(Exception):
    """A call failed on another rank of this group. The message is that error."""


class GroupLink:
    """Messages travel over gloo. Over NCCL they would need device memory, and a rank that waits for
    rank 0 would keep its GPU busy."""

    def __init__(self, group: Any = None) -> None:
        """Collective over the group. A link for another thread needs a gloo `group` of its own."""
        self.alone = not dist.is_initialized() or dist.get_world_size() == 1
        self.rank = 0 if self.alone else dist.get_rank()
        self.is_leader = self.rank == 0
        has_gloo = self.alone or group is not None or "gloo" in dist.get_backend()
        self.group: Any = group if has_gloo else dist.new_group(backend="gloo")

    def for_thread(self) -> GroupLink:
        """A link whose messages cannot mix with this one's. Collective over the group."""
        return self if self.alone else GroupLink(dist.new_group(backend="gloo"))

    def ask[T](self, call: Callable[[], T]) -> T:
        """Run `call` on rank 0 and return its result on all ranks. If it raises, rank 0 re-raises
        and the other ranks raise PeerRankFailed."""
        if self.alone:
            return call()
        if not self.is_leader:
            while (answer := self.broadcast(None)) is None:  # rank 0 waits for the storage
                pass
            ok, value = answer
            if not ok:
                raise PeerRankFailed(value)
            return value
        try:
            with pause.while_waiting(lambda: self.broadcast(None)):
                value = call()
        except BaseException as e:
            self.broadcast((False, f"{type(e).__name__}: {e}"))
            raise
        self.broadcast((True, value))
        return value

    def ask_large[T](self, call: Callable[[], T]) -> T:
        """Like `ask`, for a result with large, writable NumPy arrays. No rank copies them."""
        if self.alone:
            return call()
        buffers: list[Any] = []

        def outline() -> tuple[bytes, list[int]]:
            rest = pickle.dumps(call(), 5, buffer_callback=lambda b: buffers.append(b.raw()))
            return rest, [len(buffer) for buffer in buffers]

        rest, sizes = self.ask(outline)
        if not self.is_leader:
            buffers += map(bytearray, sizes)
        for buffer in filter(len, buffers):
            for part in torch.frombuffer(buffer, dtype=torch.uint8).split(SLICE_BYTES):
                dist.broadcast(part, src=0, group=self.group)
                progress.advance()
        return pickle.loads(rest, buffers=buffers)

    def on_all[T](self, call: Callable[[], T]) -> T:
        """Run each rank's own `call`, and return its result once all have succeeded. A rank whose
        call raises re-raises, and the other ranks raise PeerRankFailed."""

        def failures(own: str) -> list[str]:
            while None in (found := self.gather(own)):  # a rank waits for the storage
                pass
            return [failure for failure in found if failure]

        try:
            with pause.while_waiting(lambda: self.gather(None)):
                value = call()
        except Exception as e:
            failures(f"{type(e).__name__}: {e}")
            raise
        others = failures("")
        if others:
            raise PeerRankFailed(others[0])
        return value

    def peers(self, data_parallel_degree: int) -> SamplePeers | None:
        """The ranks that train the same samples as this one, or None in a group of one rank."""
        if self.alone:
            return None
        return SamplePeers(self, dist.get_world_size() // data_parallel_degree)

    def gather[T](self, value: T) -> list[T]:
        """Every rank's `value`, by rank, on all ranks."""
        if self.alone:
            return [value]
        values: list[Any] = [None] * dist.get_world_size()
        dist.all_gather_object(values, value, group=self.group)
        return values

    def all_agree(self, mine: bool) -> bool:
        """Whether `mine` is true on every rank."""
        return all(self.gather(mine))

    def broadcast(self, value: Any) -> Any:
        """Return rank 0's `value` on all ranks."""
        if self.alone:
            return value
        box = [value]
        dist.broadcast_object_list(box, src=0, group=self.group)
        return box[0]


class SamplePeers:
    """The `count` ranks that split the same samples. They are adjacent, because data parallelism is
    the outermost dimension of a group's mesh."""

    def __init__(self, link: GroupLink, count: int) -> None:
        self.count, self.index = count, link.rank % count
        self._first, self._group = link.rank - self.index, link.group
        self.on_all = link.on_all

    def exchange(self, own: bytearray, sizes: Sequence[int]) -> list[bytearray]:
        """Return each peer's `own` bytes, which have these sizes. All peers must call this."""
        parts = [own if i == self.index else bytearray(size) for i, size in enumerate(sizes)]
        transfers = []
        for i, part in enumerate(parts):
            for data, start in ((part, dist.irecv), (own, dist.isend)):
                if data and i != self.index:
                    tensor = torch.frombuffer(data, dtype=torch.uint8)
                    transfers.append(start(tensor, self._first + i, self._group))
        for transfer in filter(None, transfers):
            transfer.wait()
        progress.advance()
        return parts
