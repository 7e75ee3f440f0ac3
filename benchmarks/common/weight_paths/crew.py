"""One sender and several receiving processes, on one clock (CLOCK_MONOTONIC is the machine's)."""

from __future__ import annotations

import multiprocessing
import statistics
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from multiprocessing.connection import Connection
from typing import Any, Protocol

LIMIT_S = 120.0


@dataclass(frozen=True)
class Sample:
    """Seconds from the start until the first receiver has all bytes, and until all have."""

    first_s: float
    all_s: float
    trials_s: Sequence[float] = field(default=(), compare=False)  # those behind a median


def median(samples: list[Sample]) -> Sample:
    all_s = [s.all_s for s in samples]
    return Sample(statistics.median(s.first_s for s in samples), statistics.median(all_s), all_s)


class Way(Protocol):
    """How bytes get from the sender, in this process, to receivers, each a fork of it."""

    def receiver(self, index: int) -> Callable[[], None]:
        """Set up a receiver. Each call of the result receives all bytes once."""
        ...

    def ready(self) -> None:
        """In the sender, when all receivers are ready."""
        ...

    def send(self) -> None:
        """In the sender, beside the receivers."""
        ...

    def close(self) -> None: ...


@contextmanager
def running(way: Way, receivers: int) -> Iterator[Callable[[], Sample]]:
    """Yields a function that sends once more. The first send, which allocates, is already done."""
    context = multiprocessing.get_context("fork")
    pipes, processes = [], []
    for index in range(receivers):
        ours, theirs = context.Pipe()
        process = context.Process(target=_receive, args=(way, index, theirs), daemon=True)
        process.start()
        pipes.append(ours)
        processes.append(process)
    try:
        way.ready()
        for pipe in pipes:
            _answer(pipe)

        def once() -> Sample:
            began = time.monotonic()
            for pipe in pipes:
                pipe.send("go")
            way.send()
            done = [_answer(pipe) for pipe in pipes]
            return Sample(min(done) - began, max(done) - began)

        once()
        yield once
    finally:
        for process in processes:
            process.kill()
            process.join()
        way.close()


def _answer(pipe: Connection) -> Any:
    if not pipe.poll(LIMIT_S):
        raise SystemExit(f"a receiver did not answer within {LIMIT_S:g} s")
    return pipe.recv()


def _receive(way: Way, index: int, pipe: Connection) -> None:
    get = way.receiver(index)
    pipe.send(time.monotonic())
    while True:
        pipe.recv()
        get()
        pipe.send(time.monotonic())
