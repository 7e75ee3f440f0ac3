"""The engines and the serving session."""

from __future__ import annotations

import re
from collections.abc import Iterator
from urllib.parse import urlsplit

from torchtitan_rl_ft.base.host.address import is_address
from torchtitan_rl_ft.config.derived.groups import engine_groups
from torchtitan_rl_ft.job.preflight.findings import Finding, refusal
from torchtitan_rl_ft.job.preflight.rules import engine_arguments
from torchtitan_rl_ft.job.preflight.rules.job import CheckedJob

EXTERNALS = "rollout.external_urls"
JOIN = "rollout.join_address"
SESSION_ID = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,99}")
NO_SECRETS = "secrets do not belong in a configuration"


def serving(job: CheckedJob) -> Iterator[Finding]:
    """Check the engines' interpreter and arguments, and the session's id."""
    rollout = job.resolved.sections.rollout
    if rollout.engine_python and not job.machine.find_program(rollout.engine_python):
        yield job.broken("there is no such interpreter", "rollout.engine_python")
    if rollout.session_id and not SESSION_ID.fullmatch(rollout.session_id):
        yield job.broken(
            "a session id must be 1 to 100 letters, digits, '.', '_' or '-', and start with a "
            "letter or digit",
            "rollout.session_id",
        )
    yield from engine_arguments.problems(job)


def secrets(job: CheckedJob) -> Iterator[Finding]:
    """Refuse a password in a URL, because the configuration is stored in the run folder. The
    message does not repeat the value."""
    sections = job.resolved.sections
    if "@" in urlsplit(sections.otel.endpoint).netloc:
        yield refusal(
            f"otel.endpoint contains a user or password: {NO_SECRETS}; set "
            "OTEL_EXPORTER_OTLP_HEADERS in the environment"
        )


def external_engines(job: CheckedJob) -> Iterator[Finding]:
    """Check `rollout.external_urls`, and that the job has an engine of some kind."""
    rollout = job.resolved.sections.rollout
    seen: set[tuple[str | None, int | None]] = set()
    for url in rollout.external_urls:
        problem = _url_problem(url)
        if problem is None:
            parts = urlsplit(url)
            address = (parts.hostname, parts.port)
            problem = "is listed twice" if address in seen else None
            seen.add(address)
        if problem is not None:
            yield refusal(f"{url!r} {problem}: {EXTERNALS} ({job.resolved.origins[EXTERNALS]})")
    if rollout.external_urls and not any(g.role == "regular" for g in engine_groups(rollout)):
        yield job.broken(
            "external engines need a regular group to join", EXTERNALS, "rollout.groups"
        )
    if not rollout.external_urls and not rollout.groups and rollout.engines == 0:
        yield job.broken(
            "the job needs at least one engine, its own or external", "rollout.engines", EXTERNALS
        )


def join_address(job: CheckedJob) -> Iterator[Finding]:
    """Check the address at which workers join, and that their engines can get the weights."""
    rollout = job.resolved.sections.rollout
    if not rollout.join_address:
        return
    if not is_address(rollout.join_address):
        yield job.broken('write HOST:PORT, such as "0.0.0.0:7700" or "[::]:7700"', JOIN)
    if not any(group.role == "regular" for group in engine_groups(rollout)):
        yield job.broken("workers need a regular group to join", JOIN, "rollout.groups")
    if rollout.external_urls:
        why = "workers get the weights from memory, and external engines from files: choose one"
        yield job.broken(why, JOIN, EXTERNALS)
    elif rollout.weight_transport == "disk" and job.plan.publishes:
        why = "workers get the weights from the weight servers: remove weight_transport"
        yield job.broken(why, JOIN, "rollout.weight_transport")


def _url_problem(url: str) -> str | None:
    try:
        parts = urlsplit(url)
        port = parts.port
    except ValueError as e:
        return f"is not a valid URL ({e})"
    if parts.scheme not in ("http", "https") or not parts.hostname or port is None:
        return "must have the form http://host:port"
    if parts.username is not None or parts.password is not None:
        return f"contains a user or password; {NO_SECRETS}"
    if parts.path not in ("", "/") or parts.query or parts.fragment:
        return "has a path; give only http://host:port"
    return None
