"""The algorithm, its plug-ins and the optimizer."""

from __future__ import annotations

from collections.abc import Iterator

from torchtitan_rl_ft.config.derived.debug_mode import DebugMode, debug_mode
from torchtitan_rl_ft.config.derived.groups import teacher_group
from torchtitan_rl_ft.config.derived.plugin_spec import (
    BUILT_IN_REWARDS,
    FORMS,
    PluginSpec,
    reward_specs,
)
from torchtitan_rl_ft.config.derived.set_rewards import reward_names, reward_of
from torchtitan_rl_ft.config.errors import listed
from torchtitan_rl_ft.config.loading.file_paths import marked_values
from torchtitan_rl_ft.config.markers import PLUGIN
from torchtitan_rl_ft.config.overlay import FLAT_OPTIMIZER
from torchtitan_rl_ft.config.ranges import BELOW_ONE, NOT_NEGATIVE
from torchtitan_rl_ft.config.sections.data import paths_of
from torchtitan_rl_ft.job.preflight.findings import Finding, refusal
from torchtitan_rl_ft.job.preflight.rules.job import CheckedJob


def algorithm(job: CheckedJob) -> Iterator[Finding]:
    """Refuse keys of [rl] that contradict one another, such as a mode and the policy's age."""
    rl = job.resolved.sections.rl
    if rl.mode != "sync" and rl.max_policy_age == 0:
        yield job.broken(
            f"{rl.mode} mode trains on samples from earlier policy versions, so max_policy_age "
            "must be at least 1",
            "rl.mode",
            "rl.max_policy_age",
        )
    loss = rl.loss_function or rl.loss
    if rl.ratio_cap < 1 + rl.clip_ratio_high and loss in ("grpo", "gspo"):
        yield job.broken(
            "ratio_cap must be at least 1 + clip_ratio_high, or it would replace the upper clip",
            "rl.ratio_cap",
            "rl.clip_ratio_high",
        )
    if rl.clip_ratio_low == 1 and loss in ("grpo", "gspo", "tis"):
        yield job.broken("only cispo allows clip_ratio_low = 1", "rl.clip_ratio_low", "rl.loss")
    if rl.updates_per_batch > 1 and job.resolved.sections.fault_tolerance.semi_sync_method:
        yield job.broken(
            "semi-sync training splits a batch itself; set fault_tolerance.sync_steps instead of "
            "updates_per_batch",
            "rl.updates_per_batch",
            "fault_tolerance.semi_sync_method",
        )
    elif rl.updates_per_batch > rl.groups_per_step > 0:
        yield job.broken(
            "an update trains whole prompt groups, so updates_per_batch must be at most "
            "groups_per_step",
            "rl.updates_per_batch",
            "rl.groups_per_step",
        )
    if rl.clip_against == "engine" and not job.resolved.can_clip_against_engine:
        yield job.broken(
            'LoRA and several updates per batch need clip_against = "trainer"', "rl.clip_against"
        )
    if rl.dynamic_sampling and rl.samples_per_prompt == 1:
        yield job.broken(
            "dynamic sampling compares the rewards of a prompt, so it needs at least 2 samples",
            "rl.dynamic_sampling",
            "rl.samples_per_prompt",
        )
    names = reward_names(job.resolved.sections)
    for name in (name for name in rl.judges if name not in names):
        yield job.broken(
            f"no reward function is named {name!r}; set judge_by to "
            + listed([*map(repr, names), "'sum'"], "or"),
            "rl.judge_by",
        )
    if rl.overlong_buffer_tokens > job.resolved.sections.rollout.max_response_tokens:
        yield job.broken(
            "overlong_buffer_tokens must be at most max_response_tokens",
            "rl.overlong_buffer_tokens",
            "rollout.max_response_tokens",
        )
    for table in job.resolved.sections.data.sets:
        if 0 < (table.max_response_tokens or 0) < rl.overlong_buffer_tokens:
            rule = f"overlong_buffer_tokens must be at most the max_response_tokens of {table.name}"
            yield job.broken(rule, "rl.overlong_buffer_tokens")
    if rl.teacher:
        yield from _teacher(job)


def _teacher(job: CheckedJob) -> Iterator[Finding]:
    """Check that the teacher is a frozen group, and refuse the features that distillation
    replaces."""
    rl, rollout = job.resolved.sections.rl, job.resolved.sections.rollout
    if not teacher_group(job.resolved.sections) and debug_mode(rollout) is not DebugMode.TRAIN_ONLY:
        frozen = ", ".join(group.name for group in rollout.groups if group.role == "frozen")
        yield job.broken(
            'the teacher must be the name of a [[rollout.groups]] table with role = "frozen" '
            f"(this job has {frozen or 'none'}; see docs/reference/distillation.md)",
            "rl.teacher",
        )
    if rl.kl_coef:
        yield job.broken(
            "a teacher replaces the reference model; set rl.teacher_coef instead of kl_coef",
            "rl.kl_coef",
            "rl.teacher",
        )
    if rl.dynamic_sampling:
        yield job.broken(
            "dynamic sampling drops prompt groups with equal rewards, from which a policy with a "
            "teacher still learns; turn it off, or drop them with rl.filter",
            "rl.dynamic_sampling",
            "rl.teacher",
        )


def plug_ins(job: CheckedJob) -> Iterator[Finding]:
    """Check the form of each plug-in's name, and that rewards and their weights match. No code is
    loaded."""
    rl = job.resolved.sections.rl
    rewards = reward_specs(rl.reward)
    config = job.resolved.sections
    users = [table for table in config.data.training_sets if table.reward == ""]
    is_optional = rl.teacher or all(config.environment.of_set(t).sets_task for t in users)
    if not (rewards or is_optional):
        rewards = [""]
    yield from _plug_in(job, "rl.data_source", rl.data_source)
    for reward in rewards:
        yield from _plug_in(job, "rl.reward", reward)
    for path, key, table in marked_values(job.resolved.values, PLUGIN):
        # [environment] has other forms, and its own rules.
        if (
            path not in ("rl.data_source", "rl.reward", "data.sets")
            and key.section != "environment"
        ):
            for spec in paths_of(table[key.name]):
                yield from _plug_in(job, path, spec)
    if len(rl.reward_weights) not in (0, len(rewards)):
        yield job.broken("give one weight for each reward", "rl.reward_weights", "rl.reward")
    for i, table in enumerate(job.resolved.sections.data.sets):
        own, where = reward_of(rl, table), f"data.sets[{i}]"
        origin = job.resolved.origins["data.sets"]
        may_lack = rl.teacher or job.resolved.sections.environment.of_set(table).sets_task
        specs = [] if table.reward == "" else own.specs
        if table.reward != "" and not (specs or may_lack):
            specs = [""]  # which the rule on a plug-in's form refuses
        for text in specs:
            problem = _plug_in_problem(job, "rl.reward", text)
            if problem:
                problem = problem.replace("rl.reward", "it", 1)
                yield refusal(f"{where}.reward = {table.reward!r} ({origin}): {problem}")
        if table.reward_weights and len(own.weights) != len(own.specs):
            yield refusal(f"{where}.reward_weights ({origin}): give one weight for each reward")


def _plug_in(job: CheckedJob, path: str, text: str) -> Iterator[Finding]:
    problem = _plug_in_problem(job, path, text)
    if problem:
        yield job.broken(problem, path)


def _plug_in_problem(job: CheckedJob, path: str, text: str) -> str:
    """Say why `text` cannot name a plug-in for the key `path`, or return ""."""
    spec = PluginSpec.parse(text)
    if not spec.valid:
        built_in = f" (built in: {', '.join(BUILT_IN_REWARDS)})" if path == "rl.reward" else ""
        if built_in and job.resolved.sections.environment.sets_task:
            built_in += ", or be [] for the environment's reward alone"
        return f"{path} must be written {FORMS}{built_in}"
    if spec.is_file and not job.machine.exists(spec.location):
        return f"the file {spec.location} does not exist"
    return ""


def optimizer(job: CheckedJob) -> Iterator[Finding]:
    """Check the ranges of the optimizer's and the schedule's keys, which TorchTitan does not
    declare."""
    yield from job.positive("optimizer", "lr", "eps")
    if not job.resolved.get("training.max_norm") > 0:
        yield job.broken(
            "max_norm must be positive, or clipping would erase or reverse every gradient; "
            "set it to 1e9 to turn clipping off",
            "training.max_norm",
        )
    yield from job.within(NOT_NEGATIVE, "optimizer", "weight_decay")
    yield from job.within(BELOW_ONE, "optimizer", "beta1", "beta2")
    yield from job.within(NOT_NEGATIVE, "lr_scheduler", "warmup_steps", "min_lr_factor")
    yield from job.positive("lr_scheduler", "total_steps")
    given = [f"optimizer.{k}" for k in FLAT_OPTIMIZER if job.resolved.given(f"optimizer.{k}")]
    groups = job.resolved.get("optimizer.param_groups")
    if given and len(groups) > 1:
        yield job.broken(
            "with several parameter groups, set this value in each group",
            given[0],
            "optimizer.param_groups",
        )
