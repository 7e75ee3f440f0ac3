"""Checks of a job's values that need more than the job, such as its script or its command."""

from __future__ import annotations

from collections.abc import Iterator

from torchtitan_rl_ft.config.derived.evaluation import EvalRequest
from torchtitan_rl_ft.config.derived.plugin_spec import PluginSpec, reward_specs
from torchtitan_rl_ft.config.derived.start_state import holds_run
from torchtitan_rl_ft.config.loading.file_paths import marked_values
from torchtitan_rl_ft.config.markers import PLUGIN
from torchtitan_rl_ft.config.resolve import Resolved
from torchtitan_rl_ft.config.urls import refuse_urls
from torchtitan_rl_ft.job import user_code
from torchtitan_rl_ft.job.preflight.findings import Finding, fact, refusal, warning
from torchtitan_rl_ft.job.preflight.start import Start
from torchtitan_rl_ft.job.upgrade import kept_imports
from torchtitan_rl_ft.job.upgrade.folder import is_due
from torchtitan_rl_ft.task.plugins import objects, script_mark


def urls(start: Start) -> None:
    """Refuse a URL in a key that takes a path."""
    refuse_urls(start.job)


def script_objects(start: Start) -> Iterator[Finding]:
    """Refuse a job that names objects of a Python script, unless that script has started it."""
    run = start.job.run_folder
    problem = script_mark.problem(run, user_code.specs(start.job)) if start.is_real else None
    if problem:
        yield refusal(problem)
        return
    for path, key, table in marked_values(start.job.values, PLUGIN):
        for spec in map(PluginSpec.parse, reward_specs(table[key.name])):
            if spec.is_object and not objects.source_of(spec.name):
                yield refusal(f"{start.job.where(path)}: {objects.MISSING}")
                return


def moved_imports(start: Start) -> Iterator[Finding]:
    """Refuse the former names of three modules, except in a run that has begun with them."""
    if start.plan.trains and not (start.downloads or _may_have_moved_imports(start.job)):
        yield from map(refusal, kept_imports.problems(start.code or user_code.read(start.job)))


def _may_have_moved_imports(job: Resolved) -> bool:
    """Whether the job's run is still to be upgraded, or its last job has had such imports."""
    if not holds_run(job):
        return False
    if is_due(job.run_folder):
        return True
    last = user_code.stored(job.run_folder.latest_inputs())
    return not last.named or any(kept_imports.problems(last))  # a download has no inputs


def extra_rules(start: Start) -> Iterator[Finding]:
    """Apply the rules that the command brings, from packages that this one must not import."""
    for rule in start.extra_rules:
        yield from map(refusal, rule(start.job))


def choices(start: Start) -> Iterator[Finding]:
    """Tell the values that were chosen for the user."""
    unsettled = start.is_real and start.plan.on_cluster  # its nodes may change them
    if not (unsettled or EvalRequest.of(start.job)):
        yield from map(fact, start.job.notable if start.is_real else start.job.notes)


def unused_by_role(start: Start) -> Iterator[Finding]:
    """Warn of a key that only the supervisor applies, in a role that is started without one."""
    if start.role and start.job.sections.observability.on_event:
        yield warning("observability.on_event has no effect with --role: the supervisor runs it")
