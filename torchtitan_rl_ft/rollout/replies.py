"""Requests the replies of one prompt group from serving, and retries after outages and failures.

group_rollout.py calls this for every turn of an episode. Tokens that stream back are kept in the
group's `PartialGroup`, so a retry continues an unfinished reply instead of starting again.
"""

from __future__ import annotations

import zlib
from collections.abc import Callable, Sequence
from typing import NamedTuple

from msgspec.structs import replace

from torchtitan_rl_ft.base.concurrency.fairness import turn
from torchtitan_rl_ft.base.events import types as ev
from torchtitan_rl_ft.base.liveness import clock
from torchtitan_rl_ft.config.derived.evaluation import Sampling
from torchtitan_rl_ft.journal.samples import (
    RECORDS_INTERVAL_TOKENS,
    GenerateRequest,
    Sample,
    SampleChunk,
)
from torchtitan_rl_ft.models.token_records import kinds
from torchtitan_rl_ft.rollout.context import RolloutContext
from torchtitan_rl_ft.rollout.environment_episode import EnvironmentEpisode
from torchtitan_rl_ft.rollout.episode import Episode
from torchtitan_rl_ft.rollout.group_records import NO_RECORDS
from torchtitan_rl_ft.rollout.partials import PartialGroup
from torchtitan_rl_ft.rollout.serving_client import (
    UNAVAILABLE_RETRY_S,
    GenerationFailed,
    ServingUnavailable,
    pause,
    sample_seed,
    sequence_seed,
)
from torchtitan_rl_ft.task.plugins.protocols import Prompt


class Evaluated(NamedTuple):
    """The settings of a prompt group that belongs to an evaluation instead of to training."""

    version_number: int
    """The version of the policy under evaluation. A reply from any other version is an error."""

    sampling: Sampling
    eval_set: str
    first_sample: int
    """The number of this group's first sample among all samples of its prompt. An evaluation splits
    a prompt's samples over several groups, and this offset gives each sample its own seed."""


class Replies:
    """Generates the model's replies for one prompt group, during one `GroupRollout.run`.

    That method creates this object, and documents the constructor's arguments.
    """

    def __init__(
        self,
        context: RolloutContext,
        name: str,
        prompt: Prompt,
        partial: PartialGroup,
        why_too_old: Callable[[int], str | None],
        evaluated: Evaluated | None,
    ) -> None:
        self._context = context
        self._name = name
        self._prompt = prompt
        self._partial = partial
        self._why_too_old = why_too_old
        self._evaluated = evaluated
        self._kinds = () if evaluated else context.record_kinds
        # Give requests a new id after each rewind. Serving merges equal requests, and may still be
        # running one that was cancelled by the rewind. That request may have tokens from the older
        # weights that the rewind installed, so it must not be merged with a new request. The count
        # of rewinds is read only once, so that a request sent between a rewind and this group's
        # cancellation still has the old id.
        rewinds = context.journal.rewinds
        self._id_suffix = f"-rewind{rewinds}" if rewinds else ""
        self.retries = 0
        self.asked_s = clock.real()
        """When the latest request for the first turn of episodes was sent. It goes into the group's
        timing trace."""

    async def generate(self, episodes: Sequence[Episode]) -> list[Sample]:
        """Generate the next reply for each of `episodes`, which must all have the same tokens.

        A failed request is retried from the tokens that have arrived so far. Raises
        GenerationFailed after `rl.max_prompt_failures` failed attempts. An attempt that finds
        serving unavailable does not count toward that limit.
        """
        context = self._context
        partial = self._partial.select([e.index for e in episodes])
        template = self._request(episodes)
        failures = outages = 0

        def on_chunks(chunks: Sequence[SampleChunk]) -> None:
            if chunks:
                partial.add(chunks)
            # An empty list of chunks is serving's heartbeat for samples that are growing.
            if not chunks or any(chunk.output_ids for chunk in chunks):
                context.ledger.note_progress()
                context.starvation.advanced()

        while True:
            if episodes[0].replies:
                await turn(len(template.input_ids))
            else:
                self.asked_s = clock.real()
            self._discard_if_too_old(partial)
            self._discard_without_records(partial, template)
            partial.grew = False
            request_id = f"{template.request_id}.{failures}{self._id_suffix}"
            request = replace(template, request_id=request_id, held=partial.held())
            try:
                samples = await context.serving.generate(request, on_chunks)
                partial.complete(samples)
                for sample in samples:
                    name = self._missing_kind(sample, template)
                    if name:
                        raise GenerationFailed(f"a sample lacks records of the kind {name!r}")
                context.ledger.note_progress()
                context.starvation.available()
                # `affinity` is set only for episodes with an environment. Their turns may be too
                # short to stream a chunk, so each finished reply counts as progress.
                if template.affinity:
                    context.starvation.working()
                    for episode, sample in zip(episodes, samples, strict=True):
                        episode.times.replied(sample, samples)
                if self._evaluated:
                    _require_version(samples, self._evaluated.version_number)
                return samples
            except ServingUnavailable as e:
                context.starvation.unavailable(str(e))
                await pause(outages, longest_s=UNAVAILABLE_RETRY_S)
                outages += 1
                self.retries += 1
            except GenerationFailed as e:
                context.starvation.available()
                # If the attempt added no token, the tokens kept from earlier attempts may have
                # caused the failure. Discard them, so that the next attempt starts from the prompt.
                if not partial.grew:
                    partial.clear()
                failures += 1
                await self.back_off(e, failures)

    async def back_off(self, error: Exception, failures: int) -> None:
        """Record a failed attempt, and sleep before the next one.

        `failures` counts the failed attempts, including this one. If it has reached
        `rl.max_prompt_failures`, this raises `error` instead of sleeping.
        """
        context = self._context
        self.retries += 1
        if self._evaluated is None:
            context.metrics.failures += 1
        context.starvation.failed(str(error))
        if failures >= context.config.rl.max_prompt_failures:
            raise error
        await pause(failures - 1)

    def _discard_if_too_old(self, partial: PartialGroup) -> None:
        """Discard the tokens of the unfinished replies if the oldest are too old to train on."""
        oldest = partial.oldest_version
        if oldest is None:
            return
        cause = self._why_too_old(oldest)
        if cause is None:
            return
        tokens = partial.clear()
        events = self._context.events
        ev.emit(events, ev.Partial, phase="discard", cause=cause, subject=self._name, tokens=tokens)

    def _discard_without_records(self, partial: PartialGroup, request: GenerateRequest) -> None:
        """Discard the unfinished replies that lack records: an earlier job did not ask for these,
        or their file is damaged."""
        lacking = [i for i, s in enumerate(partial.samples) if self._missing_kind(s, request)]
        if lacking:
            tokens = sum(len(partial.samples[i].output_ids) for i in lacking)
            partial.add([SampleChunk(i, 0, [], [], []) for i in lacking])
            fields = {"cause": NO_RECORDS, "subject": self._name, "tokens": tokens}
            ev.emit(self._context.events, ev.Partial, phase="discard", **fields)

    def _missing_kind(self, sample: Sample, request: GenerateRequest) -> str:
        return sample.records.missing(self._kinds, request.recorded_inputs, len(sample.output_ids))

    def _request(self, episodes: Sequence[Episode]) -> GenerateRequest:
        """Build the request for the next reply of `episodes`, with one seed for each."""
        config = self._context.config
        prompt = self._prompt
        first = episodes[0]
        sampling: dict[str, object] = {
            "temperature": config.rollout.temperature,
            "top_p": config.rollout.top_p,
            "top_k": config.rollout.top_k,
            "max_new_tokens": first.max_reply_tokens,
            "stop_token_ids": list(self._context.codec.end_ids),
        }
        stop = [*config.rollout.stop_strings, *first.stop]
        if stop:
            sampling["stop"] = stop
        epoch = prompt.epoch
        offset = 0
        evaluated = self._evaluated
        if evaluated:
            sampling |= evaluated.sampling._asdict()
            # Derive the seeds from the evaluation set's name, so that every evaluation of the run
            # samples with the same seeds.
            if evaluated.sampling.temperature:
                epoch = -1 - zlib.crc32(evaluated.eval_set.encode())
                offset = evaluated.first_sample
        seeds = [
            sample_seed(config.rl.seed, epoch, prompt.index, offset + e.index) for e in episodes
        ]
        interval = 0 if evaluated else config.recovery.partial_interval_tokens
        if self._kinds:
            interval = min(interval or RECORDS_INTERVAL_TOKENS, RECORDS_INTERVAL_TOKENS)
        return GenerateRequest(
            request_id=self._name + first.request_suffix,
            input_ids=first.input_ids(),
            n=len(episodes),
            sampling=sampling,
            seeds=[sequence_seed(seed, first.sequence_label) for seed in seeds],
            timeout_s=config.rollout.request_timeout_s,
            partial_interval_tokens=interval,
            trace=config.observability.trace_samples and not evaluated,
            packed=True,
            stop_in_thinking=False,
            affinity=self._name if isinstance(first, EnvironmentEpisode) else "",
            records=kinds.to_json(self._kinds),
            records_from=first.recorded_tokens if self._kinds else 1,
        )


def _require_version(samples: Sequence[Sample], version_number: int) -> None:
    """Raise GenerationFailed unless policy `version_number` has sampled every token."""
    found = {v for sample in samples for v in (sample.min_version, sample.max_version)}
    if found != {version_number}:
        raise GenerationFailed(
            f"answered by policy versions {sorted(found)}, not by {version_number}"
        )
