"""A trainer group's part in finding a wrong engine: it reports suspects, and scores specimens."""

from __future__ import annotations

import contextlib
import itertools
from typing import TYPE_CHECKING

import numpy as np

from torchtitan_rl_ft.base.rpc.client import RoleClient, RoleRefused, RoleUnreachable
from torchtitan_rl_ft.base.rpc.serving import STATUS_ROUTE
from torchtitan_rl_ft.journal.records import SealedBatch
from torchtitan_rl_ft.journal.specimens import Question, Scores, Specimen
from torchtitan_rl_ft.trainer import model_check
from torchtitan_rl_ft.trainer.guards.engine_gaps import EngineGaps
from torchtitan_rl_ft.trainer.model import Model
from torchtitan_rl_ft.trainer.replica.shards import reshard
from torchtitan_rl_ft.trainer.step.attempt import Work
from torchtitan_rl_ft.trainer.step.ledger import GroupLedger

if TYPE_CHECKING:
    from torchtitan_rl_ft.trainer.config import TrainerConfig

STATUS_DEADLINE_S = 2.0


class EngineWitness:
    """The methods are collective over the group."""

    def __init__(
        self, config: TrainerConfig, model: Model, ledger: GroupLedger, serving: RoleClient
    ) -> None:
        self._config, self._model, self._serving = config, model, serving
        self._client, self._link, self._phases = ledger.client, ledger.link, ledger.phases
        self._engine_precision: str | None = None
        self._precisions = [model_check.trainer_precision(config, model)]
        names = (name for part in model.model_parts for name, _ in part.named_parameters())
        if any("experts" in name for name in names):  # rounding can change a token's experts
            self._precisions.append("float16")
        temperature = config.loss.temperature
        self.gaps = EngineGaps(lambda: self._limit(temperature), temperature)

    def begin(self, work: Work) -> None:
        origins = self._link.ask(lambda: self._client.origins(work.batch.batch_id))
        if origins.excused_gap is not None or origins.must_agree or origins.may_refuse:
            self._learn_precision()
        self.gaps.begin((work.claim.version, work.claim.digest), work.batch, origins)

    def report_suspects(self, batch: SealedBatch) -> bool:
        """After a refusal, tell rollout if the log-probs were its cause. Returns whether so."""

        def report() -> bool:
            gaps = self.gaps
            objects = bool(gaps.suspects or gaps.excess)
            if objects:
                self._client.object_to(batch.batch_id, gaps.specimens(batch), gaps.excess)
            return objects

        return self._link.ask(report)

    def answer(self, question: Question) -> None:
        """Score specimens between two steps. This changes nothing that a step depends on."""
        self._learn_precision()
        gaps = []
        for temperature, some in itertools.groupby(question.specimens, lambda s: s.temperature):
            check = model_check.build(self._config, self._model, self._phases, temperature)
            gaps += score(check, list(some))
        self._model.discard()
        reshard(self._model.model_parts)
        scores = Scores(gaps, self._limit(min(s.temperature for s in question.specimens)))
        self._link.ask(lambda: self._client.scored(question.id, scores))

    def _limit(self, temperature: float) -> float:
        precisions = *self._precisions, self._engine_precision or "quantized"
        tolerance = self._config.recovery.logprob_tolerance
        return model_check.logprob_limit(precisions, temperature, tolerance)

    def _learn_precision(self) -> None:
        def ask() -> str | None:
            with contextlib.suppress(RoleUnreachable, RoleRefused):
                status = self._serving.get(STATUS_ROUTE, deadline_s=STATUS_DEADLINE_S)
                return model_check.engine_precision(self._config.rollout, status["dtype"])

        self._engine_precision = self._engine_precision or self._link.ask(ask)


def score(model: model_check.ModelCheck, specimens: list[Specimen]) -> list[list[float]]:
    """The gaps of `Scores`."""
    batch = model_check.batch_of(
        [np.array(s.tokens) for s in specimens], [len(s.logprobs) for s in specimens]
    )
    fits = batch.lengths() <= model.batcher.seq_len + 1
    order = sorted(np.flatnonzero(fits), key=lambda i: specimens[i].tokens)  # shares prefixes
    logprobs, found = model.logprobs(batch, np.array(order, np.int64)), []
    for specimen, end, fit in zip(specimens, batch.arrays["sample_offsets"][1:], fits, strict=True):
        gaps = np.abs(logprobs[end - len(specimen.logprobs) : end] - specimen.logprobs)
        found.append(gaps.tolist() if fit and np.isfinite(gaps).all() else [])
    return found
