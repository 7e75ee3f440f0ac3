"""Takes the questions that calls of rewards have for a judge.

    reward -> Judge (judge.py) -- socket --> this module -> rollout/judges.py -> serving

The wait for a judge happens here, where the user's code cannot mistake it for a failure, and it
stops the call's time limit. An agent's requests for frozen groups take the same way, on a `Line`.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import hashlib
import os
import secrets
import socket
from collections.abc import AsyncGenerator, Awaitable, Callable, Generator
from contextvars import ContextVar
from dataclasses import dataclass, field
from typing import Any, TypeVar

import msgspec

from torchtitan_rl_ft.base.limits import MAX_ANSWER_BYTES
from torchtitan_rl_ft.config.errors import ConfigError
from torchtitan_rl_ft.task.plugins.time_limit import kept_waiting
from torchtitan_rl_ft.task.rewards.judge import BLOCKS_LOOP, JudgeError, Ticket

T = TypeVar("T")

Answer = Callable[[bytes], Awaitable[str]]
"""Gives the reply to a question in JSON. A JudgeError is raised in the reward. Any other error also
replaces the result of the call."""

Complete = Callable[..., Awaitable[Any]]
"""Has a frozen group answer an agent's request."""

MAX_QUESTIONS = 4096
"""For one call, or one line. A reward that asks without end would never reach its time limit."""

MAX_REPEATS = 8
"""How often a call is repeated because it did not wait for a reply."""


class NoJudge(Exception):
    """The command runs no engines, so a reward that asks a judge has no result."""


class _Asked(msgspec.Struct):
    keys: list[str]
    blocks: bool
    question: msgspec.Raw


@dataclass
class _Call:
    answer: Answer
    replies: dict[bytes, asyncio.Task[dict[str, str]]] = field(default_factory=dict)
    questions: float = 0
    waits: int = 0
    gave_up: bool = False
    error: Exception | None = None


class _Server:
    def __init__(self, answer: Answer, complete: Complete | None) -> None:
        self.answer, self.complete = answer, complete
        self.address = f"\0torchtitan-judge-{secrets.token_hex(8)}"
        self.calls: dict[str, _Call] = {}  # by a secret key, because anyone on the host can connect
        self.tasks: set[asyncio.Task[None]] = set()

    def accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        task = asyncio.create_task(self._serve(reader, writer))
        self.tasks.add(task)
        task.add_done_callback(self.tasks.discard)
        task.add_done_callback(lambda _: writer.close())

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        try:
            asked = msgspec.json.decode(await reader.readline(), type=_Asked)
        except (OSError, ValueError):  # the worker has died
            return
        calls = [self.calls[key] for key in asked.keys if key in self.calls]
        if not calls:
            return
        if len(asked.keys) > 1:
            reply = await self._reply(asked, calls)
        else:
            (call,), question = calls, hashlib.sha256(asked.question).digest()
            if question not in call.replies:
                call.replies[question] = asyncio.create_task(self._reply(asked, calls))
            reply = await call.replies[question]
            call.gave_up |= reader.at_eof()
        writer.write(msgspec.json.encode(reply) + b"\n")

    async def _reply(self, asked: _Asked, calls: list[_Call]) -> dict[str, str]:
        for call in calls:
            call.waits += 1
            call.questions += 1 / len(calls)
        try:
            if asked.blocks:
                raise ConfigError(f"rl.reward: {BLOCKS_LOOP}")
            if min(call.questions for call in calls) > MAX_QUESTIONS:
                raise JudgeError(
                    f"one call of a reward or an agent may ask {MAX_QUESTIONS} questions"
                )
            return {"text": await calls[0].answer(bytes(asked.question))}
        except JudgeError as e:
            return {"error": str(e)}
        except Exception as e:  # raised by `with_judges`
            for call in calls:
                call.error = call.error or e
            return {"error": str(e)}
        finally:
            for call in calls:
                call.waits -= 1


_server: ContextVar[_Server | None] = ContextVar("server", default=None)


@contextlib.asynccontextmanager
async def answering(answer: Answer, complete: Complete | None = None) -> AsyncGenerator[None]:
    """Answer the rewards that are called in this block, or by tasks that start in it. With
    `complete`, agents can have a `Line` too."""
    server, before = _Server(answer, complete), _server.get()
    listener = await asyncio.start_unix_server(
        server.accept, server.address, limit=MAX_ANSWER_BYTES, backlog=socket.SOMAXCONN
    )
    _server.set(server)
    try:
        yield
    finally:
        _server.set(before)
        listener.close()
        for task in server.tasks:
            task.cancel()


class Line:
    """Lets code that has `ticket` ask questions, until `close`."""

    def __init__(self, server: _Server, answer: Answer) -> None:
        self.ticket = Ticket(server.address, os.getpid(), secrets.token_hex(16))
        self._server = server
        self._call = server.calls[self.ticket.key] = _Call(answer)

    @classmethod
    def for_agent(cls, answer: Callable[..., Awaitable[str]]) -> Line | None:
        """`answer` gets each question, and `complete` of `answering`. None outside that block."""
        server = _server.get()
        if server is None or server.complete is None:
            return None
        return cls(server, functools.partial(answer, complete=server.complete))

    @contextlib.contextmanager
    def in_use(self) -> Generator[None]:
        """Surrounds a call of that code. Its time limit stands still while a question waits, and an
        answer's error replaces its result."""
        call, before = self._call, kept_waiting.get()
        kept_waiting.set(lambda: call.waits > 0 or before())
        try:
            yield
        except Exception:
            if not call.error:  # or else the call has failed because of that
                raise
        finally:
            kept_waiting.set(before)
        if call.error:
            raise call.error

    def close(self) -> None:
        del self._server.calls[self.ticket.key]
        for reply in self._call.replies.values():
            reply.cancel()


async def with_judges(attempt: Callable[[Ticket | None], Awaitable[T]]) -> T:
    """Make one call of the user's code, which may ask questions while it holds the ticket.

    Code with a timeout of its own may give up on a judge, and return 0. It is then called again
    once the replies are there. Raises what `attempt` or the `Answer` raises.
    """
    server = _server.get()
    if server is None:
        return await attempt(None)
    with contextlib.closing(Line(server, server.answer)) as line, line.in_use():
        ticket, call, repeats = line.ticket, line._call, 0
        while True:
            result = await attempt(ticket)
            if ticket.blocked:
                raise ConfigError(f"rl.reward: {BLOCKS_LOOP}")
            if call.error:
                raise call.error
            unanswered = [reply for reply in call.replies.values() if not reply.done()]
            if not (unanswered or call.gave_up):
                return result
            if repeats == MAX_REPEATS:
                raise ConfigError(
                    f"a reward returned without its judge's reply in {repeats + 1} tries for one "
                    "response: remove its timeout around the question"
                )
            await asyncio.gather(*unanswered)
            call.gave_up, repeats = False, repeats + 1
