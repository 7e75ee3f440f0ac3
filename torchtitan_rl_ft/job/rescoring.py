"""Finds a change of the reward that no key or code shows, as in a file or a library that it reads.

Some prompt groups of the run's last batch are scored again. A function has changed if a score
differs from the stored one, and if it then gives all responses the same scores in every repeat.
The supervisor checks a complete run, and the rollout role one that its user resumes.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import logging
import math
import tempfile
from collections.abc import AsyncGenerator, Generator, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

import numpy as np

from torchtitan_rl_ft.base.exit_codes import is_transient, like, transient_if
from torchtitan_rl_ft.base.run_folder import is_supervised
from torchtitan_rl_ft.config.derived.converted_model import converted_preview
from torchtitan_rl_ft.config.derived.set_rewards import job_reward_specs, set_rewards
from torchtitan_rl_ft.config.errors import ConfigError
from torchtitan_rl_ft.config.resolve import Resolved
from torchtitan_rl_ft.job.preflight.findings import Warn
from torchtitan_rl_ft.job.preflight.input_checks.opened import Inputs
from torchtitan_rl_ft.job.preflight.input_checks.rewards import WrongReward
from torchtitan_rl_ft.job.preflight.inputs import opened
from torchtitan_rl_ft.job.resuming import (
    ALLOW,
    order_discard,
    saved_step,
    start_over,
    step_to_compare,
)
from torchtitan_rl_ft.journal.errors import JournalError
from torchtitan_rl_ft.journal.reach import Reach
from torchtitan_rl_ft.journal.read_only import read_journal
from torchtitan_rl_ft.journal.records import arrays_in_file
from torchtitan_rl_ft.models.images.marks import marks_in
from torchtitan_rl_ft.models.images.packs import SUFFIX, ImageLost, write_pack
from torchtitan_rl_ft.rollout.judges import Judges
from torchtitan_rl_ft.rollout.judging import load_patiently
from torchtitan_rl_ft.rollout.plugins import epochs_per_step
from torchtitan_rl_ft.rollout.settings import load_codec
from torchtitan_rl_ft.task.chat.codec import Codec
from torchtitan_rl_ft.task.plugins.protocols import PluginContext, Prompt, Response, describe_prompt
from torchtitan_rl_ft.task.plugins.retries import CallsKeepFailing
from torchtitan_rl_ft.task.rewards.questions import answering
from torchtitan_rl_ft.task.rewards.weighted import WeightedRewards, open_rewards, rescored_specs

logger = logging.getLogger(__name__)

RESPONSES = 32
"""Whole groups are taken until they have this many responses, and one of each set of a mixture."""

REPEATS = 64, 32, 10, 6
"""For differences in one, two, three or more groups. A judge that errs rarely may have done so in
training, and be right in a few repeats. That it has done so in several groups is less likely."""

TRIES = 3
"""A function that fails this many calls before its first score cannot be called."""

TOLERANCE = 1e-4
"""Relative. A reward model rounds differently on other hardware."""

_SO = ", so something that it reads has changed"


@dataclass(frozen=True, eq=False)
class _Group:
    """A prompt group of a stored batch, with the scores that it was trained on."""

    prompt: Prompt
    responses: list[Response]
    scores: dict[str, list[float]]
    """By the name of the function."""

    hosted: list[str]
    """The specs of the rewards that need an episode's instance, which is gone."""


class _Place(NamedTuple):
    """Where one score belongs: a response in a group, and the function that gave it."""

    group: _Group
    function: str
    sample: int

    @property
    def stored(self) -> float:
        return self.group.scores[self.function][self.sample]


class Unchecked(ConfigError):
    """The stored responses cannot be scored again now."""


def check_scores(job: Resolved, step: int) -> None:
    """Refuse a run that is complete at `step`, unless the reward still gives its stored scores.
    This calls the user's code. Raises ConfigError, OSError."""
    run = f"the run in {job.run_folder.path} is complete"
    try:
        change = changed_reward(job, step)
    except Unchecked as e:
        problem = f"{run}, but {e}. Repair that, or to get the run's result regardless, set {ALLOW}"
        raise ConfigError(like(e, problem)) from None
    if change:
        raise ConfigError(
            f"{run}, and was trained with another reward: {change}{_SO}. {start_over(job)}. "
            f"To get that run's result, set {ALLOW}"
        )


def predict_resume(job: Resolved, step: int, warn: Warn) -> None:
    """Tell `torchtitan check` what `check_resume` would find in the batch of `step`. Raises
    ConfigError, OSError."""
    try:
        change = changed_reward(job, step)
        if change:
            raise _other_reward(job, change)
    except Unchecked as e:
        warn(f"`torchtitan run` would wait, because {e}")


async def check_resume(inputs: Inputs, warn: Warn) -> None:
    """Keep a job from training on what another reward has taught or scored.

    The rollout role calls this before it opens the journal, because only it can wait for a reward's
    service. Raises ConfigError, OSError.
    """
    job = inputs.resolved
    step = step_to_compare(job)
    if not step:
        return
    saved, is_allowed = saved_step(job), job.get(ALLOW)

    async def compare() -> str:
        try:
            with _checking(), tempfile.TemporaryDirectory() as scratch:
                trial = _Trial.of(job, inputs.context, inputs.codec, step)
                is_due = trial and trial.read_data(inputs, Path(scratch))
                return await trial.change() if trial and is_due else ""
        except Unchecked as e:
            if is_allowed:
                return ""
            raise ConfigError(like(e, f"{e}. To resume regardless, set {ALLOW}")) from e.__cause__

    change = await load_patiently(compare, job, warn)
    if not change:
        return
    if saved and not is_allowed:
        raise _other_reward(job, change)
    order_discard(job, saved)
    warn(f"{change}{_SO}. All samples after step {saved} are generated and scored again")


def _other_reward(job: Resolved, change: str) -> WrongReward:
    return WrongReward(
        f"the run in {job.run_folder.path} was trained with another reward: {change}{_SO}. "
        f"{start_over(job)}. To continue from those weights, set {ALLOW}"
    )


def changed_reward(job: Resolved, step: int) -> str:
    """Score a part of the batch of `step` again, and describe a score that has changed.

    Returns an empty string if none has, or if the batch has nothing to compare. Raises Unchecked,
    OSError.
    """
    if not rescored_specs(job.sections):
        return ""
    with _checking(), tempfile.TemporaryDirectory() as scratch:
        model = converted_preview(job, Path(scratch), required=True)
        codec = load_codec(job, model)
        context = PluginContext(job.sections.rl.seed, codec.tokenizer, model)
        trial = _Trial.of(job, context, codec, step)
        if trial is None:
            return ""
        if job.sections.data.has_rows:
            with opened(job) as inputs:
                if not trial.read_data(inputs, Path(scratch)):
                    return ""
        return asyncio.run(trial.change())


@contextlib.contextmanager
def _checking() -> Generator[None]:
    """Raise Unchecked for what prevents a comparison, from the worker's error if there is one."""
    try:
        yield
    except (CallsKeepFailing, ConfigError, ImageLost, JournalError) as e:
        may_pass = is_transient(e) or (isinstance(e, CallsKeepFailing) and e.may_pass)
        problem = f"the job cannot check whether the reward still gives the run's scores: {e}"
        cause = e.__cause__ if isinstance(e, ConfigError) else e
        raise Unchecked(transient_if(may_pass, problem)) from cause


def _stored_groups(job: Resolved, step: int, codec: Codec) -> Iterator[_Group]:
    """Read the groups of a step's batch back from the journal.

    A function that has left a response unscored may have seen only a part of the group, so its
    scores are left out.
    """
    with read_journal(job.run_folder.journal, thorough=False, stopped=not is_supervised()) as rows:
        reach = Reach(rows)
        paths = reach.batch_files(step, step)
        if not paths or reach.batch_damage(step, records=False):
            return
        groups = reach.groups(step)
    with open(paths[0], "rb") as file:
        arrays = arrays_in_file(file)
        offsets, lengths, ids = (
            arrays[name][:] for name in ("sample_offsets", "prompt_lens", "group_ids")
        )
        for group_id, prompt, meta in groups:
            scores = {name: s for name, s in meta.get("scores", {}).items() if None not in s}
            responses = [Response(**fields) for fields in meta.get("responses", ())]
            data_set = Prompt.from_json(prompt).data_set
            if scores and not job.sections.of_set(data_set).environment.key:
                for n, row in enumerate(np.flatnonzero(ids == group_id)):
                    tokens, start = arrays["tokens"][offsets[row] : offsets[row + 1]], lengths[row]
                    reply, before = tokens[start:].tolist(), tokens[:start].tolist()
                    responses.append(codec.response(reply, before, meta["finish_reasons"][n]))
            if scores and responses:
                hosted = meta.get("hosted_rewards", [])
                yield _Group(Prompt.from_json(prompt), responses, scores, hosted)


def _chosen(groups: list[_Group]) -> list[_Group]:
    """Pick the groups to score again: one of each set, and more up to `RESPONSES`.

    Those with the most different scores come first.
    """
    groups = sorted(groups, key=lambda group: -sum(len(set(s)) for s in group.scores.values()))
    chosen = list({group.prompt.data_set: group for group in reversed(groups)}.values())
    for group in groups:
        if group not in chosen and sum(len(each.responses) for each in chosen) < RESPONSES:
            chosen.append(group)
    return chosen


class _Trial:
    """Scores some stored groups again, with all functions but the `skipped` ones.

    Methods raise what `_checking` catches.
    """

    def __init__(
        self,
        job: Resolved,
        context: PluginContext,
        groups: list[_Group],
        step: int,
        skipped: list[str],
    ) -> None:
        self._job, self._context, self._groups, self._skipped = job, context, groups, skipped
        # A function may read the step, and the journal does not say at which one it was called.
        oldest = max(0, step - 1 - job.sections.rl.max_policy_age)
        # One that reads the number of steps may be constant so far, after the user has raised it.
        last = max(step, job.get("training.steps")) - 1
        self._steps = list(dict.fromkeys([*range(step - 1, oldest - 1, -1), 0, last]))
        self._step = step - 1
        self._epochs_per_step = 0.0
        self._images: Path | None = None

    @classmethod
    def of(cls, job: Resolved, context: PluginContext, codec: Codec, step: int) -> _Trial | None:
        """Prepare a trial on the batch of `step`. Returns None if it has nothing to compare."""
        groups = _chosen(list(_stored_groups(job, step, codec)))
        if not groups:
            return None
        # Each set may have its own environment, so only its own groups tell what that hosts.
        rewards, hosted = set_rewards(job.sections), {s for each in groups for s in each.hosted}
        unknown = job.sections.environments.keys() - {each.prompt.data_set for each in groups}
        called = {s for name in rewards.keys() - unknown for s in rewards[name].specs}
        hosted |= {s for name in unknown - {""} for s in rewards[name].specs} - called
        specs = rescored_specs(job.sections, hosted)
        if not specs:
            return None
        skipped = list({*job_reward_specs(job.sections), *hosted} - set(specs))
        return cls(job, context, groups, step, skipped)

    def read_data(self, inputs: Inputs, scratch: Path) -> bool:
        """Take from the data what the rewards need: the epoch's length and the groups' images.

        A complete run has removed its images, so they are written to `scratch`. Returns False if
        the groups are of an earlier stage's data.
        """
        data = inputs.dataset
        if data is None:
            return True
        if data.stage.after_step > self._step:
            return False
        self._epochs_per_step = epochs_per_step(inputs.source, self._job.sections)
        if inputs.has_images:
            texts = (f"{group.prompt.text}{group.prompt.columns}" for group in self._groups)
            digests = {mark.digest for text in texts for mark in marks_in(text)}
            write_pack(scratch / f"stored{SUFFIX}", map(data.image, digests))
            self._images = scratch
        return True

    async def change(self) -> str:
        """Describe a score that differs from the stored one in every repeat, or return "".

        A function whose own repeats disagree is random, or depends on the step. Its differences
        prove nothing.
        """
        async with self._rewards() as rewards:
            first = await self._scores(rewards)
        changed = [at for at, score in first.items() if _differ(score, at.stored)]
        if not changed:
            return ""
        async with self._rewards() as rewards:  # in new workers, as a judge may cache its answers
            for repeats in itertools.count():
                groups = min(len({at.group for at in changed}), len(REPEATS))
                if repeats >= max(REPEATS[groups - 1], len(self._steps)):
                    break
                self._step = self._steps[repeats % len(self._steps)]
                again = await self._scores(rewards)
                noisy = {at.function for at in first if _differ(again.get(at, math.nan), first[at])}
                changed = [at for at in changed if at.function not in noisy]
                if not changed:
                    return ""
        at = changed[0]
        return (
            f"{at.function} now gives {first[at]:g} instead of {at.stored:g} to a response to "
            f"{describe_prompt(at.group.prompt)}"
        )

    @contextlib.asynccontextmanager
    async def _rewards(self) -> AsyncGenerator[WeightedRewards]:
        """Open the job's rewards in workers of their own. No engine runs, so a function that asks a
        `Judge` gives no score."""
        rewards = await open_rewards(
            self._job,
            self._context,
            logger.info,
            lambda: self._step,
            given=self._skipped,
            epochs_per_step=self._epochs_per_step,
            images=self._images,
        )
        try:
            async with answering(Judges(self._job, logger.info).answer):
                yield rewards
        finally:
            await rewards.close()

    async def _scores(self, rewards: WeightedRewards) -> dict[_Place, float]:
        """Score every group once. A failed call gives no score. Raises CallsKeepFailing if a
        function cannot be called."""
        found: dict[_Place, float] = {}
        for group in self._groups:
            for tries in itertools.count(1):
                failure = await self._add_scores(rewards, group, found)
                if not failure:
                    break
                if tries == TRIES:
                    raise failure
        return found

    async def _add_scores(
        self, rewards: WeightedRewards, group: _Group, found: dict[_Place, float]
    ) -> CallsKeepFailing | None:
        """Add one group's scores to `found`. Return the failure of a function that has no score
        there yet."""
        judged = await rewards.judge(group.prompt, group.responses)
        for term in rewards.of(group.prompt).terms:
            scores = judged.scores[term.name]
            for sample, score in enumerate(scores):
                if score.value is not None and term.name in group.scores:
                    found[_Place(group, term.name, sample)] = score.value
            error = next((score.error for score in scores if score.error), "")
            if error and term.name in group.scores.keys() - {at.function for at in found}:
                return CallsKeepFailing(f"{term.name} {error}", [term.spec], may_pass=True)
        return None


def _differ(a: float, b: float) -> bool:
    return not math.isclose(a, b, rel_tol=TOLERANCE, abs_tol=1e-6)
