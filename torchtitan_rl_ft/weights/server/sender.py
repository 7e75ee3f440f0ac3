"""The sending side of a transfer: writes pieces of a buffer into a receiver's window."""

from __future__ import annotations

import asyncio
import contextlib
from collections import deque
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any

from torchtitan_rl_ft.liveness import clock
from torchtitan_rl_ft.weights.image import Range
from torchtitan_rl_ft.weights.server.agent import Agent, NixlError
from torchtitan_rl_ft.weights.server.memory import MappedFile
from torchtitan_rl_ft.weights.server.messages import Send
from torchtitan_rl_ft.weights.server.pace import Pace

POLL_S = 0.0001

LANES = 2
"""UCX copies in the thread that polls, so two threads with an agent each are faster than one."""

LANE_BYTES = 4 << 20
"""A transfer uses one lane for every so many bytes."""

WRITES_IN_FLIGHT = 2
"""Per lane: the next piece is copied while the receiver acknowledges the previous one."""

MAX_PEERS = 16
HANG_S = 60.0

Piece = tuple[str, int, int]


class _Lane:
    """An agent with its registrations and connections, which are kept between transfers."""

    def __init__(self, agent: Agent) -> None:
        self.agent = agent
        self._registered: dict[MappedFile, tuple[list[Range], Any]] = {}
        self._peers: dict[bytes, str] = {}  # least recently used first

    def register(self, memory: MappedFile, held: list[Range]) -> None:
        """Only `held` is registered: RDMA would allocate the holes of a sparse file."""
        for other, (ranges, handle) in list(self._registered.items()):
            if other.removed or (other is memory and ranges != held):
                del self._registered[other]
                self.agent.deregister(handle)
        if memory not in self._registered:
            self._registered[memory] = held, self.agent.register(memory.address, held)

    def connect(self, metadata: bytes) -> str:
        self._peers[metadata] = self._peers.pop(metadata, None) or self.agent.add_peer(metadata)
        if len(self._peers) > MAX_PEERS:
            self.agent.remove_peer(self._peers.pop(next(iter(self._peers))))
        return self._peers[metadata]


class Sender:
    """Sends one transfer at a time. Lives in one event loop."""

    def __init__(self, make_agent: Callable[[], Agent], stall_timeout_s: float) -> None:
        self._make_agent, self._stall_timeout_s = make_agent, stall_timeout_s
        self._lanes: dict[int, _Lane] = {}
        self._threads = ThreadPoolExecutor(LANES, thread_name_prefix="send")
        self._turn = asyncio.Lock()
        self._progress_s = 0.0
        self.counts = {"done": 0, "failed": 0, "bytes": 0}

    def prepare(self) -> None:
        """Create the first agent now, so that a bad setup fails at the start."""
        self._lanes[0] = _Lane(self._make_agent())

    @property
    def busy(self) -> bool:
        return self._turn.locked()

    def check_progress(self) -> None:
        """Raises TimeoutError if a call into the library hangs. Only a new process helps then."""
        if self.busy and clock.now() - self._progress_s > HANG_S + self._stall_timeout_s:
            raise TimeoutError("a call into NIXL does not return")

    async def send(self, request: Send, memory: MappedFile, held: list[Range]) -> None:
        """Write the pieces, which must lie within `held`. Raises NixlError."""
        pieces = deque(request.pieces)
        nbytes = sum(end - start for _, start, end in pieces)
        lanes = min(LANES, 1 + nbytes // LANE_BYTES)
        run = asyncio.get_running_loop().run_in_executor
        async with self._turn:
            self._progress_s = clock.now()
            errors = await asyncio.gather(
                *(
                    run(self._threads, self._run_lane, index, request, memory, held, pieces)
                    for index in range(lanes)
                )
            )
        self.counts["failed" if any(errors) else "done"] += 1
        if any(errors):
            raise NixlError(max(errors))
        self.counts["bytes"] += nbytes

    def _run_lane(
        self,
        index: int,
        request: Send,
        memory: MappedFile,
        held: list[Range],
        pieces: deque[Piece],
    ) -> str:
        """Write pieces until none is left. Returns an error as text: a traceback would keep the
        agent alive, and with it the failed write."""
        try:
            if index not in self._lanes:
                self._lanes[index] = _Lane(self._make_agent())
            lane = self._lanes[index]
            lane.register(memory, held)
            self._write(lane.agent, lane.connect(request.agent), request, memory, pieces)
            return ""
        except NixlError as e:
            pieces.clear()
            error = str(e)
        if (failed := self._lanes.pop(index, None)) is not None:
            failed.agent.close()
        return error

    def _write(
        self, agent: Agent, peer: str, request: Send, memory: MappedFile, pieces: deque[Piece]
    ) -> None:
        """NIXL has no timeout of its own. Raises NixlError."""
        pace, progress_s = Pace(POLL_S), clock.now()
        stall_s = request.stall_timeout_s or self._stall_timeout_s
        handles: deque[Any] = deque()
        try:
            while True:
                pace.begin()
                with contextlib.suppress(IndexError):  # the lanes share the pieces
                    while len(handles) < WRITES_IN_FLIGHT:
                        note, start, end = pieces.popleft()
                        local, remote = memory.address + start, request.address + start
                        handles.append(agent.write(local, remote, end - start, peer, note.encode()))
                if not handles:
                    return
                if agent.is_done(handles[0]):
                    agent.release(handles.popleft())
                    self._progress_s = progress_s = clock.now()
                elif clock.now() - progress_s > stall_s:
                    raise NixlError(f"the receiver took nothing for {stall_s:g} s")
                else:
                    pace.wait()
        finally:
            for handle in handles:
                agent.release(handle)
