"""Fails a run that has had nothing to learn from, as a whole or in one of its parts: a set of its
mixture, or one of its reward functions.

All checks read what the run has stored, so a restart or a resume does not change their verdicts.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections import defaultdict
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass, field
from itertools import compress
from pathlib import Path
from typing import Any

from torchtitan_rl_ft.base.events.metric_rows import read_metrics
from torchtitan_rl_ft.config.derived.set_rewards import (
    job_reward_specs,
    reward_key,
    set_rewards,
    term_names,
)
from torchtitan_rl_ft.config.derived.windows import groups_per_batch
from torchtitan_rl_ft.config.errors import ConfigError
from torchtitan_rl_ft.config.sections import Sections
from torchtitan_rl_ft.config.sections.rl import RLSection
from torchtitan_rl_ft.journal.errors import JournalStateError
from torchtitan_rl_ft.journal.messages import INNER_NORM
from torchtitan_rl_ft.journal.store import Journal
from torchtitan_rl_ft.rollout.evaluation.accuracy import JUDGES, LOGGED_AS
from torchtitan_rl_ft.rollout.starvation import NothingToLearn

FLAT_PROMPTS = 16
"""A rare set may have had only equal rewards by chance. It is judged from this many prompts on, or
from one batch's worth if that is less."""

Row = Mapping[str, Any]

_COMPLETE = "To complete and export it regardless, set rl.check_reward = false"
_INSPECT = (
    "Read some responses with `torchtitan samples`, and try a right answer with `torchtitan "
    "preview --response`"
)
_EQUAL = f"all responses to each prompt got the same reward. {_INSPECT}"
_UNSCORED = (
    "no response got a reward. None, NaN and infinity leave a response unscored, so check that "
    "the reward function has a `return`"
)


def require_rewards(config: Sections, journal: Journal) -> None:
    """Raise ConfigError if the run has `rl.max_dropped_batches` batches, and no reward in any.
    The same holds for a set, and the batches that have it."""
    rl = config.rl
    needs_rewards = job_reward_specs(config) or not rl.teacher
    if not (rl.check_reward and needs_rewards) or len(journal.plan) < rl.max_dropped_batches:
        return
    # A journal that is kept in memory lacks the batches from before it began.
    with contextlib.suppress(JournalStateError):
        metas = (journal.batch_info(batch.batch_id)[0] for _, batch in journal.plan.items())
        if all(meta.get("reward/mean") is None for meta in metas):
            raise ConfigError(
                f"in the run's first {len(journal.plan)} batches, {_UNSCORED}. To train on "
                "regardless, set rl.check_reward = false"
            )
        for name in _trained_sets(config):
            if _is_never_scored(name, journal, rl.max_dropped_batches):
                raise ConfigError(
                    f"{_describe(config, name)}: in its first {rl.max_dropped_batches} batches, "
                    f"{_UNSCORED}. To train on regardless, set rl.check_reward = false"
                )


def require_gradient(rl: RLSection, metrics: Path, steps: int) -> None:
    """Raise NothingToLearn if the file `metrics` shows that none of `steps` had a gradient."""
    if not rl.check_reward or not steps:
        return
    unknown, is_scored, is_flat = set(range(1, steps + 1)), False, True
    for row in read_metrics(metrics):
        if _may_have_gradient(rl, row):
            return
        unknown.discard(row.get("step"))
        is_scored |= row.get("reward/mean") is not None
        is_flat &= _is_flat(row)
    if unknown:
        return
    if not is_scored:
        cause = _UNSCORED
    elif is_flat:
        cause = _EQUAL
    else:
        cause = "the rewards differed, so check the loss, the advantages and rl.mask_truncated"
    raise NothingToLearn(
        f"the run learned nothing, because no step up to step {steps} had a gradient: {cause}. "
        f"{_COMPLETE}"
    )


async def require_parts(
    config: Sections, metrics: Path, steps: int, rejects_nonsense: Callable[[str], Awaitable[bool]]
) -> None:
    """Raise NothingToLearn if `metrics` shows that a part has taught nothing in `steps`.

    A set whose answers were all right had nothing to teach, provided that its reward can find one
    wrong. `rejects_nonsense` tests that, given the set's name.
    """
    if not config.rl.check_reward:
        return
    problems = []
    for part in await asyncio.to_thread(_idle_parts, config, metrics, steps):
        if not (isinstance(part, _Set) and part.is_right and await rejects_nonsense(part.name)):
            problems.append(part.problem())
    if problems:
        more = f" ({len(problems) - 1} more like it)" if problems[1:] else ""
        raise NothingToLearn(f"up to step {steps}, {problems[0]}{more}. {_COMPLETE}")


def _idle_parts(config: Sections, metrics: Path, steps: int) -> list[_Set | _Function]:
    parts: list[_Set | _Function] = [_Set(config, name) for name in _trained_sets(config)]
    parts += _functions(config)
    unknown = set(range(1, steps + 1))
    for row in read_metrics(metrics):
        # A step that was trained again has several rows, and counts once.
        is_new = row.get("step") in unknown
        unknown.discard(row.get("step"))
        parts = [part for part in parts if not part.has_taught(row, is_new)]
        if not parts:
            return []
    return [] if unknown else [part for part in parts if part.problem()]


@dataclass
class _Set:
    """Follows one set of a mixture through the steps."""

    config: Sections
    name: str
    trained: int = 0
    dropped: int = 0
    is_scored: bool = False
    is_cut: bool = True
    is_right: bool = True
    """Whether all of its answers were right, in the dropped groups too."""

    def has_taught(self, row: Row, is_new: bool) -> bool:
        rl, own = self.config.rl, f"sets/{self.name}/"
        self.trained += is_new * row.get(f"{own}prompts", 0)
        self.dropped += is_new * row.get(f"{own}dropped", 0)
        self.is_right &= row.get(f"{own}dropped", 0) == row.get(f"{own}dropped_right", 0)
        self.is_right &= f"{own}prompts" not in row or row.get(f"{own}accuracy") == 1
        if row.get(f"{own}reward/mean") is None:
            return False
        self.is_scored = True
        if rl.mask_truncated and row.get(f"{own}truncated/fraction") == 1:
            return False
        self.is_cut = False
        return row.get(f"{own}zero_signal/fraction") != 1 or _learns_from_equal_rewards(rl)

    def problem(self) -> str:
        enough = min(FLAT_PROMPTS, groups_per_batch(self.config.rl, self.config.fault_tolerance))
        if self.trained and not self.is_scored:
            cause = _UNSCORED
        elif self.trained + self.dropped < enough:
            return ""
        elif not self.trained:
            cause = f"all of its {self.dropped} prompts were dropped. {_INSPECT}"
        elif self.is_cut:
            cause = "rl.mask_truncated left out every response; raise rollout.max_response_tokens"
        else:
            cause = _EQUAL
        return f"{_describe(self.config, self.name)} gave no gradient: {cause}"


@dataclass
class _Function:
    """Follows one reward function, of the run or of a set. The others give a gradient even if it
    never returns a score, or if it never finds a right answer."""

    name: str
    data_set: str
    is_judge: bool
    """Whether its score is the accuracy. Another function may log one beside its score."""

    means: list[str]
    """Its mean's metric in each set that has it. A function that several sets share may leave
    some of them to the other functions, by returning None."""

    enough_steps: int
    steps: int = 0
    has_scored: bool = False
    accuracies: set[float] = field(default_factory=set)

    def has_taught(self, row: Row, is_new: bool) -> bool:
        own = f"sets/{self.data_set}/" if self.data_set else ""
        self.has_scored |= any(row.get(key) is not None for key in self.means)
        if f"rewards/{self.name}/failed" not in row or (own and f"{own}prompts" not in row):
            return False  # it was not called for this step
        self.steps += is_new
        score = row.get(_mean_key(self.data_set, self.name))
        if score is None:
            return False
        accuracy = score if self.is_judge else None
        for key in (f"rewards/{self.name}/{each}" for each in reversed(LOGGED_AS)):
            if key in row:
                accuracy = row.get(f"{own}accuracy" if own else key)
        self.accuracies |= set() if accuracy is None else {accuracy}
        return len(self.accuracies) > 1 or any(value > 0 for value in self.accuracies)

    def problem(self) -> str:
        what = f"the reward {self.name}"
        if self.data_set:
            what += f" of data set {self.data_set}"
        if self.steps < self.enough_steps:
            return ""
        if not self.has_scored:
            return f"{what} never gave a score: check that it has a `return`"
        if self.accuracies:
            return f"{what} never found a right answer. {_INSPECT}"
        return ""


def _functions(config: Sections) -> list[_Function]:
    """Those that have a weight in the reward."""
    rl, rewards = config.rl, set_rewards(config)
    means: dict[str, list[str]] = defaultdict(list)  # by spec
    functions = []
    for data_set in () if rl.teacher else _trained_sets(config) or [""]:
        specs, weights = rewards[data_set]
        for name, spec in compress(zip(term_names(specs), specs, strict=True), weights):
            means[spec].append(_mean_key(data_set, name))
            is_judge = name in (*rl.judges, *JUDGES)
            functions += [_Function(name, data_set, is_judge, means[spec], rl.max_dropped_batches)]
    return functions


def _mean_key(data_set: str, function: str) -> str:
    own = f"sets/{data_set}/" if data_set else ""
    return f"{own}rewards/{function}/mean"


def _trained_sets(config: Sections) -> list[str]:
    return [table.name for table in config.data.sets if table.weight != 0]


def _describe(config: Sections, name: str) -> str:
    specs = ", ".join(set_rewards(config)[name].specs)
    return f"data set {name} ({reward_key(config, name)}: {specs})" if specs else f"data set {name}"


def _is_never_scored(name: str, journal: Journal, batches: int) -> bool:
    """Whether so many batches have drawn from the set, the newest among them, and it has never got
    a reward. Raises JournalStateError."""
    own, count = f"sets/{name}/", 0
    for step in range(len(journal.plan), 0, -1):
        meta = journal.batch_info(journal.plan[step].batch_id)[0]
        unscored = meta.get(f"{own}dropped_unscored", 0)
        if f"{own}reward/mean" in meta or meta.get(f"{own}dropped", 0) > unscored:
            return False
        count = count + bool(unscored or f"{own}prompts" in meta)
        if not count:
            return False
    return count >= batches


def _may_have_gradient(rl: RLSection, row: Row) -> bool:
    """The norm is missing if its report was lost. It can also be above 0 by rounding and weight
    decay alone, which move the policy away from a KL reference and from a window's start."""
    if _is_flat(row) and not _learns_from_equal_rewards(rl):
        return False
    return row.get(INNER_NORM, row.get("grad_norm")) != 0


def _learns_from_equal_rewards(rl: RLSection) -> bool:
    own_code = rl.loss_function or rl.advantage_function
    return bool(own_code or rl.teacher or rl.entropy_coef or rl.kl_reference)


def _is_flat(row: Row) -> bool:
    return row.get("zero_signal/fraction") == 1
