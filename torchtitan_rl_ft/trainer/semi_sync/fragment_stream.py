"""Streaming DiLoCo inside a window: `fragment_sync_delay` and `fragment_update_alpha`.

Fragments take turns, one every `sync_steps / fragments` inner steps. A fragment's pseudo-gradient
is summed in the background, and `delay` inner steps later each group merges the result:

    local += (1 - alpha) * (global - local when it was sent)

The last fragment's turn is the sync that commits the window, which covers the whole model.

Merges only move the point at which a group computes gradients. Their total is kept as an *offset*
and left out of every pseudo-gradient. A commit therefore holds each inner update of its window
once, in every fragment, and a group that is lost takes no committed update with it.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Generator, Iterator, Sequence
from dataclasses import dataclass

import torch

from torchtitan_rl_ft.trainer.replica.gradients import BUCKET_BYTES
from torchtitan_rl_ft.trainer.replica.group import ReplicaGroup
from torchtitan_rl_ft.trainer.replica.shards import local_shard
from torchtitan_rl_ft.trainer.semi_sync.inner_screen import within_reach
from torchtitan_rl_ft.trainer.semi_sync.outer_optimizer import OuterOptimizer
from torchtitan_rl_ft.trainer.semi_sync.outer_sum import PendingSum


@dataclass(frozen=True)
class _Shard:
    """This rank's part of one parameter."""

    parameter: torch.nn.Parameter
    index: int  # in the trainer's list of parameters
    local: torch.Tensor
    offset: torch.Tensor  # local - base - this group's inner updates in the window


class FragmentStream:
    """The fragment syncs of one rank, and the offsets that it carries between windows."""

    def __init__(
        self,
        parameters: list[torch.nn.Parameter],
        outer: OuterOptimizer,
        *,
        sync_steps: int,
        delay: int,
        alpha: float,
    ) -> None:
        self._outer, self._delay, self._alpha = outer, delay, alpha
        self._period = sync_steps // len(outer.fragments)
        shards = {}
        for index, p in enumerate(parameters):
            local = local_shard(p.detach())
            shards[id(p)] = _Shard(p, index, local, torch.zeros_like(local))
        self._shards = list(shards.values())
        self._fragments = [[shards[id(p)] for p in fragment] for fragment in outer.fragments]

    def steps(
        self,
        base: list[torch.Tensor],
        share: float,
        start_sum: Callable[[torch.Tensor], PendingSum],
        reach: float,
    ) -> Iterator[int]:
        """Yield the index of each inner step of a window, and sync fragments between them.

        The parameters must equal `base` at the start. `share` is this group's weight in the mean.
        A mean that moves a weight further than `reach` is not merged.
        """
        for shard in self._shards:
            shard.local.add_(shard.offset)
        yield from range(self._delay)
        for shard in self._fragments[-1]:  # sent when the previous window was committed
            self._merge(shard, -shard.offset)
        yield from range(self._delay, self._period)

        for turn, fragment in enumerate(self._fragments[:-1], start=1):
            first = turn * self._period
            halfway, due = first + (self._delay + 1) // 2, first + self._delay
            to_base = [base[s.index] - s.local for s in fragment]
            pairs = zip(fragment, to_base, strict=True)
            flat = torch.cat([(d + s.offset).flatten() for s, d in pairs]).mul_(share)
            sums = [start_sum(bucket) for bucket in flat.split(BUCKET_BYTES // flat.itemsize)]
            yield from range(first, halfway)
            for pending in sums:
                pending.advance()
            yield from range(halfway, due)
            for pending in sums:
                pending.wait()
            means = flat.split([d.numel() for d in to_base])
            # Healthy groups must stay healthy, so that the end of the window finds the faulty one.
            if within_reach(means, [base[s.index] for s in fragment], reach):
                self._merge_mean(fragment, to_base, means)
            yield from range(due, first + self._period)

    def exclude_offsets(self, pseudo_gradients: list[torch.Tensor], share: float) -> None:
        """Reduce `share` x (base - local) to what this group's inner steps have changed."""
        for shard in self._shards:
            pseudo_gradients[shard.index].add_(shard.offset, alpha=share)

    @contextlib.contextmanager
    def carry_over(self) -> Generator[None]:
        """Wrap the outer step: keep the distance from the new base for the next window."""
        for shard in self._shards:
            shard.offset.copy_(shard.local)
        yield
        for shard in self._shards:
            shard.offset.sub_(shard.local)
        for fragment in self._fragments[:-1]:
            for shard in fragment:
                shard.offset.mul_(self._alpha)

    def offsets(self) -> list[torch.Tensor]:
        return [shard.offset for shard in self._shards]

    def reset(self) -> None:
        """Start the next inner steps from the base itself."""
        for shard in self._shards:
            shard.offset.zero_()

    def _merge_mean(
        self, fragment: list[_Shard], to_base: list[torch.Tensor], means: Sequence[torch.Tensor]
    ) -> None:
        for shard, distance, mean in zip(fragment, to_base, means, strict=True):
            change = self._outer.preview(shard.parameter, mean.view_as(distance))
            self._merge(shard, distance.add_(change))

    def _merge(self, shard: _Shard, to_global: torch.Tensor) -> None:
        shard.local.add_(to_global, alpha=1 - self._alpha)
        shard.offset.add_(to_global, alpha=1 - self._alpha)


def fragment_stream(
    parameters: list[torch.nn.Parameter], outer: OuterOptimizer, config: ReplicaGroup.Config
) -> FragmentStream | None:
    """None unless the config sets one of the two streaming keys."""
    delay, alpha = config.fragment_sync_delay, config.fragment_update_alpha
    if not (delay or alpha):
        return None
    return FragmentStream(parameters, outer, sync_steps=config.sync_steps, delay=delay, alpha=alpha)
