"""The checks that call a job's reward, or its function for advantages.

They run the user's code, which may wait for a service. So `run` leaves them to the rollout role,
and only `preview` and `check` make them beforehand.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import tempfile
from collections.abc import AsyncIterator, Awaitable, Iterator, Mapping, Sequence
from itertools import chain
from pathlib import Path

from torchtitan_rl_ft.base.storage.pause import patiently
from torchtitan_rl_ft.config.derived.plugin_spec import CODE
from torchtitan_rl_ft.config.derived.set_rewards import reward_key, set_rewards
from torchtitan_rl_ft.config.errors import ConfigError
from torchtitan_rl_ft.job.preflight.findings import Warn
from torchtitan_rl_ft.job.preflight.input_checks import applying
from torchtitan_rl_ft.job.preflight.input_checks.opened import CANDIDATE_ROWS, Inputs
from torchtitan_rl_ft.job.preflight.input_checks.reward_probe import LIMIT_S, RewardProbe
from torchtitan_rl_ft.job.preflight.table import WARNINGS
from torchtitan_rl_ft.journal.exits import ExitNote
from torchtitan_rl_ft.models.images.marks import marks_in
from torchtitan_rl_ft.models.images.packs import SUFFIX, ImageLost, write_pack
from torchtitan_rl_ft.rollout.advantages import own_advantages
from torchtitan_rl_ft.rollout.judging import load_patiently
from torchtitan_rl_ft.task.plugins import loading
from torchtitan_rl_ft.task.plugins.protocols import Prompt
from torchtitan_rl_ft.task.rewards.programs.rows import try_sample
from torchtitan_rl_ft.task.rewards.programs.trial import limits_of
from torchtitan_rl_ft.task.rewards.weighted import WeightedRewards, open_rewards

logger = logging.getLogger(__name__)

OVERRULE = "If the reward is as you intend, set rl.check_reward = false"


class WrongReward(ConfigError):
    """A check has proved that the reward is wrong, or is not the run's."""


def check_advantages(inputs: Inputs, warn: Warn) -> None:
    """Load the user's function for advantages, if the job has one, and pass on its warning."""
    own = own_advantages(inputs.resolved.sections)
    if own and own.warning:
        warn(own.warning)


async def check_reward(inputs: Inputs, rewards: WeightedRewards, warn: Warn) -> None:
    """Make the reference check (reward_probe.py) on each set, with rewards that are open. Raises
    WrongReward."""
    from torchtitan_rl_ft.task.data.opening import of_set  # slow to import

    problems = await asyncio.to_thread(_check_code_rows, inputs, warn)
    for name, view in inputs.by_set.items():
        if not _checks_reward(view):
            continue
        key = reward_key(inputs.resolved.sections, name)
        probe = RewardProbe(rewards.by_set.get(name, rewards), inputs.codec, key)
        slow = (
            f"the reference check has taken {LIMIT_S:g} s, and goes on with fewer rows. To "
            "skip it, set rl.check_reward = false"
        )
        notice = asyncio.get_running_loop().call_later(LIMIT_S, warn, of_set(name, slow))
        try:
            await probe.run(view.probed, view.with_open_tag)
        finally:
            notice.cancel()
        problems += (of_set(name, f"{problem}. {OVERRULE}") for problem in probe.problems)
    if problems:
        raise WrongReward(problems)


async def check_reward_in_worker(inputs: Inputs, warn: Warn, *, waits: bool = False) -> None:
    """`check_reward`, with workers of its own. Its calls leave no state in later workers. A job
    `waits` for a reward that cannot be loaded, as it does when it loads it for training."""
    if any(_checks_reward(view) for view in inputs.by_set.values()):
        specs = set_rewards(inputs.resolved.sections)  # those of episodes are not checked
        unchecked = {name: specs[name].specs for name in inputs.resolved.sections.environments}
        async with contextlib.AsyncExitStack() as stack:

            def load() -> Awaitable[WeightedRewards]:
                return stack.enter_async_context(opened_rewards(inputs, logger.info, unchecked))

            rewards = await (load_patiently(load, inputs.resolved, warn) if waits else load())
            await check_reward(inputs, rewards, warn)
        return
    problems = await asyncio.to_thread(_check_code_rows, inputs, warn)
    if problems:
        raise WrongReward(problems)


@contextlib.asynccontextmanager
async def opened_rewards(
    inputs: Inputs, warn: Warn, given: Mapping[str, Sequence[str]] | None = None
) -> AsyncIterator[WeightedRewards]:
    """Start the job's rewards in workers of their own, which end with the block.

    They can read the images of the probed prompts, and of each set's first one.
    """
    async with contextlib.AsyncExitStack() as stack:
        folder = None
        if inputs.has_images:  # `preview` and `check` have no run folder
            folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
            await asyncio.to_thread(write_pack, folder / f"probed{SUFFIX}", _probed_images(inputs))
        rewards = await open_rewards(
            inputs.resolved, inputs.context, warn, given=given or {}, images=folder
        )
        stack.push_async_callback(rewards.close)
        yield rewards


def _check_code_rows(inputs: Inputs, warn: Warn) -> list[str]:
    """Warn of sampled rows that cannot teach. It is a problem if no row of a set can."""
    from torchtitan_rl_ft.task.data.opening import of_set  # slow to import

    config, problems = inputs.resolved.sections, []
    if not config.rl.check_reward:
        return []
    for name, view in inputs.by_set.items():
        if CODE in set_rewards(config)[name].specs:
            sample = try_sample(view.prompts(CANDIDATE_ROWS), limits_of(config.rl), LIMIT_S)
            if sample.is_hopeless and not inputs.run_has():
                problems.append(of_set(name, f"{sample.describe()}. {OVERRULE}"))
            elif sample.problems:
                warn(of_set(name, sample.describe()))
    return problems


def _checks_reward(inputs: Inputs) -> bool:
    """Whether the reference check applies to a set: it is on, and has a reward and a prompt to
    try."""
    config = inputs.resolved.sections
    specs = set_rewards(config)[inputs.data_set].specs
    return bool(config.rl.check_reward and specs and (inputs.probed or inputs.with_open_tag))


def _probed_images(inputs: Inputs) -> Iterator[bytes]:
    """Return the images of every prompt that a check may score."""
    assert inputs.dataset is not None
    prompts: list[Prompt | None] = [p for each in inputs.held_out for p in each.prompts[:1]]
    for view in inputs.by_set.values():
        prompts += [view.with_open_tag, *view.prompts(1), *chain(*view.probed.values())]
    marks = {mark for p in prompts if p for mark in marks_in(f"{p.text}{p.columns}")}
    return map(inputs.dataset.image, (mark.digest for mark in marks))


async def check_once_per_job(inputs: Inputs, note: ExitNote | None, warn: Warn) -> None:
    """Make the rollout role's checks, before it starts the workers of the job's rewards.

    `note` keeps a restarted role from repeating checks that have passed. It is None for a role that
    was started by hand. Raises ConfigError. Any other error restarts the role, which checks again.
    """
    if note is not None and note.read():
        return
    if note is None or inputs.dataset is None:  # else `torchtitan run` has printed them
        applying.require(inputs, warn, WARNINGS)
    check_advantages(inputs, warn)
    try:
        await check_reward_in_worker(inputs, warn, waits=True)
    except (ConfigError, ImageLost, OSError):
        raise
    except Exception as e:
        raise RuntimeError(
            f"the check of the reward did not finish: {loading.describe_error(e)}. To train "
            "without it, set rl.check_reward = false"
        ) from e
    if note is not None:
        patiently(note.path, lambda: note.write(0, "the rollout role has checked its inputs"))
