"""The checks of a job's tokenizer, prompts and reward, for `preview`, `check` and `run`."""

from __future__ import annotations

import asyncio
import contextlib
import functools
import logging
import math
import tempfile
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import chain
from pathlib import Path
from typing import TYPE_CHECKING, cast

from torchtitan_rl_ft.base.storage.pause import patiently
from torchtitan_rl_ft.config.derived.model_folder import model_errors
from torchtitan_rl_ft.config.derived.plugin_spec import CODE
from torchtitan_rl_ft.config.derived.set_rewards import reward_key, set_rewards
from torchtitan_rl_ft.config.derived.start_state import holds_run
from torchtitan_rl_ft.config.errors import ConfigError, near_miss
from torchtitan_rl_ft.config.origins import Source
from torchtitan_rl_ft.config.planning.job_plan import JobPlan
from torchtitan_rl_ft.journal.exits import ExitNote
from torchtitan_rl_ft.models.images.marks import Mark, marks_in
from torchtitan_rl_ft.models.images.packs import SUFFIX, ImageLost, write_pack
from torchtitan_rl_ft.models.served_model import vocabulary_size
from torchtitan_rl_ft.rollout.advantages import own_advantages
from torchtitan_rl_ft.rollout.evaluation.sets import EvaluationSet, held_out_sets
from torchtitan_rl_ft.rollout.image_limits import require_image_support, require_text
from torchtitan_rl_ft.rollout.judging import load_patiently
from torchtitan_rl_ft.rollout.probe_texts import open_tag, with_reference
from torchtitan_rl_ft.rollout.prompt_lengths import Survey, fitting_prompts, survey, typical
from torchtitan_rl_ft.rollout.reward_probe import LIMIT_S, RewardProbe
from torchtitan_rl_ft.task.chat.codec import Codec
from torchtitan_rl_ft.task.data.image_columns import OWN_SIZE_UNUSED
from torchtitan_rl_ft.task.data.rendering import (
    LOOKS_RENDERED,
    OF_KEY_UNAPPLIED,
    OF_ROW_UNAPPLIED,
    Renderer,
)
from torchtitan_rl_ft.task.data.token_counts import TokenCounts
from torchtitan_rl_ft.task.plugins import loading
from torchtitan_rl_ft.task.plugins.protocols import (
    DataSource,
    PluginContext,
    Prompt,
    describe_prompt,
)
from torchtitan_rl_ft.task.rewards.programs.rows import try_sample
from torchtitan_rl_ft.task.rewards.programs.trial import limits_of
from torchtitan_rl_ft.task.rewards.weighted import WeightedRewards, open_rewards

if TYPE_CHECKING:
    from torchtitan_rl_ft.config.resolve import Resolved
    from torchtitan_rl_ft.rollout.episode_state import EpisodeStart
    from torchtitan_rl_ft.task.data.prompt_source import DatasetSource

Warn = Callable[[str], None]

logger = logging.getLogger(__name__)


PIXELS, ARGUMENTS = "data.max_image_pixels", "data.chat_template_kwargs"
APPLY = "data.apply_chat_template"
LIMIT, DROP = "rollout.max_prompt_tokens", "rollout.drop_long_prompts"

MEASURED_ROWS = 1000
"""Typical token lengths are measured on at most this many rows, spread evenly over the data."""

CANDIDATE_ROWS = 25
"""The rows among which the reward check looks for reference answers."""

SHORT_CALL = '<tool_call>\n{"name": "f", "arguments": {"a": 1}}\n</tool_call>'
TOKENS_AFTER_CALL = 12
"""The least for a result and a second reply, with the markup of their turns."""

OVERRULE = "If the reward is as you intend, set rl.check_reward = false"


class WrongReward(ConfigError):
    """A check has proved that the reward is wrong, or is not the run's."""


@dataclass
class Inputs:
    """A job's opened inputs. Nothing here moves the source's position. Raises ConfigError."""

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
            view.__dict__.update(held_out=own, _counts=self._counts)
        return views or {"": self}

    @functools.cached_property
    def own(self) -> Resolved:
        """The job with the environment and the token limits of `data_set`."""
        return self.resolved.of_set(self.data_set)

    @property
    def start(self) -> EpisodeStart | None:
        """That of `data_set`, or else of the first set."""
        return self.starts.get(self.data_set or self.resolved.sections.data.training_sets[0].name)

    @functools.cached_property
    def _limits(self) -> dict[str, int]:
        """The longest prompt that each set allows."""
        config = self.resolved.sections
        names = (table.name for table in config.data.training_sets)
        return {name: config.of_set(name).rollout.max_prompt_tokens for name in names}

    def limit_of(self, prompt: Prompt) -> int:
        return self._limits.get(prompt.data_set) or self.resolved.get(LIMIT)

    @property
    def dataset(self) -> DatasetSource | None:
        return cast("DatasetSource", self.source) if self.resolved.sections.data.has_rows else None

    @property
    def has_images(self) -> bool:
        return self.dataset is not None and self.dataset.image_count > 0

    def prompts(self, most: int) -> Sequence[Prompt]:
        if (data := self.dataset) is None:
            return self.drawn[:most]
        rows = data.sets[self.data_set].indices if self.data_set else range(data.rows)
        spread = list(data.rendered(rows[:: math.ceil(len(rows) / most)]))
        return spread or [next(data.rendered(rows))]

    def survey_above(self, limit: int) -> Survey:
        """Check the rows, and find the prompts with more than `limit` tokens."""
        return self._survey(dict.fromkeys(self._limits, limit))

    @functools.cached_property
    def survey(self) -> Survey:
        return self._survey(self._limits)

    def _survey(self, limits: dict[str, int]) -> Survey:
        if self.dataset is None:
            lengths = zip(self._lengths(self.drawn), map(describe_prompt, self.drawn), strict=True)
            long = [each for each in lengths if each[0] > limits[""]]
            return Survey(len(self.drawn), 0, long, False)
        return survey(self.dataset, self._counts, limits, self._added_by_reset)

    def require_whole_prompts(self) -> None:
        """Refuse a row or an evaluation prompt that the job would lose, unless a key allows it."""
        long = self.survey.long + [
            (length, prompt.origin or describe_prompt(prompt))
            for each in self.held_out
            for prompt, length in zip(each.prompts, self.held_out_lengths[each.name], strict=True)
            if length > self.limit_of(prompt)
        ]
        if long and not (self.stand_in or self.resolved.get(DROP)):
            length, origin = max(long)
            raise ConfigError(
                f"{origin}: the prompt is too long ({length} tokens; prompts like this: "
                f"{len(set(long)):,}): {self.length_remedy()}, or set {DROP} = true to leave such "
                "prompts out"
            )

    @functools.cached_property
    def lengths(self) -> list[int]:
        """Of typical prompts. If none fits, which refuses the job, more are measured."""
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
            data, self._counts, {n: most - added[n] for n, most in self._limits.items()}
        )

    def check_images(self) -> None:
        if self.has_images:
            require_image_support(self.resolved)
        require_text(self.drawn, self.codec)

    def require_used_settings(self) -> None:
        """Refuse prompts that are not what the user's keys and rows say."""
        found = [] if self.run_has(ARGUMENTS) else [*self._unused_arguments()]
        found += [] if self.run_has(APPLY) else self._rendered_twice()
        if found := [*found, *self._ignored_in_rows()]:
            raise ConfigError(found)

    def _ignored_in_rows(self) -> Iterator[str]:
        """Those of the data's warnings that refuse a run which does not have them yet. A recipe's
        values are for its own data, which the user may have replaced."""
        job, data = self.resolved, self.dataset
        if data is None or self.stand_in or not JobPlan.of(job.sections).trains:
            return

        def is_new(name: str) -> bool:
            in_sets = any(getattr(table, name, None) for table in job.sections.data.sets)
            is_own = in_sets or job.is_own(f"data.{name}")
            return is_own and not self.run_has(f"data.{name}", *["data.sets"] * in_sets)

        if is_new("system_prompt"):
            yield from data.unused_system_prompts(every_row=True)
        if is_new("ignore_columns"):
            yield from data.unknown_ignored_columns()
        endings = [OF_KEY_UNAPPLIED] if is_new("chat_template_kwargs") else []
        if not self.run_has():
            endings += [OF_ROW_UNAPPLIED, *([] if job.is_set(PIXELS) else [OWN_SIZE_UNUSED])]
        yield from (text for text in data.warnings if text.endswith(tuple(endings)))

    def _rendered_twice(self) -> list[str]:
        """The prompts that look like a rendered chat, unless the user asks for the template."""
        if self.dataset is None or self.stand_in or self.resolved.is_own(APPLY):
            return []
        return [text for text in self.dataset.warnings if text.endswith(LOOKS_RENDERED)]

    def require_embeddings(self) -> None:
        if (found := list(self._tokens_without_embeddings())) and not self.run_has():
            raise ConfigError(found)

    def run_has(self, *keys: str) -> bool:
        """Whether the run has trained on this data, with the job's values for `keys`. It must
        resume, so it gets a warning where another job is refused."""
        job = self.resolved
        if not holds_run(job):
            return job.sections.data.lenient
        return job.keeps(self.earlier, *keys) and not (self.dataset and self.dataset.begins_stage)

    def warnings(self) -> Iterator[str]:
        """All that need no call of the reward."""
        if self.dataset is not None:
            unfounded = self.dataset.template_warnings if self.stand_in else ()
            for text in self.dataset.warnings:
                if text not in unfounded and not text.endswith(LOOKS_RENDERED):
                    yield text
        if self.run_has():
            yield from self._rendered_twice()
            yield from self._unused_arguments()
            yield from self._tokens_without_embeddings()
        yield from self._lost_prompts()
        yield from dict.fromkeys(
            t for view in self.by_set.values() for t in view._no_room_for_a_call()
        )
        yield from self._unused_pixel_limit()
        yield from self._shrunk_images()

    def check_advantages(self, warn: Warn) -> None:
        if (own := own_advantages(self.resolved.sections)) and own.warning:
            warn(own.warning)

    async def check_reward(self, rewards: WeightedRewards, warn: Warn) -> None:
        """Make the reference check. Raises WrongReward."""
        from torchtitan_rl_ft.task.data.opening import of_set  # slow to import

        problems = await asyncio.to_thread(self._check_code_rows, warn)
        for name, view in self.by_set.items():
            if not view._checks_reward:
                continue
            key = reward_key(self.resolved.sections, name)
            probe = RewardProbe(rewards.by_set.get(name, rewards), self.codec, key)
            slow = (
                f"the reference check has taken {LIMIT_S:g} s, and goes on with fewer rows. To "
                "skip it, set rl.check_reward = false"
            )
            notice = asyncio.get_running_loop().call_later(LIMIT_S, warn, of_set(name, slow))
            try:
                await probe.run(view._probed, view._with_open_tag)
            finally:
                notice.cancel()
            problems += (of_set(name, f"{problem}. {OVERRULE}") for problem in probe.problems)
        if problems:
            raise WrongReward(problems)

    async def check_reward_in_worker(self, warn: Warn, *, waits: bool = False) -> None:
        """`check_reward`, with workers of its own. Its calls leave no state in later workers. A job
        `waits` for a reward that cannot be loaded, as it does when it loads it for training."""
        if any(view._checks_reward for view in self.by_set.values()):
            specs = set_rewards(self.resolved.sections)  # those of episodes are not checked
            unchecked = {name: specs[name].specs for name in self.resolved.sections.environments}
            async with contextlib.AsyncExitStack() as stack:

                def load() -> Awaitable[WeightedRewards]:
                    return stack.enter_async_context(
                        self.rewards(self.resolved, logger.info, unchecked)
                    )

                rewards = await (load_patiently(load, self.resolved, warn) if waits else load())
                await self.check_reward(rewards, warn)
        elif problems := await asyncio.to_thread(self._check_code_rows, warn):
            raise WrongReward(problems)

    def _check_code_rows(self, warn: Warn) -> list[str]:
        """Warn of sampled rows that cannot teach. It is a problem if no row of a set can."""
        from torchtitan_rl_ft.task.data.opening import of_set  # slow to import

        config, problems = self.resolved.sections, []
        for name, view in self.by_set.items() if config.rl.check_reward else ():
            if CODE in set_rewards(config)[name].specs:
                sample = try_sample(view.prompts(CANDIDATE_ROWS), limits_of(config.rl), LIMIT_S)
                if sample.is_hopeless and not self.run_has():
                    problems.append(of_set(name, f"{sample.describe()}. {OVERRULE}"))
                elif sample.problems:
                    warn(of_set(name, sample.describe()))
        return problems

    @property
    def _checks_reward(self) -> bool:
        config = self.resolved.sections
        specs = set_rewards(config)[self.data_set].specs
        return bool(config.rl.check_reward and specs and (self._probed or self._with_open_tag))

    @contextlib.asynccontextmanager
    async def rewards(
        self, job: Resolved, warn: Warn, given: Mapping[str, Sequence[str]] | None = None
    ) -> AsyncIterator[WeightedRewards]:
        """They can read the images of the probed prompts, and of each set's first one."""
        async with contextlib.AsyncExitStack() as stack:
            folder = None
            if self.has_images:  # `preview` and `check` have no run folder
                folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
                await asyncio.to_thread(
                    write_pack, folder / f"probed{SUFFIX}", self._probed_images()
                )
            rewards = await open_rewards(job, self.context, warn, given=given or {}, images=folder)
            stack.push_async_callback(rewards.close)
            yield rewards

    def _probed_images(self) -> Iterator[bytes]:
        assert self.dataset is not None
        prompts: list[Prompt | None] = [p for each in self.held_out for p in each.prompts[:1]]
        for view in self.by_set.values():
            prompts += [view._with_open_tag, *view.prompts(1), *chain(*view._probed.values())]
        marks = {mark for p in prompts if p for mark in marks_in(f"{p.text}{p.columns}")}
        return map(self.dataset.image, (mark.digest for mark in marks))

    @functools.cached_property
    def _probed(self) -> dict[str, list[Prompt]]:
        """By the name of the evaluation set. The training prompts have none."""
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

        return {
            name: found for name in sorted(sets) if (found := with_reference(fitting(sets[name])))
        }

    @functools.cached_property
    def _with_open_tag(self) -> Prompt | None:
        if self.own.sections.environment.key:
            return None
        prompts = [
            *self.prompts(CANDIDATE_ROWS),
            *(p for s in self.held_out for p in s.prompts[:1]),
        ]
        return next((prompt for prompt in prompts if open_tag(self.codec, prompt.text)), None)

    @functools.cached_property
    def _counts(self) -> TokenCounts:
        return TokenCounts(self.codec)

    def _lengths(self, prompts: Sequence[Prompt]) -> list[int]:
        counts = self._counts.of(prompt.text for prompt in prompts)
        added = [self._added_by_reset[p.data_set if self.dataset else ""] for p in prompts]
        return [count.tokens + more for count, more in zip(counts, added, strict=True)]

    @functools.cached_property
    def _added_by_reset(self) -> dict[str, int]:
        added = dict.fromkeys(self._limits, 0)
        for name, start in self.starts.items():
            (first,) = replace(self, data_set=name).prompts(1)
            added[name] = len(start.prompt_ids) - len(self.codec.encode(first.text))
        return added

    def _no_room_for_a_call(self) -> Iterator[str]:
        environment = self.own.sections.environment
        if not (self.start or environment).tools or self.codec.unknown_tokens(SHORT_CALL):
            return
        call = len(self.codec.encode(SHORT_CALL))
        for key, what, needed in (
            ("environment.max_reply_tokens", "", call),
            (
                "rollout.max_response_tokens",
                " with its result and a reply",
                call + TOKENS_AFTER_CALL,
            ),
        ):
            if 0 < self.own.get(key) < needed:
                yield (
                    f"even a short tool call{what} takes about {needed} tokens: raise "
                    f"{self.own.where(key)}"
                )

    def _unused_pixel_limit(self) -> Iterator[str]:
        if not self.resolved.is_set(PIXELS):
            return
        unused = f"{self.resolved.where(PIXELS)} has no effect"
        if not self.has_images:
            yield f"{unused}: the data has no images"
        elif (vision := self.codec.vision) and vision.max_pixels < self.resolved.get(PIXELS):
            yield f"{unused}: the model takes at most {vision.max_pixels} pixels of an image"

    def _shrunk_images(self) -> Iterator[str]:
        """Only where the model's own processor would show it more."""
        if not (self.has_images and self.dataset and (vision := self.codec.vision)):
            return
        limit = self.codec.max_image_pixels
        width, height = max(self.dataset.image_sizes(), key=math.prod)
        if width * height > vision.areas(limit)[1] and (vision.square or limit < vision.max_pixels):
            seen = vision.seen_size(Mark("", width, height), limit)
            cause = self.resolved.where(PIXELS) if limit < vision.max_pixels else "one tile each"
            yield (
                f"images are shrunk to {cause}: the model sees {width}x{height} as "
                f"{seen[0]}x{seen[1]}. A reward that compares pixel coordinates must scale them "
                "by seen_sizes (docs/reference/images.md#rewards)"
            )

    def _lost_prompts(self) -> Iterator[str]:
        found = self.survey
        if found.skipped:
            yield (
                f"skipping {found.skipped:,} of {found.checked:,} checked rows, which the chat "
                "template refuses"
            )
        if self.stand_in or self.resolved.origins[DROP].source is not Source.AUTOMATIC:
            return
        parts = {"prompts": ([length for length, _ in found.long], found.checked)}
        for each in self.held_out:
            name, lengths = each.name, self.held_out_lengths[each.name]
            long = [n for n, p in zip(lengths, each.prompts, strict=True) if n > self.limit_of(p)]
            parts[f"prompts of {name}" if name else "evaluation prompts"] = long, len(lengths)
        for what, (long, count) in parts.items():
            if long:
                yield (
                    f"{len(long)} of {count} {what} are too long (up to {max(long)} tokens) and "
                    f"would be dropped: {self.length_remedy()}, or confirm with {DROP} = true"
                )

    def length_remedy(self) -> str:
        where = self.resolved.where
        lower = f", or lower {where(PIXELS)}" * self.has_images
        has_own = any(table.max_prompt_tokens for table in self.resolved.sections.data.sets)
        own = "the max_prompt_tokens of its set, or else " * has_own
        return (
            f"raise {own}{where(LIMIT)}, which with {where('rollout.max_response_tokens')} "
            f"must fit training.seq_len and the model's context{lower}"
        )

    def _unused_arguments(self) -> Iterator[str]:
        """A recipe's arguments are for its own model, which the user may have replaced."""
        data = self.resolved.sections.data
        if self.stand_in or not (data.chat_template_kwargs and self.resolved.is_own(ARGUMENTS)):
            return
        chat, given = Renderer(data, self.context).chat, data.chat_template_kwargs
        used = chat.variables(given) | chat.variables(given | {"tools": []})
        for name in sorted(given.keys() - used):
            hint = near_miss(name, used) or "; remove it"
            yield f"{self.resolved.where(ARGUMENTS)}: the chat template does not use '{name}'{hint}"

    def _tokens_without_embeddings(self) -> Iterator[str]:
        """Released models have such tokens too. They do no harm unless a prompt has one."""
        with model_errors(self.resolved):
            embeddings = vocabulary_size(self.context.model_path)
        vocabulary = self.codec.tokenizer.get_vocab()
        if self.stand_in or max(vocabulary.values()) < embeddings:
            return
        held_out = (prompt for each in self.held_out for prompt in each.prompts)
        prompts = *self.prompts(MEASURED_ROWS), *held_out
        of_reset = max(self.start.prompt_ids if self.start else (), default=0)
        for prompt, count in zip(prompts, self._counts.of(p.text for p in prompts), strict=True):
            if (last := max(of_reset, count.highest_id)) >= embeddings:
                yield (
                    f"{prompt.origin or describe_prompt(prompt)}: the model cannot read "
                    f"{self.codec.tokenizer.id_to_token(last)!r}, as its tokenizer has "
                    f"{len(vocabulary)} tokens and it has {embeddings} embeddings: call "
                    "resize_token_embeddings in transformers, and name the saved model in "
                    "model.hf_assets_path"
                )
                return


async def check_once_per_job(inputs: Inputs, note: ExitNote | None, warn: Warn) -> None:
    """Make the rollout role's checks, before it starts the workers of the job's rewards.

    `note` keeps a restarted role from repeating checks that have passed. It is None for a role that
    was started by hand. Raises ConfigError. Any other error restarts the role, which checks again.
    """
    if note is not None and note.read():
        return
    if note is None or inputs.dataset is None:  # else `torchtitan run` has printed them
        for warning in inputs.warnings():
            warn(warning)
    inputs.check_advantages(warn)
    try:
        await inputs.check_reward_in_worker(warn, waits=True)
    except (ConfigError, ImageLost, OSError):
        raise
    except Exception as e:
        raise RuntimeError(
            f"the check of the reward did not finish: {loading.describe_error(e)}. To train "
            "without it, set rl.check_reward = false"
        ) from e
    if note is not None:
        patiently(note.path, lambda: note.write(0, "the rollout role has checked its inputs"))
