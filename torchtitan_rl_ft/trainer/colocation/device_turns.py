"""When a rank may use its device. serving/engines/colocation.py is the other side.

A rank takes the device to compute, publish or save. It releases the device before it waits for a
batch or a quorum, because either may depend on the engines.
"""

from __future__ import annotations

import functools
import logging
import socket
import threading
import time
from collections.abc import Callable
from http import HTTPStatus
from pathlib import Path

from torchtitan_rl_ft.base.events import types as ev
from torchtitan_rl_ft.base.events.log import EventSink
from torchtitan_rl_ft.base.liveness.clock import Deadline
from torchtitan_rl_ft.base.liveness.device_claims import DeviceClaim
from torchtitan_rl_ft.base.rpc.client import RoleClient, RoleRefused, RoleUnreachable, call
from torchtitan_rl_ft.base.rpc.serving import ReleaseRequest
from torchtitan_rl_ft.base.run_folder import RoleAddress, RunFolder
from torchtitan_rl_ft.config.derived.debug_mode import roles_of_trainers
from torchtitan_rl_ft.config.derived.handover import POLL_S, handover_timeout_s
from torchtitan_rl_ft.config.sections import RolloutSection
from torchtitan_rl_ft.trainer.colocation.offload import Offload
from torchtitan_rl_ft.trainer.errors import JobFailed
from torchtitan_rl_ft.trainer.process import addresses, heartbeat, identity, preemption

logger = logging.getLogger(__name__)

LAST_WAIT_S = 30.0
"""How long an exiting rank waits for the engines. A scheduler's grace period may be running."""

EXIT_POLL_S = 0.02


class Turns:
    """A rank with a device of its own, whose turn never ends. No method is a collective, and each
    may be repeated."""

    def __init__(self) -> None:
        self.state = Offload()
        """What leaves the device between turns."""

        self.timers: list[Callable[[str, float], None]] = []
        """Each is told the name and the seconds of every hand-over."""

    def take(self) -> None:
        """Put the state on the device. Raises RoleUnreachable, RoleRefused, JobFailed."""

    def take_for_exit(self) -> None:
        """Like `take`, but if the engines do not answer, try whether the state fits anyway."""

    def release(self) -> None:
        """Move the state to the host, and leave the device to the engines."""


class ColocatedTurns(Turns):
    """Thread-safe, because torchft heals on its own thread. `on_wait` reports progress, and
    `find_serving` returns the serving role's registered address, if it has one."""

    def __init__(
        self,
        rollout: RolloutSection,
        claim: DeviceClaim,
        serving: RoleClient,
        events: EventSink,
        on_wait: Callable[[], None],
        find_serving: Callable[[], RoleAddress | None] = lambda: None,
    ) -> None:
        super().__init__()
        self._rollout, self._claim, self._serving = rollout, claim, serving
        self._events, self._on_wait = events, on_wait
        self._find_serving = find_serving
        self._last_serving: RoleAddress | None = None
        self._lock = threading.Lock()
        self._taken = False

    def take(self) -> None:
        self._take(lambda: self._wait_for_engines(handover_timeout_s(self._rollout)))

    def take_for_exit(self) -> None:
        def wait() -> None:
            try:
                self._wait_for_engines(LAST_WAIT_S)
            except (RoleUnreachable, RoleRefused, JobFailed) as e:
                logger.warning("restoring the state to save it, with engines unknown: %s", e)

        self._take(wait)

    def release(self) -> None:
        with self._lock:
            if not self._taken:
                return
            started_s = time.monotonic()
            self._taken = False
            nbytes = self.state.offload()
            ev.emit(
                self._events,
                ev.Memory,
                phase="release",
                seconds=self._timed("release_device", started_s),
                bytes=nbytes,
                reserved_bytes=self.state.reserved_bytes(),
            )
            self._claim.release()

    def _take(self, wait: Callable[[], None]) -> None:
        with self._lock:
            if self._taken:
                return
            started_s = time.monotonic()
            self._claim.acquire()
            wait()
            self.state.restore()
            self._taken = True
            seconds = self._timed("take_device", started_s)
            ev.emit(self._events, ev.Memory, phase="take", seconds=seconds)

    def _timed(self, name: str, started_s: float) -> float:
        seconds = time.monotonic() - started_s
        for timer in self.timers:
            timer(name, seconds)
        return round(seconds, 3)

    def _wait_for_engines(self, timeout_s: float) -> None:
        request = ReleaseRequest(self._rollout.install_timeout_s, POLL_S, self._claim.id)
        deadline, why = Deadline(timeout_s), ""
        while not deadline.expired():
            self._on_wait()
            self._last_serving = self._find_serving() or self._last_serving
            try:
                if not call(self._serving, request, 2 * POLL_S).pending:
                    return
                why = "an engine is still starting, installing or draining"
            except preemption.Preempted:  # the signal ends serving and its engines too
                self._wait_for_serving_to_exit()
                return
            except RoleUnreachable as e:
                why = str(e)
            except RoleRefused as e:
                if e.status != HTTPStatus.GATEWAY_TIMEOUT:  # that one has retired an engine
                    raise
                why = str(e)
        raise RoleUnreachable(
            f"the colocated engines did not release their memory within {timeout_s:g} s: {why}; "
            "see serving's log, or raise rollout.engine_start_timeout_s"
        )

    def _wait_for_serving_to_exit(self) -> None:
        """Serving withdraws its address first, and its engines hold their memory until it has ended
        them. The exit of a process on another host cannot be seen, so it is not waited for."""
        serving, deadline = self._last_serving, Deadline(LAST_WAIT_S)
        if serving is None or serving.host != socket.gethostname():
            return
        while serving.alive() and not deadline.expired():
            self._on_wait()
            time.sleep(EXIT_POLL_S)


def first_turn(rollout: RolloutSection, run: RunFolder, replica_id: int) -> Turns:
    """Wait until this rank may allocate on its device. Raises as `Turns.take`."""
    if not rollout.takes_turns or "serving" not in roles_of_trainers(rollout):
        return Turns()
    turns = ColocatedTurns(
        rollout,
        _claim(run.path, identity.rank_name(replica_id)),
        addresses.role_client(run, "serving", fail_with_job=True),
        identity.event_sink(run, replica_id),
        heartbeat.begin(run.phases).progress,
        lambda: run.role("serving"),
    )
    turns.take()
    return turns


@functools.cache  # the claim outlives in-process restarts, as the old trainer's memory may
def _claim(run: Path, name: str) -> DeviceClaim:
    return DeviceClaim(RunFolder(run), name)
