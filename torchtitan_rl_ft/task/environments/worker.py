"""A worker process. It sends its pid, then answers each JSON line from its `EnvironmentHost`.
When the pool is gone, it cleans up and ends with its subprocesses (workers/ending.py)."""

from __future__ import annotations

import asyncio
import contextlib
import faulthandler
import functools
import os
import select
import socket
import threading
import time
from collections.abc import Generator
from typing import Any

from torchtitan_rl_ft.base.run_folder import ProcessId
from torchtitan_rl_ft.config.errors import ConfigError
from torchtitan_rl_ft.task.environments import names
from torchtitan_rl_ft.task.environments.asking import Unsupported
from torchtitan_rl_ft.task.environments.hosting import EnvironmentHost
from torchtitan_rl_ft.task.environments.protocol import Busy, unsent_warnings
from torchtitan_rl_ft.task.environments.results import BadResult
from torchtitan_rl_ft.task.plugins.awaiting import event_loop, log_waiting, wait_readable
from torchtitan_rl_ft.task.plugins.failures import always_waits, failure, wrapped
from torchtitan_rl_ft.task.plugins.forks import missing
from torchtitan_rl_ft.task.plugins.load_errors import may_pass, plugins_of
from torchtitan_rl_ft.task.plugins.stacks import logging_stack_on_exit
from torchtitan_rl_ft.task.plugins.workers.child import ParentChannel
from torchtitan_rl_ft.task.plugins.workers.ending import ending
from torchtitan_rl_ft.task.rewards.judge import MISPLACED, Ticket, holding, misplaced

DUMP_AT = 0.9
"""Share of its time limit after which a call's coroutines are logged."""

OVERTIME_S = 10.0
"""A worker that nobody has killed ends this long after a call's timeout and clean-up."""


def call(host: EnvironmentHost, request: dict[str, Any]) -> dict[str, Any]:
    """Answer a request, and add the warnings that the pool has not seen."""
    ticket = request["arguments"].pop("ticket", None)
    # Only the pool knows how long a judge makes the call wait, so it alone limits such a call.
    with holding(ticket and Ticket(**ticket), faulthandler.cancel_dump_traceback_later):
        answer = _call(host, request)
    if misplaced.is_set():
        misplaced.clear()
        answer = {"error": MISPLACED, "blameless": True}
    warnings = [unsent_warnings.popleft() for _ in range(len(unsent_warnings))]
    if warnings:
        return {**answer, "warnings": warnings}
    return answer


def _call(host: EnvironmentHost, request: dict[str, Any]) -> dict[str, Any]:
    try:
        with missing.watching():
            return getattr(host, request["method"])(**request["arguments"]) or {}
    except (ConfigError, BadResult) as e:
        return {"error": str(e), "blameless": always_waits(e)} | _outlook(request, e)
    except BaseException as e:  # the user's code
        if isinstance(e, Busy) and request["method"] == "reset":
            return {"busy": str(e)}
        if isinstance(e, Unsupported):
            return failure(e) | {"blameless": True}
        disconnected = any(isinstance(each, ConnectionError | Busy) for each in wrapped(e))
        return failure(e) | {"disconnected": disconnected} | _outlook(request, e)


def _outlook(request: dict[str, Any], error: BaseException) -> dict[str, Any]:
    """Whether a later start may load the environment, and which reward prevents it."""
    if request["method"] not in ("load", "describe"):
        return {}
    return {"transient": may_pass(error), "plugins": plugins_of(error)}


def serve(host: EnvironmentHost, channel: socket.socket) -> None:
    ending.listen(channel)
    names.take(names.IDLE)
    fd = channel.fileno()
    running: dict[str, Any] = {}
    threading.Thread(target=_watch, args=(channel, running), daemon=True).start()
    pool = ParentChannel(fd, fd, idle=lambda: wait_readable(fd))
    limited = functools.partial(_limited, running=running)

    def answer(request: dict[str, Any]) -> dict[str, Any]:
        method, work = request["method"], functools.partial(call, host, request)
        if host.agent and method in ("score", "quit"):  # the user's code, in the agent's thread
            work = functools.partial(host.agent.thread.result, work)
        with ending.shielded() if method in ("close", "quit") else contextlib.nullcontext():
            return work()

    def answer_all() -> None:
        pool.serve({"pid": os.getpid()}, answer, limited, until=lambda: host.agent is not None)
        agent = host.agent
        if agent:
            asyncio.set_event_loop(None)  # ours now runs in the other thread
            ending.on_interrupted = agent.end_requests
            agent.thread.lend(lambda: pool.serve(None, answer, limited))
        ending.begin()

    with logging_stack_on_exit():
        ending.run(answer_all, host.quit)


@contextlib.contextmanager
def _limited(request: dict[str, Any], running: dict[str, Any]) -> Generator[None]:
    """Enforce the time limit of a call, which may outlive the pool."""
    limit_s = min(request["timeout_s"], threading.TIMEOUT_MAX / 2)
    running.update(job=request.get("job"), deadline_s=time.monotonic() + limit_s)
    faulthandler.dump_traceback_later(limit_s + ending.limit_s + OVERTIME_S, exit=True, file=2)
    dump = event_loop().call_later(DUMP_AT * limit_s, _dump_tasks)
    yield
    dump.cancel()
    faulthandler.cancel_dump_traceback_later()
    running["job"] = None


def _watch(channel: socket.socket, running: dict[str, Any]) -> None:
    """A request with "job" may finish without the pool, as long as that process lives."""
    hangup = select.poll()
    hangup.register(channel, select.POLLRDHUP)
    hangup.poll()
    while job := running.get("job"):
        names.take(names.ORPHAN)
        if not ProcessId(**job).alive() or time.monotonic() > running["deadline_s"]:
            break
        time.sleep(0.1)
    ending.begin()


def _dump_tasks() -> None:
    for task in asyncio.all_tasks():
        log_waiting(task)
