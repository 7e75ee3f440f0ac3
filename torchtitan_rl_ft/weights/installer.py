"""Installs a version on one engine, and resumes the engine only after its checksums match."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import Protocol

from torchtitan_rl_ft.liveness import clock
from torchtitan_rl_ft.weights.proof import ChecksumHistory, Checksums, Proof
from torchtitan_rl_ft.weights.transports.base import (
    NumberedVersion,
    TransportFailed,
    WeightTransport,
)

WEIGHTS = "weights"
"""SGLang's tag for the memory that holds the weights."""


class InstallFailed(Exception):
    """The engine does not hold the version. It is paused and must not serve."""


class WeightTarget(Protocol):
    """The engine calls that an install needs. `released` is the memory that it has freed."""

    released: set[str]

    async def resume_memory(self, kinds: Iterable[str], timeout_s: float) -> None: ...

    async def pause(self, mode: str, timeout_s: float) -> None: ...

    async def resume(self, timeout_s: float) -> None: ...

    async def abort_all(self, timeout_s: float) -> None: ...

    async def load(
        self, path: str, version_number: int, flush_cache: bool, timeout_s: float
    ) -> None: ...

    async def flush(self, timeout_s: float) -> None: ...

    async def held_version(self, timeout_s: float) -> int | None: ...

    async def checksums(self, timeout_s: float) -> Checksums: ...


@dataclass(frozen=True)
class Installed:
    """How long the parts of an install took."""

    load_s: float
    prove_s: float
    paused_s: float


class Installer:
    """`pause_mode` is SGLang's: retract, in_place or abort. Each method has `timeout_s` in all."""

    def __init__(self, transport: WeightTransport, pause_mode: str, timeout_s: float) -> None:
        self._transport, self._pause_mode, self._timeout_s = transport, pause_mode, timeout_s
        # The prefix cache belongs to the old weights. In place, running requests keep their
        # cache, so it cannot be flushed; such engines run without one (engines/launch.py).
        self.flushes = pause_mode != "in_place"

    async def install(
        self,
        engine: WeightTarget,
        numbered: NumberedVersion,
        proof: Proof,
        digest_before: str | None,
        history: ChecksumHistory | None = None,
    ) -> Installed:
        """Pause, load, prove, resume. An engine that has freed its memory first takes back that of
        the weights, and the rest after the load.

        Raises InstallFailed, WeightsInvalid (the version is damaged, not the engine), and the
        errors of the engine and the transport. If the engine was paused by then, it stays paused
        and its weights are unknown.
        """
        left_s = clock.Deadline(self._timeout_s).left_s
        path = await self._transport.fetch(numbered, left_s())
        fetched = clock.real()
        has_cache = not engine.released
        weights_were_released = WEIGHTS in engine.released
        history = history or ChecksumHistory()
        await engine.resume_memory((WEIGHTS,), left_s())
        await engine.pause(self._pause_mode, left_s())
        paused = clock.real()
        before = await engine.checksums(left_s()) if proof.kind == "witness" else []
        if weights_were_released:  # compare with the weights that it has released
            history.blank = before
            before = history.proved
            digest_before = history.digest
        await engine.load(str(path), numbered.number, self.flushes and has_cache, left_s())
        await engine.resume_memory(tuple(engine.released), left_s())
        if self.flushes:
            await engine.flush(left_s())
        loaded = clock.real()
        try:
            await _prove(engine, numbered.number, proof, before, digest_before, left_s, history)
        except InstallFailed:
            await self._transport.verify(numbered, left_s())  # raises if the bytes are to blame
            raise
        proved = clock.real()
        await engine.resume(left_s())
        return Installed(loaded - paused, proved - loaded, clock.real() - fetched)

    async def verify(self, numbered: NumberedVersion) -> None:
        """Raises WeightsInvalid or TransportFailed if the version's bytes are damaged."""
        await self._transport.verify(numbered, self._timeout_s)

    async def prove(
        self, engine: WeightTarget, numbered: NumberedVersion, proof: Proof
    ) -> Installed:
        """Check that an adopted engine already holds `numbered`, and resume it. Its previous owner
        may have died during an update; that owner's requests are aborted.

        Raises as `install`, also if the expected checksums are not known yet.
        """
        start = clock.real()
        left_s = clock.Deadline(self._timeout_s).left_s
        await engine.abort_all(left_s())
        # `abort` would wait for requests to end, which a paused engine cannot do.
        await engine.pause("retract", left_s())
        paused = clock.real()
        if not proof.settled:
            raise InstallFailed("no engine has reported the checksums of this version yet")
        if self.flushes:
            await engine.flush(left_s())
        await _prove(engine, numbered.number, proof, [], None, left_s)
        proved = clock.real()
        await engine.resume(left_s())
        return Installed(0.0, proved - paused, clock.real() - start)

    async def prove_own(self, engine: WeightTarget, proof: Proof) -> None:
        """Check that an engine still holds the checkpoint that it was started from. It takes back
        any memory that it has freed, and is not paused. Raises as `install`."""
        left_s = clock.Deadline(self._timeout_s).left_s
        await engine.resume_memory(tuple(engine.released), left_s())
        await _prove(engine, None, proof, [], None, left_s)


async def _prove(
    engine: WeightTarget,
    number: int | None,
    proof: Proof,
    before: Checksums,
    digest_before: str | None,
    left_s: Callable[[], float],
    history: ChecksumHistory | None = None,
) -> None:
    """Raises InstallFailed, and for a pending proof WeightsInvalid or TransportFailed."""
    held = await engine.held_version(left_s())
    if held != number:
        raise InstallFailed(f"the engine reports version {held}, not {number}")
    shown = await engine.checksums(left_s())
    try:
        async with asyncio.timeout(left_s()):
            await proof.derived()
    except TimeoutError:
        raise TransportFailed(f"version {number} is still being verified") from None
    history = history or ChecksumHistory()
    problem = history.problem(shown, proof.tower) or proof.problem(shown, before, digest_before)
    if problem:
        raise InstallFailed(problem)
    history.digest = proof.model_digest
    history.proved = shown
    history.blank = ()
    if proof.tower:
        history.towers[proof.tower] = shown
