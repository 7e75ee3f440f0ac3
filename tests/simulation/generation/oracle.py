"""What must hold, judged by the engines' own record of each token."""

import json
import math
from collections import Counter, defaultdict
from itertools import pairwise

import msgspec
import numpy as np
import record_kinds

from simulation.generation.calls import CALL
from simulation.generation.task import TOKENIZER
from torchtitan_rl_ft.base.run_folder import RunFolder
from torchtitan_rl_ft.journal.samples import NOT_SAMPLED
from torchtitan_rl_ft.rollout.wrong_engines.origins import GroupOrigin


class Oracle:
    def __init__(self, world):
        self.world, self.scenario, self.seen = world, world.scenario, world.seen
        self.calls, self.stints = [], []
        self.last_call = {}  # by group and seed, while rollout must keep its tokens
        self.rows = defaultdict(list)  # by seed: each answer, after its input
        self.texts = defaultdict(list)  # by version: the evaluations' answers from it alone
        self.trained = {}  # by seed: the step and the tokens

    def writers(self, logprobs, start):
        """The stint and the version that wrote each token from position `start` on."""
        stints = [self.stints[int(-logprob)] for logprob in logprobs]
        return [(stint, stint.versions[at - stint.start]) for at, stint in enumerate(stints, start)]

    # Calls ----------------------------------------------------------------------------------

    def asked(self, call):
        self.calls.append(call)
        for seed, start in call.starts.items():
            key = call.name.partition(".")[0], seed
            if last := self.last_call.get(key):
                assert start >= last.lengths()[seed], f"{call.name} asks for tokens that it had"
            self.last_call[key] = call

    def answered(self, call):
        request, prompt = call.request, call.request.input_ids
        for seed, sample in zip(request.seeds, call.samples, strict=True):
            name, tokens = f"sample {seed} of {call.name}", sample.output_ids.tolist()
            writers = self.writers(sample.logprobs, len(prompt))
            versions = [version for _, version in writers]
            expected = self.world.language.reply(prompt, seed, [*versions, 0])
            assert tokens == expected[: request.sampling["max_new_tokens"]], f"{name} has changed"
            assert sample.finish_reason == ("stop" if tokens == expected else "length"), name

            for (stint, version), named in zip(writers, sample.versions, strict=True):
                # Until an engine's last message, a token may be given an older version.
                estimated = named < version and (stint.loses_unsent or stint.call is not call)
                assert named == version or estimated, f"{name}: version {version} is named {named}"
            held = call.starts[seed] - len(prompt)
            sources = [(at, by) for start, end, by in sample.sources for at in range(start, end)]
            real = [(at, stint.source) for at, (stint, _) in enumerate(writers)]
            assert sources == real[held:], f"{name} has wrong sources: {sample.sources}"
            if "frequency_penalty" in request.sampling:
                assert len({stint for stint, _ in writers}) == 1, f"{name} was continued"

            self.rows[seed].append(prompt + tokens)
            self.seen["several versions"] += len(set(versions)) > 1
            if call.name.startswith("eval") and len(set(versions)) == 1:
                self.texts[versions[0]].append(self._text(TOKENIZER.decode(tokens)))

    def _text(self, text):
        return text.removesuffix(self.scenario.stop)

    def _check_decoded_once(self, call):
        if call.disturbed and "frequency_penalty" in call.request.sampling:
            return  # its samples start over
        for seed, reached in call.starts.items():
            for stint in (stint for stint in call.stints if stint.seed == seed):
                assert stint.start == reached, f"{call.name}: {stint} should start at {reached}"
                # A request that is taken from the queue may be in its prefill, which gives a token.
                excused = stint.loses_unsent or (stint.moved and len(stint.versions) == 1)
                reached += stint.sent if excused else len(stint.versions)

    # Batches and evaluations ----------------------------------------------------------------

    def check_batch(self, batch, step, journal):
        job, arrays, ages, sources = self.scenario, batch.arrays, Counter(), defaultdict(list)
        rows = zip(arrays["group_ids"].tolist(), pairwise(arrays["sample_offsets"]), strict=True)
        seeds = set()
        for group, (first, end) in rows:
            logprobs, source_at = arrays["logprobs"][first:end].tolist(), {}
            for at in np.flatnonzero(arrays["versions"][first:end] != NOT_SAMPLED).tolist():
                [(stint, version)] = self.writers([logprobs[at]], at)
                age = step - 1 - self.world.serving.published[version].step
                assert 0 <= age <= job.max_age, f"step {step} trains group {group} at age {age}"
                ages[group], source_at[at] = max(ages[group], age), stint.source
            row = step, arrays["tokens"][first:end].tolist()
            assert row[1] in self.rows[stint.seed], f"a row of group {group} is no answer"
            assert self.trained.setdefault(stint.seed, row) == row, "a sample is trained twice"
            sources[group].append(source_at)
            seeds.add(stint.seed)
        assert len(seeds) == job.groups * job.samples
        self._check_records(batch)
        if job.mode == "semi_async":
            assert [*ages.values()].count(0) >= math.ceil(job.groups / 2), "too few fresh groups"
        for origin in journal.origins_in(batch.batch_id):
            for span in msgspec.json.decode(origin, type=GroupOrigin).spans:
                real = {sources[span.group_id][span.sample][i] for i in range(span.start, span.end)}
                resumed = not span.source and self._lost_calls
                assert real == {span.source} or resumed, f"{real} wrote {span}"

    def check_asks_for_records(self, body, wanted):
        assert ("routed_experts_start_len" in body) == ("top_logprobs_num" in body) == wanted

    def _check_records(self, batch):
        """A token's record comes from the stint that sampled it. That of an input comes from the
        stint that sampled the next reply's first token."""
        assert batch.has_records("choices") == batch.has_records("routes") == self.scenario.records
        arrays = batch.arrays
        for sample, (first, end) in enumerate(pairwise(arrays["sample_offsets"])):
            if not self.scenario.records:
                break
            sampled = np.flatnonzero(arrays["versions"][first:end] != NOT_SAMPLED)
            following = sampled[np.searchsorted(sampled, np.arange(end - first))]
            stints = (-arrays["logprobs"][first:end][following]).astype(int).tolist()
            tokens = arrays["tokens"][first:end].tolist()
            record_kinds.check(batch, sample, tokens, sampled.tolist(), stints)
            self.seen["tokens with records"] += len(tokens)
            self.seen["continued with records"] += len({*stints}) > 1

    def _check_evaluation(self, step, number):
        record = json.loads(RunFolder(self.world.folder).evaluation(step).read_text())
        weights = self.world.serving.published[number]
        assert (record["policy_version"], record["step"]) == (number, weights.step)
        assert record["history"].endswith(weights.history_id)
        for answer in record["answers"]:
            assert "failed" not in answer, f"evaluation of step {step}: {answer['failed']}"
            assert self._text(answer["response"]) in self.texts[number], "other weights answered"

    # Events and the end ---------------------------------------------------------------------

    def check_event(self, event):
        faults = self.world.faults
        match event:
            case {"kind": "move"}:
                assert CALL.get().disturbed, f"no fault explains {event}"
            case {"kind": "fault", "parts": parts}:
                assert {*parts} <= faults.slowed, f"a healthy engine is blamed: {event}"
            case {"kind": "fault"} | {"new": "suspect"}:
                assert event["subject"] in faults.killed, f"a healthy engine is blamed: {event}"
            case {"phase": "set_aside"}:
                stalled = [c.name for c in self.world.serving.incarnations if c.stalled]
                assert event["subject"] in stalled, f"a working engine is set aside: {event}"
            case {"kind": "eval"}:
                self._check_evaluation(event["step"], event["version"])

    def check_suspicion(self, engines):
        hit = [e for e in engines if not e.client.alive or e.client in self.world.faults.hung]
        assert hit, "a prompt is suspected without a death or a hang"

    @property
    def _lost_calls(self):
        return any(self.seen[kind] for kind in ("rewind", "restart rollout", "cut connection"))

    def check_end(self, journal):
        job, serving = self.scenario, self.world.serving
        assert journal.tip.step == job.steps and journal.audit().problems == []
        assert not (dropped := journal.counts()["dropped"]), f"prompts were dropped: {dropped}"
        if job.eval_interval:
            evaluated = {event["step"] for event in self.world.events if event["kind"] == "eval"}
            assert evaluated == {*range(0, job.steps, job.eval_interval), job.steps}
        for call in self.calls:
            assert self._lost_calls or not call.abandoned, f"{call.name} got no answer"
            self._check_decoded_once(call)
            firsts = {stint.seed: stint.source for stint in reversed(call.stints)}
            self.seen["split"] += len({*firsts.values()}) > 1 and not call.disturbed
        for client, incarnation in serving.incarnations.items():
            assert not (client.held or incarnation.engine.in_flight), f"{client.name} is not idle"
            self.seen["full cache"] += client.retractions
        assert serving.sampler._router._dispatcher.idle
        status = serving.sampler.status()
        assert status["drawn_tokens"] == sum(stint.sent for stint in self.stints)
        self.seen.update({key: round(value) for key, value in status.items()})
