"""Finds a change of the reward that no key or code shows, as in a file or a library that it reads.

Some prompt groups of the run's last batch are scored again. A function has changed if a score
differs from the stored one, and if it then gives all responses the same scores in every repeat.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import logging
import math
import tempfile
from collections.abc import AsyncGenerator, Callable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

import numpy as np

from torchtitan_rl_ft.config.derived.converted_model import converted_preview
from torchtitan_rl_ft.config.derived.plugin_spec import PluginSpec
from torchtitan_rl_ft.config.derived.set_rewards import job_reward_specs
from torchtitan_rl_ft.config.errors import ConfigError
from torchtitan_rl_ft.config.resolve import Resolved
from torchtitan_rl_ft.job.preflight.inputs import opened
from torchtitan_rl_ft.job.resuming import ALLOW, start_over
from torchtitan_rl_ft.journal.errors import JournalError
from torchtitan_rl_ft.journal.reach import Reach
from torchtitan_rl_ft.journal.read_only import read_journal
from torchtitan_rl_ft.journal.records import arrays_in_file
from torchtitan_rl_ft.models.images.marks import marks_in
from torchtitan_rl_ft.models.images.packs import SUFFIX, ImageLost, write_pack
from torchtitan_rl_ft.rollout.judges import Judges
from torchtitan_rl_ft.rollout.plugins import epochs_per_step
from torchtitan_rl_ft.rollout.settings import load_codec
from torchtitan_rl_ft.task.data.codec import Codec
from torchtitan_rl_ft.task.plugins.loading import is_built_in
from torchtitan_rl_ft.task.plugins.protocols import PluginContext, Prompt, Response, describe_prompt
from torchtitan_rl_ft.task.plugins.retries import CallsKeepFailing
from torchtitan_rl_ft.task.rewards.questions import answering
from torchtitan_rl_ft.task.rewards.weighted import WeightedRewards, open_rewards

logger = logging.getLogger(__name__)

RESPONSES = 32
"""Whole groups are taken until they have this many responses, and one of each set of a mixture."""

REPEATS = 64, 32, 10, 6
"""For differences in one, two, three or more groups. A judge that errs rarely may have done so in
training, and be right in a few repeats. That it has done so in several groups is less likely."""

TOLERANCE = 1e-4
"""Relative. A reward model rounds differently on other hardware."""


@dataclass(frozen=True, eq=False)
class _Group:
    prompt: Prompt
    responses: list[Response]
    scores: dict[str, list[float]]
    """By the name of the function."""

    hosted: list[str]
    """The specs of the rewards that need an episode's instance, which is gone."""


class _Place(NamedTuple):
    group: _Group
    function: str
    sample: int

    @property
    def stored(self) -> float:
        return self.group.scores[self.function][self.sample]


def check_scores(job: Resolved, step: int, warn: Callable[[str], None]) -> None:
    """Refuse a run that is complete at `step`, if the reward no longer gives its stored scores.
    This calls the user's code. Raises ConfigError, OSError."""
    if change := changed_reward(job, step, warn):
        raise ConfigError(
            f"the run in {job.run_folder.path} is complete, and was trained with another "
            f"reward: {change}, so something that it reads has changed. {start_over(job)}. "
            f"To get that run's result, set {ALLOW}"
        )


def changed_reward(job: Resolved, step: int, warn: Callable[[str], None]) -> str:
    """Describe a score in the batch of `step` that has changed. Empty if none is known to have.
    Raises OSError."""
    specs = job_reward_specs(job.sections)
    built_in = [spec for spec in specs if is_built_in(PluginSpec.parse(spec))]
    if specs == built_in:
        return ""
    try:
        with tempfile.TemporaryDirectory() as scratch:
            model = converted_preview(job, Path(scratch), required=True)
            codec = load_codec(job, model)
            if not (groups := _chosen([*_stored_groups(job, step, codec)])):
                return ""
            context = PluginContext(job.sections.rl.seed, codec.tokenizer, model)
            skipped = [*built_in, *groups[0].hosted]
            if {*specs} <= {*skipped}:
                return ""
            trial = _Trial(job, context, groups, step, skipped)
            trial.read_data(Path(scratch))
            return asyncio.run(trial.change())
    except (CallsKeepFailing, ConfigError, ImageLost, JournalError) as e:
        # An outage must not withhold a result.
        warn(f"cannot check whether the reward still gives the run's scores: {e}")
        return ""


def _stored_groups(job: Resolved, step: int, codec: Codec) -> Iterator[_Group]:
    """A function that has left a response unscored may have seen only a part of the group."""
    with read_journal(job.run_folder.journal, thorough=False, stopped=True) as rows:
        reach = Reach(rows)
        if not (paths := reach.batch_files(step, step)) or reach.batch_damage(step):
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
            if scores and not job.sections.environment.key:
                for n, row in enumerate(np.flatnonzero(ids == group_id)):
                    tokens, start = arrays["tokens"][offsets[row] : offsets[row + 1]], lengths[row]
                    reply, before = tokens[start:].tolist(), tokens[:start].tolist()
                    responses.append(codec.response(reply, before, meta["finish_reasons"][n]))
            if scores and responses:
                hosted = meta.get("hosted_rewards", [])
                yield _Group(Prompt.from_json(prompt), responses, scores, hosted)


def _chosen(groups: list[_Group]) -> list[_Group]:
    """Those with the most different scores come first."""
    groups = sorted(groups, key=lambda group: -sum(len({*s}) for s in group.scores.values()))
    chosen = [*{group.prompt.data_set: group for group in reversed(groups)}.values()]
    for group in groups:
        if group not in chosen and sum(len(each.responses) for each in chosen) < RESPONSES:
            chosen.append(group)
    return chosen


class _Trial:
    """Scores `groups` with all functions but the `skipped` ones. Methods raise ConfigError."""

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
        self._steps = [*range(step - 1, oldest - 1, -1), 0]
        self._step = step - 1
        self._epochs_per_step = 0.0
        self._images: Path | None = None

    def read_data(self, scratch: Path) -> None:
        """A complete run has removed its images."""
        if not self._job.sections.data.has_rows:
            return
        with opened(self._job) as inputs:
            self._epochs_per_step = epochs_per_step(inputs.source, self._job.sections)
            if inputs.dataset and inputs.has_images:
                texts = (f"{group.prompt.text}{group.prompt.columns}" for group in self._groups)
                digests = {mark.digest for text in texts for mark in marks_in(text)}
                write_pack(scratch / f"stored{SUFFIX}", map(inputs.dataset.image, digests))
                self._images = scratch

    async def change(self) -> str:
        async with self._rewards() as rewards:
            first = await self._scores(rewards)
        if not (changed := [at for at, score in first.items() if _differ(score, at.stored)]):
            return ""
        async with self._rewards() as rewards:  # in new workers, as a judge may cache its answers
            for repeats in itertools.count():
                groups = min(len({at.group for at in changed}), len(REPEATS))
                if repeats >= max(REPEATS[groups - 1], len(self._steps)):
                    break
                self._step = self._steps[repeats % len(self._steps)]
                again = await self._scores(rewards)
                noisy = {at.function for at in first if _differ(again.get(at, math.nan), first[at])}
                if not (changed := [at for at in changed if at.function not in noisy]):
                    return ""
        at = changed[0]
        return (
            f"{at.function} now gives {first[at]:g} instead of {at.stored:g} to a response to "
            f"{describe_prompt(at.group.prompt)}"
        )

    @contextlib.asynccontextmanager
    async def _rewards(self) -> AsyncGenerator[WeightedRewards]:
        """No engine runs, so a function that asks a `Judge` gives no score."""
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
        found = {}
        for group in self._groups:
            judged = await rewards.judge(group.prompt, group.responses)
            for function, scores in judged.scores.items():
                for sample, score in enumerate(scores):
                    if score.error:
                        raise ConfigError(f"{function} {score.error}")
                    if score.value is not None and function in group.scores:
                        found[_Place(group, function, sample)] = score.value
        return found


def _differ(a: float, b: float) -> bool:
    return not math.isclose(a, b, rel_tol=TOLERANCE, abs_tol=1e-6)
