"""Keeps the prompt groups that are in progress, and runs one task for each running group.

A group begins when its prompt is drawn from the data source. It ends when it is dropped, or when it
is accepted: stored in the journal with its rewards, and handed to the `BatchBuilder`. schedule.py
decides when groups start, and group_rollout.py generates and scores each one.
"""

from __future__ import annotations

import asyncio
import logging
from bisect import bisect
from collections import Counter, deque
from collections.abc import Iterable
from dataclasses import replace
from itertools import accumulate
from typing import TYPE_CHECKING, Any, cast

import msgspec
import numpy as np

from torchtitan_rl_ft.base.concurrency.repeats import Once
from torchtitan_rl_ft.base.events import types as ev
from torchtitan_rl_ft.base.events.episodes import EpisodeSums
from torchtitan_rl_ft.base.liveness import clock, pulse
from torchtitan_rl_ft.config.derived.groups import teacher_group
from torchtitan_rl_ft.config.errors import ConfigError
from torchtitan_rl_ft.journal.drop_kinds import CRASHED, FILTER, GENERATION, TOO_LONG
from torchtitan_rl_ft.journal.engine_records import ORIGIN
from torchtitan_rl_ft.journal.errors import JournalError
from torchtitan_rl_ft.journal.records import TEACHER_LOGPROBS
from torchtitan_rl_ft.journal.store import FinishedGroup, NewGroup, PromptGroup
from torchtitan_rl_ft.models.images.packs import ImageLost
from torchtitan_rl_ft.models.platform.heap import trim_heap
from torchtitan_rl_ft.rollout.batch_builder import BatchBuilder, group_name
from torchtitan_rl_ft.rollout.context import RolloutContext
from torchtitan_rl_ft.rollout.episode import GroupDropped
from torchtitan_rl_ft.rollout.group_records import NO_RECORDS, GroupRecords
from torchtitan_rl_ft.rollout.group_rollout import GroupFiltered, GroupRollout, ScoredGroup
from torchtitan_rl_ft.rollout.job_environment import JobEnvironment
from torchtitan_rl_ft.rollout.partials import PartialGroup, PartialWriter
from torchtitan_rl_ft.rollout.prompt_limits import TOO_LONG_REMEDY, require_text
from torchtitan_rl_ft.rollout.response_keeper import ResponseKeeper
from torchtitan_rl_ft.rollout.schedule import Groups, Plan
from torchtitan_rl_ft.rollout.sealing import AcceptedGroup, group_arrays
from torchtitan_rl_ft.rollout.set_metrics import dropped_metrics
from torchtitan_rl_ft.rollout.starvation import RolloutStalled
from torchtitan_rl_ft.rollout.teacher import Teacher
from torchtitan_rl_ft.rollout.transcript import sums_of
from torchtitan_rl_ft.rollout.transcript_log import TranscriptLog
from torchtitan_rl_ft.rollout.wrong_engines.origins import origin_of
from torchtitan_rl_ft.task.plugins.loading import describe_error
from torchtitan_rl_ft.task.plugins.protocols import DataSource, Prompt, describe_prompt
from torchtitan_rl_ft.task.rewards.weighted import rescored_specs

if TYPE_CHECKING:
    from torchtitan_rl_ft.task.data.prompt_source import DatasetSource

logger = logging.getLogger(__name__)

FATAL_ERRORS = (ConfigError, ImageLost, JournalError, RolloutStalled, OSError)
"""The errors that end the role instead of one prompt group, because no single group causes them. An
OSError here means that events cannot be written."""

COMMIT_DELAY_S = 0.1
"""How long a finished group may wait for others, so that they share one journal transaction and its
fsync. A group does not wait if it completes a batch, or if no other group is running."""

COMMIT_TOKENS = 1 << 19
"""The most tokens that are stored in one journal transaction, unless a single group has more. The
limit keeps transactions short, because the ledger cannot answer trainers during one."""

MAX_GROUP_BYTES = 990_000_000
"""The size limit of one group's arrays. SQLite stores at most 1e9 bytes in a row, and the group's
row also holds its prompt and the record of which engines sampled it."""

RECORD_WRITES = 4
"""The most groups whose records are written at a time. Each write has its own fsync."""

TRIM_TOKENS = 1 << 15
"""After storing more tokens than this at once, the role returns free heap memory to the system.
Long samples leave holes in the heap that are too small to reuse for the arrays of their group."""


class GroupPool:
    """Starts, suspends and collects prompt groups, as the schedule decides.

    The constructor restores the data source's position and the unfinished groups from the journal.
    It raises ValueError if the stored position belongs to another data source.

    Args:
        context: The configuration, journal and clients that all parts of the role share.
        source: Supplies the prompts.
        rollout: Generates and scores one group.
        batches: Receives the accepted groups.
        transcripts: Logs the episodes of groups that have an environment.
    """

    def __init__(
        self,
        context: RolloutContext,
        source: DataSource,
        rollout: GroupRollout,
        batches: BatchBuilder,
        transcripts: TranscriptLog,
    ) -> None:
        self._context = context
        self._journal = context.journal
        self._config = context.config
        self._source = source
        self._rollout = rollout
        self._batches = batches
        self._transcripts = transcripts
        self.responses = ResponseKeeper(context, batches.rules.total_steps)
        # Only one group at a time builds its arrays in a thread, or many groups that finish
        # together would occupy the whole thread pool.
        self._joining = asyncio.Lock()
        self._storing = asyncio.Semaphore(RECORD_WRITES)
        teacher = teacher_group(context.config)
        self._teacher = Teacher(context, teacher) if teacher else None
        interval = context.config.recovery.partial_interval_tokens
        self.partials = PartialWriter(self._journal, context.events, interval)
        self._records = GroupRecords(self._journal.record_files, context.record_kinds)
        self._discard_without_records()
        self._load_pending()
        self._tasks: dict[int, tuple[PromptGroup, asyncio.Task[None]]] = {}
        # This holds each scored group that is not yet in the journal, with the data for its event.
        self._finished: list[tuple[AcceptedGroup, dict[str, Any]]] = []
        self._commit_delay = clock.Deadline(0.0)
        self._crashes: Counter[int] = Counter()
        self._source_ended = False
        # The start checks have already warned about overlong prompts in a data file. They cannot
        # measure prompts from a plug-in source, or the text that an environment adds.
        self._lengths_checked = bool(self._config.data.has_rows) and not rollout.environment
        self._warnings = Once()
        # This holds the open episodes of groups with an environment, by group id. They outlive a
        # suspended group's task, so that the group can resume with the same instances.
        self._playing: dict[int, PartialGroup] = {}
        cursor = self._journal.cursor()
        if cursor is not None and hasattr(source, "load_state_dict"):
            source.load_state_dict(cursor)

    def _discard_without_records(self) -> None:
        """Have the accepted groups that lack records generated again, or drop them if their
        episodes must not be repeated."""
        accepted = self._batches.accepted
        for group in [g for g in accepted.values() if not self._records.has_all(g)]:
            del accepted[group.group_id]
            if self.may_repeat:
                self._journal.start_over([group.group_id])
                self._note_discard(group.group_id, NO_RECORDS, len(group.arrays["tokens"]))
            else:
                self._journal.drop(group.group_id, f"{GENERATION} failed: {NO_RECORDS}")

    def _load_pending(self) -> None:
        """Read the unfinished groups from the journal.

        Those that have started count as suspended. Those that an earlier stage of the run has drawn
        are dropped, also if going back to the stage's first step has made them pending again.
        """
        pending, first_epoch = [], self._context.stage.first_epoch
        for group in self._journal.pending():
            if first_epoch and group.prompt["epoch"] < first_epoch:
                self._journal.drop(group.group_id, f"{FILTER}: an earlier stage has drawn it")
            else:
                pending.append(group)
        # This maps each running or suspended group to the training step of the policy with which it
        # started. The schedule computes the group's age from that step.
        self._places = self._journaled_places(pending)
        self._unstarted = deque(g for g in pending if g.group_id not in self._places)
        self._suspended = {g.group_id: g for g in pending if g.group_id in self._places}

    def _environment(self, prompt: Prompt) -> JobEnvironment | None:
        return self._rollout.environment.of(prompt) if self._rollout.environment else None

    def _journaled_places(self, pending: list[PromptGroup]) -> dict[int, int]:
        """Return the groups that an earlier process has started, each with the training step of the
        policy that it started with."""
        journal = self._journal
        plain = {each.group_id for each in pending}
        if self._rollout.environment:
            plain -= {g.group_id for g in pending if self._environment(Prompt.from_json(g.prompt))}
        places = journal.started_groups()
        # Without an environment, a group cannot continue episodes that an earlier job has left.
        for group_id in [g for g in places if g in plain or not self._rollout.environment]:
            journal.forget_turns(group_id)
            del places[group_id]
        for group in (each for each in pending if each.group_id in plain):
            version = journal.first_partial_version(group.group_id)
            if version is None:
                continue
            step = journal.published_step(version)
            if step <= len(journal.plan):
                places[group.group_id] = step
        return places

    @property
    def in_flight(self) -> int:
        """The number of groups that are running, or are scored but not yet in the journal."""
        return len(self._tasks) + len(self._finished)

    @property
    def unstarted(self) -> int:
        return len(self._unstarted)

    @property
    def suspended(self) -> Groups:
        return self._places_of(self._suspended)

    @property
    def running(self) -> Groups:
        return self._places_of(self._tasks)

    @property
    def finished(self) -> Groups:
        return self._batches.policy_steps(group for group, _ in self._finished)

    @property
    def holds_idle_workers(self) -> bool:
        """Whether suspended groups hold environment workers while no group is running."""
        return bool(self._playing) and not self._tasks

    @property
    def out_of_prompts(self) -> bool:
        """Whether to stop drawing prompts, because the data has ended or because dynamic sampling
        has dropped too many groups in a row."""
        return self._source_ended or self._context.starvation.no_signal is not None

    def _places_of(self, group_ids: Iterable[int]) -> Groups:
        """Return the policy step that the schedule assumes for each of these unfinished groups."""
        # A group's policy step is capped at the number of sealed batches, because that number
        # shrinks when a batch is dropped.
        planned = len(self._journal.plan)
        # A job that does not train has one fixed policy, so its groups never become old.
        if not self._context.trains:
            return dict.fromkeys(group_ids, planned)
        return {group_id: min(self._places[group_id], planned) for group_id in group_ids}

    def apply(self, plan: Plan, policy_step: int) -> None:
        """Suspend, discard, accept, resume, draw and start groups, as `plan` says.

        `policy_step` is the training step of the served policy. A group that starts now is recorded
        with that step, from which the schedule computes its age.
        """
        # A suspended group keeps its tokens and its environment instances. Only its task ends.
        for group_id in plan.suspend:
            group, task = self._tasks.pop(group_id)
            self._suspended[group_id] = group
            task.cancel()
        for group_id, step in sorted(plan.start_over.items(), reverse=True):
            self._start_over(group_id, self._batches.why_no_place(step))
        for group_id, step in sorted(plan.reissue.items()):
            self._reissue(group_id, self._batches.why_no_place(step))
        if self._finished and self._commit_is_due():
            self._accept_finished()
        for group_id in plan.resume:
            self._start(self._suspended.pop(group_id), self._places.pop(group_id))
        if plan.draw:
            self._draw_prompts(plan.draw)
        for _ in range(min(plan.start, len(self._unstarted))):
            self._start(self._unstarted.popleft(), policy_step)

    @property
    def may_repeat(self) -> bool:
        """Whether an episode may be played again after its tools have run.

        The recovery `"abandon"` forbids that, because tools can have side effects.
        """
        environment = self._rollout.environment
        return environment is None or all(p.recovery != "abandon" for p in environment.pools)

    async def rejects_nonsense(self, data_set: str) -> bool:
        """Whether the reward of a set of the mixture finds a made-up response wrong."""
        data = cast("DatasetSource", self._source)
        return await self._rollout.rejects_nonsense(
            next(data.rendered(data.sets[data_set].indices))
        )

    async def halt(self) -> None:
        """Cancel all running groups, close their episodes, and forget the groups that are scored
        but not yet stored.

        The engine guard calls this when an engine has given wrong results. It must call
        `discard_after` next, which reloads the groups from the journal.
        """
        tasks = [task for _, task in self._tasks.values()]
        self._tasks.clear()
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        for group_id in list(self._playing):
            self._close_episodes(group_id)
        self._finished.clear()
        await self.partials.flush()

    def discard_after(self, step: int, reason: str) -> None:
        """Discard all samples that are not in the batches up to `step`.

        Their groups are generated again from the start. If episodes must not be repeated (see
        `may_repeat`), the groups are dropped instead. The journal records `reason`.
        """
        journal = self._journal
        if self.may_repeat:
            journal.discard_after(step, reason=reason, member="rollout")
        else:
            reason = f"{GENERATION} failed: {reason}"
            # Dropping a batch moves each later batch up by one step, so this drops all of them.
            while batch := journal.plan.get(step + 1):
                journal.drop_batch(batch.batch_id, reason)
            for group_id in [*self._batches.accepted, *journal.started_groups()]:
                journal.drop(group_id, reason)
        self._batches.accepted.clear()
        self._load_pending()

    def _start(self, group: PromptGroup, policy_step: int) -> None:
        """Start the task that rolls out `group`, or drop the group if its prompt is too long."""
        group_id = group.group_id
        prompt = Prompt.from_json(group.prompt)
        # Compute the sizes of the prompt's images again, because the job that drew the prompt may
        # have had another data.max_image_pixels.
        prompt = replace(prompt, seen_sizes=self._context.codec.seen_sizes(prompt.text))
        max_tokens = self._config.of_set(prompt.data_set).rollout.max_prompt_tokens
        length = len(self._rollout.encode(prompt))
        if length > max_tokens:
            reason = f"{TOO_LONG}: {length} tokens, at most {max_tokens}"
            self._require_droppable(prompt, reason)
            return self._drop(group_id, reason)
        task = self._context.background.start(self._roll_out(group_id, prompt))
        self._tasks[group_id] = (group, task)
        self._places[group_id] = policy_step

    def _require_droppable(self, prompt: Prompt, reason: str) -> None:
        """Raise ConfigError if the prompt is too long, and the job may not drop it. Its group then
        stays in the journal for a resume."""
        if reason.startswith(TOO_LONG) and not self._config.rollout.drop_long_prompts:
            raise ConfigError(f"{describe_prompt(prompt)}: {reason}; {TOO_LONG_REMEDY}")

    def _drop(
        self,
        group_id: int,
        reason: str,
        episodes: EpisodeSums | None = None,
        meta: dict[str, Any] | None = None,
    ) -> None:
        """Drop a group for good.

        Warn once about overlong prompts, unless the start checks have already measured the prompts.
        """
        self._context.drop_group(group_id, reason, episodes, meta)
        if reason.startswith(TOO_LONG) and not self._lengths_checked and self._warnings.first():
            cause = f"{reason}; raise rollout.max_prompt_tokens to train on such prompts"
            ev.emit(self._context.events, ev.Warn, cause=cause)

    def _start_over(self, group_id: int, reason: str) -> None:
        """Discard what a suspended group has generated, and put the group first in the queue."""
        self._close_episodes(group_id)
        tokens = self._journal.partial_tokens(group_id)
        self._journal.forget_turns(group_id)
        del self._places[group_id]
        self._unstarted.appendleft(self._suspended.pop(group_id))
        self._note_discard(group_id, reason, tokens)

    def _note_discard(self, group_id: int, reason: str, tokens: int) -> None:
        events = self._context.events
        name = group_name(group_id)
        ev.emit(events, ev.Partial, phase="discard", cause=reason, subject=name, tokens=tokens)

    def _reissue(self, group_id: int, reason: str) -> None:
        """Drop a finished or accepted group, and queue its prompt again as a new group."""
        if self._batches.accepted.pop(group_id, None) is None:
            self._finished = [each for each in self._finished if each[0].group_id != group_id]
        group = self._journal.reissue(group_id, reason)
        ev.emit(self._context.events, ev.Issue, groups=1, first=group.group_id, last=group.group_id)
        self._unstarted.append(group)

    def collect_finished(self) -> None:
        """Remove the group tasks that have ended, and handle their errors.

        The loop calls this in every iteration. One of FATAL_ERRORS is raised again and ends the
        role. After any other error, only that group is retried or dropped.
        """
        ended = [group_id for group_id, (_, task) in self._tasks.items() if task.done()]
        for group_id in ended:
            group, task = self._tasks.pop(group_id)
            self._close_episodes(group_id)
            error = task.exception()
            if isinstance(error, FATAL_ERRORS):
                raise error
            if error is not None:
                self._retry_or_drop(group, error)
            if group_id not in self._suspended:
                del self._places[group_id]
                del self._crashes[group_id]
        # Running calls of the user's code, and the wait after a failed one, have their own time
        # limits, so they count as progress. Neither the trainers' wait for a batch nor this role's
        # wait for samples then times out.
        if self._rollout.is_calling:
            self._context.ledger.note_progress()
            self._context.starvation.working()

    def _close_episodes(self, group_id: int) -> None:
        partial = self._playing.pop(group_id, None)
        if partial:
            partial.close()

    def _commit_is_due(self) -> bool:
        """Return whether to store the finished groups now, instead of waiting for more of them."""
        batches = self._batches
        fills_batch = len(batches.accepted) + len(self._finished) >= batches.rules.groups_per_step
        return fills_batch or not self._tasks or self._commit_delay.expired()

    def _accept_finished(self) -> None:
        """Store finished groups in the journal in one transaction, and hand them to the batch
        builder.

        Groups beyond COMMIT_TOKENS stay for the next call.
        """
        tokens = list(accumulate(len(group.arrays["tokens"]) for group, _ in self._finished))
        count = max(1, bisect(tokens, COMMIT_TOKENS))
        finished = self._finished[:count]
        self._finished = self._finished[count:]
        now_s = clock.real()
        records = []
        for group, event_data in finished:
            took_s = now_s - (group.started_s or now_s)
            record = FinishedGroup(
                group.group_id,
                group.arrays,
                meta={"reward_log": group.reward_log, "episodes": group.episodes, **group.meta},
                min_version=group.min_version,
                max_version=group.max_version,
                event_data={"took_s": round(took_s, 3), **event_data},
            )
            records.append(record)
        self._journal.accept_all(records)
        self._batches.accepted.update((group.group_id, group) for group, _ in finished)
        self._context.starvation.accepted()
        if tokens[count - 1] > TRIM_TOKENS:
            trim_heap()

    def _draw_prompts(self, count: int) -> None:
        """Draw up to `count` prompts from the data source, and queue a group for each.

        The prompts and the source's new position are stored in one transaction, so a restart
        neither skips nor repeats a prompt.
        """
        try:
            # A data source may block while it queries a service. Declare that as a wait, so that it
            # is not taken for a hang.
            with pulse.waiting():
                prompts = list(self._source.next(count))
        except ConfigError:  # a bad row, which a restart would only meet again
            raise
        except Exception as e:
            # The data source is the user's code, which may raise any exception.
            logger.exception("the data source failed")
            raise RolloutStalled(f"the data source failed: {describe_error(e)}") from e
        if not self._config.data.has_rows:
            require_text(prompts, self._context.codec)
        self._source_ended = len(prompts) < count
        self._context.background.wake()
        groups = [NewGroup(p.to_json(), f"{p.epoch}:{p.index}") for p in prompts]
        state_dict = getattr(self._source, "state_dict", None)
        if groups:
            ids = self._journal.issue(groups, state_dict() if state_dict else None)
            ev.emit(self._context.events, ev.Issue, groups=len(ids), first=ids[0], last=ids[-1])
            for group_id, group in zip(ids, groups, strict=True):
                self._unstarted.append(PromptGroup(group_id, group.key, group.prompt))

    async def _roll_out(self, group_id: int, prompt: Prompt) -> None:
        """Generate and score one group, continuing from what the journal has of it.

        This is the group's background task. It ends by queueing the scored group to be stored in
        the journal, or by dropping the group.
        """
        started_s = clock.real()
        partial = self._playing.get(group_id)
        if partial is None:
            step = self._places[group_id] if self._environment(prompt) else None
            samples = self._config.rl.samples_per_prompt
            partial = await self.partials.restore(group_id, samples, step)
            if not self._records.can_continue(partial.turns):
                if not self.may_repeat:
                    return self._drop(group_id, f"{GENERATION} failed: {NO_RECORDS}")
                self._journal.forget_turns(group_id)
                self._note_discard(group_id, NO_RECORDS, partial.tokens)
                partial = await self.partials.restore(group_id, samples, step)
            if self._environment(prompt):
                self._playing[group_id] = partial
        try:
            scored = await self._rollout.run(
                group_name(group_id), prompt, partial, self._batches.why_too_old
            )
            arrays = await self._arrays(group_id, scored)
        except GroupDropped as e:
            self._require_droppable(prompt, str(e))
            if self._config.data.sets:
                was = (
                    (e.group.rewards, e.group.of_set) if isinstance(e, GroupFiltered) else ((), {})
                )
                counted = dropped_metrics(prompt.data_set, *was, self._config.rl.judges)
                self._context.metrics.of_sets.update(counted)
            if isinstance(e, GroupFiltered):
                self.responses.add_dropped(group_id, prompt, e.group, str(e))
            sums = sums_of(x.transcript for x in partial.episodes if x.transcript)
            await self._transcripts.add(group_id, prompt, partial.episodes, str(e))
            origin = self._origin(group_id, partial, trained=False)
            return self._drop(group_id, str(e), sums, origin)
        stored: dict[str, Any] = {}
        if self._context.record_kinds:
            async with self._storing:
                parts = scored.prompts, scored.samples
                places, stored = await asyncio.to_thread(self._records.store, group_id, *parts)
            arrays |= places
        await self._transcripts.add(group_id, prompt, partial.episodes)
        group = AcceptedGroup(
            group_id,
            arrays,
            min_version=min(sample.min_version for sample in scored.samples if sample.min_version),
            max_version=max(sample.max_version for sample in scored.samples),
            reward_log=scored.reward_log,
            started_s=started_s,
            episodes=sums_of(scored.transcripts),
            meta=scored.outcomes()
            | stored
            | self._origin(group_id, partial, trained=True)
            | self._for_rescoring(group_id, prompt, scored),
        )
        if not self._finished:
            self._commit_delay = clock.Deadline(COMMIT_DELAY_S)
            asyncio.get_running_loop().call_later(COMMIT_DELAY_S, self._context.background.wake)
        data = {"trace": scored.trace, "episodes": group.episodes}
        self._finished.append((group, {key: value for key, value in data.items() if value}))

    async def _arrays(self, group_id: int, scored: ScoredGroup) -> dict[str, np.ndarray]:
        """Build the arrays that the journal stores for a scored group, with the teacher's log-probs
        if the job has a teacher.

        Raises:
            GroupDropped: The teacher could not score the group.
            RolloutStalled: The arrays are too large for the journal.
        """
        parts = scored.prompts, scored.samples, scored.rewards, scored.episode_of
        if len(scored.samples) == len(scored.rewards):
            arrays = group_arrays(*parts)
        else:
            # An episode with several token sequences can repeat a long history in each, which is
            # too much to copy on the event loop.
            async with self._joining:
                arrays = await asyncio.to_thread(group_arrays, *parts)
        if self._teacher is not None:
            arrays[TEACHER_LOGPROBS] = await self._teacher.logprobs(group_name(group_id), arrays)
        if sum(array.nbytes for array in arrays.values()) > MAX_GROUP_BYTES:
            raise RolloutStalled(
                f"prompt group {group_id} has {len(arrays['tokens'])} tokens in "
                f"{len(scored.samples)} sequences, and the journal holds at most 1 GB for a group: "
                "lower rl.samples_per_prompt or environment.max_turns"
            )
        return arrays

    def _origin(self, group_id: int, partial: PartialGroup, *, trained: bool) -> dict[str, Any]:
        """Return the metadata that records which engine sampled each token of the group.

        `trained` is False for a dropped group, which no trainer will see.
        """
        origin = origin_of(group_id, partial.episodes, self._config, trained=trained)
        return {ORIGIN: msgspec.to_builtins(origin)} if origin else {}

    def _for_rescoring(self, group_id: int, prompt: Prompt, scored: ScoredGroup) -> dict[str, Any]:
        """Return the episodes as rewards have seen them, for one group of a step and for a few that
        may reach the run's last batch. job/rescoring.py scores them again, and cannot derive them
        from their tokens.
        """
        rl, environment = self._config.rl, self._environment(prompt)
        is_late = len(self._journal.plan) + 1 + rl.max_policy_age >= self._batches.rules.total_steps
        if not environment or group_id % max(1, rl.groups_per_step // (4 if is_late else 1)):
            return {}
        if not rescored_specs(self._config, environment.rewards):
            return {}
        responses = [vars(r) | {"token_ids": list(r.token_ids)} for r in scored.responses]
        return {"responses": responses, "hosted_rewards": environment.rewards}

    def _retry_or_drop(self, group: PromptGroup, error: BaseException) -> None:
        """Suspend a group whose task has crashed, so that the schedule resumes it from the journal.

        Drop the group instead once it has crashed `rl.max_prompt_failures` times.
        """
        group_id = group.group_id
        self._crashes[group_id] += 1
        self._context.metrics.failures += 1
        cause = f"{CRASHED} {self._crashes[group_id]} times, the last one: {describe_error(error)}"
        if self._crashes[group_id] >= self._config.rl.max_prompt_failures:
            return self._context.drop_group(group_id, cause)
        ev.emit(self._context.events, ev.Warn, cause=f"group {group_id} {cause}", group=group_id)
        self._suspended[group_id] = group
