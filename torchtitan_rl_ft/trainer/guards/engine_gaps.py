"""Measures each engine's log-prob gap in the training pass, and objects if one stands out.

Every rank sums the gaps of its tokens in *cells*: one for each source, version and prompt group.
The sums travel with the coverage vector, so all groups object or none does. The verdict is
rollout's (rollout/wrong_engines/). journal/specimens.py defines the terms.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping
from typing import NamedTuple

import numpy as np
import torch

from torchtitan_rl_ft.journal.records import SealedBatch
from torchtitan_rl_ft.journal.specimens import Origins, Span, Specimen, allowed_gap, engine_names
from torchtitan_rl_ft.liveness.thresholds import CONTRAST, LONE_STALE_GAP, STALE_GAP, STALE_ODDS
from torchtitan_rl_ft.trainer.losses.rows import BEHAVIOUR_LOGPROB, OLD_LOGPROB, WEIGHT, MicroBatch

COLUMNS, CELLS = "engine gaps", 256
WIDTH = 1 + 2 * CELLS  # the limit, each cell's sum of gaps, and its tokens
NO_LIMIT = 1e30

SPECIMENS, SUSPECTS = 16, 4


class Suspect(NamedTuple):
    source: str
    cells: list[int]  # the worst first
    fresh: bool  # or as good as fresh


class EngineGaps:
    def __init__(self, limit: Callable[[], float], temperature: float) -> None:
        """`limit` returns the mean gap that rounding explains."""
        self._limit, self._temperature = limit, temperature
        self._key: object = None
        self._origins = Origins()
        self._cells: dict[tuple[str, int], list[int]] = {}  # by source and version
        self._starts = self._cell_of = np.zeros(0, np.int64)  # by span
        self._own = np.zeros((2, 0))  # this rank's sum and tokens, by span
        self._sums = self._tokens = np.zeros(CELLS)  # of all ranks
        self.suspects: list[Suspect] = []

    def begin(self, key: object, batch: SealedBatch, origins: Origins) -> None:
        """Start an attempt. It may reuse the pass of an earlier one with the same `key`."""
        self._origins, self.suspects = origins, []
        if key == self._key:
            return
        self._key = key
        self._own = np.zeros((2, len(origins.spans)))
        self._locate_spans(batch, origins.spans)
        self._assign_cells(origins.spans)

    def _locate_spans(self, batch: SealedBatch, spans: list[Span]) -> None:
        group_ids, first_samples = np.unique(batch.arrays["group_ids"], return_index=True)
        first_sample_of = dict(zip(group_ids, first_samples, strict=True))
        offsets = batch.arrays["sample_offsets"]
        starts = [offsets[first_sample_of[s.group_id] + s.sample] + s.start for s in spans]
        self._starts = np.array(starts, np.int64)
        self._ends = self._starts + np.array([span.end - span.start for span in spans], np.int64)
        self._order = np.argsort(self._starts)

    def _assign_cells(self, spans: list[Span]) -> None:
        group_numbers: dict[tuple[str, int], dict[int, int]] = defaultdict(dict)
        for span in spans:
            numbers = group_numbers[span.source, span.version]
            numbers.setdefault(span.group_id, len(numbers))
        each = max(1, CELLS // max(1, len(group_numbers)))  # further groups share these cells
        keys = list(group_numbers)[:CELLS]
        self._cells = {key: list(range(i * each, (i + 1) * each)) for i, key in enumerate(keys)}
        self._cell_of = np.full(len(spans), CELLS)
        for i, span in enumerate(spans):
            key = (span.source, span.version)
            if cells := self._cells.get(key):
                self._cell_of[i] = cells[group_numbers[key][span.group_id] % each]

    def forget(self) -> None:
        """Reuse no earlier pass, because its weights were corrupt."""
        self._key = None

    def record(self, rows: MicroBatch, logprobs: torch.Tensor) -> None:
        """Take a micro-batch's log-probs, on the host. A repeated pass replaces the earlier one."""
        if not len(self._starts):
            return
        labels, tokens = rows.labels_BAC[0].numpy(), rows.tokens_A
        own = logprobs.flatten()[: len(tokens)].float().numpy()
        old = labels[:, OLD_LOGPROB]
        gaps = np.abs(np.where(np.isnan(old), own, old) - labels[:, BEHAVIOUR_LOGPROB])
        spans = self._order[np.searchsorted(self._starts, tokens, "right", self._order) - 1]
        known = (self._starts[spans] <= tokens) & (tokens < self._ends[spans])
        counts = known & (labels[:, WEIGHT] > 0) & np.isfinite(gaps)
        touched, which = np.unique(spans[counts], return_inverse=True)
        self._own[:, touched] = np.bincount(which, gaps[counts]), np.bincount(which)

    def row(self) -> np.ndarray:
        """This rank's WIDTH columns of the guards' table."""
        excused = self._origins.excused_gap
        limit = NO_LIMIT if excused is None else max(excused, self._limit())
        sums = (np.bincount(self._cell_of, values, CELLS)[:CELLS] for values in self._own)
        return np.concatenate([[min(limit, NO_LIMIT)], *sums])

    def objection(self, columns: Mapping[str, np.ndarray]) -> str:
        """Why the step must wait for a hearing, or an empty string."""
        rows = columns[COLUMNS].reshape(-1, WIDTH)
        self._sums, self._tokens = rows[:, 1:].sum(axis=0).reshape(2, CELLS)
        self.suspects = list(self._find(float(rows[:, 0].max())))[:SUSPECTS]
        names = sorted({name for each in self.suspects for name in engine_names(each.source)})
        who = ", ".join(names) or "an engine"
        return f"the log-probs of {who} differ from the trainer's" if self.suspects else ""

    def metrics(self) -> dict[str, float]:
        """The mean gap of each engine that had tokens in the pass."""
        by_engine = defaultdict(list)
        for (source, _), cells in self._filled().items():
            for name in engine_names(source):
                by_engine[name] += cells
        return {f"logprob_diff/engine/{name}": self._gap(c) for name, c in by_engine.items()}

    def specimens(self, batch: SealedBatch) -> list[Specimen]:
        """The trained tokens in the suspects' worst cells."""
        found, arrays = [], batch.arrays
        for source, cells, fresh in self.suspects:
            own = []
            for i in (i for cell in cells for i in np.flatnonzero(self._cell_of == cell)):
                if len(own) == SPECIMENS:
                    break
                span, start, end = self._origins.spans[i], self._starts[i], self._ends[i]
                # A mask hides the whole span, or its older part.
                trained = int(arrays["loss_mask"][start:end].sum())
                if trained:
                    tokens = arrays["tokens"][start - span.start : end].tolist()
                    logprobs = arrays["logprobs"][end - trained : end].tolist()
                    own.append(Specimen(source, tokens, logprobs, self._temperature, fresh=fresh))
            found += own
        return found

    def _find(self, limit: float) -> Iterator[Suspect]:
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
        peer_gaps = [self._gap([cell]) for peer_cells in peers for cell in peer_cells]
        apart = self._gap(cells[-1:]) > max(LONE_STALE_GAP, CONTRAST * max([0, *peer_gaps]))
        unlikely = math.comb(len(cells) + len(peer_gaps), len(cells)) >= STALE_ODDS
        return apart and unlikely

    def _exceeds(self, cells: list[int], limit: float, peer_bar: float) -> bool:
        return self._gap(cells) > max(peer_bar, allowed_gap(limit, self._tokens[cells].sum()))

    def _filled(self) -> dict[tuple[str, int], list[int]]:
        found = {key: [c for c in cells if self._tokens[c]] for key, cells in self._cells.items()}
        return {key: cells for key, cells in found.items() if cells}

    def _gap(self, cells: list[int]) -> float:
        return float(self._sums[cells].sum() / self._tokens[cells].sum())
