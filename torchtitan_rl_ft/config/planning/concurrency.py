"""How many prompt groups and samples a job generates at a time."""

from __future__ import annotations

from typing import TYPE_CHECKING

from torchtitan_rl_ft.config.derived.groups import takes_versions
from torchtitan_rl_ft.config.derived.windows import groups_per_batch
from torchtitan_rl_ft.config.planning.job_plan import engine_sets
from torchtitan_rl_ft.config.sections import RolloutSection
from torchtitan_rl_ft.config.sections.data import ALL_PROMPTS

if TYPE_CHECKING:
    from torchtitan_rl_ft.config.resolve import Resolved

KEY = "rollout.max_concurrent_groups"

GROUPS_PER_RANK = 32
"""The key's default, divided by the default pool's two ranks."""


def group_limit(rollout: RolloutSection, is_set: bool, added_ranks: int = 0) -> int:
    """The most prompt groups at a time. Unless KEY `is_set`, this grows with the policy's engines.
    The key itself keeps its value, because a serving session refuses another."""
    if is_set:
        return rollout.max_concurrent_groups
    own = (e for e in engine_sets(rollout) if e.group and takes_versions(e.group) and not e.standby)
    ranks = sum(e.total_ranks for e in own) + len(rollout.external_urls) + added_ranks
    return max(rollout.max_concurrent_groups, GROUPS_PER_RANK * ranks)


def training_groups(job: Resolved) -> int:
    rl = job.sections.rl
    batches = 1 if rl.mode == "sync" else 1 + rl.max_policy_age
    groups = batches * groups_per_batch(rl, job.sections.fault_tolerance)
    return min(groups, _limit(job))


def peak_groups(job: Resolved) -> int:
    """The most groups at a time, in training or in an evaluation."""
    return max(training_groups(job), min(_eval_prompts(job), _limit(job)))


def peak_load(job: Resolved) -> int:
    """The most samples at a time, in training or in an evaluation."""
    rl = job.sections.rl
    group = min(rl.eval_samples_per_prompt, rl.samples_per_prompt)
    evaluation = min(_eval_prompts(job) * rl.eval_samples_per_prompt, _limit(job) * group)
    return max(training_groups(job) * rl.samples_per_prompt, evaluation)


def needs_prefix_cache(job: Resolved) -> bool:
    """Whether requests share more than a prompt's text: an episode's earlier turns, or images.
    Serving reads no data, so it knows of images only if the job limits their size."""
    return bool(job.sections.environments) or job.given("data.max_image_pixels")


def _eval_prompts(job: Resolved) -> int:
    """Evaluation data that is used whole may fill every place."""
    prompts = job.sections.rl.eval_prompts
    return _limit(job) if prompts == ALL_PROMPTS else prompts


def _limit(job: Resolved) -> int:
    return group_limit(job.sections.rollout, job.is_set(KEY))
