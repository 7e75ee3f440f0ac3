"""Installs a version on one engine, and resumes the engine only after its checksums match.

This module makes the calls to SGLang for a single try. serving/engines/updates.py decides when to
install and whether to retry, and proof.py decides whether the checksums are right.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import Protocol

from torchtitan_rl_ft.base.liveness import clock
from torchtitan_rl_ft.weights.proof import ChecksumHistory, Checksums, Proof
from torchtitan_rl_ft.weights.transports.base import (
    NumberedVersion,
    TransportFailed,
    WeightTransport,
)

WEIGHTS = "weights"
"""SGLang's tag for the memory that holds the weights."""


class InstallFailed(Exception):
    """The engine does not hold the version. Its generation is suspended, and it must not serve."""


class WeightTarget(Protocol):
    """The calls to an engine that an install needs. `EngineClient` implements them."""

    released: set[str]
    """SGLang's tags for the GPU memory that the engine has freed for a colocated trainer."""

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
    """The seconds that an install spent on loading, on checking the checksums, and in total with
    generation suspended.

    `flush_s` is the part of `load_s` that took back and emptied the cache after the load, and
    `predict_s` the part of `prove_s` that waited for the expected checksums.
    """

    load_s: float
    prove_s: float
    paused_s: float
    flush_s: float = 0.0
    predict_s: float = 0.0


class Installer:
    """Loads versions into an engine and checks them, with the files that `transport` provides.

    Args:
        pause_mode: How SGLang suspends generation: "retract", "in_place" or "abort".
        timeout_s: The time limit for each call of a method as a whole, not for each of its steps.
    """

    def __init__(self, transport: WeightTransport, pause_mode: str, timeout_s: float) -> None:
        self._transport, self._pause_mode, self._timeout_s = transport, pause_mode, timeout_s
        # The prefix cache was computed with the old weights, so an install must flush it. With
        # "in_place", running requests keep their cache, so it cannot be flushed. Such engines run
        # without a prefix cache (serving/engines/launch.py).
        self.flushes = pause_mode != "in_place"

    async def install(
        self,
        engine: WeightTarget,
        numbered: NumberedVersion,
        proof: Proof,
        digest_before: str | None,
        history: ChecksumHistory | None = None,
    ) -> Installed:
        """Suspend the engine, load `numbered`, check the engine's checksums, and resume it.

        An engine that has freed its GPU memory takes back the memory for its weights first, and the
        rest after the load. Errors of the engine and the transport propagate. If an error occurs
        after the suspension, the engine stays suspended, and its weights are unknown.

        Args:
            digest_before: The `model_digest` of the version that the engine holds, or None if that
                is unknown. It tells whether the load must change the checksums.
            history: The checksums that this engine has reported before. It is updated in place.

        Raises:
            InstallFailed: The engine does not hold the version after the load.
            WeightsInvalid: The version's files are damaged, and the engine is not at fault.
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
        # GPU memory that a colocated engine has released and resumed no longer holds the weights,
        # so any load would change their checksums. Compare with the checksums from before the
        # release instead.
        if weights_were_released:
            history.blank = before
            before = history.proved
            digest_before = history.digest
        await engine.load(str(path), numbered.number, self.flushes and has_cache, left_s())
        read = clock.real()
        await engine.resume_memory(tuple(engine.released), left_s())
        if self.flushes:
            await engine.flush(left_s())
        loaded = clock.real()
        try:
            predict_s = await _prove(
                engine, numbered.number, proof, before, digest_before, left_s, history
            )
        except InstallFailed:
            # If the files are damaged, this raises an error that blames them instead of the engine.
            await self._transport.verify(numbered, left_s())
            raise
        proved = clock.real()
        await engine.resume(left_s())
        paused_s = clock.real() - fetched
        return Installed(loaded - paused, proved - loaded, paused_s, loaded - read, predict_s)

    async def verify(self, numbered: NumberedVersion) -> None:
        """Hash the version's files. Raise WeightsInvalid or TransportFailed on damage."""
        await self._transport.verify(numbered, self._timeout_s)

    async def prove(
        self, engine: WeightTarget, numbered: NumberedVersion, proof: Proof
    ) -> Installed:
        """Check that an engine that an earlier serving process left running holds the version
        `numbered`, and resume the engine.

        That process may have died during an install. The requests that the engine still runs for it
        are aborted. This raises the same errors as `install`. It also raises InstallFailed if the
        expected checksums are not known yet.
        """
        start = clock.real()
        left_s = clock.Deadline(self._timeout_s).left_s
        await engine.abort_all(left_s())
        # The engine may already be suspended. The mode "abort" would then hang, because it waits
        # for requests to end.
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
        """Check that an engine still holds the checkpoint that it was started from.

        The engine takes back any GPU memory that it has freed, and is not suspended. This raises
        the same errors as `install`.
        """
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
) -> float:
    """Raise InstallFailed unless the engine reports version `number` and passes `proof`.

    If the version is still being verified, wait for the expected checksums, and return the seconds
    of that wait. Raise WeightsInvalid if that verification fails, and TransportFailed if it does
    not end in time.

    Args:
        before: The engine's checksums before the load.
        left_s: Returns the seconds that are left of the time limit.
    """
    held = await engine.held_version(left_s())
    if held != number:
        raise InstallFailed(f"the engine reports version {held}, not {number}")
    shown = await engine.checksums(left_s())
    shown_s = clock.real()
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
    return clock.real() - shown_s
