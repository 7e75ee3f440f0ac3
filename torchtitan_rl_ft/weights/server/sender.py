"""The sending side of a NIXL transfer, which writes into the receiver's memory.

The receiver (receiver.py) first asks this side to register its buffer with NIXL, and then sends a
`Send` request that lists the *pieces* (byte ranges) that it wants. NIXL's calls block, so they run
on *lanes*, each with its own thread and NIXL agent.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections import deque
from collections.abc import AsyncIterator, Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from typing import Any

from torchtitan_rl_ft.base.liveness import clock
from torchtitan_rl_ft.base.rpc import RouteRefusal
from torchtitan_rl_ft.weights.image import Range, lie_within, total
from torchtitan_rl_ft.weights.limits import scaled_s
from torchtitan_rl_ft.weights.server.agent import Agent, NixlError
from torchtitan_rl_ft.weights.server.memory import MappedFile
from torchtitan_rl_ft.weights.server.messages import REGISTERING, SENDER_REGISTERS, Send
from torchtitan_rl_ft.weights.server.pace import Pace

POLL_S = 0.0001

LANES = 2
"""The most lanes (threads with a NIXL agent each) that a transfer uses. UCX copies the bytes in the
thread that polls it, so two threads with one agent each are faster than one."""

LANE_BYTES = 4 << 20
"""A transfer uses one more sending thread for each multiple of this size, up to LANES."""

WRITES_IN_FLIGHT = 2
"""The number of concurrent writes of each sending thread. With two, the next piece is copied while
the receiver acknowledges the previous one."""

MAX_PEERS = 64
"""The most connections that one NIXL agent keeps open. This is enough for 32 nodes, each of which
needs one connection for each of its two buffers."""

HANG_S = 60.0
"""A call into NIXL counts as hung if it takes this much longer than the stall timeout."""

Piece = tuple[str, int, int]
"""One write: the note that tells the receiver of its completion, and its start and end offsets."""


class Registering(RouteRefusal):
    """Refuses a transfer because the sender is busy registering or deregistering a buffer."""

    status = SENDER_REGISTERS


class _Lane:
    """One NIXL agent, with the registrations and connections that it keeps between transfers."""

    def __init__(self, agent: Agent) -> None:
        self.agent = agent
        self._registered: dict[MappedFile, tuple[list[Range], Any]] = {}
        self._peers: dict[bytes, str] = {}
        """Each connected receiver's name, by its agent's metadata, least recently used first."""

    @property
    def removed(self) -> list[MappedFile]:
        """The registered buffers that have been deleted."""
        return [memory for memory in self._registered if memory.removed]

    def deregister(self, buffers: Iterable[MappedFile]) -> None:
        for memory in buffers:
            self.agent.deregister(self._registered.pop(memory)[1])

    def register(self, memory: MappedFile, needed: list[Range], held: list[Range]) -> None:
        """Make sure that this lane's agent has registered the `needed` ranges of a buffer.

        Registering is slow, so it is done once for all versions that the buffer will hold. If the
        file is fully allocated, as on a node that receives versions, all of it is registered.
        Otherwise the file is sparse, and RDMA would allocate its holes. Then only the `held` ranges
        are registered, which are the ones that this node's ranks write in every step.
        """
        if memory in self._registered and not lie_within(needed, self._registered[memory][0]):
            self.deregister([memory])
        if memory not in self._registered:
            ranges = held if memory.unallocated_bytes else [(0, memory.nbytes)]
            self._registered[memory] = ranges, self.agent.register(memory.address, ranges)

    def connect(self, metadata: bytes) -> str:
        """Connect to the receiver with this agent `metadata` if needed, and return its name.

        Beyond MAX_PEERS, the least recently used connection is closed.
        """
        self._peers[metadata] = self._peers.pop(metadata, None) or self.agent.add_peer(metadata)
        if len(self._peers) > MAX_PEERS:
            self.agent.remove_peer(self._peers.pop(next(iter(self._peers))))
        return self._peers[metadata]


_Work = Callable[[_Lane, Callable[[], None]], None]
"""A function that runs in a lane's thread. It gets the lane and a callback for reporting progress.

Until its first report, it may take as long as a registration before it counts as hung.
"""


class Sender:
    """Sends this server's buffers to other weight servers, one transfer at a time.

    Use it from one event loop only.
    """

    def __init__(self, make_agent: Callable[[], Agent], stall_timeout_s: float) -> None:
        self._make_agent, self._stall_timeout_s = make_agent, stall_timeout_s
        self._lanes: dict[int, _Lane] = {}
        self._threads = ThreadPoolExecutor(LANES, thread_name_prefix="send")
        self._turn = asyncio.Lock()
        """Is held while the lanes send, register or deregister, so that only one of those runs."""

        self._writing = False
        """Whether the holder of `_turn` is a transfer, as opposed to a registration. A new transfer
        waits for another transfer without a limit, but only briefly for a registration."""

        self._deadlines: dict[int, clock.Deadline] = {}
        """For each busy lane (sending thread), the deadline by which it must report progress, or
        else count as hung."""

        self._registering: dict[MappedFile, asyncio.Task[str]] = {}

    def prepare(self) -> None:
        """Create the first NIXL agent now, so that a broken setup fails when the server starts."""
        self._lanes[0] = _Lane(self._make_agent())

    def check_progress(self) -> None:
        """Raise TimeoutError if a call into NIXL has hung.

        The server's ping handler calls this. The failed ping makes serving restart the process,
        which is the only way to end such a call.
        """
        if any(deadline.expired() for deadline in list(self._deadlines.values())):
            raise TimeoutError("a call into NIXL does not return")

    async def register(self, memory: MappedFile, held: list[Range], wait_s: float) -> bool:
        """Register the `held` ranges of a buffer with NIXL, in preparation for sending them.

        Return True once that is done, or False if it takes longer than `wait_s`. In that case the
        registration continues, and the next call waits for it. Raises NixlError.
        """

        def register(lane: _Lane, _: object) -> None:
            lane.deregister(lane.removed)
            lane.register(memory, held, held)

        async def ends(task: asyncio.Task[str]) -> bool:
            """Return whether the registration ends within `wait_s`, or raise its error."""
            await asyncio.wait([task], timeout=wait_s)
            if not task.done():
                return False
            error = task.result()
            if error:
                raise NixlError(error)
            return True

        def forget(task: asyncio.Task[str]) -> None:
            if self._registering.get(memory) is task:
                del self._registering[memory]

        earlier = self._registering.get(memory)
        if earlier is not None and not await ends(earlier):
            return False
        # Register again even after an earlier call, because the buffer may hold more ranges by now.
        work = self._on_lanes(_lanes_for(held), memory.nbytes, register)
        task = self._registering[memory] = asyncio.create_task(work)
        task.add_done_callback(forget)
        return await ends(task)

    async def release_removed(self) -> None:
        """Deregister the buffers that have been deleted, so that their pages are no longer pinned.

        Do nothing if the sender is busy. A lane on which the deregistration fails is closed.
        """
        if not self._turn.locked():
            lanes = [index for index, lane in self._lanes.items() if lane.removed]
            nbytes = sum(memory.nbytes for i in lanes for memory in self._lanes[i].removed)
            if lanes:
                await self._on_lanes(lanes, nbytes, lambda lane, _: lane.deregister(lane.removed))

    async def send(self, request: Send, memory: MappedFile, held: list[Range]) -> None:
        """Write the request's pieces from `memory` into the receiver's memory.

        Args:
            held: The byte ranges of `memory` that hold valid chunks. The pieces must lie within
                them.

        Raises:
            NixlError: The transfer failed.
            Registering: The sender is busy with a registration, and has written nothing.
        """
        pieces = deque(request.pieces)
        ranges = [(start, end) for _, start, end in request.pieces]

        def write(lane: _Lane, on_progress: Callable[[], None]) -> None:
            try:
                # Require only the requested ranges. The buffer may have gained other chunks since
                # it was registered, and registering those would delay the transfer.
                lane.register(memory, ranges, held)
                on_progress()
                self._write(lane, request, memory, pieces, on_progress)
            finally:
                # The lanes share the queue of pieces, so after a failure this stops the other lane
                # too.
                pieces.clear()

        if lie_within(ranges, held):
            async with self._turn_to_write(self._stall_timeout_s / 5):
                error = await self._run_lanes(_lanes_for(ranges), memory.nbytes, write)
        else:
            error = "the transfer includes bytes that are not held here"
        if error:
            raise NixlError(error)

    @contextlib.asynccontextmanager
    async def _turn_to_write(self, wait_s: float) -> AsyncIterator[None]:
        """Reserve the lanes (sending threads) for one transfer during the block.

        Wait for another transfer for as long as it takes, but for a registration only `wait_s`,
        because the receiver's stall timeout is already running. That is long enough for the usual
        case, in which the buffer turns out to be registered already. Otherwise raise Registering.
        """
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
        """Wait until the lanes are free, and then run `work` as `_run_lanes` does."""
        async with self._turn:
            return await self._run_lanes(lanes, nbytes, work)

    async def _run_lanes(self, lanes: Iterable[int], nbytes: int, work: _Work) -> str:
        """Run `work` on these lanes in parallel. Return one lane's error message, or "" on success.

        The error is returned as text because an exception's traceback would keep the NIXL agent
        alive, and with it the failed write. `nbytes` is how much memory `work` may have to register
        or deregister, which lengthens its time limit.
        """
        run = asyncio.get_running_loop().run_in_executor
        running = (run(self._threads, self._run_lane, i, nbytes, work) for i in lanes)
        return max(await asyncio.gather(*running))

    def _run_lane(self, index: int, nbytes: int, work: _Work) -> str:
        """Run `work` on one lane, in this thread. Return its error message, or "" on success.

        A lane that fails is closed, because closing its agent is the only way to end its writes.
        """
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
            # Closing the agent deregisters its buffers, which may take as long as registering them.
            self._deadlines[index] = clock.Deadline(pinning.limit_s)
            failed = self._lanes.pop(index, None)
            if failed is not None:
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
        """Take pieces from the shared queue and write them to the receiver, until none is left.

        NIXL has no timeout of its own, so this raises NixlError if no write completes within the
        stall timeout.
        """
        agent = lane.agent
        peer = lane.connect(request.agent)
        pace = Pace(POLL_S)
        progress_s = clock.now()
        stall_s = self._stall_timeout_s
        handles: deque[Any] = deque()
        try:
            while True:
                pace.begin()
                # `popleft` raises once the queue is empty. Checking first would race with the other
                # lane.
                with contextlib.suppress(IndexError):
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
    """Return the indices of the lanes to use for sending these byte ranges."""
    return range(min(LANES, 1 + total(ranges) // LANE_BYTES))
