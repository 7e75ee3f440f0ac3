"""A worker process that runs the user's reward functions, or the filter of prompt groups.

`PluginWorkers` in `functions.py` starts these processes. A worker imports its functions and sends a
greeting that describes them. It then answers JSON requests, calling the user's code in its main
thread. A crash or a hang there costs only this process, and not the rollout role.

An environment's worker imports `RewardWorker` too, for the rewards that need an episode's instance,
and a script imports `Functions` (in_script/).
"""

from __future__ import annotations

import asyncio
import functools
import inspect
import json
import os
import socket
import sys
import traceback
from collections.abc import Awaitable, Iterable
from pathlib import Path
from typing import TYPE_CHECKING, Any

from torchtitan_rl_ft.base.exit_codes import is_transient
from torchtitan_rl_ft.base.host import hangup
from torchtitan_rl_ft.base.host.parent_bound import set_death_signal
from torchtitan_rl_ft.config.errors import ConfigError
from torchtitan_rl_ft.task.plugins import loading
from torchtitan_rl_ft.task.plugins.awaiting import awaited, event_loop
from torchtitan_rl_ft.task.plugins.failures import always_waits, failure
from torchtitan_rl_ft.task.plugins.forks import descriptors, missing
from torchtitan_rl_ft.task.plugins.load_errors import naming, plugins_of
from torchtitan_rl_ft.task.plugins.parameters import asked_for
from torchtitan_rl_ft.task.plugins.protocols import PluginContext, Prompt, Response
from torchtitan_rl_ft.task.plugins.stacks import log_stack_on_signals, logging_stack_on_exit
from torchtitan_rl_ft.task.plugins.workers import finding
from torchtitan_rl_ft.task.plugins.workers.ending import END_SIGNAL, ending
from torchtitan_rl_ft.task.plugins.workers.overlap import OverlappingCalls
from torchtitan_rl_ft.task.rewards import swift
from torchtitan_rl_ft.task.rewards.conventions import (
    NATIVE,
    RewardCall,
    convention_of,
    is_for_swift,
    own_options,
)
from torchtitan_rl_ft.task.rewards.judge import Ticket, holding
from torchtitan_rl_ft.task.rewards.scores import Score

if TYPE_CHECKING:
    from torchtitan_rl_ft.task.rewards.images import RewardImages


class RewardWorker:
    """Loads one reward function, and calls it with the arguments that its framework would pass.

    Args:
        spec: The function's entry in `rl.reward`.
        seed: The value of `rl.seed`, for the constructor of a reward class.
        model_path: The folder of the initial model, for the constructor of a reward class.
        args: The job's settings under slime's names. `args["sets"][spec]` has the token limits of
            each set that uses the function.
        images: Puts the images into the prompts. An environment's rewards get the rows unchanged.

    Raises:
        ConfigError: The function cannot be loaded, or its parameters match no known framework.
    """

    def __init__(
        self,
        spec: str,
        seed: int,
        model_path: str,
        args: dict[str, Any],
        images: RewardImages | None = None,
    ) -> None:
        # The loop must exist before the import, because the user's clients may bind to it.
        event_loop()
        args, self._images = dict(args), images
        sets = args.pop("sets", {}).get(spec) or {"": {}}
        self._args = {name: args | own for name, own in sets.items()}
        self._by_limit: dict[int | None, Any] = {}  # ms-swift's classes keep the response limit
        self.function: Any = loading.find("rl.reward", spec)
        self._options = own_options(spec)
        is_partial = isinstance(self.function, functools.partial)
        got_context = False
        self.is_constructed = inspect.isclass(self.function.func if is_partial else self.function)
        if self.is_constructed:
            context = _context(seed, model_path)
            if is_for_swift(self.function, spec):
                self._by_limit = {
                    limit: swift.construct(self.function, spec, self._options, context, own)
                    for limit, own in {a.get(swift.LIMIT): a for a in self._args.values()}.items()
                }
                self.function = next(iter(self._by_limit.values()))
            else:
                self.function, got_context = loading.load("rl.reward", spec, context), True
            # The constructor has received the spec's options, so the calls get none.
            self._options = {}
        self.convention = convention_of(self.function, spec, got_context=got_context)
        self.greeting = [self.convention.name, self.convention.batched]

    def answer(self, request: dict[str, Any]) -> dict[str, Any]:
        """Score the responses in `request`, and wait for the result even if it is `async`."""
        return awaited(self.start(request))

    def start(self, request: dict[str, Any]) -> Any:
        """Call the function on the responses in `request`, which has the fields of a `RewardCall`.

        A function that is not `async` runs outside the event loop, so it may start its own loop.

        Returns:
            A dict with the `"scores"`, or an awaitable of that dict for an `async` function.
        """
        request["prompt"] = Prompt.from_json(request["prompt"])
        if self._images:
            is_native = self.convention is NATIVE
            request["prompt"] = self._images.fill(request["prompt"], native=is_native)
        request["responses"] = [Response(**response) for response in request["responses"]]
        request["options"] = self._options | request.get("options", {})
        args = self._args.get(request["prompt"].data_set) or next(iter(self._args.values()))
        function = self._by_limit.get(args.get(swift.LIMIT), self.function)
        result = self.convention.call(function, RewardCall(**request, args=args))

        async def later() -> dict[str, Any]:
            return self._scores(await result)

        return later() if inspect.isawaitable(result) else self._scores(result)

    def _scores(self, result: Any) -> dict[str, Any]:
        """Convert what the function has returned to JSON, with one score for each response."""
        results = result if self.convention.batched else [result]
        scores = map(Score.of, results)
        return {"scores": [{"value": each.value, "extras": each.extras} for each in scores]}

    def close(self) -> None:
        """Call the reward's own `close()`, if it has one."""
        for function in self._by_limit.values() or [self.function]:
            close = getattr(function, "close", None)
            if callable(close):
                awaited(close())


class FilterWorker:
    """Loads and calls `rl.filter`, which runs in a worker only with `rl.isolate_rewards`.

    Raises:
        ConfigError: The filter cannot be loaded, or is not callable.
    """

    def __init__(self, spec: str, seed: int, model_path: str) -> None:
        self.function = loading.load("rl.filter", spec, _context(seed, model_path))
        if not callable(self.function):
            raise ConfigError(f"rl.filter = {spec!r} cannot be called")
        self.greeting: list[Any] = []

    def start(self, request: dict[str, Any]) -> Any:
        """Ask the filter about one prompt group. The answer's `"reason"` is None to keep it."""
        extras = asked_for(self.function, 2, {"scores": request["scores"]})
        prompt = Prompt.from_json(request["prompt"])
        reason = awaited(self.function(prompt, request["rewards"], **extras))
        return {"reason": None if reason is None else str(reason)}


def _context(seed: int, model_path: str) -> PluginContext:
    # This import is local because an environment's interpreter, which also imports this module, may
    # lack the tokenizers library.
    from torchtitan_rl_ft.models.tokenizer import load_tokenizer

    return PluginContext(seed, load_tokenizer(Path(model_path)), Path(model_path))


class Functions:
    """The functions that share a worker.

    Args:
        key: `"rl.reward"` or `"rl.filter"`, which says what kind of function the specs name.
        specs: The functions.
        args: The job's settings under slime's names.
        images: The folder with the data's images, if it has any.
        **plugin: The `seed` and `model_path` for the constructors of the user's classes.

    Raises:
        ConfigError: A function cannot be loaded.
    """

    def __init__(
        self,
        key: str,
        specs: list[str],
        args: dict[str, Any],
        images: str | None = None,
        **plugin: Any,
    ) -> None:
        # This import is local because an environment's interpreter may lack the libraries it needs.
        from torchtitan_rl_ft.task.rewards.images import RewardImages

        self._images = RewardImages(Path(images) if images else None, Path(plugin["model_path"]))
        reward = functools.partial(RewardWorker, args=args, images=self._images)
        load = FilterWorker if key == "rl.filter" else reward
        self._workers: dict[str, RewardWorker | FilterWorker] = {}
        for spec in specs:
            with naming(spec):
                self._workers[spec] = load(spec, **plugin)
        self.rewards = {s: w for s, w in self._workers.items() if isinstance(w, RewardWorker)}
        self.greeting = {spec: worker.greeting for spec, worker in self._workers.items()}
        self._lists: dict[bool, Any] = {}

    def start(self, request: dict[str, Any]) -> Any:
        """Call the function that `request` names. Return the answer, or an awaitable of it.

        An exception of the user's code becomes an answer with `"error"`.
        """
        # Functions that score the same responses share TRL's argument lists. The first of their
        # requests brings an empty dict for those lists, and the following requests reuse it.
        self._lists = request.setdefault("lists", self._lists)
        ticket_fields = request.pop("ticket", None)
        ticket = Ticket(**ticket_fields) if ticket_fields else None
        worker = self._workers[request.pop("spec")]
        try:
            with holding(ticket), missing.watching():
                answer = worker.start(request)
        except (Exception, SystemExit) as e:  # The user's code may raise anything.
            answer = failure(e)
        if inspect.isawaitable(answer):
            return self._finish(answer, ticket)
        return answer | self._observations(ticket)

    def close(self) -> dict[str, Any]:
        """Close the rewards, unless that is done. Answer with the first error."""
        rewards, self.rewards = self.rewards, {}
        return close_all(rewards.values())

    async def _finish(
        self, pending: Awaitable[dict[str, Any]], ticket: Ticket | None
    ) -> dict[str, Any]:
        """Wait for an `async` reward, and complete its answer as `start` does for other rewards."""
        try:
            with holding(ticket), missing.watching():
                answer = await pending
        except (Exception, SystemExit, asyncio.CancelledError) as e:
            # Even `sys.exit()` fails only this call, because other calls may share the event loop.
            answer = failure(e)
        return answer | self._observations(ticket)

    def _observations(self, ticket: Ticket | None) -> dict[str, Any]:
        """Return the fields that every answer has besides its result, for the pool to act on.

        They say whether the call has asked a judge. They also say whether this process holds GPU
        memory, has failed to read an image, or has used the text of an image's relative path.
        """
        # Importing torch takes seconds, so CUDA is checked only if the user's code has imported it.
        is_initialized = getattr(sys.modules.get("torch.cuda"), "is_initialized", lambda: False)
        return {
            "asked": bool(ticket and ticket.asked),
            "on_gpu": is_initialized(),
            "lost": self._images.lost,
            "misleading_paths": self._images.has_misleading_paths,
        }


def close_all(rewards: Iterable[RewardWorker]) -> dict[str, Any]:
    """Close them in reverse order. Answer with the first error, and log each."""
    answer: dict[str, Any] = {}
    for reward in reversed([*rewards]):
        try:
            reward.close()
        except (Exception, SystemExit) as e:  # The user's code may raise anything.
            traceback.print_exc()
            answer = answer or failure(e)
    return answer


def refusal(error: ConfigError) -> dict[str, Any]:
    """Return what takes the place of the greeting if a function cannot be loaded."""
    outlook = {"transient": is_transient(error), "blameless": always_waits(error)}
    return {"error": str(error), "plugins": plugins_of(error)} | outlook


def serve(cleanup_s: float = 0.0, **setup: Any) -> None:
    """Load `Functions(**setup)`, and answer requests on the standard input until the pool hangs up.

    An `async` call may go on in the background, and is then answered when it ends. The calls get
    `cleanup_s` to clean up when the worker ends. With 0, a signal kills it.
    """
    requests = descriptors.take_stdin()
    calls = OverlappingCalls(requests, requests)
    try:
        functions = Functions(**setup)
    except ConfigError as e:
        calls.channel.send(refusal(e))
        return

    def answer(request: dict[str, Any]) -> dict[str, Any]:
        if "close" in request:
            with ending.shielded():
                return functions.close()
        if "cancel" in request:
            return calls.cancel(request["cancel"])
        call_id = request.pop("id")
        found = functions.start(request)
        return calls.start(call_id, found) if inspect.isawaitable(found) else found

    if cleanup_s:
        ending.limit_s = cleanup_s
        ending.listen(socket.socket(fileno=os.dup(requests)))
        set_death_signal(END_SIGNAL)
        finding.take(finding.REWARD)
    ending.run(lambda: calls.channel.serve(functions.greeting, answer), functions.close)


def main(**setup: Any) -> None:
    """Run a worker. `setup` has the arguments of `Functions`."""
    hangup.unblock_for_users_code()
    log_stack_on_signals()
    with logging_stack_on_exit():
        serve(**setup)


if __name__ == "__main__":
    main(**json.loads(sys.argv.pop()))
