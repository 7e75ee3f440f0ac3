"""An agent that owns the loop. Its requests are the observations, and our answers the actions.

reset        start the agent in a thread      -> its first request
step         answer that request with a reply -> its next request, or its end
get_reward   tell it about a limit, if any    -> its result
"""

from __future__ import annotations

import asyncio
import copy
import functools
import inspect
import threading
from collections.abc import Awaitable, Callable
from typing import Any

from torchtitan_rl_ft.config.errors import ConfigError, listed, near_miss
from torchtitan_rl_ft.environments.endpoint import Endpoint, Exchange
from torchtitan_rl_ft.environments.openai_format import MODEL
from torchtitan_rl_ft.environments.protocol import Environment, Message, Tool, warn
from torchtitan_rl_ft.plugins.loading import describe_error, find

GIVEN = ("base_url", "api_key", "model", "messages", "row", "seed", "options")
STOP_S = 10.0
"""How long an agent may go on after its episode is closed."""

Play = Callable[[Endpoint, dict[str, Any], int], Any]
"""Takes the row and the seed. Returns a reward or None, or an awaitable of that."""


def load(name: str, options: dict[str, Any]) -> Callable[[], Environment]:
    function = find("environment.agent", name)
    wanted = _wanted(f"environment.agent = {name!r}", function, options)

    def play(endpoint: Endpoint, row: dict[str, Any], seed: int) -> Any:
        if row["prompt"] and not wanted & {"messages", "row"}:
            warn("the agent does not see the job's prompt: give it the parameter messages or row")
        own = copy.deepcopy(options)
        given = (endpoint.base_url, endpoint.api_key, MODEL, list(row["prompt"]), row, seed, own)
        values = own | dict(zip(GIVEN, given, strict=True))
        return function(**{key: values[key] for key in wanted})

    return lambda: AgentEnvironment(play)


def _wanted(where: str, function: Callable[..., Any], options: dict[str, Any]) -> set[str]:
    """The names of the arguments to pass. Raises ConfigError."""
    if inspect.isclass(function):
        raise ConfigError(f"{where} is a class: name a function, or use environment.factory")
    signature, offered = inspect.signature(function), {*GIVEN, *options}
    takes_all = any(each.kind is each.VAR_KEYWORD for each in signature.parameters.values())
    wanted = offered if takes_all else offered & set(signature.parameters)
    if not wanted >= {"base_url", "api_key"}:
        raise ConfigError(f"{where} must take base_url and api_key, and pass them to its client")
    for key in options:
        if key in GIVEN:
            raise ConfigError(f"{where} gets {key} from the job: rename environment.options.{key}")
        if not wanted & {key, "options"}:
            hint = near_miss(key, signature.parameters)
            raise ConfigError(f"{where} has no parameter for environment.options.{key}{hint}")
    try:
        signature.bind(**dict.fromkeys(wanted))
    except TypeError as e:
        names = listed([*GIVEN, "the keys of environment.options"])
        raise ConfigError(f"{where}: {e}. An agent can take {names}") from e
    return wanted


class AgentEnvironment:
    def __init__(self, play: Play) -> None:
        self._play = play
        self._run: _Run | None = None

    def reset(self, row: dict[str, Any], seed: int) -> tuple[list[Message], list[Tool]]:
        self._run = _Run(self._play, row, seed)
        first = self._run.next_request()
        if first is None:
            raise RuntimeError("the agent returned without a request with its base_url and api_key")
        return first.news, first.request.tools

    def step(self, message: Message) -> tuple[list[Message], None, bool]:
        """The agent does not see the calls that must not run, nor a reply that has only those."""
        assert self._run is not None
        calls = message.get("tool_calls") or []
        valid = [call for call in calls if "error" not in call]
        news: list[Message] = []
        if valid or not calls:
            reason = "tool_calls" if valid else "stop"
            self._run.endpoint.answer(message | {"tool_calls": valid}, reason)
            exchange = self._run.next_request()
            if exchange is None:
                return [], None, True
            news += exchange.news
        for place, call in enumerate(calls):
            if "error" in call:
                name, text = call["function"]["name"], call["error"]
                news.insert(place, {"role": "tool", "name": name, "content": text, "error": True})
        return news, None, False

    def get_reward(self) -> float | None:
        run = self._run
        assert run is not None
        if run.next_request():
            # Unlike an error, an empty reply ends a plain tool loop, which then scores itself.
            run.endpoint.end({"role": "assistant", "content": ""})
            run.endpoint.next_request()
            if run.error or not run.ended:
                how = f"raised {describe_error(run.error)}" if run.error else "did not stop"
                warn(
                    f"an episode at a limit has no reward from the agent, which {how}. Return a "
                    'reward when finish_reason is "length"'
                )
        return run.reward

    def close(self) -> None:
        run, self._run = self._run, None
        if run is not None:
            run.stop()


class _Run:
    """One call of the agent."""

    def __init__(self, play: Play, row: dict[str, Any], seed: int) -> None:
        self.endpoint = Endpoint()
        self.reward: float | None = None
        self.error: BaseException | None = None
        self.ended = False
        self._task: asyncio.Future[Any] | None = None
        self._thread = threading.Thread(
            target=self._main, args=(play, row, seed), name="agent", daemon=True
        )
        self._thread.start()

    def next_request(self) -> Exchange | None:
        """None if the agent has returned. Raises its error."""
        if exchange := self.endpoint.next_request():
            return exchange
        if isinstance(self.error, Exception):
            raise self.error
        if self.error:
            raise RuntimeError(f"the agent ended with {describe_error(self.error)}")
        if self.endpoint.last and not self.endpoint.last.delivered:
            raise RuntimeError(
                "the agent returned before its request was answered: give its client timeout=None"
            )
        return None

    def stop(self) -> None:
        """Raises if the thread lives on, so that the worker gets no other episode."""
        if self._task:
            self._task.get_loop().call_soon_threadsafe(self._task.cancel)
        self.endpoint.end()
        self._thread.join(STOP_S)
        self.endpoint.close()
        if self._thread.is_alive():
            raise RuntimeError(f"the agent still runs {STOP_S:g} s after the end of its episode")

    def _main(self, play: Play, row: dict[str, Any], seed: int) -> None:
        try:
            result = play(self.endpoint, row, seed)
            if inspect.isawaitable(result):
                result = self._await(result)
            if result is not None and not hasattr(result, "__float__"):
                raise TypeError(f"the agent must return a number or None, not {result!r:.80}")
            self.reward = None if result is None else float(result)
        except BaseException as e:  # the user's code, which may also exit or be cancelled
            self.error = e
        self.ended = True
        self.endpoint.client_ended()

    def _await(self, result: Awaitable[Any]) -> Any:
        loop = _event_loop()
        self._task = asyncio.ensure_future(result, loop=loop)
        try:
            return loop.run_until_complete(self._task)
        finally:
            if left := asyncio.all_tasks(loop):
                for task in left:
                    task.cancel()
                loop.run_until_complete(asyncio.wait(left))


@functools.cache
def _event_loop() -> asyncio.AbstractEventLoop:
    """One for all episodes of a worker, because a module's async clients are bound to it."""
    return asyncio.new_event_loop()
