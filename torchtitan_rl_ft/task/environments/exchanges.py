"""The queue between an agent's requests, which may be parallel, and the model's replies."""

from __future__ import annotations

import contextlib
import functools
import math
import os
import select
import socket
import threading
import time
from collections.abc import Callable, Generator
from dataclasses import dataclass, field

from torchtitan_rl_ft.task.environments.masking import Mask
from torchtitan_rl_ft.task.environments.openai_format import (
    Answer,
    ContextFull,
    Refusal,
    Request,
    episode_over,
)

IDLE_S = 2.0
"""The longest wait for a busy agent to send the rest of its parallel requests."""

BUSY_S = 0.0002
"""The CPU time between two looks above which the agent counts as busy."""

GAVE_UP_S = 10.0
"""A client that hangs up after this long without any answer has lost patience with the job."""

RETRYING_S = 5.0
"""How long an agent may go on once two of its requests have found the context full."""

MAX_LATE_REQUESTS = 32
"""An agent that sends this many requests after the end of its episode is not going to stop."""


@dataclass
class Attempt:
    """One HTTP request."""

    connection: socket.socket
    number: int
    """In the order in which clients connected."""

    retries: float
    timeout_s: float
    sent_s: float = field(default_factory=time.monotonic)
    hung_up: bool = False
    timed_out: bool = False


@dataclass(eq=False)
class Exchange:
    """A request, its latest attempt and its answer."""

    request: Request
    attempt: Attempt
    round: int
    """The number of answers before it arrived."""

    pause_s: float
    """The time from the last of those to its arrival."""

    answer: Answer | ContextFull | None = None
    answered_s: float = 0.0
    delivered: bool = False

    @property
    def cancelled(self) -> bool:
        return self.attempt.hung_up and not self.attempt.timed_out

    def rank(self, mask: Mask) -> tuple[bool, int, str, list[list[str]], str, int]:
        """Requests that follow the same answer go by content, because they arrive in a race."""
        request = self.request
        content = request.digest(mask), request.meaning, repr(request.parameters)
        return self.cancelled, self.round, *content, self.attempt.number


def first(exchanges: list[Exchange], mask: Mask) -> Exchange | None:
    """The one to answer next, if there is any."""
    if len(exchanges) == 1:
        return exchanges[0]
    return min(exchanges, key=lambda each: each.rank(mask), default=None)


class Exchanges:
    """The server's threads call `complete` and `refuse`, and the agent's calls `client_ended`."""

    def __init__(self) -> None:
        self._all: list[Exchange] = []
        self._changed = threading.Condition()
        self._refusal: Refusal | None = None
        self._over = self._client_ended = False
        self._answers, self._answered_s = 0, time.monotonic()
        self._late_s: list[float] = []

    @property
    def timed_out(self) -> bool:
        """Whether the agent has missed an answer because the job was slow."""
        with self._changed:
            for each in self._all:
                self._check_connection(each.attempt)
            return any(each.attempt.timed_out and not each.delivered for each in self._all)

    def unanswered(self) -> list[Exchange]:
        return [each for each in self._all if each.answer is None]

    def next(self, mask: Mask) -> Exchange | None:
        """Waits for a request to answer. None if the agent has ended. Raises Refusal."""
        while True:
            with self._changed:
                if not self._wait(self._waiting):
                    return None
            _wait_until_idle()
            with self._changed:
                waiting = self._wait(self._waiting, 0)
                if waiting:
                    return first(waiting, mask)

    def find(self, digest: str, mask: Mask, timeout_s: float) -> Exchange | None:
        """Waits for a certain request, even a cancelled one. Raises Refusal."""

        def found() -> list[Exchange]:
            return [each for each in self.unanswered() if each.request.digest(mask) == digest]

        with self._changed:
            self._wait(lambda: found() or self._waiting())  # a slow tool is no difference
            self._wait(found, timeout_s)
        _wait_until_idle()  # so that the other requests get the round that they had
        with self._changed:
            return first(found(), mask)

    def answer(self, exchange: Exchange, answer: Answer | ContextFull) -> None:
        with self._changed:
            self._check_connection(exchange.attempt)
            exchange.answer = answer
            exchange.answered_s = self._answered_s = time.monotonic()
            self._answers += 1
            self._changed.notify_all()

    def end(self, *, at_limit: bool = False) -> None:
        """Requests now find the context full. At a limit, those that wait get an empty reply:
        unlike an error, it ends a plain tool loop, which then scores itself."""
        with self._changed:
            for each in self.unanswered() if at_limit else ():
                empty = {"role": "assistant", "content": ""}
                self.answer(each, Answer(empty, "length", f"end{self._answers}"))
            self._over = True
            self._changed.notify_all()

    def wait_for_client(self, patience_s: float) -> None:
        """After `end`: waits until the agent ends, or seems to retry. Raises an earlier Refusal.

        After one error it may be scoring its episode, for which it gets `patience_s`."""
        with self._changed:
            while not self._is_finished() and len(self._late_s) < MAX_LATE_REQUESTS:
                limits = zip(self._late_s, (patience_s, RETRYING_S), strict=False)
                left_s = min(map(sum, limits), default=math.inf) - time.monotonic()
                if left_s <= 0:
                    return
                self._changed.wait(min(left_s, threading.TIMEOUT_MAX))

    def client_ended(self) -> None:
        with self._changed:
            self._client_ended = True
            self._changed.notify_all()

    def refuse(self, refusal: Refusal) -> None:
        """Fail the episode, whatever the client makes of its error. A request that was too long
        has only failed itself."""
        if isinstance(refusal, ContextFull):
            return
        with self._changed:
            if self._over:
                self._late_s.append(time.monotonic())
            else:
                self._refusal = self._refusal or refusal
            self._changed.notify_all()

    def complete(
        self, request: Request, attempt: Attempt, begin: Callable[[Exchange], None] | None = None
    ) -> Answer:
        """Waits for the answer. `begin` gets the exchange, unless this attempt repeats an earlier
        one. Raises Refusal, or ConnectionError if the client hangs up."""
        with self._watching(attempt), self._changed:
            exchange = self._repeated(request, attempt)
            if exchange is None:
                self._check_open()
                pause_s = attempt.sent_s - self._answered_s
                self._all.append(exchange := Exchange(request, attempt, self._answers, pause_s))
                if begin:
                    begin(exchange)
            exchange.attempt = attempt
            self._changed.notify_all()
            while not attempt.hung_up:
                if exchange.answer:
                    exchange.delivered = True
                    if isinstance(exchange.answer, ContextFull):
                        raise exchange.answer
                    return exchange.answer
                self._check_open()
                self._changed.wait()
            raise ConnectionResetError

    def _repeated(self, request: Request, attempt: Attempt) -> Exchange | None:
        """The exchange whose answer this client has missed, if any."""
        same = [each for each in self._all if each.request == request]
        for each in same:
            self._check_connection(each.attempt)
            if each.attempt.hung_up and not each.delivered:
                return each
        # An answer can cross the client's timeout.
        return next((e for e in reversed(same) if e.attempt.retries < attempt.retries), None)

    def _waiting(self) -> list[Exchange]:
        return [each for each in self.unanswered() if not each.cancelled]

    def _wait(
        self, choose: Callable[[], list[Exchange]], timeout_s: float | None = None
    ) -> list[Exchange]:
        self._changed.wait_for(lambda: self._is_finished() or choose(), timeout_s)
        return [] if self._client_ended else choose()

    def _is_finished(self) -> bool:
        if self._refusal:
            raise self._refusal
        return self._client_ended

    def _check_open(self) -> None:
        if self._refusal:
            raise self._refusal
        if self._over:
            raise episode_over()

    @contextlib.contextmanager
    def _watching(self, attempt: Attempt) -> Generator[None]:
        """Notice at once if the client hangs up. A refusal ends its attempt too."""

        def check() -> None:
            with self._changed:
                self._check_connection(attempt)

        try:
            with _watcher().watching(attempt.connection, check):
                yield
        except Refusal:
            with self._changed:
                self._end_attempt(attempt)
            raise

    def _check_connection(self, attempt: Attempt) -> None:
        if not (attempt.hung_up or _is_connected(attempt.connection)):
            self._end_attempt(attempt)

    def _end_attempt(self, attempt: Attempt) -> None:
        if attempt.hung_up:
            return
        now_s, attempt.hung_up = time.monotonic(), True
        expired = now_s - attempt.sent_s > attempt.timeout_s - 1  # the client's clock starts first
        attempt.timed_out = expired or now_s - max(attempt.sent_s, self._answered_s) > GAVE_UP_S
        self._changed.notify_all()


class _Watcher:
    """One thread that waits for all connections. Starting one for each request takes more time
    than reading the request."""

    def __init__(self) -> None:
        self._epoll = select.epoll()
        self._callbacks: dict[int, Callable[[], None]] = {}
        threading.Thread(target=self._run, name="hang-ups", daemon=True).start()

    @contextlib.contextmanager
    def watching(self, connection: socket.socket, callback: Callable[[], None]) -> Generator[None]:
        """Call `callback` when the connection becomes readable, and perhaps without a reason."""
        descriptor = connection.fileno()
        self._callbacks[descriptor] = callback
        self._epoll.register(descriptor, select.EPOLLIN | select.EPOLLONESHOT)
        try:
            yield
        finally:
            self._epoll.unregister(descriptor)
            del self._callbacks[descriptor]

    def _run(self) -> None:
        while True:
            for descriptor, _ in self._epoll.poll():
                self._callbacks.get(descriptor, lambda: None)()


_watcher = functools.cache(_Watcher)
os.register_at_fork(after_in_child=_watcher.cache_clear)


def _is_connected(connection: socket.socket) -> bool:
    try:
        return bool(connection.recv(1, socket.MSG_PEEK | socket.MSG_DONTWAIT))
    except OSError as e:
        return isinstance(e, BlockingIOError)


def _wait_until_idle() -> None:
    """Returns once no other thread runs or waits for a core. A fixed pause would be too long for
    most turns, and too short on a busy host."""
    deadline_s, quiet = time.monotonic() + IDLE_S, 0
    while quiet < 2 and time.monotonic() < deadline_s:
        before_s = _others_s()
        time.sleep(0.002)
        others = set(threading.enumerate()) - {threading.current_thread()}
        is_busy = _others_s() - before_s > BUSY_S or any(map(_is_running, others))
        quiet = 0 if is_busy or _others_s() - before_s > BUSY_S else quiet + 1


def _others_s() -> float:
    """The CPU time of all other threads."""
    return time.process_time() - time.thread_time()


def _is_running(thread: threading.Thread) -> bool:
    try:  # a file object would take twice as long, and each turn reads several of these
        descriptor = os.open(f"/proc/self/task/{thread.native_id}/stat", os.O_RDONLY)
        try:
            stat = os.read(descriptor, 128)
        finally:
            os.close(descriptor)
    except OSError:
        return thread.native_id is None  # it is starting
    return stat.rpartition(b") ")[2][:1] in (b"R", b"D")
