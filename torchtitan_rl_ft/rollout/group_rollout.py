"""Rolls out one prompt group: plays its episodes, scores them and applies the filters.

    prompt --> reply --> observation --> reply --> ... --> reward
               serving   environment     serving

Episodes with the same prompt share one request to serving for their first reply. Without an
environment, each episode ends after that reply. Training (group_pool.py) and evaluation both use
this module.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

import numpy as np

from torchtitan_rl_ft.base.concurrency.fairness import turn
from torchtitan_rl_ft.base.concurrency.tasks import all_or_none
from torchtitan_rl_ft.base.events import types as ev
from torchtitan_rl_ft.base.events.history import VARIED
from torchtitan_rl_ft.base.liveness import clock
from torchtitan_rl_ft.config.derived.set_rewards import reward_names
from torchtitan_rl_ft.config.errors import ConfigError
from torchtitan_rl_ft.journal.drop_kinds import ENVIRONMENT, FILTER, GENERATION, REWARD
from torchtitan_rl_ft.journal.samples import Sample
from torchtitan_rl_ft.rollout.advantages import OVERLONG, PENALIZED
from torchtitan_rl_ft.rollout.context import RolloutContext
from torchtitan_rl_ft.rollout.environment_episode import EnvironmentEpisode
from torchtitan_rl_ft.rollout.episode import Episode, GroupDropped
from torchtitan_rl_ft.rollout.error_reward import ranked_last
from torchtitan_rl_ft.rollout.evaluation.accuracy import accuracies, what_is_equal
from torchtitan_rl_ft.rollout.judging import Scorer
from torchtitan_rl_ft.rollout.partials import PartialGroup
from torchtitan_rl_ft.rollout.replies import Evaluated, Replies
from torchtitan_rl_ft.rollout.sample_times import GroupTimes
from torchtitan_rl_ft.rollout.serving_client import GenerationFailed
from torchtitan_rl_ft.rollout.set_metrics import set_record
from torchtitan_rl_ft.rollout.starvation import FLAT_ACCURACY, FLAT_GROUP, NothingToLearn
from torchtitan_rl_ft.rollout.transcript import Transcript
from torchtitan_rl_ft.task.plugins.protocols import Prompt, Response, describe_prompt
from torchtitan_rl_ft.task.plugins.retries import CallsKeepFailing, EvaluationWaits, Retries, Waits
from torchtitan_rl_ft.task.rewards.filters import FilterFailed
from torchtitan_rl_ft.task.rewards.overlong import overlong_penalty
from torchtitan_rl_ft.task.rewards.scores import RewardLog, Score, all_scores, reward_log

MAX_NAMED_PROMPTS = 10
"""The most prompts that get a warning of their own when their generation keeps failing."""

RESET_WAIT_S = 0.5
"""How long an episode that has finished its environment's reset waits for the other episodes of its
group, so that they can share their first request. The wait is short, because the others may be
waiting for the environment worker that this episode holds."""


@dataclass
class ScoredGroup:
    """The tokens and rewards of a finished prompt group.

    A *sequence* is a run of tokens to train on. An episode usually has one, but an agent's
    episode can have several.
    """

    prompts: list[Sequence[int]]
    """The prompt tokens of each sequence, in the order of `samples`. An episode's sequences are
    adjacent."""

    samples: list[Sample]
    episode_of: list[int]
    """For each sequence, the index of its episode. The lists below have one entry per episode."""

    responses: list[Response]
    rewards: list[float]
    reward_log: RewardLog
    transcripts: list[Transcript]
    """The messages and the outcome of each episode. Without an environment, the list is empty."""

    scores: dict[str, list[float | None]]
    """Each reward function's unweighted score for each episode, by the function's name."""

    trace: dict[str, Any] | None = None
    """The group's timeline (see sample_times.py), if `observability.trace_samples` is on."""

    sample_logs: Sequence[RewardLog] = ()
    """The entries of `reward_log`, split by episode. Only an evaluation fills this in."""

    of_set: dict[str, Any] = field(default_factory=dict)
    """The `set_record` of a training group of a mixture."""

    def outcomes(self) -> dict[str, Any]:
        """Return each episode's scores and finish reason.

        The journal stores them with the group, because the files in `responses/` show them and a
        batch's arrays lack them.
        """
        reasons = {i: s.finish_reason for i, s in zip(self.episode_of, self.samples, strict=True)}
        return {"scores": self.scores, "finish_reasons": list(reasons.values())} | self.of_set


class GroupFiltered(GroupDropped):
    """A filter has dropped the group because of its rewards.

    `group` holds the scored samples, so that some of them can be kept for the user to read.
    """

    def __init__(self, reason: str, group: ScoredGroup) -> None:
        super().__init__(reason)
        self.group = group


class GroupRollout:
    """Generates, scores and filters prompt groups. Many tasks may call `run` at the same time."""

    def __init__(self, context: RolloutContext, scorer: Scorer) -> None:
        self._context = context
        self._scorer = scorer
        self.environment = scorer.environment
        self._reward_names = reward_names(context.config)
        self._named: set[str] = set()
        self._decoding = asyncio.Lock()
        self._scoring = 0
        self.begin_evaluation()

    @property
    def is_calling(self) -> bool:
        """Whether a call of the user's code is running, or waits for its next try.

        Such a call has its own time limit, so the caller counts it as progress.
        """
        if self.environment and self.environment.calls:
            return True
        return bool(self._scoring or self._context.waits.samples or self._evaluation.samples)

    def begin_evaluation(self) -> None:
        """Give the evaluation that follows its whole wait for failed calls."""
        config, events = self._context.config, self._context.events
        self._evaluation = EvaluationWaits(config.environment, events, config.rl.samples_per_prompt)

    def encode(self, prompt: Prompt) -> list[int]:
        return self._context.codec.encode_prompt(prompt.text)

    async def rejects_nonsense(self, prompt: Prompt) -> bool:
        """Whether the rewards give an accuracy below 1 to a response that answers nothing."""
        response = self._context.codec.as_sampled("?", self.encode(prompt))
        self._scoring += 1
        try:
            judged = await self._scorer.rewards.judge(prompt, [response] * 2)
        finally:
            self._scoring -= 1
        log = reward_log({name: scores[:1] for name, scores in judged.scores.items()})
        (mark,) = accuracies([log], self._context.config.rl.judges) or [None]
        return mark is not None and mark < 1

    async def run(
        self,
        name: str,
        prompt: Prompt,
        partial: PartialGroup,
        why_too_old: Callable[[int], str | None] = lambda version: None,
        *,
        evaluated: Evaluated | None = None,
    ) -> ScoredGroup:
        """Play all episodes of one prompt group, and return them with their rewards.

        Args:
            name: Identifies the group in request ids and events.
            prompt: The group's prompt.
            partial: What exists of the group so far. The caller must close it. Until then, a
                cancelled call can be repeated, and continues with the same environment instances.
            why_too_old: Given a policy version, returns why its tokens are too old to train on, or
                None. Unfinished replies with such tokens are generated again.
            evaluated: Makes the group part of an evaluation, which has no filters and no length
                penalty.

        Raises:
            GroupDropped: The group has failed or is filtered out, and must not be retried.
            ConfigError: The user's settings or code cannot work.
            NothingToLearn: The job cannot get usable samples, because calls keep failing.
            CallsKeepFailing: The evaluation must end for that reason.
        """
        config = self._context.config
        held_out = evaluated is not None
        started_s = clock.real()
        replies = Replies(self._context, name, prompt, partial, why_too_old, evaluated)
        retries = Retries(self._evaluation if held_out else self._context.waits, name, prompt)
        if not partial.episodes:
            partial.episodes = self._start(retries, partial, held_out)
        episodes = partial.episodes
        try:
            await _play_all(await _sharing_requests(episodes), replies, retries.waits)
            played_s = clock.real()
            self._scoring += 1
            try:
                group = await self._score(retries, episodes, held_out)
            finally:
                self._scoring -= 1
        except CallsKeepFailing as e:
            if held_out:
                raise
            raise (NothingToLearn if e.may_pass else ConfigError)(str(e)) from e
        except FilterFailed as e:
            raise GroupDropped(f"{REWARD} failed: {e}") from e
        except GenerationFailed as e:
            raise GroupDropped(self._failure_reason(e, prompt)) from e
        if config.observability.trace_samples and not held_out:
            at_s = started_s, replies.asked_s, played_s, clock.real()
            times = GroupTimes(*at_s, replies.retries, [e.sample.legs for e in episodes])
            group.trace = times.to_json(group.rewards, [e.times for e in episodes if e.transcript])
        return group

    def _start(self, retries: Retries, partial: PartialGroup, held_out: bool) -> list[Episode]:
        """Create the group's episodes. Those with an environment begin to reset it at once."""
        context, prompt = self._context, retries.prompt
        indices = range(len(partial.samples))
        environment = self.environment.of(prompt) if self.environment else None
        if environment is None:
            ids = self.encode(prompt)
            limit = context.config.of_set(prompt.data_set).rollout.response_limit(held_out)
            return [Episode(i, ids, limit, context.codec) for i in indices]

        def emit(**fields: Any) -> None:
            ev.emit(context.events, ev.Partial, phase="recover", subject=retries.group, **fields)

        return [
            EnvironmentEpisode(
                environment,
                prompt,
                partial,
                i,
                retries=retries,
                held_out=held_out,
                on_recovery=emit,
            )
            for i in indices
        ]

    def _failure_reason(self, error: GenerationFailed, prompt: Prompt) -> str:
        """Return the reason to record for a group whose generation has kept failing.

        This also emits a warning that names the prompt, up to MAX_NAMED_PROMPTS prompts.
        """
        name = describe_prompt(prompt)
        failures = self._context.config.rl.max_prompt_failures
        failed = f"failed {failures} times, the last one: {error}, on {name}"
        if name not in self._named and len(self._named) < MAX_NAMED_PROMPTS:
            self._named.add(name)
            ev.emit(self._context.events, ev.Warn, cause=f"dropped {name}: {error}")
        return f"{GENERATION} {failed}"

    async def _score(
        self, retries: Retries, episodes: list[Episode], held_out: bool
    ) -> ScoredGroup:
        """Decode and score the finished episodes.

        For a training group, also apply the filters and the length penalty. Raises GroupDropped if
        the group must not be trained on.
        """
        prompt = retries.prompt
        transcripts = [e.transcript for e in episodes if e.transcript]
        responses = []
        # Decode one group at a time. Interleaved groups would all finish decoding together, and
        # only then begin to be scored.
        async with self._decoding:
            for episode in episodes:
                await turn(sum(len(sequence.sample.output_ids) for sequence in episode.sequences))
                responses.append(episode.response())
        scored = await self._scorer.score(
            prompt, episodes, responses, retries=retries, held_out=held_out
        )
        failed = [e.index for e in episodes if e.failure and not e.blamed]
        if not held_out:
            self._context.losses.scored(retries.group, failed)
        if all(e.fixed_reward is not None and not e.blamed for e in episodes):
            raise GroupDropped(f"{ENVIRONMENT} failed: {transcripts[0].error}")
        for episode, reward in zip(episodes, scored.rewards, strict=True):
            episode.reward = reward
        # An episode whose reset has failed has no prompt tokens, so its sequence uses another
        # episode's.
        any_prompt = next((e.prompt_ids for e in episodes if e.prompt_ids), [])
        sequences = [sequence for e in episodes for sequence in e.sequences]
        group = ScoredGroup(
            prompts=[sequence.prompt_ids or any_prompt for sequence in sequences],
            samples=[sequence.sample for sequence in sequences],
            episode_of=[i for i, e in enumerate(episodes) for _ in e.sequences],
            responses=responses,
            rewards=scored.rewards,
            reward_log=reward_log(scored.scores),
            transcripts=transcripts,
            scores={name: _by_episode(scores, episodes) for name, scores in scored.scores.items()},
        )
        if held_out:
            group.sample_logs = _sample_logs(scored.scores, episodes)
            return group

        if self._context.config.data.sets:
            group.of_set = set_record(prompt.data_set, _judged_logs(scored.scores, episodes))
        if self._scorer.filter is not None:
            own = all_scores(self._reward_names, group.scores, len(episodes))
            reason = await self._scorer.filter.reason_to_drop(prompt, group.rewards, own, retries)
            if reason is not None:
                raise GroupFiltered(f"{FILTER}: {reason}", group)
        rl = self._context.config.rl
        if rl.dynamic_sampling:
            # A reward that fails for every episode also gives equal rewards. Report that as a
            # failure, so that it does not look like a task that the model has mastered.
            for scores in scored.scores.values():
                if all(score.error for score in scores):
                    raise GroupFiltered(f"{REWARD} failed: {scores[0].error}", group)
            self._require_signal(group, _judged_logs(scored.scores, episodes))
        # The length penalty comes after the filters. DAPO drops groups with equal accuracy, and
        # differences in length must not hide that the accuracy is equal.
        if rl.overlong_buffer_tokens:
            self._penalize_overlong(group, episodes, prompt)
            group.rewards = ranked_last(group.rewards, episodes)
        group.reward_log[PENALIZED] = [float(e.blamed) for e in episodes]
        self._log_variation(prompt, group, episodes)
        return group

    def _log_variation(
        self, prompt: Prompt, group: ScoredGroup, episodes: Sequence[Episode]
    ) -> None:
        """Log for each reward function whether its scores differ within this group.

        A function contributes to learning only if it tells the responses to one prompt apart. A
        score of None counts as 0, as it does in the total reward. Functions of weight 0 are
        skipped, because they are not meant to contribute.
        """
        compared = [
            i
            for i, episode in enumerate(episodes)
            if episode.fixed_reward is None and math.isfinite(group.rewards[i])
        ]
        for term in self._scorer.rewards.of(prompt).terms:
            if term.weight and len(compared) > 1:
                scores = {group.scores[term.name][i] or 0.0 for i in compared}
                group.reward_log[VARIED + term.name] = [float(len(scores) > 1)]

    def _require_signal(self, group: ScoredGroup, judged: Sequence[RewardLog | None]) -> None:
        """Raise GroupFiltered unless the group's rewards differ, and so does any accuracy.

        This is DAPO's dynamic sampling (arXiv 2503.14476, eq. 11).
        """
        starvation = self._context.starvation
        rewards = np.array(group.rewards, np.float32)
        rewards = rewards[np.isfinite(rewards)]
        if len(rewards) < 2:
            raise GroupFiltered(f"{FILTER}: fewer than two responses have a reward", group)
        mean = float(rewards.mean(dtype=np.float64))
        equal = what_is_equal(group.rewards, judged, self._context.config.rl)
        if equal:
            starvation.flat(mean)
            raise GroupFiltered(FLAT_GROUP if equal == "reward" else FLAT_ACCURACY, group)
        # Groups that were dropped for equal rewards reach no batch, so the next group that is kept
        # logs their mean rewards along with its own mean.
        group.reward_log["reward/unfiltered"] = [*starvation.not_flat(), mean]

    def _penalize_overlong(
        self, group: ScoredGroup, episodes: Sequence[Episode], prompt: Prompt
    ) -> None:
        """Add DAPO's overlong penalty to each episode's reward.

        The length limit applies to each sequence of tokens separately, so the penalty of an episode
        with several sequences depends on its longest one.
        """
        rl = self._context.config.rl
        limit = self._context.config.of_set(prompt.data_set).rollout.max_response_tokens
        lengths = [
            max(sequence.sample.sampled_tokens for sequence in e.sequences) for e in episodes
        ]
        penalties = [
            rl.overlong_penalty * overlong_penalty(length, limit, rl.overlong_buffer_tokens)
            for length in lengths
        ]
        group.rewards = [r + p for r, p in zip(group.rewards, penalties, strict=True)]
        group.reward_log[OVERLONG] = penalties
        group.reward_log["overlong/fraction"] = [float(p < 0) for p in penalties]


def _by_episode(scores: Sequence[Score], episodes: Sequence[Episode]) -> list[float | None]:
    """Return one reward function's score for each episode, with None for the episodes that have a
    fixed reward.

    Those episodes, for example failed ones, did not go to the reward functions, so `scores` has no
    entry for them.
    """
    values = (score.value for score in scores)
    return [next(values) if e.fixed_reward is None else None for e in episodes]


def _sample_logs(
    scores: Mapping[str, Sequence[Score]], episodes: Sequence[Episode]
) -> list[RewardLog]:
    """Return a separate reward log for each episode.

    An episode with a fixed reward has no entry in `scores`, and gets a log without scores.
    """
    remaining = {name: iter(results) for name, results in scores.items()}
    logs = []
    for episode in episodes:
        own = {}
        if episode.fixed_reward is None:
            own = {name: [next(results)] for name, results in remaining.items()}
        logs.append(reward_log(own))
    return logs


def _judged_logs(
    scores: Mapping[str, Sequence[Score]], episodes: Sequence[Episode]
) -> list[RewardLog | None]:
    """Return `_sample_logs`, with None for each episode that has failed."""
    pairs = zip(_sample_logs(scores, episodes), episodes, strict=True)
    return [None if e.failure or e.blamed or not log else log for log, e in pairs]


async def _play(episodes: Sequence[Episode], replies: Replies, waits: Waits) -> None:
    """Generate replies for `episodes` until they are over.

    If there are several episodes, they share only their first request, because their tokens differ
    after that reply. Each then continues in a task of its own.
    """
    while await episodes[0].wants_reply():
        is_new = not all(episode.is_retrying for episode in episodes)
        with waits.working() if is_new else contextlib.nullcontext():
            generated = await replies.generate(episodes)
        for episode, reply in zip(episodes, generated, strict=True):
            episode.add_reply(reply)
        if len(episodes) > 1:
            return await _play_all([[e] for e in episodes if not e.over], replies, waits)


async def _play_all(parts: Sequence[Sequence[Episode]], replies: Replies, waits: Waits) -> None:
    """Play each list of episodes in `parts` concurrently. The first error cancels the others."""
    if len(parts) == 1:
        return await _play(parts[0], replies, waits)
    await all_or_none(_play(part, replies, waits) for part in parts)


async def _sharing_requests(episodes: Sequence[Episode]) -> list[list[Episode]]:
    """Split a group's episodes into lists that each send one request for their next reply.

    The episodes that are ready for their first reply, and have the same prompt, form one list.
    Every other episode gets a list of its own.
    """
    acting = [e.acting for e in episodes if e.acting]
    if acting:
        await asyncio.wait(acting, return_when=asyncio.FIRST_COMPLETED)
        await asyncio.wait(acting, timeout=RESET_WAIT_S)
    idle = [e for e in episodes if e.acting is None or e.acting.done()]
    ready = [e for e in idle if await e.wants_reply() and not e.replies]
    asked = [(e.prompt_ids, e.stop, e.max_reply_tokens) for e in ready]
    shared = [e for e, request in zip(ready, asked, strict=True) if request == asked[0]]
    alone = [[e] for e in episodes if e not in shared]
    return [shared, *alone] if shared else alone
