"""TRL's `tools` and `environment_factory`. A class on our own protocol passes through."""

from __future__ import annotations

import asyncio
import contextlib
import functools
import inspect
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from torchtitan_rl_ft.config.errors import ConfigError, listed
from torchtitan_rl_ft.task.environments import results, seeding
from torchtitan_rl_ft.task.environments.protocol import Environment, Message, Tool
from torchtitan_rl_ft.task.environments.schemas import CALL_ID, bound_keywords, json_schema
from torchtitan_rl_ft.task.plugins import loading
from torchtitan_rl_ft.task.plugins.awaiting import awaited
from torchtitan_rl_ft.task.plugins.failures import always_waits, failure

SNAPSHOT_METHODS = ("state_dict", "load_state_dict")
NOT_TOOLS = ("reset", "get_reward", "close", *SNAPSHOT_METHODS)


def load(name: str, options: dict[str, Any], tools: Sequence[str]) -> Callable[[], Environment]:
    functions = []
    for spec in tools:
        found = loading.find("environment.tools", spec, also=(list, tuple))
        functions += map(_Tool, found if isinstance(found, list | tuple) else [found])
    factory = loading.find("environment.factory", name, also=(dict,)) if name else _NoState
    if factory == {}:
        raise ConfigError(f"environment.factory = {name!r} is an empty dict")
    for each in factory.values() if isinstance(factory, dict) else [factory]:
        remedy = "environment.options has its arguments, and a tool belongs in environment.tools"
        _check_arguments(each, options, remedy)

    def make() -> Environment:
        if isinstance(factory, dict):
            bound = {key: functools.partial(each, **options) for key, each in factory.items()}
            return ToolEnvironment(bound, functions)
        instance = awaited(factory(**options))
        if not _has_own_protocol(instance):
            unused = [instance]
            return ToolEnvironment(
                {None: lambda: unused.pop() if unused else factory(**options)}, functions
            )
        if tools:
            raise ConfigError(f"{name!r} has its own step(), so it cannot use environment.tools")
        return instance

    return make


def has_snapshots(instance: Any) -> bool:
    return all(hasattr(instance, name) for name in SNAPSHOT_METHODS)


def _has_own_protocol(instance: Any) -> bool:
    """A TRL class may have a tool `step` and a column `seed`, but must accept `prompt`."""
    if not (hasattr(instance, "reset") and hasattr(instance, "step")):
        return False
    names = [name.strip("_") for name in inspect.signature(instance.reset).parameters]
    return names[:2] == ["row", "seed"] or (
        len(names) == 2 and not _accepted(instance.reset, {"prompt": []})
    )


def _accepted(function: Any, row: dict[str, Any]) -> dict[str, Any]:
    parameters = inspect.signature(function).parameters
    takes_all = any(p.kind is p.VAR_KEYWORD for p in parameters.values())
    return {key: value for key, value in row.items() if takes_all or key in parameters}


def _check_arguments(function: Any, arguments: dict[str, Any], remedy: str) -> None:
    try:
        inspect.signature(function, follow_wrapped=False).bind(**arguments)
    except TypeError as e:
        raise ConfigError(f"{e}; {remedy}") from e
    except ValueError:  # compiled code has no signature
        pass


class _NoState:
    def reset(self) -> None:
        pass


class _Tool:
    def __init__(self, function: Any) -> None:
        self.function, self.schema = function, json_schema(function)
        self.name = self.schema["function"]["name"]
        shown = self.schema["function"]["parameters"]["properties"]
        self.wants_id = CALL_ID in inspect.signature(function).parameters and CALL_ID not in shown


class _BadCall(Exception):
    """The model's mistake. No tool ran."""


class ToolEnvironment:
    exposed: Any
    """The user's instance in this episode."""

    tool_outcomes: list[tuple[str, dict[str, Any] | None]]
    """The tools that ran in the last step, each with its failure."""

    def __init__(self, factories: Mapping[Any, Callable[[], Any]], functions: list[_Tool]) -> None:
        """A single factory has the key None."""
        self._factories, self._functions = factories, functions
        self._made: dict[Any, tuple[Any, dict[str, _Tool]]] = {}
        self._tools: dict[str, _Tool] = {}
        self._playing: list[Any] = []  # the keys of the instances that this episode has reset

    def probe(self) -> tuple[bool, bool]:
        """Whether any class gives a reward, and whether all have snapshots. Raises ConfigError."""
        instances = [self._instance(key)[0] for key in self._factories]
        return any(hasattr(i, "get_reward") for i in instances), all(map(has_snapshots, instances))

    def reset(self, row: dict[str, Any], seed: int) -> tuple[list[Message], list[Tool]]:
        row, prompt = dict(row), list(row.get("prompt") or [])
        key = None if None in self._factories else row.pop("environment", None)
        if key not in self._factories:
            known = listed([repr(each) for each in self._factories], "or")
            raise results.BadResult(f'{known} in the column "environment"', key)
        self.exposed, self._tools = self._instance(key)
        self._playing = [key]
        if all(message["role"] == "system" for message in prompt):
            prompt.append({"role": "user", "content": ""})
        reset, row["prompt"] = self.exposed.reset, prompt
        arguments = _accepted(reset, row)
        _check_arguments(reset, arguments, f"the row's columns are {listed(list(row))}")
        added = awaited(reset(**arguments))
        if added is not None:
            if not isinstance(added, str | list):
                raise results.BadResult("text or None, or else a method reset(row, seed)", added)
            content = results.text(prompt[-1]["content"]) + results.text(added)
            prompt = [*prompt[:-1], {**prompt[-1], "content": content}]
        if not any(message.get("content") for message in prompt):
            raise results.BadResult("a prompt from the data or from reset()", added)
        return prompt, [tool.schema for tool in self._tools.values()]

    def step(self, message: Message) -> tuple[list[Message], None, bool]:
        """Plain tools run in order and outside the event loop. Then `async` ones run together."""
        calls, self.tool_outcomes = message.get("tool_calls") or [], []
        outcomes = [self._start(call) for call in calls]
        if any(map(inspect.isawaitable, outcomes)):
            outcomes = awaited(_gather(outcomes))
        return list(map(self._observation, calls, outcomes)), None, not calls

    def get_reward(self) -> Any:
        return self.exposed.get_reward() if hasattr(self.exposed, "get_reward") else None

    def close(self) -> None:
        """The next episode gets a new instance, since `close` may undo the constructor's work."""
        keys, self._playing = self._playing, []
        if keys and hasattr(self.exposed, "close"):
            del self._made[keys[0]]
            awaited(self.exposed.close())

    def close_unused(self) -> None:
        """Close the instances that have played no episode."""
        while self._made:
            _, (instance, _) = self._made.popitem()
            with contextlib.suppress(AttributeError):  # no `close`, or it needs what `reset` sets
                awaited(instance.close())

    def state_dict(self) -> Any:
        return self.exposed.state_dict()

    def load_state_dict(self, state: Any) -> Any:
        return self.exposed.load_state_dict(state)

    def _instance(self, key: Any) -> tuple[Any, dict[str, _Tool]]:
        if key not in self._made:
            with seeding.apart():
                instance = awaited(self._factories[key]())
            if not hasattr(instance, "reset") or _has_own_protocol(instance):
                raise ConfigError(f"{type(instance).__name__} needs a method reset(**row)")
            if hasattr(instance, "close"):
                remedy = "close() ends an episode, so give a tool another name"
                _check_arguments(instance.close, {}, remedy)
            tools = self._functions + [
                _Tool(getattr(instance, name))
                for name, _ in inspect.getmembers(type(instance), inspect.isfunction)
                if name not in NOT_TOOLS and not name.startswith("_")
            ]
            by_name = {tool.name: tool for tool in tools}
            twice = [t.name for t in tools if t.function != by_name[t.name].function]
            if twice:
                raise ConfigError(f"two tools are named {twice[0]}: rename one")
            self._made[key] = instance, by_name
        return self._made[key]

    def _start(self, call: dict[str, Any]) -> Any:
        """The result, the exception, or an awaitable."""
        if call.get("error"):
            return _BadCall(call["error"])
        name, arguments = call["function"]["name"], call["function"]["arguments"]
        tool = self._tools.get(name)
        if tool is None:
            return _BadCall(f"Tool {name} not found.")
        bound = [key for key in bound_keywords(tool.function) if key in arguments]
        if bound:
            return _BadCall(f"{name}() got an unexpected keyword argument {min(bound)!r}")
        try:
            return tool.function(**arguments | ({CALL_ID: call["id"]} if tool.wants_id else {}))
        except Exception as e:  # the user's code
            if always_waits(e):
                raise
            entered = e.__traceback__ and e.__traceback__.tb_next
            return e if entered else _BadCall(str(e))

    def _observation(self, call: dict[str, Any], outcome: Any) -> Message:
        name, failed = call["function"]["name"], isinstance(outcome, Exception)
        if not isinstance(outcome, _BadCall):
            self.tool_outcomes.append((name, failure(outcome) if failed else None))
        content = results.text({"error": str(outcome)} if failed else outcome)
        message = {"role": "tool", "name": name, "content": content}
        return {**message, "error": True} if failed else message


async def _gather(outcomes: list[Any]) -> list[Any]:
    async def finish(outcome: Any) -> Any:
        try:
            return await outcome if inspect.isawaitable(outcome) else outcome
        except Exception as e:  # the user's code
            if always_waits(e):
                raise
            return e

    return await asyncio.gather(*map(finish, outcomes))
