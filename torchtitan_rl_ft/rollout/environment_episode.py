"""Plays one episode with an environment, and recovers it if the environment's instance is lost.

group_rollout.py supplies the model's replies. Between two replies, a background task steps the
environment in a worker process (task/environments/pool.py). Every reply and observation is written
to the journal before the episode goes on, so a new instance or a restarted role can catch up.

When a call fails, the episode loses its instance, and task/plugins/retries.py decides what follows.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import secrets
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import replace
from typing import Any

import msgspec

from torchtitan_rl_ft.base.concurrency import fairness
from torchtitan_rl_ft.base.liveness import clock
from torchtitan_rl_ft.config.derived.set_rewards import ENVIRONMENT, reward_key
from torchtitan_rl_ft.journal.drop_kinds import TOO_LONG
from torchtitan_rl_ft.journal.episode_turns import TurnRow
from torchtitan_rl_ft.journal.samples import Sample, encode
from torchtitan_rl_ft.rollout.asides import AsideAnswers
from torchtitan_rl_ft.rollout.episode import Episode, GroupDropped
from torchtitan_rl_ft.rollout.episode_state import (
    End,
    EpisodeRecovery,
    EpisodeStart,
    EpisodeState,
    FrozenReply,
    Observation,
    Record,
    Reply,
)
from torchtitan_rl_ft.rollout.job_environment import JobEnvironment
from torchtitan_rl_ft.rollout.observations import (
    Refusals,
    TooLong,
    first_tokens,
    observe,
    reset_difference,
    step_difference,
)
from torchtitan_rl_ft.rollout.partials import PartialGroup
from torchtitan_rl_ft.rollout.serving_client import sample_seed
from torchtitan_rl_ft.rollout.transcript import LIMITS, Outcome
from torchtitan_rl_ft.task.environments.asking import Ask
from torchtitan_rl_ft.task.environments.pool import Instance, InstanceLost, Step
from torchtitan_rl_ft.task.environments.protocol import Message, Tool
from torchtitan_rl_ft.task.plugins.failures import Failure
from torchtitan_rl_ft.task.plugins.protocols import Prompt, Response, describe_prompt
from torchtitan_rl_ft.task.plugins.retries import Retries, Tries, Verdict
from torchtitan_rl_ft.task.rewards.questions import Line
from torchtitan_rl_ft.task.rewards.scores import Score

ROLE_RESTARTED = "the rollout role was restarted"

OTHER_HASH_SEED = (
    "it began under another hash seed, so `reset` may have drawn another task from a set. To "
    "continue such episodes, start your script with PYTHONHASHSEED=0"
)


class EnvironmentEpisode(Episode):
    """An episode in which an environment answers each reply of the model.

    The constructor starts a background task that loads the episode's journaled turns, if there are
    any, and resets the environment.

    Args:
        environment: The worker pool and the settings that all episodes of the job share.
        prompt: The group's prompt.
        partial: Holds the group's journaled turns, and stores new ones.
        index: The episode's number in its group.
        retries: Repeats failed calls. Without it, the first failure ends the episode.
        held_out: Whether the episode belongs to an evaluation.
        on_recovery: Called with the fields of an event each time the episode recovers from a fault.
    """

    def __init__(
        self,
        environment: JobEnvironment,
        prompt: Prompt,
        partial: PartialGroup,
        index: int = 0,
        *,
        retries: Retries | None = None,
        held_out: bool = False,
        on_recovery: Callable[..., object] = lambda **fields: None,
    ) -> None:
        super().__init__(index, [], 0, environment.codec)
        self._environment = environment
        self._config = environment.config
        self._prompt = prompt
        self._partial = partial
        self._on_recovery = on_recovery
        # All episodes of a group reset the environment with the same seed, so they face the same
        # task. An evaluation's seed depends on neither rl.seed nor the epoch.
        if held_out:
            self._seed = sample_seed(0, -1, prompt.index, -1)
        else:
            self._seed = sample_seed(self._config.rl.seed, prompt.epoch, prompt.index, -1)
        self._state = EpisodeState(self._config, environment.chat, prompt, held_out)
        self._instance: Instance | None = None
        self._line: Line | None = None
        """Takes the requests of the instance's agent that are no turns."""
        self._retries = retries
        self._loss: InstanceLost | None = None
        """The last failure of a step or a reward. Until there is one, a journaled episode can have
        lost its instance only by a restart of this role."""
        self._starts_over = False
        """Whether the next instance begins the episode again."""
        self._tries: Tries | None = None
        """Follows the failure that the episode has not yet got past, if there is one."""
        self._goal: int | None = None
        """The `_position` at which it is past that failure. None if it has only failed to get and
        reset an instance, as on a full server."""
        self._unreported: dict[str, Any] | None = None
        """The event of its recovery, which is no fault of the job if the failure is final."""
        self._act(None)

    @property
    def state(self) -> EpisodeState:
        return self._state

    @property
    def is_retrying(self) -> bool:
        return self._goal is not None

    def input_ids(self) -> list[int]:
        return self._state.sequence.ids.tolist()

    def add_reply(self, reply: Sample) -> None:
        self._act(reply)

    def response(self) -> Response:
        """Return the finished episode as reward functions get it: the last reply's text, the tokens
        of all sequences, the messages, and the whole transcript as text."""
        state = self._state
        text = self._codec.response_text
        sequence, *later = (each.sample for each in state.trained_sequences())
        transcript = "\n".join(text(each.output_ids) for each in (sequence, *later))
        for each in later:
            sequence.output_ids += each.output_ids
        last = state.last_text(self._prompt.text)
        messages = state.messages(trailing=False)
        reason = str(sequence.finish_reason)
        return Response(
            last, sequence.output_ids, reason, messages, transcript, state.open_thought()
        )

    def close(self) -> None:
        """Cancel the episode's background task, and release its instance when the task ends."""
        assert self.acting is not None
        self.acting.cancel()
        self._end_tries()
        self.acting.add_done_callback(lambda task: self._release())

    async def try_replay(self) -> str | None:
        """Repeat the finished episode's calls on a new instance, as a recovery would.

        Return a description of the first result that differs, or None if all are the same.
        `torchtitan preview` uses this to test whether an environment can be recovered.
        """
        try:
            instance, start = await self._new_instance(self._state.expected(0), fresh=True)
            return await self._catch_up(instance, start)
        except (InstanceLost, ValueError) as e:
            return f"the replay failed: {e}"
        finally:
            self._release()

    def _act(self, reply: Sample | None) -> None:
        """Start the background task that passes `reply` to the environment.

        `reply` is None at the start of the episode.
        """
        self.acting = asyncio.create_task(self._until_next_reply(reply))
        self._environment.tasks.add(self.acting)
        self.acting.add_done_callback(self._environment.tasks.discard)
        # Of several episodes' errors, only the first is awaited. asyncio would log the others.
        self.acting.add_done_callback(lambda task: task.cancelled() or task.exception())

    async def _until_next_reply(self, reply: Sample | None) -> None:
        """Record `reply`, and drive the environment until the episode needs another reply or ends.

        Each iteration takes the next action that the journaled state calls for. The same loop
        therefore starts a new episode, continues a running one, and recovers one whose instance is
        lost.
        """
        state = self._state
        if reply is None:
            await self._load()
        else:
            await self._record(Reply(reply))
        while state.end is None:
            had_instance = self._instance is not None
            try:
                if state.outcome and not self._environment.rewards:
                    await self._end(state.outcome)
                elif self._instance is None:
                    await self._connect()
                elif state.outcome:
                    await self._finish(self._instance, state.outcome)
                elif state.turns and state.turns[-1].observation is None:
                    await self._step(self._instance)
                    self._note_progress()
                else:
                    self._note_progress()
                    return self._prepare_reply()
            except InstanceLost as e:
                await self._after_failure(e, acted=had_instance)
            except ValueError as e:
                # The chat template has refused the environment's messages.
                await self._after_failure(InstanceLost(Failure(str(e))), acted=had_instance)
        self._release()
        self._got_past_failure()
        self._set_result(state.end)

    async def _after_failure(self, error: InstanceLost, *, acted: bool) -> None:
        """Release the instance, and either end the episode or return when the next try is due.

        `acted` says that the failed call was the step for the newest reply, or a call for the
        reward. Only those can get the error reward, because the model has no part in the others.
        """
        if self._instance is not None and self._instance.is_reset:
            self._goal = max(self._goal or 0, self._position() + acted)
        self._release()
        if acted:
            self._loss = error
        failure = error.failure if acted else replace(error.failure, blameless=True)
        penalized: Outcome = "timeout" if failure.timed_out else "error"
        if self._retries is None:
            return await self._end(
                penalized if self._has_penalty(failure) else "failed", str(error)
            )
        abandons = acted and self._environment.pool.recovery == "abandon"
        if abandons and error.killed:
            return await self._end("abandoned", str(error))
        if self._tries is None:
            pool = self._environment.pool
            self._tries = Tries(self._retries, self._environment.code, pool.control, pool.plugins)
        repeatable = not abandons or error.disconnected
        verdict = await self._tries.failed(failure, [self.index], repeatable=repeatable)
        if verdict is not Verdict.RETRY:
            self._end_tries()
            await self._end(penalized if verdict is Verdict.PENALIZED else "failed", str(error))
        elif abandons:
            await self._start_over("the recovery 'abandon' repeats no call")

    def _has_penalty(self, failure: Failure) -> bool:
        """Return whether the user has set a reward that `failure` can get."""
        key = self._config.environment.penalty_key(timed_out=failure.timed_out)
        return bool(key) and not failure.blameless

    def _position(self) -> int:
        """Return how far the episode has come: its replies plus its observations."""
        return len(self._state.turns) + len(self._state.observations)

    def _note_progress(self) -> None:
        """An episode that starts over must get further than before, or it could do so forever."""
        if self._position() >= (self._goal or 0):
            self._got_past_failure()

    def _got_past_failure(self) -> None:
        if self._unreported is not None:
            self._on_recovery(**self._unreported)
        tries = self._tries
        self._end_tries()
        if tries is not None:
            tries.retries.waits.advanced()

    def _end_tries(self) -> None:
        if self._tries is not None:
            self._tries.close()
        self._tries = self._goal = self._unreported = None

    async def _load(self) -> None:
        """Rebuild the episode's state from the records that the journal already has of it."""
        for row in self._partial.turns.pop(self.index, ()):
            await fairness.turn(len(row.record) // 16)
            record = msgspec.json.decode(row.record, type=Record)
            if isinstance(record, Reply) and row.records:
                record.sample.records = row.records
            self._state.apply(record, row.snapshot)

    async def _record(self, record: Record, snapshot: str | None = None) -> None:
        """Apply `record` to the episode's state, and return once it is written to the journal."""
        ends_reply = isinstance(record, EpisodeStart | Reply)
        records = record.sample.records if isinstance(record, Reply) else None
        row = TurnRow(
            self.index, encode(record, packed=True), snapshot, ends_reply, records or None
        )
        self._state.apply(record, snapshot)
        gives_up = isinstance(record, End) and record.outcome in ("failed", "abandoned")
        if not isinstance(record, FrozenReply):  # which comes in the middle of a call
            self.times.settle(lost=gives_up or isinstance(record, EpisodeRecovery))
        await self._partial.keep_turn(row)

    async def _connect(self) -> None:
        """Get a new instance of the environment, and bring it to the episode's journaled state.

        A new episode only needs a reset. After a fault, the instance must catch up with the turns
        so far. If it then gives other results than the journal has, the episode starts over.
        """
        state, loss = self._state, self._loss
        if state.start is None or self._starts_over:
            _, start = await self._new_instance()
            return await self._record_start(start)
        if state.turns and self._environment.pool.recovery == "abandon":
            return await self._end("abandoned", ROLE_RESTARTED)
        instance, start = await self._new_instance(state.expected(0))
        difference = await self._catch_up(instance, start)
        if not difference:
            return await self._record_recovery()
        if loss is not None and await self._earns_penalty(instance, loss):
            return await self._after_failure(loss, acted=True)
        if self._environment.warned.first("restart"):
            self._environment.warn(f"an episode starts over after a fault, because {difference}")
        await self._start_over(difference)

    async def _earns_penalty(self, instance: Instance, loss: InstanceLost) -> bool:
        """Return whether the user has set a reward for `loss`, and it repeats on an instance whose
        results differ from the journal's.

        Without this test, an environment that is not deterministic would start over after each
        failure, and the model would replace the replies that broke it with luckier ones.
        """
        state = self._state
        if loss.killed or not self._has_penalty(loss.failure):
            return False
        try:
            while instance.turn < len(state.observations) and not instance.done:
                await self._observe(instance, instance.turn + 1)
        except (InstanceLost, ValueError):
            return False
        try:
            if state.outcome and instance.turn == len(state.observations):
                await self._call(instance.get_reward())
                for spec in self._environment.hosted_rewards(self._prompt):
                    await self._call(instance.score(spec, self._prompt, self.response()))
            elif not instance.done:
                await self._send(instance, len(state.turns))
        except InstanceLost as e:
            return e.is_like(loss)
        return False

    async def _start_over(self, reason: str) -> None:
        """Have the next instance begin the episode again. The model then writes new replies."""
        self._release()
        await self._record_recovery(reason)
        self.times.restart()
        self._starts_over = True
        if self._tries is not None:
            self._tries.input_changed()

    async def _record_recovery(self, restart_reason: str = "") -> None:
        """Journal a recovery, and report it as an event."""
        loss, took_s = self._loss, self.times.unsettled_s
        cause = ROLE_RESTARTED if loss is None else str(loss)
        recovery = {
            "sample": self.index,
            "recovery": "restart" if restart_reason else self._environment.pool.recovery,
            "turns": len(self._state.observations),
            "took_s": round(took_s, 3),
            "cause": f"{cause}, and {restart_reason}" if restart_reason else cause,
            "lost_worker": loss is not None,
        }
        await self._record(EpisodeRecovery(took_s))
        if loss is None or loss.killed:
            self._on_recovery(**recovery)
        else:
            self._unreported = recovery

    async def _new_instance(
        self, expected: Sequence[str] = (), *, fresh: bool = False
    ) -> tuple[Instance, EpisodeStart]:
        """Get an instance, and reset it. After a failure, or with `fresh`, it is in a new worker.

        Return the instance, and the episode's first record with its prompt's tokens. In a recovery,
        `expected` identifies the agent's first requests in the journal; see `Cue.expected`.
        """
        self._release()
        pool = self._environment.pool
        instance = self._instance = await pool.acquire(fresh=fresh or self._tries is not None)
        instance.name(f"episode {self.index + 1} of {describe_prompt(self._prompt)}")
        key = next(iter(expected), "")
        if self._config.environment.has_endpoint:
            self._line = Line.for_agent(AsideAnswers(self._state, self._seed, self._record))
        ticket = self._line.ticket if self._line else None
        messages, tools = await self._call(
            instance.reset(self._data_row(), self._seed, key, ticket)
        )
        if not self.is_retrying:
            self._got_past_failure()
        first = start = await self._start(instance, messages, tools, instance.first_ask)
        refusals, limit = Refusals(expected), self._config.rollout.max_prompt_tokens
        while self._state.serves and start.ask and len(start.prompt_ids) > limit:
            cue = refusals.add(start.ask, TooLong(len(start.prompt_ids), limit))
            step = cue and await self._call(instance.step({}, start.id, 0, cue))
            if not (step and step.ask):  # the agent has nothing shorter
                return instance, first
            ask = replace(step.ask, opens=False, tools=[])
            start = await self._start(instance, step.messages, step.ask.tools, ask)
        start.refused = refusals.keys
        return instance, start

    async def _start(
        self, instance: Instance, messages: list[Message], tools: list[Tool], ask: Ask | None
    ) -> EpisodeStart:
        """Return the first record of an episode that begins with these messages."""
        if ask:
            ids = await first_tokens(self._state, messages, tools, ask)
        else:
            ids = self._environment.chat.open(self._prompt, messages, tools).prompt_ids
        return EpisodeStart(
            secrets.token_hex(8), messages, tools, ids, 0.0, ask, instance.hash_seed
        )

    def _data_row(self) -> dict[str, Any]:
        """Return the data row that the environment's `reset` gets, with the prompt as messages."""
        prompt = self._prompt
        columns = prompt.columns
        if not columns:
            columns = {} if prompt.answer is None else {"answer": prompt.answer}
        return columns | {"prompt": self._environment.chat.messages(prompt)}

    async def _record_start(self, start: EpisodeStart) -> None:
        """Journal the start of the episode. Raises GroupDropped if its prompt is too long."""
        length = len(start.prompt_ids)
        limit = self._config.rollout.max_prompt_tokens
        if length > limit:
            raise GroupDropped(f"{TOO_LONG}: {length} tokens, at most {limit}")
        start.took_s = self.times.unsettled_s
        self._starts_over = False
        await self._record(start)

    async def _catch_up(self, instance: Instance, start: EpisodeStart) -> str | None:
        """Bring a newly reset instance to the state of the last journaled observation.

        This restores a snapshot if there is one. Otherwise it compares `start`, the result of the
        reset, with the journal's, and repeats the episode's steps unless the environment has no
        state. Return a description of the first result that differs from the journal's, or None.
        """
        state = self._state
        assert state.start is not None
        resumes = self._environment.pool.recovery == "resume"
        has_state = not resumes or self._config.environment.sets_task
        if has_state and start.hash_seed != state.start.hash_seed:
            return OTHER_HASH_SEED
        if resumes and state.snapshot is not None:
            return await self._call(instance.restore(state.snapshot))
        mask = self._environment.pool.mask
        change = reset_difference(state.start, start, mask)
        if change:
            return f"reset gave another prompt for the same seed: {change}"
        # With the recovery "resume", plain tool functions have no state to rebuild. An environment
        # class has state, and lacks a snapshot if an earlier job ran it with another recovery, so
        # its steps are repeated.
        if not resumes or self._config.environment.factory:
            for turn, journaled in enumerate(state.observations, 1):
                try:
                    _, observation = await self._observe(instance, turn)
                    change = step_difference(journaled, observation, mask)
                except ValueError as e:
                    change = str(e)
                if change:
                    return f"the replay of turn {turn} gave another result: {change}"
        return None

    async def _step(self, instance: Instance) -> None:
        """Pass the newest reply to the environment, and journal the observation that it returns."""
        step, observation = await self._observe(instance, len(self._state.turns))
        observation.took_s, observation.extras = self.times.unsettled_s, step.extras
        await self._record(observation, step.snapshot)

    async def _observe(self, instance: Instance, number: int) -> tuple[Step, Observation]:
        """Step the environment with reply `number`, and tokenize the result. An agent's requests
        are refused until one fits. Raises ValueError if the chat template refuses the messages."""
        state = self._state
        assert state.start is not None
        refusals, step = Refusals(state.expected(number)), await self._send(instance, number)
        while True:
            try:
                observation = await observe(state, number, step)
            except TooLong as e:
                assert step.ask is not None
                cue = refusals.add(step.ask, e)
                if cue:
                    step = await self._call(instance.step({}, state.start.id, number, cue))
                else:
                    step = replace(step, messages=[], done=True, ask=None)
            else:
                observation.refused = refusals.keys
                return step, observation

    async def _send(self, instance: Instance, number: int) -> Step:
        """Step the environment with reply `number`, counted from 1, and return the result."""
        state = self._state
        assert state.start is not None
        message, cue = state.sent(state.turns[number - 1]), state.cue(number, self.index)
        return await self._call(instance.step(message, state.start.id, number, cue))

    async def _finish(self, instance: Instance, outcome: Outcome) -> None:
        """Get the episode's rewards from its instance, and journal the end of the episode."""
        await fairness.turn(sum(len(sequence.ids) for sequence in self._state.sequences))
        reward = await self._call(instance.get_reward())
        scores = dict.fromkeys(self._environment.hosted_rewards(self._prompt), Score())
        for spec in [] if instance.model_error else scores:
            scores[spec] = await self._hosted_score(instance, spec)
            if scores[spec].error:
                break
        if instance.model_error and outcome == "done":  # at the agent's own max_tokens
            outcome = "length"
        took_s = self.times.unsettled_s
        await self._record(
            End(outcome, instance.model_error, took_s, reward, scores, instance.extras)
        )

    async def _hosted_score(self, instance: Instance, spec: str) -> Score:
        """Call a reward function that needs the instance. If it raises, call it again there, which
        repeats none of the episode's side effects."""
        response = self.response()

        def attempt(*, is_retry: bool = False) -> Awaitable[Score | Failure]:
            return self._call(instance.score(spec, self._prompt, response), is_retry=is_retry)

        result = await attempt()
        if isinstance(result, Failure) and self._retries is not None:
            key = reward_key(self._environment.config, self._prompt.data_set)
            tries = Tries(
                self._retries, f"{key} = {spec!r}", self._environment.pool.control, [spec]
            )
            with contextlib.closing(tries):
                while isinstance(result, Failure):
                    if await tries.failed(result, [self.index]) is not Verdict.RETRY:
                        return Score(error=result.error, penalty=tries.penalty)
                    result = await attempt(is_retry=True)
            self._retries.waits.advanced()
        return Score(error=result.error) if isinstance(result, Failure) else result

    async def _end(self, outcome: Outcome, error: str = "") -> None:
        await self._record(End(outcome, error, self.times.unsettled_s))

    def _prepare_reply(self) -> None:
        """Set the attributes from which `Replies` builds the request for the next reply."""
        state = self._state
        assert state.start is not None
        self.prompt_ids = state.start.prompt_ids
        self.replies = len(state.turns)
        self.sequence_label = state.sequence.label
        self.recorded_tokens = state.sequence.recorded_tokens
        self.stop = state.ask.stop
        self.request_suffix = f".{state.start.id}.{self.replies}"
        self.max_reply_tokens = state.room

    def _set_result(self, end: End) -> None:
        """Set the sequences, the transcript and the rewards of a finished episode."""
        state = self._state
        section = self._config.environment
        (prompt_ids, self.sample), *self.later_sequences = state.trained_sequences()
        self.prompt_ids = list(prompt_ids)
        self.transcript = state.transcript()
        self.collected = state.reward
        reward = state.reward
        if end.outcome != "done":
            reward = reward or 0.0
        self.scores = end.scores | {ENVIRONMENT: replace(Score.of(reward), extras=state.extras)}
        self.cut_short = end.outcome in LIMITS and end.reward is None and (reward or 0.0) <= 0
        if end.outcome in ("error", "timeout"):
            self.penalty = section.penalty(timed_out=end.outcome == "timeout")
        elif end.error and end.outcome in LIMITS:  # the agent has raised at its limit
            self.penalty = section.error_reward
            if self.penalty is None:
                self.penalty = section.policy.limit_reward
        if end.error or end.outcome not in ("done", *LIMITS):
            self.fixed_reward, self.failure = math.nan, end.error
        self.over = True

    async def _call[T](self, call: Awaitable[T], *, is_retry: bool = False) -> T:
        """Await a call of the environment.

        Count it as running meanwhile, which the rollout role takes as progress, and record its
        duration. Unless it is a retry, it also shows waiting samples that the job advances.
        """
        started_s = clock.real()
        self._environment.calls += 1
        retries = None if is_retry or self.is_retrying else self._retries
        try:
            with (
                retries.waits.working() if retries else contextlib.nullcontext(),
                self._line.in_use() if self._line else contextlib.nullcontext(),
            ):
                return await call
        finally:
            self._environment.calls -= 1
            self.times.called(started_s)

    def _release(self) -> None:
        if self._line is not None:
            self._line.close()
            self._line = None
        if self._instance is not None:
            self._instance.release()
            self._instance = None
