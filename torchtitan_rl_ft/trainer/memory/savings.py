"""Makes a rank's passes smaller after one has run out of memory, and larger when it is back.

    a larger size was being tried   go back to the size before
    this size has fitted before     wait, and try it again: briefly, or for longer with one sample
    the pass had several samples    halve the micro-batch
    it had one                      checkpoint every layer and take small chunks, in a new process
    that was on                     nothing is left, except that the next job may offload

A group of one rank repeats its passes. In a larger one the others wait in a collective, so it
restarts, and its successor does the waiting. history.py says when a change is undone.

No change alters the gradient, beyond the order of its sums. So groups need not agree on them: each
keeps its own, and a new one takes over those of all others. A reproducible job needs that order
too, so it only waits.
"""

from __future__ import annotations

import contextlib
import dataclasses
import gc
import logging
import os
import time
from collections.abc import Callable
from dataclasses import replace
from typing import Any

import torch

from torchtitan_rl_ft.base.liveness import clock, pulse
from torchtitan_rl_ft.base.run_folder import is_supervised
from torchtitan_rl_ft.base.session_folder import Owner
from torchtitan_rl_ft.config.planning.layout.choices import BEFORE_SPEED, OFFLOAD, is_planned
from torchtitan_rl_ft.config.planning.memory_changes import MemoryChanges, must_offload
from torchtitan_rl_ft.config.planning.trainer_options import (
    COMPILE,
    GPU_CHUNK_TOKENS,
    LOSS_CHUNK,
    SKIP_LAYERS,
)
from torchtitan_rl_ft.config.reproducible import is_reproducible
from torchtitan_rl_ft.config.resolve import Resolved
from torchtitan_rl_ft.trainer.errors import PassTooLarge
from torchtitan_rl_ft.trainer.group_link import GroupLink
from torchtitan_rl_ft.trainer.losses.batching import MicroBatcher
from torchtitan_rl_ft.trainer.losses.micro_batch import MicroBatch
from torchtitan_rl_ft.trainer.memory import advice, alarm
from torchtitan_rl_ft.trainer.memory.history import (
    LONGEST_WAIT_S,
    MAX_RETURNS,
    PATIENCE_S,
    History,
    Savings,
    by_group,
    inherited,
    newest,
)
from torchtitan_rl_ft.trainer.memory.recomputation import PartialAC
from torchtitan_rl_ft.trainer.process import heartbeat, preemption
from torchtitan_rl_ft.trainer.titan import FullAC

logger = logging.getLogger(__name__)


KEYS = (
    "activation_checkpoint.mode",
    "activation_checkpoint.memory_budget",
    "fault_tolerance.ranks_per_group",
    "rollout.placement",
    "training.enable_cpu_offload",
    "training.local_batch_size",
    "training.mixed_precision_param",
    "training.seq_len",
)
"""A run forgets its savings when one of these changes, or one of `LEAST`, or its
parallelism, or its devices."""

LEAST = BEFORE_SPEED | {COMPILE: False}

POLL_S = 0.25
STANDBY = "standby"

_ONLY_WAITS = (
    "with debug.deterministic, the job does not make its passes smaller, because that would change "
    "its result; lower training.local_batch_size, or turn that key off"
)


class MemorySaver:
    def __init__(self, job: Resolved, abandon_pass: Callable[[], None]) -> None:
        """`abandon_pass` drops all that an unfinished pass has left in the model and the loss."""
        self._job, self._abandon_pass = job, abandon_pass
        spent = [(key, job.get(key)) for key, least in LEAST.items() if job.get(key) != least]
        conditions = _device(), job.values["parallelism"], [*map(job.get, KEYS), *spent]
        self._changes = MemoryChanges(job.run_folder, History, conditions, "trainers")
        self._may_restart = is_supervised() and job.get("recovery.role_max_restarts") > 0
        self._patience_s = min(PATIENCE_S, job.get("recovery.below_minimum_timeout_s"))
        self._only_waits = is_reproducible(job)
        self.chunk_tokens: int = job.get(LOSS_CHUNK)
        self._checkpoints = False  # every layer is checkpointed, and the loss's chunks are small
        self._step = self._commits = 0
        self._longest = 0  # of the micro-batches that have passed
        self._fitted = 0  # the same, until the last commit
        self._committed_s = clock.now()
        self._passes_began_s: float | None = None  # since the last commit
        self.history = self._recall()

    def applied_to(self, config: Any) -> Any:
        """The trainer's config from which to build the model."""
        policy, skipped = config.activation_checkpoint, self._job.get(SKIP_LAYERS)
        if self.history.full_checkpointing and not (self.history.may_try and self._may_restart):
            policy, self.chunk_tokens = FullAC.Config(), min(self.chunk_tokens, GPU_CHUNK_TOKENS)
        elif skipped:
            policy = PartialAC.Config(**dataclasses.asdict(policy), skip_layers=skipped)
        is_full = isinstance(policy, FullAC.Config) and not isinstance(policy, PartialAC.Config)
        self._checkpoints = is_full and self.chunk_tokens <= GPU_CHUNK_TOKENS
        return dataclasses.replace(config, activation_checkpoint=policy)

    def catch_up(self, batcher: MicroBatcher, link: GroupLink) -> None:
        """Take over the group's savings, and finish its wait. Collective. Raises PassTooLarge if
        the model was built before the run turned on checkpointing, as that of a standby may be."""
        if self.history.group != advice.group_name() and self.history.serial:  # a promotion
            self._store(History(group=self.history.group, serial=self.history.serial))
        records, built = zip(*link.gather((self._recall(), self._checkpoints)), strict=True)
        history = self.history = newest(records)
        why = "because they ran out of memory earlier in this run"
        if history.full_checkpointing and history.may_try and self._may_restart and not any(built):
            history = history.trying(Savings(history.micro_batch_tokens))
            self.history = link.ask(lambda: self._store(history))
            if link.is_leader:
                advice.warn(self._job, "full activation checkpointing is turned off again")
        if (history.full_checkpointing or any(built)) and not all(built):
            self._store(history)  # this rank's device may be of another kind
            link.gather(None)
            raise PassTooLarge(f"trainers use {history.savings}, {why}", adapted=True)
        batcher.limit = history.micro_batch_tokens
        if history.savings != Savings() and link.is_leader:
            cause = f"trainers use {history.savings}, {why}; {self._how_it_ends()}"
            advice.warn(self._job, cause, shared=True)
        shortage = history.shortage
        if shortage is not None:
            with contextlib.suppress(preemption.Preempted):  # the loop will notice it
                _wait(link.broadcast(min(shortage.next_try_s - time.time(), LONGEST_WAIT_S)))
        self._committed_s, self._passes_began_s = clock.now(), None

    def run[T](self, micro_batch: MicroBatch, batcher: MicroBatcher, compute: Callable[[], T]) -> T:
        """Run a pass over `micro_batch`. Raises PassTooLarge, after dropping all gradients, and
        Preempted during a wait."""
        tokens = micro_batch.n_tokens or micro_batch.input_BS.shape[1]
        if self._passes_began_s is None:
            self._passes_began_s = clock.now()
        try:
            result = compute()
        except (RuntimeError, MemoryError) as e:
            if not advice.lacks_memory(e):
                raise
            logger.exception("a micro-batch of %d tokens does not fit", tokens)
            what = advice.ran_out(e)
        else:
            self._longest = max(self._longest, tokens)
            return result
        # Outside the handler, whose traceback holds the activations.
        self._abandon_pass()
        gc.collect()
        error = self._adapt(what, micro_batch, tokens, batcher)
        batcher.limit = self.history.micro_batch_tokens
        if alarm.sound():
            advice.warn(self._job, str(error))
        if error.can_repeat and (shortage := self.history.shortage) is not None:
            _wait(min(shortage.next_try_s - time.time(), LONGEST_WAIT_S))
        raise error

    def outside_pass(self, error: Exception) -> PassTooLarge | None:
        """If `error` is a lack of memory that may pass, as in an update, return the error with
        which to end instead. A restart for that is not charged to the budget."""
        is_ours = isinstance(error, PassTooLarge)
        if is_ours or not (advice.lacks_memory(error) and self._may_restart):
            return None
        earlier, history = self.history, self._failed(restarts=True)
        wait_s = history.next_wait_s(self._patience_s, restarts=True)
        if earlier.before is not None:
            change = self._going_back()
        elif wait_s and history.fitted_tokens and (earlier.shortage or not earlier.recent):
            history, change = history.waiting(wait_s), _waiting(wait_s)
        else:
            change = ""
        with contextlib.suppress(OSError):  # it must not keep the group from saving
            self._store(history)
            if change:
                advice.warn(self._job, cause := f"{advice.ran_out(error)} outside a pass: {change}")
                return PassTooLarge(cause, adapted=True)
        return None

    def committed(self, step: int, batcher: MicroBatcher, link: GroupLink) -> None:
        """Count a step, and double the micro-batch if that is due. Collective."""
        passed_s, self._committed_s = clock.now() - self._committed_s, clock.now()
        self._step, self._commits, self._passes_began_s = step, self._commits + 1, None
        self._fitted = self._longest
        # A quiet group only notes what fits, and ever more rarely.
        if not self.history.quiet or self._commits.bit_count() == 1:
            self.history = link.ask(lambda: self._count(passed_s, batcher))
        if self.history.before is not None:  # a try
            batcher.limit = self.history.micro_batch_tokens

    def _count(self, passed_s: float, batcher: MicroBatcher) -> History:
        history = self.history
        history = replace(history, fitted_tokens=max(history.fitted_tokens, self._fitted))
        with contextlib.suppress(OSError):  # a step has been committed, which must be reported
            if not history.quiet:
                others = self._others() if history.shortage else []
                groups = 1 + sum(not other.quiet for other in others)
                history = history.committed(self._step, time.time(), passed_s, groups)
            grows = bool(history.micro_batch_tokens and history.may_try and self._may_retry)
            if grows:
                tokens = 2 * history.micro_batch_tokens
                tokens *= tokens < batcher.full_samples * batcher.seq_len
                history = history.trying(Savings(tokens, history.full_checkpointing))
            if history != self.history:
                history = self._store(history)
            if grows:
                advice.warn(self._job, _growing(history))
        return history

    def _adapt(
        self, what: str, micro_batch: MicroBatch, tokens: int, batcher: MicroBatcher
    ) -> PassTooLarge:
        earlier, alone, half = self.history, alarm.is_alone(), batcher.half_of(micro_batch)
        what += f" with {len(micro_batch.samples)} samples" if half else " with one sample"
        what += f" of {tokens} tokens" + " in all" * bool(half)
        history = self._failed(restarts=not alone)
        half = 0 if self._only_waits else half
        fitted = history.has_fitted(tokens)
        is_last = self._only_waits or (not half and self._checkpoints)
        # Waiting again and again would cost more than a change, unless that needs a restart.
        too_often = history.returns > 0 if half else history.returns >= MAX_RETURNS and not alone
        returns = too_often and not earlier.shortage
        waits = self._may_retry and ((fitted and not returns) or (is_last and (fitted or alone)))
        patience_s = self._patience_s if fitted and not half else 0.0
        if earlier.before is not None:
            change = self._going_back()
        elif waits and (wait_s := history.next_wait_s(patience_s, restarts=not alone)):
            history, change = history.waiting(wait_s), _waiting(wait_s)
        elif half:
            history = history.using(Savings.of_all([history, Savings(half)]))
            change = (
                f"halving the micro-batch to at most {history.micro_batch_tokens} tokens, below "
                "training.local_batch_size"
            )
        elif not is_last:
            history = replace(history, full_checkpointing=True)
            change = "turning on full activation checkpointing (activation_checkpoint.mode)"
        elif self._only_waits:
            self._store(history)
            return PassTooLarge(f"{what}: {_ONLY_WAITS}")
        else:
            self._store(history)
            remedy = advice.remedy(self._job, adapted=True)
            if self._job.sections.rollout.is_resident and is_planned(self._job, OFFLOAD):
                must_offload(self._job.run_folder).write(history.group, True)
                remedy = f"run the job again, and it will set {OFFLOAD} = true"
            remedy += "; or lower data.max_image_pixels in a new run" * bool(micro_batch.images)
            return PassTooLarge(f"{what} and full activation checkpointing: {remedy}")
        rebuilds = history.full_checkpointing and not self._checkpoints
        if rebuilds:
            history = history.failed(self._step + 1, time.time(), 0.0, restarts=True)
        self._store(history)
        return PassTooLarge(f"{what}: {change}", adapted=True, can_repeat=alone and not rebuilds)

    def _failed(self, *, restarts: bool) -> History:
        """A group that has just joined learns from the others what has fitted."""
        history, began_s = self.history, self._passes_began_s
        lost_s = 0.0 if began_s is None else clock.now() - began_s
        with contextlib.suppress(OSError):
            known = [other.fitted_tokens for other in (history, *self._others())]
            history = replace(history, fitted_tokens=max(self._fitted, *known))
        return history.failed(self._step + 1, time.time(), lost_s, restarts=restarts)

    @property
    def _may_retry(self) -> bool:
        """Whether the job goes on after another failed pass."""
        return alarm.is_alone() or self._may_restart

    def _going_back(self) -> str:
        return f"going back to {self.history.before}, and waiting longer before the next try"

    def _how_it_ends(self) -> str:
        if not (self._may_restart if self.history.full_checkpointing else self._may_retry):
            return f"remove {self._changes.folder.parent} to undo it"
        later = ", checkpointing only when a group starts" * self.history.full_checkpointing
        return f"they undo it after clean steps{later}"

    def _recall(self) -> History:
        """A standby may replace any group, so it takes over the savings of all."""
        group, groups = advice.group_name(), _current(self._changes.read())
        own = groups.get(group)
        history = inherited(group, (h for n, h in groups.items() if not n.startswith(STANDBY)))
        if own is not None and group.startswith(STANDBY):
            return own.using(Savings.of_all([own, history]))
        return own or history

    def _others(self) -> list[History]:
        return [h for h in _current(self._changes.read()).values() if h.group != self.history.group]

    def _store(self, history: History) -> History:
        self.history = replace(history, serial=history.serial + 1, job=_job_id())
        self._changes.write(f"{history.group}.{os.environ.get('RANK', '0')}", self.history)
        return self.history


def _current(records: list[History]) -> dict[str, History]:
    """The history of each group, without the shortages of earlier jobs. A group that was started
    by hand never restarts for a wait, so each of its starts counts as a job."""
    return {
        group: history if is_supervised() and history.job == _job_id() else history.interrupted()
        for group, history in by_group(records).items()
    }


def _job_id() -> str:
    owner = Owner.from_environment()
    return owner.attempt if owner else ""


def _waiting(seconds: float) -> str:
    return f"another process may hold it, so trying again in {seconds:.0f} s"


def _growing(history: History) -> str:
    tokens = history.micro_batch_tokens
    if tokens:
        return f"memory may be back: doubling the micro-batch to at most {tokens} tokens"
    stays = "; full activation checkpointing stays until this group's next start"
    return "micro-batches have their configured size again" + stays * history.full_checkpointing


def _wait(seconds: float) -> None:
    """The hang detector sees progress, and other groups wait for a group that is at work. Raises
    Preempted."""
    end_s = clock.real() + seconds
    with pulse.waiting():
        while (left_s := end_s - clock.real()) > 0:
            preemption.raise_if_noticed()
            heartbeat.report_progress()
            time.sleep(min(left_s, POLL_S))


def _device() -> str:
    if not torch.cuda.is_available():
        return "cpu"
    gpu = torch.cuda.get_device_properties(int(os.environ.get("LOCAL_RANK", "0")))
    return f"{gpu.name} with {round(gpu.total_memory / 2**30)} GiB"
