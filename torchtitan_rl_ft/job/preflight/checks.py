"""Runs the rules in `rules/` on a job. They do not import torch; `deep_checks.py` does."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field

from torchtitan_rl_ft.config.derived.start_state import holds_run
from torchtitan_rl_ft.config.planning.layout.choices import earlier_job
from torchtitan_rl_ft.config.resolve import Resolved
from torchtitan_rl_ft.job.preflight.findings import Finding, refusal, warning
from torchtitan_rl_ft.job.preflight.rules import (
    cluster,
    data,
    engine_packages,
    engines,
    environment,
    evaluation,
    groups,
    journaling,
    learning,
    lora,
    mistakes,
    model,
    observing,
    optimizing,
    recovery,
    replica_groups,
    reproducible,
    sizes,
    suspicious,
    unused_keys,
    weights,
)
from torchtitan_rl_ft.job.preflight.rules.job import CheckedJob, Machine, Mistake

INPUT_RULES = (
    observing.hidden_values,
    learning.plug_ins,
    model.model_directory,
    data.data_section,
    data.chat_template,
    evaluation.problems,
    environment.problems,
)

RULES = (
    CheckedJob.declared_ranges,
    replica_groups.torchft_installed,
    replica_groups.replica_groups,
    replica_groups.timeouts,
    replica_groups.semi_sync,
    sizes.parallelism,
    sizes.expert_parallelism,
    sizes.batch,
    sizes.lengths,
    learning.algorithm,
    learning.optimizer,
    *INPUT_RULES,
    model.context,
    lora.problems,
    engines.serving,
    engines.secrets,
    engines.external_engines,
    engines.join_address,
    engine_packages.memory_saver,
    engine_packages.transfer_backend,
    groups.engine_group_tables,
    groups.min_engines,
    groups.engine_gpus,
    groups.placement,
    cluster.on_ray,
    journaling.resumable,
    journaling.saved_optimizer,
    journaling.dump_files,
    journaling.debug_modes,
    recovery.early_exits,
    recovery.standby_trainers,
    recovery.phase_timeouts,
    recovery.numeric_guards,
    recovery.chaos,
    weights.transport,
    weights.holders,
    observing.otel,
    observing.metric_sinks,
    observing.on_event,
    observing.profiles,
    unused_keys.problems,
)

INPUT_MISTAKES = (model.unapplied_adapter, environment.mistakes, mistakes.line_breaks)

TRAINING_MISTAKES = (
    mistakes.no_gradient,
    mistakes.seeds,
    mistakes.narrow_clip,
    mistakes.initial_weights,
    mistakes.inherited_dtype,
    lora.mistakes,
    optimizing.mistakes,
    evaluation.mistakes,
)

MISTAKES = (*INPUT_MISTAKES, mistakes.short_context, reproducible.mistakes, unused_keys.mistakes)


@dataclass(frozen=True)
class CheckReport:
    """The messages of rules, or of a trial on one host."""

    problems: list[str] = field(default_factory=list)
    warnings: list[str] = field(default_factory=list)

    def findings(self) -> Iterator[Finding]:
        yield from map(refusal, self.problems)
        yield from map(warning, self.warnings)


def check_weights(resolved: Resolved) -> list[str]:
    """The problems in [weights], for `torchtitan doctor`."""
    job = CheckedJob(resolved, Machine())
    return [*job.declared_ranges("weights"), *weights.holders(job)]


def check_trainer_host(resolved: Resolved) -> list[str]:
    """The problems of starting the job's trainers on this machine, or on its nodes."""
    return list(replica_groups.needed_gpus(CheckedJob(resolved, Machine())))


def check_inputs(resolved: Resolved) -> CheckReport:
    """Checks the model, the data, the environment and the plug-ins, for `torchtitan preview`."""
    job = CheckedJob(resolved, Machine())
    ranges = job.declared_ranges("data", "rl", "environment")
    problems = [*ranges, *(p for rule in INPUT_RULES for p in rule(job))]
    if problems:
        return CheckReport(problems)
    found = judged(resolved, (m for rule in INPUT_MISTAKES for m in rule(job)), continues=False)
    warnings = [w for rules in (environment, evaluation) for w in rules.warnings(job)]
    return CheckReport(found.problems, [*found.warnings, *warnings])


def check(
    resolved: Resolved, machine: Machine | None = None, *, starting: bool = False
) -> CheckReport:
    """All problems and warnings. With `starting`, the job's input files must exist."""
    job = CheckedJob(resolved, machine or Machine(), starting)
    problems = all_problems(job)
    found = CheckReport(problems) if problems else all_mistakes(job, continues=False)
    return CheckReport(found.problems, [*found.warnings, *all_warnings(job)])


def all_problems(job: CheckedJob) -> list[str]:
    return [problem for rule in RULES for problem in rule(job)]


def all_mistakes(job: CheckedJob, *, continues: bool) -> CheckReport:
    """For a job without problems. `continues`: its run exists, but is not in the folder yet."""
    rules = (*MISTAKES, *(TRAINING_MISTAKES if job.plan.trains else ()))
    return judged(job.resolved, (m for rule in rules for m in rule(job)), continues=continues)


def all_warnings(job: CheckedJob) -> list[str]:
    modules = (suspicious, optimizing, unused_keys, evaluation, cluster, environment)
    return [w for rules in (*modules, replica_groups) for w in rules.warnings(job)]


def judged(job: Resolved, found: Iterable[Mistake], *, continues: bool) -> CheckReport:
    """A mistake that the run already has is only a warning, because a run must resume."""
    report = CheckReport()
    for mistake in found:
        is_old = continues or (holds_run(job) and job.keeps(earlier_job(job), *mistake.keys))
        (report.warnings if is_old else report.problems).append(mistake.text)
    return report
