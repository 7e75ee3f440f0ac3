"""Metric sinks, OpenTelemetry, the command for events, and profiling."""

from __future__ import annotations

from collections.abc import Iterator

from torchtitan_rl_ft.config.derived.mirror import HIDDEN
from torchtitan_rl_ft.config.derived.profile_steps import parse_steps
from torchtitan_rl_ft.config.schema.keys import load_schema
from torchtitan_rl_ft.job.preflight.findings import Finding
from torchtitan_rl_ft.job.preflight.rules.job import CheckedJob, is_url

OTEL_MODULES = ("opentelemetry.sdk", "opentelemetry.exporter.otlp.proto.http")


def otel(job: CheckedJob) -> Iterator[Finding]:
    """Check the collector's URL, and that OpenTelemetry is installed."""
    endpoint = job.resolved.sections.otel.endpoint
    if not endpoint:
        return
    if not is_url(endpoint):
        yield job.broken(
            "expected the base URL of an OTLP/HTTP collector, such as http://127.0.0.1:4318",
            "otel.endpoint",
        )
    if not all(job.machine.has_module(name) for name in OTEL_MODULES):
        yield job.broken(
            "OpenTelemetry is not installed: pip install 'torchtitan_rl_ft[otel]'", "otel.endpoint"
        )


def metric_sinks(job: CheckedJob) -> Iterator[Finding]:
    """Check that the libraries of the enabled sinks are installed."""
    yield from job.positive("metrics", "log_freq")
    for key, module in (("enable_wandb", "wandb"), ("enable_tensorboard", "tensorboard")):
        path = f"metrics.{key}"
        if job.resolved.get(path) and not job.machine.has_module(module):
            yield job.broken(f"{module} is not installed: pip install {module}", path)


def on_event(job: CheckedJob) -> Iterator[Finding]:
    return job.runnable("observability.on_event")


def hidden_values(job: CheckedJob) -> Iterator[Finding]:
    """Refuse a value that a mirror has hidden as a possible secret, in a run that was
    downloaded."""
    for key in load_schema().all_keys():
        if HIDDEN in str(job.resolved.get(key.path)):
            rule = f"the mirror gets no text that may be a secret, so set --{key.path} again"
            yield job.broken(rule, key.path)


def profiles(job: CheckedJob) -> Iterator[Finding]:
    """Check that the profiled steps occur, and that only one profiler is on."""
    path = "observability.profile_steps"
    try:
        steps = parse_steps(job.resolved.sections.observability.profile_steps)
    except ValueError as e:
        yield job.broken(str(e), path)
        return
    if not steps:
        if job.resolved.sections.observability.profile_engines:
            yield job.broken(
                "profile_engines has no effect while profile_steps is empty",
                "observability.profile_engines",
                path,
            )
        return
    if steps[-1] > job.resolved.get("training.steps"):
        yield job.broken("the job ends before these steps", path, "training.steps")
    if job.resolved.get("profiling.enable_profiling"):
        yield job.broken(
            "a process can run only one profiler; set only one of these",
            path,
            "profiling.enable_profiling",
        )
