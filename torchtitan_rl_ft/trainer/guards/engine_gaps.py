"""Compares the engines' log-probs with the trainer's, and refuses the step if one engine stands
out, or if the whole batch differs by more than rounding explains.

A token's *gap* is the absolute difference between the two log-probs. The training pass computes the
trainer's anyway, so this costs no extra pass. Every rank sums the gaps of its tokens in *cells*:
one for each source (an incarnation of an engine), version and prompt group. The sums go into the
guards' table (numeric.py), which all groups receive, so either all groups object to the step or
none does.

An objection is only a suspicion. Rollout then tests the engines, and gives the verdict
(rollout/wrong_engines/). journal/specimens.py defines the other terms.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping
from typing import NamedTuple

import numpy as np
import torch

from torchtitan_rl_ft.base.liveness.thresholds import (
    CONTRAST,
    GROSS_GAP,
    LONE_STALE_GAP,
    STALE_GAP,
    STALE_ODDS,
)
from torchtitan_rl_ft.journal.records import SealedBatch
from torchtitan_rl_ft.journal.specimens import Origins, Span, Specimen, allowed_gap, engine_names
from torchtitan_rl_ft.trainer.losses.micro_batch import (
    INFERENCE_LOGPROB,
    OLD_LOGPROB,
    WEIGHT,
    MicroBatch,
)

COLUMNS, CELLS = "engine gaps", 256
WIDTH = 2 + 2 * CELLS
"""The length of a rank's row in the guards' table: the limits on an engine's mean log-prob gap and
on the batch's, then each cell's sum of gaps, and then each cell's count of tokens. A cell collects
the tokens of one engine, version and prompt group."""

NO_LIMIT = 1e30
"""A finite stand-in for an infinite limit on the log-prob gap, for a batch whose step must not be
refused because of its gaps."""

SPECIMENS, SUSPECTS = 16, 4
"""A refused step names at most `SUSPECTS` suspected engines, and sends rollout at most `SPECIMENS`
token sequences of each to examine."""


class Suspect(NamedTuple):
    """An engine whose log-probs for one version differ suspiciously from the trainer's."""

    source: str
    cells: list[int]
    """The indices of the cells (the sums per prompt group) that show the gap, in descending order
    of their mean gap."""
    fresh: bool
    """Whether the age of the weights cannot explain the gap. Either the tokens came from the
    trainer's current weights, or the gap is far beyond that of other engines' tokens of the same
    age."""


class EngineGaps:
    """Measures, on one rank, the gaps between the engines' log-probs and the trainer's.

    In each attempt, the trainer calls `begin`, then `record` for each micro-batch, and puts `row`
    into the guards' table. `objection` then reads the table that all ranks have filled.
    """

    def __init__(self, limit: Callable[[], float], temperature: float) -> None:
        """`limit` returns the largest mean gap that rounding can explain. `temperature` is the one
        at which the log-probs are computed."""
        self._limit, self._temperature = limit, temperature
        self._key: object = None
        self._origins = Origins()
        self._cells: dict[tuple[str, int], list[int]] = {}
        """For each pair of source (engine incarnation) and version, the indices of the table cells
        that sum its gaps."""
        # For each span, these hold its first token's index in the batch, and its cell. A span is a
        # run of tokens from one source.
        self._starts = self._cell_of = np.zeros(0, np.int64)
        self._own = np.zeros((2, 0))
        """For each span of tokens from one engine, this rank's sum of gaps (row 0) and its count of
        tokens (row 1)."""
        # For each cell, these hold the sum of gaps and the count of tokens over all ranks of all
        # groups.
        self._sums = self._tokens = np.zeros(CELLS)
        self.suspects: list[Suspect] = []
        self.excess = ""
        """Describes the mean gap of the batch's tokens, if that forbids the step."""

    def begin(self, key: object, batch: SealedBatch, origins: Origins) -> None:
        """Start an attempt at `batch`, whose tokens come from `origins`.

        If `key` is that of the previous attempt, the recorded gaps are kept, because the trainer
        may reuse that attempt's forward pass.
        """
        self._origins, self.suspects, self.excess = origins, [], ""
        if key == self._key:
            return
        self._key = key
        self._own = np.zeros((2, len(origins.spans)))
        self._locate_spans(batch, origins.spans)
        self._assign_cells(origins.spans)

    def _locate_spans(self, batch: SealedBatch, spans: list[Span]) -> None:
        """Find where each span begins and ends in the batch's token array."""
        group_ids, first_samples = np.unique(batch.arrays["group_ids"], return_index=True)
        first_sample_of = dict(zip(group_ids, first_samples, strict=True))
        offsets = batch.arrays["sample_offsets"]
        starts = [offsets[first_sample_of[s.group_id] + s.sample] + s.start for s in spans]
        self._starts = np.array(starts, np.int64)
        self._ends = self._starts + np.array([span.end - span.start for span in spans], np.int64)
        self._order = np.argsort(self._starts)

    def _assign_cells(self, spans: list[Span]) -> None:
        """Divide the table's cells evenly among the pairs of engine and version, and assign each
        span of tokens to its prompt group's cell."""
        group_numbers: dict[tuple[str, int], dict[int, int]] = defaultdict(dict)
        for span in spans:
            numbers = group_numbers[span.source, span.version]
            numbers.setdefault(span.group_id, len(numbers))
        # Each pair of source and version gets this many cells. If it has more prompt groups than
        # that, several groups share a cell.
        each = max(1, CELLS // max(1, len(group_numbers)))
        keys = list(group_numbers)[:CELLS]
        self._cells = {key: list(range(i * each, (i + 1) * each)) for i, key in enumerate(keys)}
        # A span whose pair got no cells keeps the index CELLS, which `row` leaves out.
        self._cell_of = np.full(len(spans), CELLS)
        for i, span in enumerate(spans):
            key = (span.source, span.version)
            cells = self._cells.get(key)
            if cells:
                self._cell_of[i] = cells[group_numbers[key][span.group_id] % each]

    def forget(self) -> None:
        """Make the next `begin` discard the recorded gaps, because the weights that gave them were
        corrupt."""
        self._key = None

    def record(self, micro_batch: MicroBatch, logprobs: torch.Tensor) -> None:
        """Record the gaps of one micro-batch, given the trainer's `logprobs` in host memory.

        Computing the same spans again replaces their earlier gaps instead of adding to them.
        """
        if not len(self._starts):
            return
        labels, tokens = micro_batch.labels_BAC[0].numpy(), micro_batch.tokens_A
        own = logprobs.flatten()[: len(tokens)].float().numpy()
        old = labels[:, OLD_LOGPROB]
        # After the batch's first update the weights have moved, so use the log-probs from before
        # that update. They are NaN during the first update itself.
        gaps = np.abs(np.where(np.isnan(old), own, old) - labels[:, INFERENCE_LOGPROB])
        spans = self._order[np.searchsorted(self._starts, tokens, "right", self._order) - 1]
        known = (self._starts[spans] <= tokens) & (tokens < self._ends[spans])
        counts = known & (labels[:, WEIGHT] > 0) & np.isfinite(gaps)
        touched, which = np.unique(spans[counts], return_inverse=True)
        self._own[:, touched] = np.bincount(which, gaps[counts]), np.bincount(which)

    def row(self) -> np.ndarray:
        """Return this rank's `WIDTH` columns of the guards' table."""
        excused = self._origins.excused_gap
        limit = NO_LIMIT if excused is None else max(excused, self._limit())
        batch_limit = NO_LIMIT
        if self._origins.must_agree:
            batch_limit = self._limit()
        elif self._origins.may_refuse:
            batch_limit = max(self._limit(), GROSS_GAP)
        sums = (np.bincount(self._cell_of, values, CELLS)[:CELLS] for values in self._own)
        return np.concatenate([np.minimum([limit, batch_limit], NO_LIMIT), *sums])

    def objection(self, columns: Mapping[str, np.ndarray]) -> str:
        """Find the `suspects` and the `excess` in the table of all ranks. Return why the step must
        be refused, or "" if there are neither."""
        rows = columns[COLUMNS].reshape(-1, WIDTH)
        self._sums, self._tokens = rows[:, 2:].sum(axis=0).reshape(2, CELLS)
        self.suspects = list(self._find(float(rows[:, 0].max())))[:SUSPECTS]
        self.excess = self._excess(float(rows[:, 1].max()))
        names = sorted({name for each in self.suspects for name in engine_names(each.source)})
        who = ", ".join(names) or "an engine"
        return f"the log-probs of {who} differ from the trainer's" if self.suspects else self.excess

    def metrics(self) -> dict[str, float]:
        """Return the mean gap of each engine that had tokens in the training pass, as metrics."""
        by_engine = defaultdict(list)
        for (source, _), cells in self._filled().items():
            for name in engine_names(source):
                by_engine[name] += cells
        return {f"logprob_diff/engine/{name}": self._gap(c) for name, c in by_engine.items()}

    def specimens(self, batch: SealedBatch) -> list[Specimen]:
        """Return token sequences from the suspected engines' prompt groups with the largest gaps,
        with the engines' log-probs, for rollout to examine."""
        found, arrays = [], batch.arrays
        for source, cells, fresh in self.suspects:
            own = []
            for i in (i for cell in cells for i in np.flatnonzero(self._cell_of == cell)):
                if len(own) == SPECIMENS:
                    break
                span, start, end = self._origins.spans[i], self._starts[i], self._ends[i]
                # The loss mask hides either the whole span or its older beginning, so the trained
                # tokens are the span's last ones.
                trained = int(arrays["loss_mask"][start:end].sum())
                if trained:
                    tokens = arrays["tokens"][start - span.start : end].tolist()
                    logprobs = arrays["logprobs"][end - trained : end].tolist()
                    own.append(Specimen(source, tokens, logprobs, self._temperature, fresh=fresh))
            found += own
        return found

    def _excess(self, limit: float) -> str:
        """Describe the mean gap of the batch, if it exceeds `limit`. Where the batch must agree,
        only the tokens from the current weights count."""
        origins, cells = self._origins, []
        for (_, version), own in self._filled().items():
            if version in origins.fresh_versions or not origins.must_agree:
                cells += own
        if not (cells and self._exceeds(cells, limit, 0.0)):
            return ""
        return (
            f"log-probs of the trainer and the engines differ by {self._gap(cells):.2g} on average "
            f"(limit {limit:.2g})"
        )

    def _find(self, limit: float) -> Iterator[Suspect]:
        """Yield the engines whose log-prob gap exceeds both `limit` and a multiple of the best
        peer's gap for the same version.

        Tokens from the current weights are judged per cell (prompt group) and as a whole. Tokens
        from older weights have a gap even on a healthy engine, so they are judged only as a whole,
        and by a higher limit.
        """
        filled = self._filled()
        for (source, version), cells in filled.items():
            peers = [c for (s, v), c in filled.items() if v == version and s != source]
            peer_bar = CONTRAST * min(map(self._gap, peers), default=0.0)
            cells = sorted(cells, key=lambda cell: self._gap([cell]), reverse=True)
            if version in self._origins.fresh_versions:
                worst = [cell for cell in cells if self._exceeds([cell], limit, peer_bar)]
                if worst or self._exceeds(cells, limit, peer_bar):
                    yield Suspect(source, worst or cells, fresh=True)
            else:
                stale_limit = max(limit, STALE_GAP if peers else LONE_STALE_GAP)
                if self._exceeds(cells, stale_limit, peer_bar):
                    yield Suspect(source, cells, fresh=self._age_is_no_excuse(cells, peers))

    def _age_is_no_excuse(self, cells: list[int], peers: list[list[int]]) -> bool:
        """Return whether a source's gap on older weights is too consistent to come from their age.

        Even the last of `cells`, which has the smallest gap, must be far above every cell of the
        `peers`. There must also be so many cells that chance is unlikely to order them that way.
        """
        peer_gaps = [self._gap([cell]) for peer_cells in peers for cell in peer_cells]
        apart = self._gap(cells[-1:]) > max(LONE_STALE_GAP, CONTRAST * max([0, *peer_gaps]))
        unlikely = math.comb(len(cells) + len(peer_gaps), len(cells)) >= STALE_ODDS
        return apart and unlikely

    def _exceeds(self, cells: list[int], limit: float, peer_bar: float) -> bool:
        """Return whether the mean gap of `cells` exceeds both `peer_bar` and `limit`, which is
        raised if the cells have few tokens, because their mean then scatters more."""
        return self._gap(cells) > max(peer_bar, allowed_gap(limit, self._tokens[cells].sum()))

    def _filled(self) -> dict[tuple[str, int], list[int]]:
        """Return the cells that have tokens, by source and version. Pairs without any are
        left out."""
        found = {key: [c for c in cells if self._tokens[c]] for key, cells in self._cells.items()}
        return {key: cells for key, cells in found.items() if cells}

    def _gap(self, cells: list[int]) -> float:
        """Return the mean gap per token over these cells."""
        return float(self._sums[cells].sum() / self._tokens[cells].sum())
