"""An environment of verifiers, played as an agent. It uses no hosted service unless asked to."""

from __future__ import annotations

import copy
import os
import random
import shutil
import sys
from collections.abc import Callable, Iterator
from importlib import import_module
from typing import Any

from torchtitan_rl_ft.config.errors import ConfigError, listed
from torchtitan_rl_ft.task.environments.adapters.agent import AgentEnvironment
from torchtitan_rl_ft.task.environments.adapters.libraries import require
from torchtitan_rl_ft.task.environments.endpoint import Endpoint
from torchtitan_rl_ft.task.environments.openai_format import MODEL
from torchtitan_rl_ft.task.environments.protocol import Environment
from torchtitan_rl_ft.task.environments.results import BadResult
from torchtitan_rl_ft.task.plugins.failures import always_waits, describe_error

OPTIONS = "environment.options"
ENDLESS_TASKS = 10_000
KEY_VARIABLE = "TORCHTITAN_EPISODE_API_KEY"
NO_URL = "unset:"
"""Replaces the hosted default of judges, including those that a task builds as it runs."""


def load(name: str, options: dict[str, Any]) -> Callable[[], Environment]:
    os.environ.setdefault("PRIME_INFERENCE_URL", NO_URL)
    vf = require("verifiers.v1", "verifiers==0.4.0", "renderers<0.5")
    _install_nothing()
    raised = _keep_exceptions()
    options = dict(options)
    eval_every, max_tasks = _count(options, "eval_every", 10), _count(options, "max_tasks", 0)
    where = f"environment.factory = 'verifiers:{name}'"
    try:
        config, policy = _configure(vf, name, options)
        env = vf.load_environment(config)
        limit = max_tasks or (None if env.taskset.bounded else ENDLESS_TASKS)
        tasks = _split(list(env.taskset.take(limit)), eval_every)
    except ConfigError as e:
        raise ConfigError(f"{where}: {problem}" for problem in e.problems) from e
    except Exception as e:  # the environment's code, or verifiers' checks of the options
        raise ConfigError(f"{where}: {' '.join(describe_error(e).split())}") from e

    async def play(endpoint: Endpoint, row: dict[str, Any], seed: int) -> float | None:
        task = _task(tasks, row)
        os.environ[KEY_VARIABLE] = endpoint.api_key
        client = vf.EvalClientConfig(base_url=endpoint.base_url, api_key_var=KEY_VARIABLE)
        raised.clear()
        async with env.serving():
            episode = await env.run_episode(task, vf.ModelContext(MODEL, client))
        if not episode.ok:
            raise _failure(raised)
        return _reward(episode, policy)

    return lambda: AgentEnvironment(play)


def _count(options: dict[str, Any], key: str, default: int) -> int:
    value = options.pop(key, default)
    if type(value) is not int or value < 0:
        raise ConfigError(f"{OPTIONS}.{key} must be an integer of at least 0, not {value!r}")
    return value


def _configure(vf: Any, name: str, options: dict[str, Any]) -> tuple[Any, str]:
    """verifiers' `[env]` block with local defaults, and the role that the policy plays."""
    block = options | {"taskset": {**options.get("taskset", {}), "id": name}}
    config = vf.resolve_env_config(copy.deepcopy(block))
    harnesses = config.agent_harnesses()
    players = [role for role in harnesses if getattr(config, role).client is None]
    if len(players) != 1:
        raise ConfigError(
            f"the model can play one of the roles {listed(list(harnesses))}: set "
            f"{OPTIONS}.ROLE.client for all others"
        )
    for role, harness in harnesses.items():
        agent, chosen = getattr(config, role), dict(options.get(role, {}))
        if agent.harness is None and harness.id == "bash":
            chosen["harness"] = {"id": "null"}
        elif vf.load_harness(harness).EXECUTES_CODE and "runtime" not in chosen:
            raise ConfigError(
                f"the harness {harness.id!r} runs the model's code: choose where with "
                f"{OPTIONS}.{role}.runtime.type"
            )
        if agent.runtime.type == "prime":
            chosen.setdefault("runtime", {"type": "subprocess"})
        block[role] = chosen
    config = vf.resolve_env_config(copy.deepcopy(block))
    problems = list(_hosted(vf, config, options, OPTIONS))
    if problems:
        raise ConfigError(problems)
    if "retries" in options:
        raise ConfigError(f"{OPTIONS}.retries has no effect: set environment.recovery instead")
    return config, players[0]


def _hosted(vf: Any, config: Any, chosen: Any, key: str) -> Iterator[str]:
    """A problem for each hosted service in `config` that the user has not `chosen`."""
    chosen = _children(chosen)
    if isinstance(config, vf.BaseClientConfig) and "base_url" not in chosen:
        url = config.base_url
        if url == NO_URL or ("pinference.ai" in url and url != os.environ["PRIME_INFERENCE_URL"]):
            yield f"it would call a hosted model: set {key}.base_url"
    if key.endswith(".runtime") and "type" not in chosen:
        kind = getattr(config, "type", None)
        if kind in ("prime", "modal", "e2b"):
            yield f"it would start a hosted sandbox ({kind}): set {key}.type"
    for name, child in _children(config).items():
        yield from _hosted(vf, child, chosen.get(name), f"{key}.{name}")


def _children(value: Any) -> dict[Any, Any]:
    if isinstance(value, list):
        return dict(enumerate(value))
    return dict(value) if isinstance(value, dict) or hasattr(value, "model_dump") else {}


def _install_nothing() -> None:
    """verifiers would download uv into the home folder, and then packages for its chat program.
    This interpreter has those packages."""
    chat = import_module("verifiers.v1.harnesses.utils.launch").CHAT_PROGRAM_SOURCE
    runtime = import_module("verifiers.v1.runtimes.subprocess").SubprocessRuntime
    with_uv = runtime.prepare_uv_script

    async def prepare(self: Any, script: str | bytes, *args: Any, **kwargs: Any) -> list[str]:
        if script == chat:
            await self.write(".chat.py", chat.encode())
            return [sys.executable, "-P", ".chat.py"]
        if not shutil.which("uv"):
            raise RuntimeError("the environment runs a script with uv: install uv on the PATH")
        return await with_uv(self, script, *args, **kwargs)

    runtime.prepare_uv_script = prepare


def _keep_exceptions() -> list[Exception]:
    """Return a list that gets each exception of an episode. verifiers itself keeps only its text,
    and gives a reward of 0."""
    raised: list[Exception] = []

    def keeping(record: Callable[..., Any]) -> Callable[..., Any]:
        def keep(*arguments: Any) -> Any:
            raised.append(arguments[-1])
            return record(*arguments)

        return keep

    trace: Any = import_module("verifiers.v1.trace").Trace
    env: Any = import_module("verifiers.v1.env")
    trace.record_error, env._as_error = keeping(trace.record_error), keeping(env._as_error)
    return raised


def _split(tasks: list[Any], eval_every: int) -> dict[str, list[Any]]:
    splits: dict[str, list[Any]] = {"train": [], "eval": []}
    for place, task in enumerate(tasks):
        splits["eval" if eval_every and place % eval_every == 0 else "train"].append(task)
    if not splits["train"]:
        remedy = f": set {OPTIONS}.eval_every = 0" if tasks else ""
        raise ConfigError(f"none of its {len(tasks)} tasks is left for training{remedy}")
    for split in splits.values():
        random.Random(0).shuffle(split)
    return splits


def _task(tasks: dict[str, list[Any]], row: dict[str, Any]) -> Any:
    if row.get("split") not in tasks or not isinstance(row.get("index"), int):
        raise ValueError("a verifiers environment brings its own tasks: remove the job's data")
    if row["prompt"]:
        raise ConfigError(
            f"verifiers does not see the job's prompt: set {OPTIONS}.taskset.system_prompt instead"
        )
    split = tasks[row["split"]]
    if not split:
        raise ValueError(f"no task is held out for evaluation: set {OPTIONS}.eval_every above 0")
    return split[row["index"] % len(split)]


class _Recorded(BadResult):
    """A killed harness or a slow engine can cause it. So it is a failed call, also at a limit."""

    def __init__(self, text: str) -> None:
        Exception.__init__(self, text)


def _failure(raised: list[Exception]) -> Exception:
    """The error of a failed episode, as an agent would have raised it."""
    errors = import_module("verifiers.v1.errors")
    for error in raised:
        refused = getattr(error, "status_code", None) == 400  # by the endpoint, at a limit
        clients = errors.SandboxError, errors.InterceptionError, errors.ProviderError
        if isinstance(error, clients) and not refused:
            return ConnectionError(describe_error(error))
        if always_waits(error):
            return error
    if raised and isinstance(raised[0], errors.TaskError | errors.EnvError | errors.ProviderError):
        return raised[0]
    return _Recorded("; ".join(map(describe_error, raised)) or "verifiers has failed the episode")


def _reward(episode: Any, policy: str) -> float | None:
    trace = next(trace for trace in episode.traces if trace.agent.name == policy)
    if trace.is_timeout:
        raise _Recorded(f"verifiers stopped the episode: {trace.stop_condition}")
    return trace.reward if any(each is not None for each in trace.rewards.values()) else None
