"""The receiving side of a transfer: offers a window to a sender and verifies what arrives."""

from __future__ import annotations

import asyncio
import secrets
import threading
from collections import deque
from collections.abc import Callable, Mapping
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass
from http import HTTPStatus

from torchtitan_rl_ft.compat.holders.messages import Push
from torchtitan_rl_ft.config.sections.weights import WeightsSection
from torchtitan_rl_ft.liveness import clock
from torchtitan_rl_ft.weights.chunk_set import ChunkSet
from torchtitan_rl_ft.weights.limits import REGISTER_S, scaled_s
from torchtitan_rl_ft.weights.manifest import HASH_THREADS, Chunk, Manifest
from torchtitan_rl_ft.weights.server.agent import Agent, NixlError, NixlUnavailable
from torchtitan_rl_ft.weights.server.client import ServerClient, ServerError
from torchtitan_rl_ft.weights.server.memory import MappedFile
from torchtitan_rl_ft.weights.server.messages import (
    MISMATCH,
    REGISTERING,
    SENDER_REGISTERS,
    Receive,
    Register,
    Send,
)
from torchtitan_rl_ft.weights.server.pace import Pace
from torchtitan_rl_ft.weights.server.window import Window

POLL_S = 0.001

MIN_PIECES = 16
"""A transfer has at least so many pieces if its chunks allow, so that hashing overlaps it."""

PIECES_PER_STALL = 16
"""Only a complete piece shows progress, and several share the link. So after a slow or stalled
transfer, pieces shrink until this many would arrive within `weights.stall_timeout_s`."""

MAX_BATCH = 16
"""The most pieces in one task of a hashing thread. A large version has 22,000 pieces, and a task
for each would take 0.3 s."""

Piece = dict[int, Chunk]
"""Adjacent chunks, by index, that are sent in one write."""


@dataclass(frozen=True)
class Received:
    """The indices of the chunks that arrived intact, and why the others did not."""

    chunks: ChunkSet
    problem: str


class Receiver:
    """Receives one transfer at a time. Lives in one event loop."""

    def __init__(self, make_agent: Callable[[], Agent], weights: WeightsSection, nixl: str) -> None:
        self._make_agent, self._weights, self._nixl = make_agent, weights, nixl
        self._piece_bytes = weights.piece_mb << 20
        self._windows: dict[MappedFile, Window] = {}
        self._target: MappedFile | None = None  # of the running transfer
        self._opening: clock.Deadline | None = None
        self._hashers = ThreadPoolExecutor(HASH_THREADS, thread_name_prefix="hash")
        self.counts = {"done": 0, "failed": 0, "abandoned": 0}

    @property
    def has_agent(self) -> bool:
        return bool(self._windows)

    def check_progress(self) -> None:
        """Raises TimeoutError if a registration hangs. Only a new process helps then."""
        if self._opening is not None and self._opening.expired():
            raise TimeoutError(f"NIXL has not registered a buffer in {self._opening.limit_s:g} s")

    async def release_removed(self) -> None:
        """Revoke the windows of deleted buffers. Raises OSError."""
        removed = [m for m in list(self._windows) if m.removed and m is not self._target]
        for window in [self._windows.pop(memory) for memory in removed]:
            await asyncio.to_thread(window.revoke)

    async def receive(
        self, request: Receive, manifest: Manifest, memory: MappedFile, sender: ServerClient
    ) -> Received:
        """`memory` must be allocated. When this returns, the sender cannot write into it any more.
        Raises OSError."""
        self._target = memory
        deadline = clock.Deadline(scaled_s(REGISTER_S, memory.nbytes))
        try:
            while True:
                received = await self._receive(request, manifest, memory, sender, deadline)
                if received.problem != REGISTERING or not request.patient:
                    return received
        finally:
            self._target = None

    async def _receive(
        self,
        request: Receive,
        manifest: Manifest,
        memory: MappedFile,
        sender: ServerClient,
        deadline: clock.Deadline,
    ) -> Received:
        """`deadline` is that of the registrations."""
        pieces, problem = await asyncio.gather(
            asyncio.to_thread(self._cut, manifest, request.wanted),
            self._register(request, memory, sender, deadline),
        )
        if problem or not pieces:  # the sender has not learned of the window, so that can stay
            if problem not in ("", REGISTERING):
                self.counts["failed"] += 1
            return Received(ChunkSet(), problem)
        ranges = [(note, p[min(p)].start, p[max(p)].end) for note, p in pieces.items()]
        send = self._send_request(request, manifest, ranges, self._windows[memory])
        sent = asyncio.create_task(self._send(send, sender))
        answered = threading.Event()
        sent.add_done_callback(lambda _: answered.set())
        pace = Pace(POLL_S, sleep=answered.wait)
        began_s = clock.real()
        try:
            received = await asyncio.to_thread(self._collect, memory, pieces, sent, pace)
        finally:
            sent.cancel()
        if received.problem != REGISTERING:
            self._fit_pieces(manifest.bytes_in(received.chunks), clock.real() - began_s)
        return received

    async def _send(self, send: Send | Push, sender: ServerClient) -> bool:
        """False if the sender has begun another registration, and writes nothing. Raises
        ServerError."""
        try:
            await sender.call(send, dict, self._weights.fetch_timeout_s)
        except ServerError as e:
            if isinstance(send, Send) and e.status == SENDER_REGISTERS:
                return False
            raise
        return True

    async def _register(
        self, request: Receive, memory: MappedFile, sender: ServerClient, deadline: clock.Deadline
    ) -> str:
        """Have both sides register their buffers, at the same time and before the limits of the
        transfer begin. Returns why that has failed, or ""."""
        if memory not in self._windows:
            both = self._open(memory, deadline), self._wait_for_sender(request, sender, deadline)
            own_problem, sender_problem = await asyncio.gather(*both)
            if own_problem or sender_problem:
                return own_problem or sender_problem
        # Also after that, because a failed transfer may have ended the sender's registration since.
        return await self._wait_for_sender(request, sender, deadline)

    async def _open(self, memory: MappedFile, deadline: clock.Deadline) -> str:
        self._opening = deadline
        try:
            self._windows[memory] = await asyncio.to_thread(Window, memory, self._make_agent)
        except (NixlError, NixlUnavailable) as e:
            return f"the receiver failed: {e}"
        finally:
            self._opening = None
        return ""

    async def _wait_for_sender(
        self, request: Receive, sender: ServerClient, deadline: clock.Deadline
    ) -> str:
        """Each request is short, so a frozen sender is noticed as soon as in a transfer."""
        stall_s = self._weights.stall_timeout_s
        register = Register(request.sender_id, wait_s=stall_s / 5)
        try:
            while request.sender_id and not await sender.call(register, bool, stall_s):
                if not request.patient:
                    return REGISTERING
                if deadline.expired():
                    return f"the sender has not registered its buffer in {deadline.limit_s:g} s"
        except ServerError as e:
            # An earlier release lacks the route. If the buffer is what it lacks, `Send` says so.
            return "" if e.status == HTTPStatus.NOT_FOUND else str(e)
        return ""

    def _cut(self, manifest: Manifest, indices: ChunkSet) -> dict[str, Piece]:
        """The pieces of a transfer, by the note that announces each."""
        chunks = manifest.chunks
        pieces = cut_pieces({index: chunks[index] for index in indices}, self._piece_bytes)
        transfer = secrets.token_hex(4)  # a note of the previous transfer may still arrive
        return {f"{transfer}-{n}": piece for n, piece in enumerate(pieces)}

    def _fit_pieces(self, nbytes: int, seconds: float) -> None:
        self._piece_bytes = self._weights.piece_mb << 20
        timeouts = seconds / self._weights.stall_timeout_s
        if timeouts >= 1:
            bytes_per_timeout = nbytes / timeouts
            self._piece_bytes = min(self._piece_bytes, int(bytes_per_timeout / PIECES_PER_STALL))

    def _send_request(
        self,
        request: Receive,
        manifest: Manifest,
        pieces: list[tuple[str, int, int]],
        window: Window,
    ) -> Send | Push:
        target = window.metadata, window.address
        if request.sender_id:
            return Send(request.sender_id, manifest.digest, pieces, *target, self._nixl)
        version, image, ranges = manifest.version, manifest.image, [p[1:] for p in pieces]
        what = version.step, version.token, image.layout_digest, ranges
        return Push(*what, *target, image.nbytes, self._nixl, self._weights.stall_timeout_s)

    def _collect(
        self, memory: MappedFile, pieces: dict[str, Piece], sent: asyncio.Task[bool], pace: Pace
    ) -> Received:
        """Poll until the sender answers or stalls, and hash the pieces as their notes arrive."""
        arrived: list[int] = []
        damaged: Piece = {}
        checks: deque[Future[Piece]] = deque()
        batch: list[Piece] = []

        def damaged_in(chunks: Piece) -> Piece:
            return {i: chunk for i, chunk in chunks.items() if not chunk.matches(memory.data)}

        def check_batch() -> None:
            chunks = {i: chunk for piece in batch for i, chunk in piece.items()}
            batch.clear()
            arrived.extend(chunks)
            checks.append(self._hashers.submit(damaged_in, chunks))
            while checks and checks[0].done():  # thousands would keep the garbage collector busy
                damaged.update(checks.popleft().result())

        def check(note: str) -> None:
            """Batches shrink towards the end, so that no thread is left hashing alone."""
            batch.append(pieces.pop(note, {}))
            if len(batch) >= min(MAX_BATCH, len(pieces) // (2 * HASH_THREADS)):
                check_batch()

        problem = ""
        stall_s = self._weights.stall_timeout_s
        agent = self._windows[memory].agent
        silence = clock.Deadline(stall_s)
        try:
            while not sent.done():
                pace.begin()
                notes = agent.notes()
                for note in notes:
                    check(note.decode())
                    silence.restart()
                if silence.expired():
                    raise NixlError(f"nothing arrived for {stall_s:g} s (weights.stall_timeout_s)")
                if not notes:
                    pace.wait()
            if not sent.result():
                return Received(ChunkSet(), REGISTERING)
            for late in list(pieces):  # written, although their notes are not here yet
                check(late)
        except (NixlError, ServerError) as e:
            problem = str(e)
            # `sent` holds `e`, whose traceback holds this frame. That cycle would keep `memory`.
            e.__traceback__ = None
        if problem:
            self._windows.pop(memory).revoke()
            self.counts["abandoned"] += 1
            check_batch()
        for found in checks:
            damaged.update(found.result())
        if damaged:
            problem = f"tensor {damaged[min(damaged)].tensor} {MISMATCH}"
        self.counts["failed" if problem else "done"] += 1
        return Received(ChunkSet.of(arrived) - damaged, problem)


def cut_pieces(chunks: Mapping[int, Chunk], piece_bytes: int) -> list[Piece]:
    """Group chunks, given in order, into pieces of at most `piece_bytes` or one chunk."""
    total_bytes = sum(chunk.end - chunk.start for chunk in chunks.values())
    limit = min(piece_bytes, max(1 << 20, total_bytes // MIN_PIECES))
    pieces: list[Piece] = []
    start = end = -1
    for index, chunk in chunks.items():
        if chunk.start != end or chunk.end - start > limit:
            pieces.append({})
            start = chunk.start
        pieces[-1][index] = chunk
        end = chunk.end
    return pieces
