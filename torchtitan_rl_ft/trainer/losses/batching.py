"""Splits a rank's samples into micro-batches.

`packing.py` packs several samples into each micro-batch. This module decides which samples share
one, and to what length it is padded.
"""

from __future__ import annotations

import itertools
import math
from collections.abc import Iterator
from dataclasses import dataclass

import numpy as np

from torchtitan_rl_ft.journal.records import SealedBatch
from torchtitan_rl_ft.models.token_records.choices import ChoicesKind
from torchtitan_rl_ft.models.token_records.routes import ROUTES
from torchtitan_rl_ft.trainer.group_link import GroupLink
from torchtitan_rl_ft.trainer.losses.micro_batch import MicroBatch
from torchtitan_rl_ft.trainer.losses.packing import Branch, pack, plan_micro_batches, round_up
from torchtitan_rl_ft.trainer.losses.sample_routes import sorted_by_routes

Plan = list[list[Branch]]
"""The micro-batches of one rank, each as the list of the samples that are packed into it."""


@dataclass(kw_only=True)
class MicroBatcher:
    """Splits samples into micro-batches that fit into the memory that is planned for one.

    Attributes:
        full_samples: A micro-batch has room for this many samples of `seq_len` tokens.
        seq_len: The greatest number of input tokens in one sample.
        multiple: Each micro-batch is padded to a multiple of this length.
        shortest: Each micro-batch is padded to at least this length.
        fill: Whether micro-batches use all of their room. If False, a micro-batch has room only for
            `full_samples` samples as long as the batch's longest (but for at least `seq_len`
            tokens), which saves memory.
        fixed: Whether every micro-batch is padded to the same length.
        limit: The greatest number of tokens in a micro-batch of several samples, or 0 for no limit.
            It is set after a pass has run out of memory.
        link: Connects the ranks of the group. It is needed only for batches with routes, if the
            group has several data-parallel ranks.
        choices: The record of each token's choices that the labels hold, if the loss needs one.
    """

    full_samples: int
    seq_len: int
    multiple: int = 8
    shortest: int = 8
    fill: bool = True
    fixed: bool = False
    limit: int = 0
    link: GroupLink | None = None
    choices: ChoicesKind | None = None

    def split(self, batch: SealedBatch, views: list[np.ndarray], rank: int) -> Iterator[MicroBatch]:
        """Return the micro-batches of one data-parallel rank, longest first.

        `views` has the sample indices of each rank of the group. All ranks get the same number of
        micro-batches, because FSDP runs collectives in each; a rank with fewer gets empty ones.
        If the batch has the engine's routes, this is a collective over the group.

        Raises ValueError if a sample is longer than `seq_len` allows.
        """
        # A sample's last token is only a target, so the sample has one input less than it has
        # tokens.
        inputs = np.maximum(batch.lengths() - 1, 0)
        capacity = self._capacity(batch, int(inputs.max(initial=0)))
        most_answers = capacity if self.fill else math.inf

        def in_order(view: np.ndarray, estimate: bool) -> Plan:
            return plan_micro_batches(batch, view, capacity, most_answers, ignore_routes=estimate)

        def first_fit(view: np.ndarray, estimate: bool) -> Plan:
            return _first_fit(batch, view, inputs, capacity, ignore_routes=estimate)

        # Plan the micro-batches of all ranks in up to two ways, and use the way that runs faster.
        layouts = {in_order: [in_order(view, estimate=True) for view in views]}
        needs_several = max(map(len, layouts[in_order])) > 1
        if len(views) > 1 and needs_several:
            layouts[first_fit] = [first_fit(view, estimate=True) for view in views]

        def size(branches: list[Branch]) -> int:
            return sum(int(inputs[sample]) - shared for sample, shared in branches)

        def lockstep_tokens(plans: list[Plan]) -> int:
            """Estimate the time of these plans in tokens. The ranks run in lockstep, so each
            micro-batch takes as long as the longest of any rank."""
            sizes = [sorted(map(size, plan), reverse=True) for plan in plans]
            return sum(map(max, itertools.zip_longest(*sizes, fillvalue=0)))

        planner, plans = min(layouts.items(), key=lambda layout: lockstep_tokens(layout[1]))
        plan, counts = plans[rank], [len(plan) for plan in plans]
        batch.load_records(views[rank])
        if batch.has_records(ROUTES):
            # A rank has only the routes of its own samples, so it cannot make the others' plans.
            plan = planner(sorted_by_routes(batch, views[rank]), estimate=False)
            counts = [len(plan)]
            if len(views) > 1:
                assert self.link is not None
                counts = self.link.gather(len(plan))
        plan = sorted(plan, key=size, reverse=True) + [[]] * (max(1, *counts) - len(plan))
        return (pack(batch, each, self.padded_length(size(each)), self.choices) for each in plan)

    def padded_length(self, tokens: int) -> int:
        """Return the length of a padded micro-batch that holds `tokens` tokens."""
        least = self.limited(self.full_samples * self.seq_len) if self.fixed else self.shortest
        return round_up(max(tokens, least), self.multiple)

    def limited(self, tokens: int) -> int:
        """Return `tokens`, but at most `limit`, if a limit is set."""
        return min(tokens, self.limit) if self.limit else tokens

    def half_of(self, micro_batch: MicroBatch) -> int:
        """Return the value of `limit` that would halve `micro_batch`, which has run out of memory.
        Return 0 if the micro-batch cannot be divided."""
        if self.fixed:
            samples = self.limited(self.full_samples * self.seq_len) // self.seq_len
            return samples // 2 * self.seq_len
        return micro_batch.n_tokens // 2 if len(micro_batch.samples) > 1 else 0

    def _capacity(self, batch: SealedBatch, longest: int) -> int:
        """Return how many tokens a micro-batch may hold, given the number of inputs of the
        `longest` sample.

        That is at most `full_samples * seq_len`, the size for which memory is planned.
        """
        if longest > self.seq_len:
            raise ValueError(
                f"batch {batch.batch_id} holds a sample of {longest + 1} tokens; training.seq_len "
                f"{self.seq_len} allows at most {self.seq_len + 1}"
            )
        if self.fill or self.fixed:
            tokens_per_sample = self.seq_len
        else:
            tokens_per_sample = min(self.seq_len, round_up(longest, 8))
        return self.limited(max(self.seq_len, self.full_samples * tokens_per_sample))


def _first_fit(
    batch: SealedBatch, view: np.ndarray, inputs: np.ndarray, capacity: int, *, ignore_routes: bool
) -> Plan:
    """Plan micro-batches by putting each sample, longest first, into the first one that has room
    for it.

    `view` has the indices of one rank's samples. Such micro-batches are fuller than those that are
    filled in that order, but their samples share fewer prefixes.
    """
    sizes = inputs[view]
    used = np.zeros(len(view), np.int64)
    place_of = np.empty_like(used)
    for i in np.argsort(-sizes, kind="stable"):
        has_room = (used + sizes[i] <= capacity) | (used == 0)
        place_of[i] = np.argmax(has_room)
        used[place_of[i]] += sizes[i]
    plan: Plan = []
    for place in np.unique(place_of):
        samples = view[place_of == place]
        plan += plan_micro_batches(batch, samples, capacity, ignore_routes=ignore_routes)
    return plan
