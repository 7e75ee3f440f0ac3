"""Rules of the `[environment]` section that load none of the user's code."""

from __future__ import annotations

import json
import os
import re
from collections.abc import Callable, Iterator
from dataclasses import replace

from torchtitan_rl_ft.base.host.address import is_address
from torchtitan_rl_ft.config.derived.plugin_spec import PluginSpec
from torchtitan_rl_ft.config.markers import NO_CREDENTIALS
from torchtitan_rl_ft.config.schema.keys import load_schema
from torchtitan_rl_ft.config.sections.data import CODE_KEYS, ENVIRONMENT_KEYS, LIMIT_KEYS
from torchtitan_rl_ft.config.sections.environment import EnvironmentSection
from torchtitan_rl_ft.job.preflight.findings import Finding, mistake, refusal
from torchtitan_rl_ft.job.preflight.rules.engines import NO_SECRETS
from torchtitan_rl_ft.job.preflight.rules.job import CheckedJob, is_url

Rule = Callable[[CheckedJob], Iterator[Finding]]

TOOLS, FACTORY, AGENT = "environment.tools", "environment.factory", "environment.agent"
IGNORE = "environment.replay_ignore"
_FORMS = {
    TOOLS: "file.py:function or module:function, with commas between several",
    FACTORY: "file.py:Class, module:Class, textarena:ID, skyrl:ID, verifiers:ID or http://HOST:PORT",
    AGENT: "file.py:function or module:function",
}
# In JSON text. A game's "secret" or "password" is no credential, nor is the key "EMPTY".
_CREDENTIAL = re.compile(
    r'://[^/\s"]*:[^/\s"]*@|[?&](\w*token|(api_?)?key|password)='
    r'|((api|access|secret)[_-]?key|(api|access|auth|hf)[_-]?token|authorization)": "[^"]{8}',
    re.IGNORECASE,
)


def problems(job: CheckedJob) -> Iterator[Finding]:
    """Check the job's environment, and that of each set which has its own."""
    secrets = [*_secrets(job), *_of_each_set(job, _secrets)]
    if secrets:  # other messages would repeat them
        yield from dict.fromkeys(secrets)
        return
    yield from _of_each_set(job, _own_keys)
    if _plays(job):
        for rule in (_conflicts, _names, _patterns, _interpreter):
            yield from _of_each_environment(job, rule)
        yield from _address(job)
        yield from _request_keys(job)


def _of_each_set(job: CheckedJob, rule: Rule) -> Iterator[Finding]:
    """Apply `rule` to each set that has an environment key or a token limit of its own."""
    for table in job.resolved.sections.data.sets:
        own = job.resolved.of_set(table.name)
        if own is job.resolved:
            continue
        for finding in rule(replace(job, resolved=own)):
            yield replace(finding, text=f"data set {table.name}: {finding.text}")


def _of_each_environment(job: CheckedJob, rule: Rule) -> Iterator[Finding]:
    """Apply `rule` to the job's environment and to each set's. A finding that a set only inherits
    is not repeated."""

    def if_any(each: CheckedJob) -> Iterator[Finding]:
        return rule(each) if each.resolved.sections.environment.key else iter(())

    shared = list(if_any(job))
    yield from shared
    said = tuple(finding.text for finding in shared)
    for finding in _of_each_set(job, if_any):
        if not finding.text.endswith(said):
            yield finding


def _own_keys(job: CheckedJob) -> Iterator[Finding]:
    """Check the ranges of a set's own values, which the schema does not see inside a table."""
    yield from job.declared_ranges("environment")
    yield from job.positive("rollout", *LIMIT_KEYS)


def _unused_by_sets(job: CheckedJob) -> Iterator[Finding]:
    """Find keys of an environment that no set would use."""
    config, origin = job.resolved.sections, job.resolved.origins["data.sets"]
    for i, table in enumerate(config.data.sets):
        if table.name in config.environments:
            continue
        for key in table.own(ENVIRONMENT_KEYS):
            remedy = "give the set tools, a factory or an agent, or remove it"
            yield mistake(
                f"data.sets[{i}].{key} ({origin}) has no effect: {remedy}", ("data.sets",)
            )
    key = config.environment.key
    if key and config.data.sets and all(table.own(CODE_KEYS) for table in config.data.sets):
        yield job.mistake("every set of data.sets has its own environment; remove this one", key)


def mistakes(job: CheckedJob) -> Iterator[Finding]:
    """Find tools without prompts, and keys of [environment] in a job that has none."""
    resolved = job.resolved
    default = EnvironmentSection()
    if _plays(job) and not (resolved.sections.data.has_rows or resolved.is_set("rl.data_source")):
        rule = "tools bring no prompts, so the job would train on sorting digits; set data.path"
        yield job.mistake(rule, TOOLS, "data.path")
    yield from _unused_by_sets(job)
    # An empty value from the user turns a file's environment off.
    if not (resolved.sections.environments or any(map(resolved.given, (TOOLS, FACTORY, AGENT)))):
        for key in EnvironmentSection.__dataclass_fields__:
            path = f"environment.{key}"
            used = key in ("tools", "error_reward", "timeout_reward", "outage_timeout_s")
            if not used and resolved.get(path) != getattr(default, key):
                text = (
                    f"{path} ({resolved.origins[path]}) has no effect without {TOOLS}, factory or "
                    "agent: set one of them, or remove it"
                )
                yield mistake(text, (path, TOOLS, FACTORY, AGENT))


def warnings(job: CheckedJob) -> Iterator[Finding]:
    """Warn of limits and keys that do not suit the environment."""
    if _plays(job):
        yield from _of_each_environment(job, _limits)


def _plays(job: CheckedJob) -> bool:
    """Whether the job runs episodes. One that trains on dumps takes only its defaults from the
    environment."""
    return job.plan.count("environment") > 0


def _secrets(job: CheckedJob) -> Iterator[Finding]:
    """Refuse values that look like credentials, because the configuration is stored in the run
    folder."""
    for path in load_schema().marked(NO_CREDENTIALS):
        value = job.resolved.get(path)
        has_user = isinstance(value, str) and re.search(r"://[^/]*@", value)
        if has_user or _CREDENTIAL.search(json.dumps(value)):
            yield refusal(
                f"{path} ({job.resolved.origins[path]}) contains a password, token or key: "
                f"{NO_SECRETS}; let your code read it from an environment variable"
            )


def _conflicts(job: CheckedJob) -> Iterator[Finding]:
    """Refuse tools, a factory, an agent and options in combinations that do not exist."""
    section = job.resolved.sections.environment
    if section.agent and section.factory:
        yield job.broken("a job has one environment; unset one of these", AGENT, FACTORY)
    elif section.tools and section.adapter != "trl":
        rule = "only a class can be combined with tools; unset one of these"
        yield job.broken(rule, TOOLS, section.key)
    if section.options and not section.sets_task:
        yield job.broken("only a factory or an agent takes options", "environment.options", TOOLS)


def _request_keys(job: CheckedJob) -> Iterator[Finding]:
    """Refuse the keys of an agent's endpoint in a job without one."""
    resolved = job.resolved
    if not any(each.has_endpoint for each in resolved.sections.environments.values()):
        for key in ("keep_thinking", "ignore_parameters"):
            path = f"environment.{key}"
            if resolved.get(path) and resolved.given(path):
                yield job.broken("this applies only to the requests of an agent; remove it", path)


def _names(job: CheckedJob) -> Iterator[Finding]:
    """Check the form of each plug-in's name, and that a named file exists."""
    section = job.resolved.sections.environment
    by_library = section.adapter not in ("trl", "agent")
    for path, text in section.plugins:
        spec = PluginSpec.parse(text)
        if not spec.valid and not (by_library and path == FACTORY):
            yield job.broken(f"{path} must be written {_FORMS[path]}", path)
        elif "?" in text:
            rule = "?option=value does not apply here; a factory or agent takes environment.options"
            yield job.broken(rule, path)
        elif spec.is_file and not job.machine.exists(spec.location):
            yield job.broken(f"the file {spec.location} does not exist", path)
    if by_library and not _is_id_or_url(section.factory):
        yield job.broken(f"{FACTORY} must be written {_FORMS[FACTORY]}", FACTORY)


def _is_id_or_url(factory: str) -> bool:
    if "://" not in factory:
        return bool(factory.partition(":")[2].strip())
    return is_url(factory, ("http", "https", "ws", "wss"))


def _patterns(job: CheckedJob) -> Iterator[Finding]:
    for pattern in job.resolved.sections.environment.ignored_patterns:
        try:
            re.compile(pattern)
        except (re.error, OverflowError) as e:
            rule = f"{pattern!r} is not a regular expression ({e}); escape literal symbols with \\"
            yield job.broken(rule, IGNORE)


def _interpreter(job: CheckedJob) -> Iterator[Finding]:
    path = "environment.python"
    python = job.resolved.get(path)
    if python and not job.machine.find_program(python):
        rule = "the interpreter does not exist or is not executable"
        if os.path.isdir(python):
            rule = "this is a folder; name the interpreter, such as its bin/python"
        yield job.broken(rule, path)


def _address(job: CheckedJob) -> Iterator[Finding]:
    """Check the address at which an agent reaches the model."""
    section, path = job.resolved.sections.environment, "environment.endpoint_address"
    if not section.endpoint_address:
        return
    if not is_address(section.endpoint_address):
        yield job.broken('write HOST:PORT, such as "172.17.0.1:8300" or "0.0.0.0:8300"', path)
    elif not any(each.has_endpoint for each in job.resolved.sections.environments.values()):
        paths = [path, section.key] if section.key else [path]
        yield job.broken("only an agent has an endpoint; remove the address", *paths)


def _limits(job: CheckedJob) -> Iterator[Finding]:
    """Warn of limits that leave an episode no second turn, and of keys that this environment
    ignores."""
    resolved, total = job.resolved, "rollout.max_response_tokens"
    section = resolved.sections.environment
    if section.tools and section.max_turns == 1:
        rule = "with one turn, the model never sees the result of a tool"
        yield job.warning(rule, "environment.max_turns")
    for what in ("reply", "observation") if section.max_turns > 1 else ():
        path = f"environment.max_{what}_tokens"
        if resolved.given(path) and resolved.get(path) >= resolved.get(total):
            rule = f"one {what} can use all tokens of an episode and leave none for another turn"
            yield job.warning(rule, path, total)
    replays = section.recovery != "abandon" if section.factory else section.recovery == "replay"
    if section.replay_ignore and not replays and not section.has_endpoint:
        rule = "this has no effect, because no episode is replayed"
        yield job.warning(rule, IGNORE, "environment.recovery")
    if section.adapter in ("textarena", "skyrl") and resolved.given("environment.max_calls"):
        rule = "this has no effect, because the environment takes text and not tool calls"
        yield job.warning(rule, "environment.max_calls")
