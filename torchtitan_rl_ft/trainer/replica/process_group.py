"""The process group between replica groups, on gloo or NCCL. It does not wait for a lost member.

Neither backend can be trusted to notice the loss. There is no connection that could close during
the rendezvous, over NVLink, or when a host fails. So the rendezvous runs in a thread that can be
abandoned, and another thread watches the collectives and aborts the group.
"""

from __future__ import annotations

import contextlib
import itertools
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor, wait
from datetime import timedelta
from typing import Any, override

import torch
import torchft
from torch.distributed.distributed_c10d import AllreduceOptions, AllToAllOptions
from torchft.process_group import ProcessGroupGloo, ProcessGroupWrapper

from torchtitan_rl_ft.base.liveness import pulse
from torchtitan_rl_ft.trainer.errors import BackendUnavailable
from torchtitan_rl_ft.trainer.replica import nccl

KEY = "fault_tolerance.process_group"
POLL_S = 0.05
RENDEZVOUS_MARGIN_S = 1.0  # gloo retries a peer that it cannot reach for several timeouts
WAIT_OVERHEAD = 0.05  # a wait ends late by at most this share of its collective's duration

Lost = Callable[[float], list[str]]
"""Names the members of the quorum that are lost, given the seconds spent waiting for them."""


class MemberEnded(RuntimeError):
    """A member of the quorum has died, has left or is set aside."""


class InterruptibleGroup(torchft.process_group.ProcessGroup):
    """Collectives do not raise. The first failure aborts the group and stays in `errored` until
    the next `configure`; the tensors of unfinished collectives are then undefined."""

    def __init__(self, backend: str, timeout: timedelta, lost: Lost) -> None:
        """`timeout` limits the rendezvous, and the time in which no collective completes.

        Raises BackendUnavailable.
        """
        if backend not in ("gloo", "nccl"):
            raise BackendUnavailable(f"{KEY} {backend!r} is not one of gloo, nccl")
        if backend == "nccl" and not torch.cuda.is_available():
            raise BackendUnavailable(f'{KEY} is nccl, but torch finds no GPU: set it to "gloo"')
        super().__init__(0, 1)
        self._backend, self._timeout, self._lost = backend, timeout, lost
        self._connection: _Connection | None = None

    @override
    @pulse.waiting()
    def configure(self, *args: Any, **kwargs: Any) -> None:
        """Raises MemberEnded, or what the rendezvous raises."""
        self.shutdown()
        self._connection = None
        self._require_members(0.0)
        on_nccl = self._backend == "nccl"
        group = (nccl.ProcessGroupNCCL if on_nccl else ProcessGroupGloo)(self._timeout)
        executor = ThreadPoolExecutor(1, "rendezvous", initializer=keep_device())
        started_s, limit_s = time.monotonic(), self._timeout.total_seconds() + RENDEZVOUS_MARGIN_S
        try:
            with nccl.survivable_errors() if on_nccl else contextlib.nullcontext():
                rendezvous = executor.submit(group.configure, *args, **kwargs)
                while not wait([rendezvous], POLL_S).done:
                    self._require_members(waited_s := time.monotonic() - started_s)
                    if not on_nccl and waited_s > limit_s:
                        raise TimeoutError(
                            f"the replica groups did not connect within {KEY}_timeout_ms"
                        )
            rendezvous.result()
        except BaseException:
            executor.submit(group.abort, False)  # once the rendezvous has ended by itself
            raise
        finally:
            executor.shutdown(wait=False)
        self._connection = _Connection(group, self._timeout.total_seconds(), self._lost)

    def start_all_reduce(self, tensor: torch.Tensor) -> Callable[[], None]:
        """Start the sum of `tensor`, in place, and return its wait."""
        return self._start(lambda group: group.allreduce([tensor], AllreduceOptions()))

    def start_all_to_all(self, received: torch.Tensor, sent: torch.Tensor) -> Callable[[], None]:
        return self._start(
            lambda group: group.alltoall_base(received, sent, [], [], AllToAllOptions())
        )

    @override
    def errored(self) -> Exception | None:
        if self._connection is None:
            return RuntimeError("the process group was not formed")
        return self._connection.error

    @override
    def shutdown(self) -> None:
        if self._connection is not None:
            self._connection.close(RuntimeError("the process group was shut down"), failed=False)

    @override
    def getBackendName(self) -> str:
        return f"torchft-{self._backend}"

    def _start(self, launch: Callable[[ProcessGroupWrapper], Any]) -> Callable[[], None]:
        return self._connection.start(launch) if self._connection else lambda: None

    def _require_members(self, waited_s: float) -> None:
        lost = self._lost(waited_s)
        if lost:
            raise MemberEnded(f"{', '.join(lost)} dropped out before the groups connected")


class _Connection:
    """The process group of one quorum, its collectives in flight, and the thread that watches them.

    A wait polls on the host. NCCL's own `wait` would only make the compute stream wait, and leave
    a failure unnoticed until the results have been used.
    """

    def __init__(self, group: ProcessGroupWrapper, timeout_s: float, lost: Lost) -> None:
        self.error: Exception | None = None
        self._group, self._timeout_s, self._lost = group, timeout_s, lost
        self._numbers = itertools.count()
        self._works: dict[int, Any] = {}  # by number, oldest first; None while it is launched
        self._lock, self._closed = threading.Lock(), threading.Event()
        watch = threading.Thread(target=self._watch, args=(keep_device(),), daemon=True)
        watch.name = "collective-watch"
        watch.start()

    @pulse.waiting()
    def start(self, launch: Callable[[ProcessGroupWrapper], Any]) -> Callable[[], None]:
        number, launched_s = next(self._numbers), time.monotonic()
        try:
            if self._track(number, None):  # NCCL's first launch blocks until all peers connect
                self._track(number, launch(self._group))
        except Exception as e:
            self.close(e)
        return lambda: self._wait(number, launched_s)

    def close(self, error: Exception, *, failed: bool = True) -> None:
        """Abort the group, unless that has happened. Closing its sockets also tells the members
        of a gloo ring that are not next to the lost one."""
        error.__traceback__ = None  # its frames hold a work, which keeps the sockets open
        with self._lock:
            if self.error is not None:
                return
            self.error = error
            last_reference = [self._group._pg]
            try:
                self._group.abort(failed)
            finally:
                self._works.clear()
                self._closed.set()
        # gloo cannot abort, and its destructor waits for the timeout of a silent peer.
        threading.Thread(target=last_reference.clear, name="group-cleanup", daemon=False).start()

    def _track(self, number: int, work: Any) -> bool:
        with self._lock:
            if self.error is None:
                self._works[number] = work
            return self.error is None

    @pulse.waiting()
    def _wait(self, number: int, launched_s: float) -> None:
        started_s = max(launched_s, time.monotonic() - POLL_S)
        try:
            while (work := self._works.get(number)) is not None and not work.is_completed():
                self._closed.wait(min(POLL_S, WAIT_OVERHEAD * (time.monotonic() - started_s)))
            if work is not None:
                work.wait()  # raises its error, and orders the compute stream after it
                error = self._group.errored()
                if error is not None:
                    raise error
        except Exception as e:
            self.close(e)
        with self._lock:  # also waits for an abort that is under way
            self._works.pop(number, None)

    def _watch(self, set_device: Callable[[], None]) -> None:
        pulse.keep_house()
        set_device()
        waiting_for, since_s = None, 0.0
        try:
            while not self._closed.wait(POLL_S):
                oldest = self._oldest_unfinished()
                if oldest is None or oldest != waiting_for:
                    waiting_for, since_s = oldest, time.monotonic()
                    continue
                waited_s = time.monotonic() - since_s
                lost = self._lost(waited_s)
                if lost and self._oldest_unfinished() == oldest:
                    raise MemberEnded(f"{', '.join(lost)} dropped out during a collective")
                if waited_s > self._timeout_s:
                    raise TimeoutError(
                        f"a collective between replica groups did not complete within "
                        f"{KEY}_timeout_ms = {self._timeout_s * 1000:g}"
                    )
        except Exception as e:
            self.close(e)

    def _oldest_unfinished(self) -> int | None:
        with self._lock:
            unfinished = (n for n, w in self._works.items() if w is None or not w.is_completed())
            return next(unfinished, None)


def keep_device() -> Callable[[], None]:
    """Returns a call that gives another thread this thread's GPU. A new thread starts on GPU 0."""
    if not torch.accelerator.is_available():
        return lambda: None
    index = torch.accelerator.current_device_index()
    return lambda: torch.accelerator.set_device_index(index)
