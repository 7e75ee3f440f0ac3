"""Plays one episode with an environment, and recovers it if the environment's instance is lost.

group_rollout.py supplies the model's replies. Between two replies, a background task steps the
environment in a worker process (environments/pool.py). Every reply and observation is written to
the journal before the episode goes on, so a new instance or a restarted role can catch up.

When a call fails, plugins/outages.py decides whether the model or a service has caused that. The
model's failure gets a low reward. For a service's failure the episode waits and tries again, or
else ends unscored.
"""

from __future__ import annotations

import asyncio
import math
import secrets
from collections.abc import Awaitable, Callable
from typing import Any, TypeVar

import msgspec

from torchtitan_rl_ft.concurrency import fairness
from torchtitan_rl_ft.environments.asking import Cue
from torchtitan_rl_ft.environments.pool import (
    CallTimeout,
    Instance,
    InstanceLost,
    NoInstance,
    Step,
)
from torchtitan_rl_ft.environments.processes import Disconnected
from torchtitan_rl_ft.environments.protocol import Message
from torchtitan_rl_ft.journal.drop_kinds import TOO_LONG
from torchtitan_rl_ft.journal.episode_turns import TurnRow
from torchtitan_rl_ft.liveness import clock
from torchtitan_rl_ft.plugins.connections import PARSING_ERRORS
from torchtitan_rl_ft.plugins.network import Contact
from torchtitan_rl_ft.plugins.outages import NETWORK_TRIES, Call, Result, Verdict
from torchtitan_rl_ft.plugins.protocols import Prompt, Response
from torchtitan_rl_ft.rewards.scores import Score
from torchtitan_rl_ft.rewards.weighted import ENVIRONMENT
from torchtitan_rl_ft.rollout.episode import Episode, GroupDropped
from torchtitan_rl_ft.rollout.episode_state import (
    End,
    EpisodeRecovery,
    EpisodeStart,
    EpisodeState,
    Record,
    Reply,
)
from torchtitan_rl_ft.rollout.job_environment import JobEnvironment
from torchtitan_rl_ft.rollout.observations import observe, reset_difference, step_difference
from torchtitan_rl_ft.rollout.partials import PartialGroup
from torchtitan_rl_ft.rollout.serving_client import pause, sample_seed
from torchtitan_rl_ft.rollout.transcript import LIMITS, Outcome
from torchtitan_rl_ft.samples import Sample, encode

T = TypeVar("T")

ROLE_RESTARTED = "the rollout role was restarted"

RESET = "reset"
STEP = "step"


class EnvironmentEpisode(Episode):
    """An episode in which an environment answers each reply of the model.

    The constructor starts a background task that loads the episode's journaled turns, if there are
    any, and resets the environment.

    Args:
        environment: The worker pool and the settings that all episodes of the job share.
        prompt: The group's prompt.
        partial: Holds the group's journaled turns, and stores new ones.
        index: The episode's number in its group.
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
        # This says why the last instance was lost. If a journaled episode needs a new instance
        # before any call has failed here, the cause was a restart of this role.
        self._loss_cause = ROLE_RESTARTED
        self._outages = environment.outages
        if self._outages:
            self._outages.callers.add(self)
        # This tracks the tries of each call of the environment, by operation and turn.
        self._calls: dict[tuple[str, int], Call] = {}
        self._last_call = RESET, 0
        self._needs_new_worker = False
        # A failure is *excused* if `Call.failed` has told this episode to retry, as after an
        # outage. It does not count against the model, and neither does starting the episode over
        # because of it.
        self._excused = False
        self._excused_restarts = 0
        # This is the last error that cost the episode its environment instance, as long as the
        # model may have caused it. If the failure repeats, the model is blamed.
        self._suspect: InstanceLost | None = None
        # The events of recoveries from the error in `_suspect` are held back. If the model turns
        # out to have caused the error, those recoveries were no faults of the job, and are never
        # reported.
        self._unreported: list[dict[str, Any]] = []
        self._act(None)

    @property
    def state(self) -> EpisodeState:
        return self._state

    def input_ids(self) -> list[int]:
        row = self._state.row
        return [*row.prompt_ids, *row.tokens(trailing=True).output_ids]

    def add_reply(self, reply: Sample) -> None:
        self._act(reply)

    def response(self) -> Response:
        """Return the finished episode as reward functions get it: the last reply's text, the tokens
        of all rows, the messages, and the whole transcript as text."""
        state = self._state
        text = self._codec.response_text
        row, *later = (each.sample for each in state.trained_rows())
        transcript = "\n".join(text(each.output_ids) for each in (row, *later))
        for each in later:
            row.output_ids += each.output_ids
        last = state.last_text(self._prompt.text)
        messages = state.messages(trailing=False)
        reason = str(row.finish_reason)
        return Response(last, row.output_ids, reason, messages, transcript, state.open_thought())

    def close(self) -> None:
        """Cancel the episode's background task, and release its instance when the task ends."""
        assert self.acting is not None
        self.acting.cancel()
        self._stop_calling()
        # Retrieve the task's exception, so that asyncio does not log it as never retrieved.
        self.acting.add_done_callback(lambda task: task.cancelled() or task.exception())
        self.acting.add_done_callback(lambda task: self._release())

    async def try_replay(self) -> str | None:
        """Repeat the finished episode's calls on a new instance, as a recovery would.

        Return a description of the first result that differs, or None if all are the same.
        `torchtitan preview` uses this to test whether an environment can be recovered.
        """
        assert self._state.start is not None
        self._needs_new_worker = True
        try:
            instance, start = await self._new_instance(self._cue(0).expected)
            return await self._catch_up(instance, self._state.start, start)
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

    async def _until_next_reply(self, reply: Sample | None) -> None:
        """Record `reply`, and drive the environment until the episode needs another reply or ends.

        Each iteration takes the next action that the journaled state calls for. The same loop
        therefore starts a new episode, continues a running one, and recovers one whose instance is
        lost.
        """
        state = self._state
        losses = 0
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
                else:
                    self._clear_suspect()
                    return self._prepare_reply()
            except InstanceLost as e:
                self._release()
                verdict = await self._attribute_failure(e)
                if verdict is Verdict.UNSCORED:
                    await self._end("failed", str(e))
                elif verdict is Verdict.MODEL:
                    losses += 1
                    await self._after_loss(e, losses, had_instance)
            except ValueError as e:
                # The chat template has refused the environment's messages.
                await self._end("failed", str(e))
        self._release()
        self._clear_suspect()
        self._stop_calling()
        self._set_result(state.end)

    def _stop_calling(self) -> None:
        """Tell the outage tracker that this episode makes no more calls, so that no failing call of
        another episode waits for its results."""
        if self._outages:
            self._outages.callers.discard(self)
        for call in self._calls.values():
            call.close()

    async def _attribute_failure(
        self, error: InstanceLost, contact: Contact | None = None
    ) -> Verdict:
        """Decide whether the model or a service has caused the failure of the last call.

        This may wait for a long time, until other episodes' calls show whether the service works.

        Args:
            error: The failure.
            contact: What the call met on the network, if `error` does not carry that.

        Returns:
            RETRY: The episode should try again with a new instance. The old one is released.
            UNSCORED: A service has failed for this episode, so it should get no reward.
            MODEL: No service explains the failure.

        Raises:
            ServiceDown: A service has been unavailable for longer than the job allows.
        """
        self._loss_cause = str(error)
        self._needs_new_worker = not error.worker_ended
        self._excused = False
        call = self._calls.get(self._last_call)
        if call is None:
            return Verdict.MODEL
        operation, _ = self._last_call
        contact = contact or error.contact
        # The model cannot cause a failure to construct an instance, or the failure of a reset that
        # has worked before.
        certain = isinstance(error, NoInstance) or (operation == RESET and call.has_worked)
        # HTTP 403 and 404 count as a service's failure, except in a step. There they refuse a
        # request that the model has made.
        access_denied = contact.denied and not operation.startswith(STEP)
        by_service = certain or contact.failed or access_denied
        # Starting an episode over repeats its side effects. The recovery "abandon" therefore allows
        # that only when a service is down.
        abandons = self._environment.pool.recovery == "abandon" and operation != RESET
        malformed = any(f"raised {each.__name__}:" in str(error) for each in PARSING_ERRORS)
        crashed = error.killed or (error.worker_ended and not contact.failed)
        if crashed or (abandons and malformed and not by_service):
            call.close()
            return Verdict.MODEL
        hung = isinstance(error, CallTimeout)
        # Unless a service has clearly turned the call away, the call may have had side effects that
        # a retry would repeat.
        harmful = abandons and (hung or contact.status == 500 or not by_service)
        # Ask for several tries only if the network is involved. An error in the environment's own
        # code is retried by `_after_loss` instead.
        repeats = (by_service or (hung and contact.used)) and not harmful
        verdict = await call.failed(
            Result(contact, str(error), by_service, hung),
            NETWORK_TRIES if repeats else 1,
            harmful=harmful,
            certain=certain,
        )
        if verdict is Verdict.RETRY:
            self._excused = True
            self._release()
        return verdict

    async def _after_loss(self, error: InstanceLost, losses: int, acted: bool) -> None:
        """Retry or end the episode after a failure that no service explains.

        If the step for the newest reply or the call for the reward keeps failing, and not because
        of a lost connection, the model is blamed, and gets the error reward. With the recovery
        `"abandon"`, which repeats no call, one such failure is enough, unless the worker was killed
        from outside. If the tries run out for another reason, the episode ends unscored. Otherwise
        this returns, after a backoff from the second failure on, and the caller tries again.

        Args:
            error: The failure that lost the instance.
            losses: The number of such failures since the last reply, including this one.
            acted: Whether the failed call was the step for the newest reply or the call for the
                reward, as opposed to a reset or a call that repeats an earlier turn.
        """
        out_of_tries = not self._outages or losses >= max(2, self._config.rl.max_prompt_failures)
        repeated = self._suspect is not None
        may_be_model = self._outages and acted and not error.blameless
        self._suspect = error if may_be_model else None
        only_try = self._environment.pool.recovery == "abandon" and not error.killed
        if self._suspect and (only_try or (out_of_tries and repeated)):
            await self._blame_model(error)
        elif out_of_tries:
            await self._end("failed", str(error))
        elif losses > 1:
            await pause(losses)

    async def _blame_model(self, error: InstanceLost) -> None:
        """End the episode as the model's failure, which gives it the error reward.

        The recoveries that this failure caused were no faults of the job, so their events are
        discarded.
        """
        self._unreported.clear()
        await self._end("error", str(error))

    def _clear_suspect(self) -> None:
        """Stop suspecting the model of the last failure, and report the recoveries whose events
        were held back."""
        self._suspect = None
        while self._unreported:
            self._on_recovery(**self._unreported.pop(0))

    async def _fails_again(self, suspect: InstanceLost) -> bool:
        """Return whether the episode's replies cause the error `suspect` again on a new instance.

        This is for an environment that is not deterministic, so the observations may differ. The
        error must come from the same call, be of the same kind, and not be explained by an outage.
        Without this test, the episode would start over, and the model would replace the replies
        that broke the environment with luckier ones.
        """
        state = self._state
        number = 0
        instance, _ = await self._new_instance(self._cue(0).expected)
        last = len(state.observations) + 1
        try:
            for number in range(1, last + 1):
                if number == last and state.outcome:
                    await self._rewards(instance)
                else:
                    step = await self._send(instance, number)
                    if step.done and number < len(state.turns):
                        break
        except InstanceLost as e:
            self._release()
            # An error's message begins with the method and the exception's class, each before a
            # colon.
            same_kind = str(e).split(":")[:2] == str(suspect).split(":")[:2]
            if number == last and same_kind:
                return not e.killed and await self._attribute_failure(e) is Verdict.MODEL
        return False

    def _begin_call(self, operation: str, turn: int = 0) -> None:
        """Tell the outage tracker that a try of this call begins."""
        self._last_call = operation, turn
        if self._last_call in self._calls:
            self._calls[self._last_call].begin()
        elif self._outages:
            # A column of the data row chooses between several environments, and each may use its
            # own service. Only calls to the same environment say anything about each other's
            # failures.
            if self._environment.pool.by_column:
                operation = f"{self._data_row().get('environment')}: {operation}"
            key = self._config.environment.key
            self._calls[self._last_call] = Call(self._outages, key, self._seed, operation)

    def _call_succeeded(self, instance: Instance) -> None:
        """Tell the outage tracker that the last call has worked, so its services are up."""
        if self._outages:
            self._calls[self._last_call].succeeded(instance.contact)

    async def _load(self) -> None:
        """Rebuild the episode's state from the records that the journal already has of it."""
        for row in self._partial.turns.pop(self.index, ()):
            await fairness.turn(len(row.record) // 16)
            self._state.apply(msgspec.json.decode(row.record, type=Record), row.snapshot)

    async def _record(self, record: Record, snapshot: str | None = None) -> None:
        """Apply `record` to the episode's state, and return once it is written to the journal."""
        ends_reply = isinstance(record, EpisodeStart | Reply)
        row = TurnRow(self.index, encode(record, packed=True), snapshot, ends_reply)
        self._state.apply(record, snapshot)
        gives_up = isinstance(record, End) and record.outcome in ("failed", "abandoned")
        self.times.settle(lost=gives_up or isinstance(record, EpisodeRecovery))
        await self._partial.keep_turn(row)

    async def _connect(self) -> None:
        """Get a new instance of the environment, and bring it to the episode's journaled state.

        A new episode only needs a reset. After a fault, the instance must catch up with the turns
        so far. If it then gives other results than the journal has, the episode starts over. With
        the recovery `"abandon"`, an episode that has turns ends unscored instead, unless it lost
        its instance to an outage.
        """
        state = self._state
        pool = self._environment.pool
        abandons = bool(state.turns) and pool.recovery == "abandon"
        if abandons and not self._excused:
            return await self._end("abandoned", self._loss_cause)
        instance, start = await self._new_instance(self._cue(0).expected)
        if state.start is None:
            return await self._record_start(start)
        if abandons:
            difference = "the recovery 'abandon' repeats no call"
        else:
            difference = await self._catch_up(instance, state.start, start)
        # The model is not suspected if an outage or a kill from outside explains the failure.
        suspect = self._suspect
        if self._excused or (suspect and suspect.killed):
            suspect = None
        if difference and suspect and await self._fails_again(suspect):
            return await self._blame_model(suspect)
        cause = await self._record_recovery(difference, defer_report=suspect is not None)
        if not difference:
            return
        if not abandons and self._environment.warned.first("restart"):
            self._environment.warn(f"an episode starts over after a fault, because {difference}")
        await self._start_over(cause)

    async def _record_recovery(self, difference: str | None, *, defer_report: bool) -> str:
        """Journal a recovery, report it as an event, and return its cause.

        `difference` says how the new instance's results differ from the journal's, if they do. With
        `defer_report`, the event is held back until it is known that the model did not cause the
        failure.
        """
        took_s = self.times.unsettled_s
        turns = len(self._state.observations)
        await self._record(EpisodeRecovery(took_s))
        cause = f"{self._loss_cause}, and {difference}" if difference else self._loss_cause
        recovery = {
            "sample": self.index,
            "recovery": "restart" if difference else self._environment.pool.recovery,
            "turns": turns,
            "took_s": round(took_s, 3),
            "cause": cause,
            "lost_worker": self._loss_cause != ROLE_RESTARTED,
        }
        if defer_report:
            self._unreported.append(recovery)
        else:
            self._on_recovery(**recovery)
        return cause

    async def _start_over(self, cause: str) -> None:
        """Discard the episode's turns, and begin again with a new instance.

        If the episode has already restarted `rl.max_prompt_failures` times, not counting restarts
        after an outage, it ends unscored instead.
        """
        if self._excused:
            self._excused_restarts += 1
        restarts = self._state.restarts
        if restarts - self._excused_restarts >= self._config.rl.max_prompt_failures:
            return await self._end("failed", f"{cause}, after {restarts} restarts")
        self.times.restart()
        _, start = await self._new_instance()
        await self._record_start(start)

    async def _new_instance(self, expected: str = "") -> tuple[Instance, EpisodeStart]:
        """Release the current instance, get another one, and reset it.

        Return the new instance and the result of its reset. In a recovery, `expected` identifies
        the agent's first request in the journal; see `Cue.expected`.
        """
        self._release()
        self._begin_call(RESET)
        self._instance, start = await self._environment.pool.start(
            lambda instance: self._reset(instance, expected), fresh=self._needs_new_worker
        )
        self._call_succeeded(self._instance)
        return self._instance, start

    def _data_row(self) -> dict[str, Any]:
        """Return the data row that the environment's `reset` gets, with the prompt as messages."""
        prompt = self._prompt
        columns = prompt.columns
        if not columns:
            columns = {} if prompt.answer is None else {"answer": prompt.answer}
        return columns | {"prompt": self._environment.chat.messages(prompt)}

    async def _reset(self, instance: Instance, expected: str = "") -> EpisodeStart:
        """Reset `instance`, and return the episode's first record, with its prompt's tokens."""
        messages, tools = await self._call(instance.reset(self._data_row(), self._seed, expected))
        prompt_ids = self._environment.chat.open(self._prompt, messages, tools).prompt_ids
        return EpisodeStart(
            secrets.token_hex(8), messages, tools, prompt_ids, 0.0, instance.first_ask
        )

    async def _record_start(self, start: EpisodeStart) -> None:
        """Journal the start of the episode. Raises GroupDropped if its prompt is too long."""
        length = len(start.prompt_ids)
        limit = self._config.rollout.max_prompt_tokens
        if length > limit:
            raise GroupDropped(f"{TOO_LONG}: {length} tokens, at most {limit}")
        start.took_s = self.times.unsettled_s
        await self._record(start)

    async def _catch_up(
        self, instance: Instance, old: EpisodeStart, new: EpisodeStart
    ) -> str | None:
        """Bring a newly reset instance to the state of the last journaled observation.

        This restores a snapshot if there is one. Otherwise it compares the `new` result of the
        reset with the `old` one, and repeats the episode's steps unless the environment has no
        state. Return a description of the first result that differs from the journal's, or None.
        """
        state = self._state
        resumes = self._environment.pool.recovery == "resume"
        if resumes and state.snapshot is not None:
            self._begin_call("restore")
            await self._call(instance.restore(state.snapshot))
            return self._call_succeeded(instance)
        mask = self._environment.pool.mask
        if change := reset_difference(old, new, mask):
            return f"reset gave another prompt for the same seed: {change}"
        # With the recovery "resume", plain tool functions have no state to rebuild. An environment
        # class has state, and lacks a snapshot if an earlier job ran it with another recovery, so
        # its steps are repeated.
        if not resumes or self._config.environment.factory:
            for turn in range(1, len(state.observations) + 1):
                step = await self._send(instance, turn)
                change = step_difference(state, turn, step, mask)
                if change and step.unreachable:
                    raise InstanceLost(step.unreachable) from Disconnected("", step.contact)
                if change:
                    return f"the replay of turn {turn} gave another result: {change}"
        return None

    async def _step(self, instance: Instance) -> None:
        """Pass the newest reply to the environment, and journal the observation that it returns.

        If the step fails, this either ends the episode, or releases the instance so that the
        caller's loop recovers it and repeats the step.
        """
        try:
            step = await self._send(instance, len(self._state.turns))
        except CallTimeout as e:
            self._release()
            return await self._after_timeout(e)
        if step.error:
            # Free the worker before waiting for a verdict. Another episode may need it to make the
            # calls that show whether the service works.
            self._release()
            verdict = await self._attribute_failure(InstanceLost(step.error), step.contact)
            if verdict is not Verdict.RETRY:
                await self._end("error" if verdict is Verdict.MODEL else "failed", step.error)
            return
        if step.unreachable:
            verdict = await self._attribute_failure(InstanceLost(step.unreachable), step.contact)
            if verdict is Verdict.RETRY:
                return
            # If the tool's service works for other calls, the episode goes on, and the model gets
            # the tool's error as its observation. Otherwise the episode ends unscored.
            if verdict is Verdict.UNSCORED and not self._calls[self._last_call].saw_service_up:
                return await self._end("failed", step.unreachable)
        try:
            observation = observe(self._state, len(self._state.turns), step)
        except ValueError as e:
            # The chat template has refused the messages that this reply has led to.
            return await self._end("error" if step.ask or self._outages else "failed", str(e))
        observation.took_s = self.times.unsettled_s
        await self._record(observation, step.snapshot)

    async def _after_timeout(self, error: CallTimeout) -> None:
        """End the episode after a step has timed out, unless `_attribute_failure` asks for a retry,
        as after an outage."""
        verdict = await self._attribute_failure(error)
        has_reward = self._config.environment.timeout_reward is not None
        if verdict is Verdict.MODEL:
            await self._end("timeout", str(error))
        elif verdict is Verdict.UNSCORED:
            # A call that hung on a service normally leaves the episode unscored. It gets
            # environment.timeout_reward, if that is set, when the service has answered later calls.
            is_penalized = has_reward and self._calls[self._last_call].others_worked
            await self._end("timeout" if is_penalized else "failed", str(error))

    def _cue(self, number: int) -> Cue:
        """Return the information that accompanies reply `number` to the environment. 0 stands for
        the reset."""
        return self._state.cue(number, self.index)

    async def _send(self, instance: Instance, number: int) -> Step:
        """Step the environment with reply `number`, counted from 1, and return the result."""
        state = self._state
        turn = self._state.turns[number - 1]
        assert state.start is not None
        self._begin_call(_operation(turn.message), number)
        message = state.sent(turn)
        cue = self._cue(number)
        step = await self._call(instance.step(message, state.start.id, number, cue))
        if not (step.error or step.unreachable):
            self._call_succeeded(instance)
        # The agent has begun a new conversation, so the caller will tokenize a whole prompt. Let
        # other tasks run before that long piece of work.
        if step.ask and step.ask.opens:
            await fairness.turn(sum(len(each["content"]) for each in step.messages))
        return step

    async def _finish(self, instance: Instance, outcome: Outcome) -> None:
        """Get the episode's rewards from its instance, and journal the end of the episode."""
        await fairness.turn(sum(row.used for row in self._state.rows))
        reward, scores = await self._rewards(instance)
        await self._record(
            End(outcome, instance.model_error, self.times.unsettled_s, reward, scores)
        )

    async def _rewards(self, instance: Instance) -> tuple[float | None, dict[str, Score]]:
        """Return the environment's final reward, and the scores of the reward functions that run in
        its worker."""
        self._begin_call("get_reward")
        found = await self._call(instance.finish(self._prompt, self.response(), self._outages))
        self._call_succeeded(instance)
        return found

    async def _end(self, outcome: Outcome, error: str = "") -> None:
        await self._record(End(outcome, error, self.times.unsettled_s))

    def _prepare_reply(self) -> None:
        """Set the attributes from which `Replies` builds the request for the next reply."""
        state = self._state
        assert state.start is not None
        self.prompt_ids = state.start.prompt_ids
        self.replies = len(state.turns)
        self.row_label = state.row.label
        self.stop = state.ask.stop
        self.request_suffix = f".{state.start.id}.{self.replies}"
        limit = self._config.environment.max_reply_tokens
        self.max_reply_tokens = min(state.room, limit or state.room)

    def _set_result(self, end: End) -> None:
        """Set the attributes that describe a finished episode: its rows, transcript and rewards."""
        state = self._state
        timeout_reward = self._config.environment.timeout_reward
        (self.prompt_ids, self.sample), *self.later_rows = state.trained_rows()
        self.has_tools = bool(state.start and state.start.tools)
        self.transcript = state.transcript()
        self.collected = state.reward
        reward = state.reward
        if end.outcome != "done":
            reward = reward or 0.0
        self.scores = end.scores | {ENVIRONMENT: Score.of(reward)}
        self.cut_short = end.outcome in LIMITS and end.reward is None and (reward or 0.0) <= 0
        uses_timeout_reward = timeout_reward is not None or not self._environment.rewards
        if end.outcome == "timeout" and uses_timeout_reward:
            self.fixed_reward = timeout_reward
        elif end.outcome in ("failed", "abandoned"):
            # The model is not at fault, so NaN leaves the episode unscored.
            self.fixed_reward = math.nan
        elif end.error or end.outcome == "error":
            self.fixed_reward = 0.0
            self.blamed = True
        self.over = True

    async def _call(self, call: Awaitable[T]) -> T:
        """Await a call of the environment.

        Count it as running meanwhile, which the rollout role takes as progress, and record its
        duration.
        """
        started_s = clock.real()
        self._environment.episode_calls += 1
        try:
            return await call
        finally:
            self._environment.episode_calls -= 1
            self.times.called(started_s)

    def _release(self) -> None:
        if self._instance is not None:
            self._instance.release()
            self._instance = None


def _operation(reply: Message) -> str:
    """Return the name under which the outage tracker groups the step for `reply`.

    The name lists the tools that the reply calls. Only steps that call the same tools show whether
    each other's services work.
    """
    calls = [call for call in reply.get("tool_calls") or () if not call.get("error")]
    return " ".join([STEP, *sorted({call["function"]["name"] for call in calls})])
