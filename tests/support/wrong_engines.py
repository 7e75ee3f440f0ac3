"""Scripted engines that can be wrong, and a scripted trainer group that scores their tokens."""

import asyncio

import numpy as np
import torch
from rollout_parts import MEMBER, TOKENIZER

from torchtitan_rl_ft.base.rpc.serving import Continuation, Examined
from torchtitan_rl_ft.journal.messages import NextBatch, Offer
from torchtitan_rl_ft.journal.samples import Column
from torchtitan_rl_ft.journal.specimens import Scores
from torchtitan_rl_ft.rollout.serving_client import ServingUnavailable
from torchtitan_rl_ft.trainer.guards.engine_gaps import COLUMNS, EngineGaps
from torchtitan_rl_ft.trainer.losses.batching import MicroBatcher
from torchtitan_rl_ft.trainer.losses.skipping import without_gradient

RIGHT, WRONG, LIMIT = -0.5, -2.5, 1e-3


class Engines:
    """Makes the requests of a `ScriptedServing` go to two engines in turn."""

    def __init__(self, serving, garbage=False):
        """With `garbage`, all answers of a wrong engine earn the same reward."""
        self.sources, self.wrong, self.down = ["engine-0@a", "engine-1@a"], set(), False
        self._generate, self._garbage, self._turn = serving.generate, garbage, 0
        serving.generate, serving.examine = self.generate, self.examine
        serving.retire_wrong = self.retire_wrong

    async def generate(self, request, on_chunks):
        self._turn += 1
        source = self.sources[self._turn % len(self.sources)]
        for sample in (samples := await self._generate(request, on_chunks)):
            sample.sources = [(0, len(sample.output_ids), source)]
            if source in self.wrong:
                sample.logprobs = Column("f", [WRONG] * len(sample.output_ids))
            if source in self.wrong and self._garbage:
                sample.output_ids[:2] = Column("i", TOKENIZER.encode(">>").ids)
        return samples

    async def examine(self, request):
        logprobs = {s: [WRONG if s in self.wrong else RIGHT] * 4 for s in self.sources}
        return Examined([Continuation(s, 0, [3] * 4, x) for s, x in logprobs.items()], False)

    async def retire_wrong(self, sources):
        if self.down:
            raise ServingUnavailable("killed")
        self.sources = [s + "a" if s in sources else s for s in self.sources]


def training_pass(batch, origins, logprob=RIGHT, limit=LIMIT):
    """What a trainer finds that gives every token `logprob`."""
    gaps = EngineGaps(lambda: limit, 1.0)
    gaps.begin("key", batch, origins)
    samples = np.setdiff1d(np.arange(batch.n_samples), without_gradient(batch))
    for rows in MicroBatcher(full_samples=2, seq_len=2048).split(batch, [samples], 0):
        gaps.record(rows, torch.full((len(rows.tokens_A),), logprob))
    gaps.objection({COLUMNS: gaps.row()})
    return gaps


async def train(host, until=None, logprob=RIGHT, after_step=lambda step: None, diluted=False):
    """Work for the ledger until the run ends. Returns the trained batches. With `diluted`, a
    batch's mean gap passes, as if odd samples were a small part of it."""
    ledger, trained = host.ledger, []
    async with asyncio.timeout(60):
        while ledger.outcome is None and not (until and until()):
            tip = host.journal.tip
            ledger.live(MEMBER, tip, "waiting_for_batch")
            match await ledger.next(tip.step, MEMBER.uuid, 0.01, tip.history_id):
                case Offer(question=question) if question:
                    gaps = [[abs(x - logprob) for x in s.logprobs] for s in question.specimens]
                    ledger.scoring.answer(MEMBER.uuid, question.id, Scores(gaps, LIMIT))
                case NextBatch(batch_id=batch_id):
                    batch, reviewer = host.journal.batch(batch_id), ledger.scoring.reviewer
                    found = training_pass(batch, reviewer.origins(batch_id), logprob)
                    excess = "" if diluted else found.excess
                    if found.suspects or excess:
                        reviewer.objected(batch_id, found.specimens(batch), excess)
                    else:
                        trained.append(await host.train())
                        after_step(tip.step + 1)
            await asyncio.sleep(0.001)
    return trained
