"""A job's opened tokenizer and prompts, with the measurements that several checks share."""

from __future__ import annotations

import functools
import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, cast

from torchtitan_rl_ft.config.derived.start_state import holds_run
from torchtitan_rl_ft.job.preflight.input_checks.probe_texts import open_tag, with_reference
from torchtitan_rl_ft.job.preflight.input_checks.prompt_lengths import (
    Survey,
    fitting_prompts,
    survey,
    typical,
)
from torchtitan_rl_ft.rollout.evaluation.sets import EvaluationSet, held_out_sets
from torchtitan_rl_ft.task.chat.codec import Codec
from torchtitan_rl_ft.task.data.token_counts import TokenCounts
from torchtitan_rl_ft.task.plugins.protocols import (
    DataSource,
    PluginContext,
    Prompt,
    describe_prompt,
)

if TYPE_CHECKING:
    from torchtitan_rl_ft.config.resolve import Resolved
    from torchtitan_rl_ft.rollout.episode_state import EpisodeStart
    from torchtitan_rl_ft.task.data.prompt_source import DatasetSource


PIXELS, ARGUMENTS = "data.max_image_pixels", "data.chat_template_kwargs"
APPLY = "data.apply_chat_template"
LIMIT, DROP = "rollout.max_prompt_tokens", "rollout.drop_long_prompts"

MEASURED_ROWS = 1000
"""Typical token lengths are measured on at most this many rows, spread evenly over the data."""

CANDIDATE_ROWS = 25
"""The rows among which the reward check looks for reference answers."""


@dataclass
class Inputs:
    """A job's opened tokenizer and source of prompts.

    Measurements are cached, because several checks need them and large data makes them slow.
    Nothing here moves the source's position. Methods raise ConfigError.
    """

    resolved: Resolved
    context: PluginContext
    codec: Codec
    source: DataSource
    drawn: Sequence[Prompt] = ()
    """Training prompts of a plug-in source, which a running job cannot spare."""

    stand_in: bool = False
    """The tiny model stands in for one that is not on this machine."""

    starts: Mapping[str, EpisodeStart] = field(default_factory=dict)
    """By set, the environment's reset on the first prompt, which a running job must not repeat."""

    data_set: str = ""
    """If not empty, `prompts` and the reference check cover only this set of the mixture."""

    earlier: Resolved | None = None
    """The last job in the run folder, until this one has taken its place."""

    @functools.cached_property
    def by_set(self) -> dict[str, Inputs]:
        """A view of each set of the mixture. Without `data.sets`, the only one has no name."""
        tables = self.resolved.sections.data.sets
        views: dict[str, Inputs] = {t.name: replace(self, data_set=t.name) for t in tables}
        for name, view in views.items():
            own = [s for s in self.held_out if s.prompts and s.prompts[0].data_set == name]
            # Fill the cached properties, so that no prompt is rendered or tokenized again.
            view.__dict__.update(held_out=own, counts=self.counts)
        return views or {"": self}

    @functools.cached_property
    def own(self) -> Resolved:
        """The job with the environment and the token limits of `data_set`."""
        return self.resolved.of_set(self.data_set)

    @property
    def start(self) -> EpisodeStart | None:
        """The reset of the environment of `data_set`, or else of the first set, if it has been
        played."""
        return self.starts.get(self.data_set or self.resolved.sections.data.training_sets[0].name)

    @functools.cached_property
    def _limits(self) -> dict[str, int]:
        """The longest prompt that each set allows."""
        config = self.resolved.sections
        names = (table.name for table in config.data.training_sets)
        return {name: config.of_set(name).rollout.max_prompt_tokens for name in names}

    def limit_of(self, prompt: Prompt) -> int:
        """Return the most tokens that a prompt may have, which its set can lower."""
        return self._limits.get(prompt.data_set) or self.resolved.get(LIMIT)

    @property
    def dataset(self) -> DatasetSource | None:
        """The source if it reads `[data]`, and None for a plug-in."""
        return cast("DatasetSource", self.source) if self.resolved.sections.data.has_rows else None

    @property
    def has_images(self) -> bool:
        return self.dataset is not None and self.dataset.image_count > 0

    def prompts(self, most: int) -> Sequence[Prompt]:
        """Return up to `most` training prompts, spread evenly over the rows."""
        data = self.dataset
        if data is None:
            return self.drawn[:most]
        rows = data.sets[self.data_set].indices if self.data_set else range(data.rows)
        spread = list(data.rendered(rows[:: math.ceil(len(rows) / most)]))
        return spread or [next(data.rendered(rows))]

    def survey_above(self, limit: int) -> Survey:
        """Check the rows, and find the prompts with more than `limit` tokens."""
        return self._survey(dict.fromkeys(self._limits, limit))

    @functools.cached_property
    def survey(self) -> Survey:
        """The rows that are skipped, and the prompts that exceed the job's own limits."""
        return self._survey(self._limits)

    def _survey(self, limits: dict[str, int]) -> Survey:
        if self.dataset is None:
            lengths = zip(self._lengths(self.drawn), map(describe_prompt, self.drawn), strict=True)
            long = [each for each in lengths if each[0] > limits[""]]
            return Survey(len(self.drawn), 0, long, False)
        return survey(self.dataset, self.counts, limits, self._added_by_reset)

    @functools.cached_property
    def lengths(self) -> list[int]:
        """The token counts of typical prompts. If none fits, which refuses the job, more are
        measured."""
        prompts = self.prompts(MEASURED_ROWS)
        some = typical(prompts)
        if some is prompts or min(self._lengths(some)) > self.resolved.get(LIMIT):
            return self._lengths(prompts)
        *shorter, longest = sorted(self._lengths(some))
        return [*shorter, max(longest, self.survey.longest)]

    @functools.cached_property
    def held_out(self) -> list[EvaluationSet]:
        return held_out_sets(self.source, self.resolved.sections)

    @functools.cached_property
    def held_out_lengths(self) -> dict[str, list[int]]:
        return {each.name: self._lengths(each.prompts) for each in self.held_out}

    def prompts_per_epoch(self) -> int:
        """The training rows that the job keeps. All are counted, unless the survey shows that none
        is lost."""
        data, added = self.dataset, self._added_by_reset
        assert data is not None
        if self.stand_in:
            return data.training_rows
        drops = self.resolved.get(DROP) and (self.survey.long or not self.survey.complete)
        skips = self.resolved.sections.data.skip_bad_rows and (
            self.survey.skipped or self.survey.checked < data.rows
        )
        if not (drops or skips):
            return data.training_rows
        return fitting_prompts(
            data, self.counts, {n: most - added[n] for n, most in self._limits.items()}
        )

    def run_has(self, *keys: str) -> bool:
        """Whether the run has trained on this data, with the job's values for `keys`. It must
        resume, so it gets a warning where another job is refused."""
        job = self.resolved
        if not holds_run(job):
            return job.sections.data.policy.has_begun
        return job.keeps(self.earlier, *keys) and not (self.dataset and self.dataset.begins_stage)

    @functools.cached_property
    def probed(self) -> dict[str, list[Prompt]]:
        """The prompts on which the reward is tried, by the name of their evaluation set. The
        training prompts have none."""
        if self.own.sections.environment.key:  # a right answer alone may deserve nothing
            return {}
        limit = self.own.sections.rollout.max_prompt_tokens
        sets = {each.name: each.prompts[:CANDIDATE_ROWS] for each in self.held_out}
        table = (t for t in self.resolved.sections.data.evaluation_sets if t.name == self.data_set)
        if self.data_set and not any(t.path or t.split for t in table):
            sets.pop(self.data_set, None)  # they are rows of the training data
        sets[""] = self.prompts(CANDIDATE_ROWS) or sets.get("", ())

        def fitting(prompts: Sequence[Prompt]) -> list[Prompt]:
            return [p for p, n in zip(prompts, self._lengths(prompts), strict=True) if n <= limit]

        found = {name: with_reference(fitting(sets[name])) for name in sorted(sets)}
        return {name: prompts for name, prompts in found.items() if prompts}

    @functools.cached_property
    def with_open_tag(self) -> Prompt | None:
        """A prompt that opens a tag for its response, such as `<think>`, if there is one."""
        if self.own.sections.environment.key:
            return None
        prompts = [
            *self.prompts(CANDIDATE_ROWS),
            *(p for s in self.held_out for p in s.prompts[:1]),
        ]
        return next((prompt for prompt in prompts if open_tag(self.codec, prompt.text)), None)

    @functools.cached_property
    def counts(self) -> TokenCounts:
        return TokenCounts(self.codec)

    def _lengths(self, prompts: Sequence[Prompt]) -> list[int]:
        """Count each prompt's tokens, with those that its environment adds."""
        counts = self.counts.of(prompt.text for prompt in prompts)
        added = [self._added_by_reset[p.data_set if self.dataset else ""] for p in prompts]
        return [count.tokens + more for count, more in zip(counts, added, strict=True)]

    @functools.cached_property
    def _added_by_reset(self) -> dict[str, int]:
        """By set, the tokens that the environment has added to the first prompt. The others are
        assumed to get as many."""
        added = dict.fromkeys(self._limits, 0)
        for name, start in self.starts.items():
            (first,) = replace(self, data_set=name).prompts(1)
            added[name] = len(start.prompt_ids) - len(self.codec.encode(first.text))
        return added

    def length_remedy(self) -> str:
        """Say which keys make room for longer prompts."""
        where = self.resolved.where
        lower = f", or lower {where(PIXELS)}" if self.has_images else ""
        has_own = any(table.max_prompt_tokens for table in self.resolved.sections.data.sets)
        own = "the max_prompt_tokens of its set, or else " if has_own else ""
        return (
            f"raise {own}{where(LIMIT)}, which with {where('rollout.max_response_tokens')} "
            f"must fit training.seq_len and the model's context{lower}"
        )
