"""The process that calls a file's rewards, or the filter, in its main thread (see functions.py)."""

from __future__ import annotations

import asyncio
import contextlib
import functools
import inspect
import json
import os
import sys
from collections import deque
from collections.abc import Awaitable
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

from torchtitan_rl_ft.config.derived.plugin_spec import PluginSpec
from torchtitan_rl_ft.config.errors import ConfigError
from torchtitan_rl_ft.exit_codes import is_transient
from torchtitan_rl_ft.host import hangup
from torchtitan_rl_ft.plugins import loading, network
from torchtitan_rl_ft.plugins.awaiting import awaited, event_loop, is_async
from torchtitan_rl_ft.plugins.network import Contact, Trace
from torchtitan_rl_ft.plugins.protocols import PluginContext, Prompt, Response
from torchtitan_rl_ft.plugins.stacks import log_stack_on_signals, logging_stack_on_exit
from torchtitan_rl_ft.plugins.workers.child import failure
from torchtitan_rl_ft.plugins.workers.overlap import OverlappingCalls
from torchtitan_rl_ft.rewards import swift
from torchtitan_rl_ft.rewards.conventions import (
    NATIVE,
    SIGNATURES,
    SWIFT,
    TRL,
    Convention,
    RewardCall,
    detect,
)
from torchtitan_rl_ft.rewards.judge import Ticket, holding
from torchtitan_rl_ft.rewards.scores import Score
from torchtitan_rl_ft.rewards.shared_state import linked_sets

if TYPE_CHECKING:
    from torchtitan_rl_ft.rewards.images import RewardImages

_images: RewardImages | None = None
"""None in an environment's worker, whose rows stay as they are."""

_called: set[object] = set()

_service_errors: deque[str] = deque(maxlen=1000)


class RewardWorker:
    def __init__(self, spec: str, seed: int, model_path: str, args: dict[str, Any]) -> None:
        event_loop()
        self._args = args
        self.function: Any = loading.find("rl.reward", spec)
        self._options = swift.own_options(spec)
        for_swift = swift.is_for_swift(self.function, spec)
        is_partial = isinstance(self.function, functools.partial)
        if inspect.isclass(self.function.func if is_partial else self.function):
            context = _context(seed, model_path)
            if for_swift:
                self.function = swift.construct(self.function, spec, context, args)
            else:
                self.function = loading.load("rl.reward", spec, context)
            self._options = {}
        self.convention = _convention_of(self.function, spec, for_swift)
        self._last_call: RewardCall | None = None
        self.greeting = [self.convention.name, self.convention.batched, is_async(self.function)]

    def answer(self, request: dict[str, Any]) -> dict[str, Any]:
        return awaited(self.start(request))

    def start(self, request: dict[str, Any]) -> Any:
        """The answer, or an awaitable of it. A plain function runs outside the event loop."""
        request["prompt"] = Prompt.from_json(request["prompt"])
        if _images:
            request["prompt"] = _images.fill(request["prompt"], native=self.convention is NATIVE)
        request["responses"] = [Response(**response) for response in request["responses"]]
        call = self._last_call = RewardCall(**request, args=self._args, options=self._options)
        result = self.convention.call(self.function, call)

        async def later() -> dict[str, Any]:
            return self._scores(await result)

        return later() if inspect.isawaitable(result) else self._scores(result)

    def _scores(self, result: Any) -> dict[str, Any]:
        results = result if self.convention.batched else [result]
        scores = map(Score.of, results)
        return {"scores": [{"value": each.value, "extras": each.extras} for each in scores]}

    def arguments_changed(self) -> bool:
        """Whether the lists that its last call shared with other functions differ from new ones."""
        call = self._last_call
        if call is None or not call.lists:
            return False
        fresh = replace(call, lists={}, options={})
        as_chat = replace(call.prompt, raw=[{"role": "user", "content": call.prompt.question}])
        for each in (fresh, replace(fresh, prompt=as_chat)):
            TRL.call(lambda **_: [None] * len(call.responses), each)
        try:
            return any(not _same(lists, fresh.lists[chat]) for chat, lists in call.lists.items())
        except Exception:
            return True

    def close(self) -> None:
        if callable(close := getattr(self.function, "close", None)):
            awaited(close())


class FilterWorker:
    def __init__(self, spec: str, seed: int, model_path: str) -> None:
        self.function = loading.load("rl.filter", spec, _context(seed, model_path))
        if not callable(self.function):
            raise ConfigError(f"rl.filter = {spec!r} cannot be called")
        self.greeting: list[Any] = []

    def start(self, request: dict[str, Any]) -> Any:
        reason = awaited(self.function(Prompt.from_json(request["prompt"]), request["rewards"]))
        return {"reason": None if reason is None else str(reason)}


def _convention_of(function: Any, spec: str, for_swift: bool) -> Convention:
    if callable(function):
        if for_swift:
            return SWIFT
        if detected := detect(function):
            return detected
        parsed = PluginSpec.parse(spec)
        if parsed.is_object and _takes_keywords(function):
            return TRL
        if not parsed.is_file:
            return NATIVE
    raise ConfigError(
        f"rl.reward = {spec!r}: cannot tell how to call it. Name its parameters {SIGNATURES}"
    )


def _same(a: Any, b: Any) -> bool:
    """Like `==`, but it also compares arrays, and NaN equals itself."""
    if type(a) is not type(b):
        return False
    if type(a) in (list, tuple):
        return len(a) == len(b) and all(map(_same, a, b))
    if type(a) is dict:
        return a.keys() == b.keys() and all(_same(a[key], b[key]) for key in a)
    if getattr(a, "ndim", 0):
        return a.shape == b.shape and (bool((a == b).all()) or _same(a.tolist(), b.tolist()))
    return bool(a == b or (a != a and b != b))


def _takes_keywords(function: Any) -> bool:
    try:
        return inspect.getfullargspec(function).varkw is not None
    except TypeError:
        return False


def _context(seed: int, model_path: str) -> PluginContext:
    from torchtitan_rl_ft.models.tokenizer import load_tokenizer

    return PluginContext(seed, load_tokenizer(Path(model_path)), Path(model_path))


def _answer(
    workers: dict[str, RewardWorker | FilterWorker],
    calls: OverlappingCalls,
    request: dict[str, Any],
) -> dict[str, Any]:
    if "cancel" in request:
        return calls.cancel(request["cancel"])
    call_id = request.pop("id", None)
    ticket_fields = request.pop("ticket", None)
    ticket = Ticket(**ticket_fields) if ticket_fields else None
    worker = workers[request.pop("spec")]
    trace = calls.channel.trace(call_id)
    check_arguments = request.pop("is_retry", False) or worker not in _called
    _called.add(worker)
    with trace.running():
        try:
            with holding(ticket):
                answer = worker.start(request)
        except Exception as e:
            answer = failure(e)
            check_arguments = True
    found = {}
    if check_arguments and len(workers) > 1 and isinstance(worker, RewardWorker):
        found["arguments_changed"] = worker.arguments_changed()
    if not inspect.isawaitable(answer):
        trace.close()
        return answer | found | _observations(ticket, trace) | _staleness(answer)
    call = _finish(answer, ticket, trace, found)
    return awaited(call) if call_id is None else calls.start(call_id, call)


async def _finish(
    pending: Awaitable[dict[str, Any]], ticket: Ticket | None, trace: Trace, found: dict[str, Any]
) -> dict[str, Any]:
    with contextlib.closing(trace), trace.running():
        try:
            with holding(ticket):
                answer = await pending
        except (Exception, SystemExit, asyncio.CancelledError) as e:
            answer = failure(e)
    return answer | found | _observations(ticket, trace) | _staleness(answer)


def _staleness(answer: dict[str, Any]) -> dict[str, bool]:
    """Ask for a new worker if this one repeats a service's failure without asking the service. A
    cache may hold the error's body, or a client a broken connection."""
    if "error" not in answer:
        return {}
    contact = Contact.of(answer)
    if contact.services:
        if contact.failed or contact.denied:
            _service_errors.append(answer["error"])
        return {}
    repeats_error = answer["error"] in _service_errors
    still_disconnected = contact.failed and bool(_service_errors)
    return {"stale": repeats_error or still_disconnected}


def _observations(ticket: Ticket | None, trace: Trace) -> dict[str, Any]:
    is_initialized = getattr(sys.modules.get("torch.cuda"), "is_initialized", lambda: False)
    return {
        "contact": vars(trace.contact),
        "asked": bool(ticket and ticket.asked),
        "on_gpu": is_initialized(),
        "lost": _images.lost if _images else None,
        "misleading_paths": _images.has_misleading_paths if _images else None,
    }


def serve(
    key: str, specs: list[str], args: dict[str, Any], images: str | None = None, **plugin: Any
) -> None:
    from torchtitan_rl_ft.rewards.images import RewardImages

    global _images
    _images = RewardImages(Path(images) if images else None, Path(plugin["model_path"]))
    calls = OverlappingCalls(os.dup(0), os.dup(1))
    os.dup2(os.open(os.devnull, os.O_RDONLY), 0)
    os.dup2(2, 1)
    network.install(is_worker=True)
    load = FilterWorker if key == "rl.filter" else functools.partial(RewardWorker, args=args)
    try:
        workers = {spec: load(spec, **plugin) for spec in specs}
    except ConfigError as e:
        calls.channel.send({"error": str(e), "transient": is_transient(e)})
        return
    linked = linked_sets({spec: worker.function for spec, worker in workers.items()})
    greeting = {spec: [*worker.greeting, linked[spec]] for spec, worker in workers.items()}
    lists: dict[bool, Any] = {}

    def answer(request: dict[str, Any]) -> dict[str, Any]:
        nonlocal lists
        lists = request.setdefault("lists", lists)
        return _answer(workers, calls, request)

    calls.channel.serve(greeting, answer)
    with contextlib.ExitStack() as stack:
        for worker in workers.values():
            if isinstance(worker, RewardWorker):
                stack.callback(worker.close)


def main() -> None:
    hangup.unblock_for_users_code()
    log_stack_on_signals()
    with logging_stack_on_exit():
        serve(**json.loads(sys.argv.pop()))


if __name__ == "__main__":
    main()
