"""The sending side of a transfer: writes pieces of a buffer into a receiver's window."""

from __future__ import annotations

import asyncio
import contextlib
from collections import deque
from collections.abc import AsyncIterator, Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from typing import Any

from torchtitan_rl_ft.liveness import clock
from torchtitan_rl_ft.rpc import RouteRefusal
from torchtitan_rl_ft.weights.image import Range, lie_within, total
from torchtitan_rl_ft.weights.limits import scaled_s
from torchtitan_rl_ft.weights.server.agent import Agent, NixlError
from torchtitan_rl_ft.weights.server.memory import MappedFile
from torchtitan_rl_ft.weights.server.messages import REGISTERING, SENDER_REGISTERS, Send
from torchtitan_rl_ft.weights.server.pace import Pace

POLL_S = 0.0001

LANES = 2
"""UCX copies in the thread that polls, so two threads with an agent each are faster than one."""

LANE_BYTES = 4 << 20
"""A transfer uses one lane for every so many bytes."""

WRITES_IN_FLIGHT = 2
"""Per lane: the next piece is copied while the receiver acknowledges the previous one."""

MAX_PEERS = 64
"""Connections that a lane keeps: one for each of the two buffers of 32 nodes."""

HANG_S = 60.0

Piece = tuple[str, int, int]


class Registering(RouteRefusal):
    """The lanes are busy with the registration or deregistration of a buffer."""

    status = SENDER_REGISTERS


class _Lane:
    """An agent with its registrations and connections, which are kept between transfers."""

    def __init__(self, agent: Agent) -> None:
        self.agent = agent
        self._registered: dict[MappedFile, tuple[list[Range], Any]] = {}
        self._peers: dict[bytes, str] = {}  # least recently used first

    @property
    def removed(self) -> list[MappedFile]:
        """The registered buffers that have been deleted."""
        return [memory for memory in self._registered if memory.removed]

    def deregister(self, buffers: Iterable[MappedFile]) -> None:
        for memory in buffers:
            self.agent.deregister(self._registered.pop(memory)[1])

    def register(self, memory: MappedFile, needed: list[Range], held: list[Range]) -> None:
        """Register a buffer once for all versions that it will hold. A node that receives has
        allocated the whole file. On any other node the file is sparse, and RDMA would allocate its
        holes. Only `held` is registered there, which its ranks write again in every step."""
        if memory in self._registered and not lie_within(needed, self._registered[memory][0]):
            self.deregister([memory])
        if memory not in self._registered:
            ranges = held if memory.unallocated_bytes else [(0, memory.nbytes)]
            self._registered[memory] = ranges, self.agent.register(memory.address, ranges)

    def connect(self, metadata: bytes) -> str:
        self._peers[metadata] = self._peers.pop(metadata, None) or self.agent.add_peer(metadata)
        if len(self._peers) > MAX_PEERS:
            self.agent.remove_peer(self._peers.pop(next(iter(self._peers))))
        return self._peers[metadata]


_Work = Callable[[_Lane, Callable[[], None]], None]
"""Gets a lane, and a function with which to report progress. Until it first does, it may take as
long as a registration."""


class Sender:
    """Sends one transfer at a time. Lives in one event loop."""

    def __init__(self, make_agent: Callable[[], Agent], stall_timeout_s: float) -> None:
        self._make_agent, self._stall_timeout_s = make_agent, stall_timeout_s
        self._lanes: dict[int, _Lane] = {}
        self._threads = ThreadPoolExecutor(LANES, thread_name_prefix="send")
        self._turn = asyncio.Lock()
        self._writing = False  # whether a transfer has the turn
        self._deadlines: dict[int, clock.Deadline] = {}  # for the next progress of each busy lane
        self._registering: dict[MappedFile, asyncio.Task[str]] = {}
        self.counts = {"done": 0, "failed": 0, "bytes": 0}

    def prepare(self) -> None:
        """Create the first agent now, so that a bad setup fails at the start."""
        self._lanes[0] = _Lane(self._make_agent())

    @property
    def busy(self) -> bool:
        return self._turn.locked()

    def check_progress(self) -> None:
        """Raises TimeoutError if a call into the library hangs. Only a new process helps then."""
        if any(deadline.expired() for deadline in list(self._deadlines.values())):
            raise TimeoutError("a call into NIXL does not return")

    async def register(self, memory: MappedFile, held: list[Range], wait_s: float) -> bool:
        """Prepare for sending `held`. Returns False if that takes longer than `wait_s`; it then
        continues, and the next call waits for it. Raises NixlError."""

        def register(lane: _Lane, _: object) -> None:
            lane.deregister(lane.removed)
            lane.register(memory, held, held)

        async def ends(task: asyncio.Task[str]) -> bool:
            await asyncio.wait([task], timeout=wait_s)
            if not task.done():
                return False
            if error := task.result():
                raise NixlError(error)
            return True

        def forget(task: asyncio.Task[str]) -> None:
            if self._registering.get(memory) is task:
                del self._registering[memory]

        earlier = self._registering.get(memory)
        if earlier is not None and not await ends(earlier):
            return False
        work = self._on_lanes(_lanes_for(held), memory.nbytes, register)  # `held` may have grown
        task = self._registering[memory] = asyncio.create_task(work)
        task.add_done_callback(forget)
        return await ends(task)

    async def release_removed(self) -> None:
        """Deregister deleted buffers, unless the sender is busy. A lane that fails to is closed."""
        if not self.busy:
            lanes = [index for index, lane in self._lanes.items() if lane.removed]
            nbytes = sum(memory.nbytes for i in lanes for memory in self._lanes[i].removed)
            if lanes:
                await self._on_lanes(lanes, nbytes, lambda lane, _: lane.deregister(lane.removed))

    async def send(self, request: Send, memory: MappedFile, held: list[Range]) -> None:
        """Write the pieces, which must lie within `held`. Raises NixlError, Registering."""
        pieces = deque(request.pieces)
        ranges = [(start, end) for _, start, end in request.pieces]

        def write(lane: _Lane, on_progress: Callable[[], None]) -> None:
            try:
                # The buffer may hold more than when it was registered, which must not delay this.
                lane.register(memory, ranges, held)
                on_progress()
                self._write(lane, request, memory, pieces, on_progress)
            finally:
                pieces.clear()  # after a failure, the other lane stops too

        if lie_within(ranges, held):
            stall_s = request.stall_timeout_s or self._stall_timeout_s
            async with self._turn_to_write(stall_s / 5):
                error = await self._run_lanes(_lanes_for(ranges), memory.nbytes, write)
        else:
            error = "the transfer includes bytes that are not held here"
        self.counts["failed" if error else "done"] += 1
        if error:
            raise NixlError(error)
        self.counts["bytes"] += total(ranges)

    @contextlib.asynccontextmanager
    async def _turn_to_write(self, wait_s: float) -> AsyncIterator[None]:
        """The receiver's clock is running, so a registration is awaited only for `wait_s`. That is
        enough if its buffer is already registered, as most are. Raises Registering."""
        while True:
            try:
                async with asyncio.timeout(wait_s):
                    await self._turn.acquire()
                break
            except TimeoutError:
                if not self._writing:
                    raise Registering(REGISTERING) from None
        self._writing = True
        try:
            yield
        finally:
            self._writing = False
            self._turn.release()

    async def _on_lanes(self, lanes: Iterable[int], nbytes: int, work: _Work) -> str:
        async with self._turn:
            return await self._run_lanes(lanes, nbytes, work)

    async def _run_lanes(self, lanes: Iterable[int], nbytes: int, work: _Work) -> str:
        """Run `work`, which may register `nbytes`, on these lanes. Returns an error as text: a
        traceback would keep the agent alive, and with it the failed write."""
        run = asyncio.get_running_loop().run_in_executor
        running = (run(self._threads, self._run_lane, i, nbytes, work) for i in lanes)
        return max(await asyncio.gather(*running))

    def _run_lane(self, index: int, nbytes: int, work: _Work) -> str:
        """A lane that fails is closed, because nothing else ends its writes."""
        limit_s = HANG_S + self._stall_timeout_s
        pinning = self._deadlines[index] = clock.Deadline(scaled_s(limit_s, nbytes))

        def on_progress() -> None:
            self._deadlines[index] = clock.Deadline(limit_s)

        try:
            try:
                if index not in self._lanes:
                    self._lanes[index] = _Lane(self._make_agent())
                work(self._lanes[index], on_progress)
                return ""
            except NixlError as e:
                error = str(e)
            self._deadlines[index] = clock.Deadline(pinning.limit_s)
            if (failed := self._lanes.pop(index, None)) is not None:
                failed.agent.close()
            return error
        finally:
            del self._deadlines[index]

    def _write(
        self,
        lane: _Lane,
        request: Send,
        memory: MappedFile,
        pieces: deque[Piece],
        on_progress: Callable[[], None],
    ) -> None:
        """Write pieces until none is left. NIXL has no timeout of its own. Raises NixlError."""
        agent = lane.agent
        peer = lane.connect(request.agent)
        pace = Pace(POLL_S)
        progress_s = clock.now()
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
                    progress_s = clock.now()
                    on_progress()
                elif clock.now() - progress_s > stall_s:
                    raise NixlError(f"the receiver took nothing for {stall_s:g} s")
                else:
                    pace.wait()
        finally:
            for handle in handles:
                agent.release(handle)


def _lanes_for(ranges: list[Range]) -> range:
    return range(min(LANES, 1 + total(ranges) // LANE_BYTES))
