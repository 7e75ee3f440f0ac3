"""Lets a reward function ask a judge: a model that the job serves in a frozen engine group.

Each question opens its own Unix socket connection to `questions.py` in the rollout process, so that
any thread or event loop can ask. A `Ticket` tells the user's code where to connect.

An environment's interpreter imports this module, so it must work on Python 3.10 without libraries.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import select
import socket
import threading
from collections.abc import Callable, Generator, Mapping, Sequence
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Any

Question = str | Sequence[Mapping[str, str]]

BLOCKS_LOOP = "Judge.ask() would block the event loop: in async code, use `await judge.ask_async()`"
MISPLACED = (
    "a judge can only be asked while a job calls a function of rl.reward, or get_reward() of an "
    "environment: move the question there"
)
_FULL_BACKLOG_S = 0.01
"""If the server's queue of connections is full, `ask_async` connects again after this time."""

misplaced = threading.Event()
"""This flag is set when code asks a judge where that is not allowed, as in an environment's `step`.
That code may catch the `JudgeError`, or blame the model for it. So the environment's worker checks
the flag after each call."""


class JudgeError(Exception):
    """The error for a question that is too long or malformed, or whose reply was cut off.

    A judge that is down does not cause this error. The question then waits for it.
    """


class Judge:
    """A chat model that reward functions can ask. The job serves it beside the policy.

    Creating a `Judge` opens no connection, so you can do it at import time. You can ask it in a
    reward, and in an environment's `get_reward()`.

    Args:
        group: The name of a `[[rollout.groups]]` table with `role = "frozen"`.
        chat_template_kwargs: Arguments for the judge's chat template, such as
            `{"enable_thinking": False}`.

    Example:
        ```python
        from torchtitan_rl_ft import Judge, Prompt, Response

        judge = Judge("judge")


        async def polite(prompt: Prompt, response: Response) -> float:
            reply = await judge.ask_async(f"Is this polite? {response.text}", max_tokens=4)
            return float(reply.strip().lower().startswith("yes"))
        ```
    """

    def __init__(
        self, group: str, *, chat_template_kwargs: Mapping[str, Any] | None = None
    ) -> None:
        self._settings = {"group": group, "chat_template_kwargs": dict(chat_template_kwargs or {})}

    def ask(self, messages: Question, *, max_tokens: int | None = None) -> str:
        """Ask the judge a question. If the judge is starting or down, wait for it.

        Args:
            messages: The text of one user message, or messages with "role" and "content". The
                judge continues a final assistant message.
            max_tokens: The most tokens of the reply. By default 1024, or as many as fit. A limit of
                up to 16 asks for the first words, so it may cut the reply outside a thought.

        Returns:
            The text of the reply, which is decoded greedily.

        Raises:
            JudgeError: The question is too long or malformed, or is asked outside a reward. Or the
                limit has cut the reply, which then has no verdict.
        """
        tickets = _tickets()
        blocks = _in_event_loop()
        if blocks and tickets[0].pid == os.getpid():
            # The event loop that this call would block may be the one that has to answer it.
            tickets[0].blocked = True
            raise JudgeError(BLOCKS_LOOP)
        return put(tickets, self._question(messages, max_tokens), blocks=blocks)

    async def ask_async(self, messages: Question, *, max_tokens: int | None = None) -> str:
        """Ask the judge a question from an `async` reward. Other calls run while this one waits.

        The arguments, the result and the errors are those of `ask`.
        """
        tickets = _tickets()
        loop = asyncio.get_running_loop()
        reply = b""
        with socket.socket(socket.AF_UNIX) as line:
            line.setblocking(False)
            while True:
                with contextlib.suppress(BlockingIOError):
                    line.connect(tickets[0].address)
                    break
                await asyncio.sleep(_FULL_BACKLOG_S)
            await loop.sock_sendall(line, _encode(tickets, self._question(messages, max_tokens)))
            while not reply.endswith(b"\n"):
                data = await loop.sock_recv(line, 1 << 16)
                if not data:
                    break
                reply += data
        return _text(reply)

    def _question(self, messages: Question, max_tokens: int | None) -> dict[str, Any]:
        if isinstance(messages, str):
            messages = [{"role": "user", "content": messages}]
        return {**self._settings, "messages": messages, "max_tokens": max_tokens}


def put(
    tickets: list[Ticket],
    question: dict[str, Any],
    on_wait: Callable[[], None] = lambda: None,
    *,
    blocks: bool = False,
) -> str:
    """Send a question, and return the text of its reply. `on_wait` is called each second until
    then. Raises JudgeError, OSError."""
    with socket.socket(socket.AF_UNIX) as line:
        # The wait must not end at a default timeout that the user's code has set for sockets.
        line.settimeout(None)
        line.connect(tickets[0].address)
        line.sendall(_encode(tickets, question, blocks))
        readable = select.poll()
        readable.register(line, select.POLLIN)
        while not readable.poll(1000):
            on_wait()
        with line.makefile("rb") as reply:
            return _text(reply.readline())


def _encode(tickets: list[Ticket], question: dict[str, Any], blocks: bool = False) -> bytes:
    """Encode a question as one line of JSON, with the keys of the calls that may be asking.

    `blocks` tells the server that the caller is blocking an event loop. The server refuses such a
    question.
    """
    asked = {"keys": [t.key for t in tickets], "blocks": blocks, "question": question}
    return json.dumps(asked, ensure_ascii=False).encode(errors="replace") + b"\n"


@dataclass(eq=False)
class Ticket:
    """Permits one call of a reward to ask judges, and identifies that call to the rollout process.

    Attributes:
        address: The Unix socket on which the rollout process takes questions.
        pid: The id of the rollout process.
        key: A secret that names the call, so that its time limit stops while it waits for a reply.
        blocked: True if the call has used `Judge.ask` in an event loop of the rollout process. The
            job then ends with a ConfigError, even if the call catches the `JudgeError`.
        asked: True if the call may have asked a question.
    """

    address: str
    pid: int
    key: str
    blocked: bool = False
    asked: bool = False


_current: ContextVar[Ticket | None] = ContextVar("ticket", default=None)
"""The ticket of the call to which the running thread or task belongs."""

_held: dict[Ticket, Callable[[], None]] = {}
"""The tickets of all calls that are running in this process, each with its `on_ask` callback."""


@contextlib.contextmanager
def holding(ticket: Ticket | None, on_ask: Callable[[], None] = lambda: None) -> Generator[None]:
    """Let the user's code in this block ask a judge with `ticket`. With None, do nothing.

    `on_ask` is called before each question.
    """
    if ticket is None:
        yield
        return
    before = _current.get()
    _held[ticket] = on_ask
    _current.set(ticket)
    try:
        yield
    finally:
        _current.set(before)
        del _held[ticket]


def _tickets() -> list[Ticket]:
    """Return the tickets of the calls on whose behalf the running code may be asking.

    Usually that is the current call's ticket alone. A thread or a background task of the user's
    may have no current call. It could be working for any call of this process, so it gets the
    tickets of all of them.

    Raises:
        JudgeError: No call that may ask a judge is running.
    """
    held = _held.copy()
    own = _current.get()
    tickets = [own] if own is not None and own in held else list(held)
    if not tickets:
        misplaced.set()
        raise JudgeError(MISPLACED)
    on_ask = held[tickets[0]]
    on_ask()
    for ticket in tickets:
        ticket.asked = True
    return tickets


def _in_event_loop() -> bool:
    try:
        return asyncio.get_running_loop().is_running()
    except RuntimeError:
        return False


def _text(line: bytes) -> str:
    """Return the text of the server's reply. Raise `JudgeError` if it is an error, or missing."""
    reply = json.loads(line) if line else {"error": "the job no longer waits for this call"}
    if "error" in reply:
        raise JudgeError(reply["error"])
    return reply["text"]
