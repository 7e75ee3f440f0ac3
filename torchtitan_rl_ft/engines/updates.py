"""Updates one engine to the required version, and lets it serve once that is proved."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Coroutine
from typing import Any

from torchtitan_rl_ft.engines.client import EngineRefused, EngineTimeout
from torchtitan_rl_ft.engines.drain import NotIdle, drain_and_flush
from torchtitan_rl_ft.engines.engine import Engine
from torchtitan_rl_ft.engines.errors import ENGINE_ERRORS
from torchtitan_rl_ft.engines.records import MemoryState
from torchtitan_rl_ft.engines.shared import Shared, Target
from torchtitan_rl_ft.engines.states import EngineState
from torchtitan_rl_ft.events import types as ev
from torchtitan_rl_ft.planning.placement import engine_arguments, has_pipeline
from torchtitan_rl_ft.weights.installer import Installed, Installer, InstallFailed
from torchtitan_rl_ft.weights.manifest import WeightsInvalid
from torchtitan_rl_ft.weights.proof import Proof
from torchtitan_rl_ft.weights.transports.base import NumberedVersion, VersionSuperseded, WeightsLost

INSTALL_TRIES = 2
"""An engine is replaced after so many failed installs in a row."""

INSTALL_RETRY_DELAY_S = 0.2

SUPERSEDED_RECHECK_S = 2.0
"""How long to wait for the newer target before a superseded version is tried again. This is not a
failure of the engine: if trainers are faster than a transfer, every target may be superseded."""

DAMAGED_RECHECK_S = 30.0
"""How often a damaged version is tried again, until another one is published."""


class Retire(Exception):
    """The engine has to be replaced. The message says why."""


async def update(engine: Engine, target: Target, shared: Shared) -> None:
    """Have `engine` serve `target`, or leave it STALE if another target was set meanwhile. If the
    version is damaged, the engine waits for another one. Raises Retire."""
    frozen = not engine.plan.takes_versions
    if engine.client.released:
        # Record this first: if serving dies now, its successor must not wait for the memory.
        await asyncio.to_thread(shared.records.put, engine.record(MemoryState.HELD))
    if engine.state is not EngineState.STALE:
        wanted = "its checkpoint" if frozen else f"version {target.numbered.number}"
        engine.move(EngineState.STALE, f"{wanted} is required")
    if frozen:
        await _prove_checkpoint(engine, target, shared)
        return
    try:
        await _prove_or_install(engine, target, shared)
    except WeightsInvalid as e:
        _report_damage(engine, target, shared, e)
        await shared.changes.wait_until(
            lambda: _is_outdated(engine, target, shared), DAMAGED_RECHECK_S
        )


def _is_outdated(engine: Engine, target: Target, shared: Shared) -> bool:
    """Whether to stop trying: there is another target, or trainers are waiting for the memory."""
    return shared.target_for(engine.plan) is not target or shared.memory_lent


def _report_damage(engine: Engine, target: Target, shared: Shared, error: WeightsInvalid) -> None:
    """Emits one event per engine and version, although the engine keeps retrying."""
    number = target.numbered.number
    if engine.damage_reports.first(number):
        lost = isinstance(error, WeightsLost)
        cause = f"version {number} is {'lost' if lost else 'damaged'}: {error}"
        ev.emit(shared.events, ev.Fault, cause=cause, version=number, subject=engine.name)
    shared.damaged = number
    shared.changes.notify()


async def _prove_or_install(engine: Engine, target: Target, shared: Shared) -> None:
    """Raises Retire, WeightsInvalid."""
    numbered, installer = target.numbered, shared.installer(engine.slot)
    proof = target.proof
    if not engine.same_layout:
        proof = Proof(proof.model_digest, None, proof.tower)
    if engine.unproved:
        engine.unproved = False
        work = installer.prove(engine.client, numbered, proof)
        problem = await _try_to_serve(engine, target, shared, work)
        if problem is None:
            return
        if isinstance(problem, EngineTimeout):  # an install would time out as well
            raise Retire(f"the adopted engine cannot report its weights: {problem}")
        cause = f"the adopted engine has to install version {numbered.number}: {problem}"
        ev.emit(shared.events, ev.Warn, cause=cause, subject=engine.name)
    while True:
        digest_before = engine.digest
        engine.digest = None
        work = _install(installer, engine, numbered, proof, digest_before, shared)
        problem = await _try_to_serve(engine, target, shared, work)
        if problem is None:
            return
        if isinstance(problem, VersionSuperseded):  # the newer one is about to be the target
            await shared.changes.wait_until(
                lambda: _is_outdated(engine, target, shared), SUPERSEDED_RECHECK_S
            )
            return
        engine.install_failures += 1
        reason = f"version {numbered.number} not installed: {problem}"
        ev.emit(
            shared.events,
            ev.Fault,
            cause=reason,
            version=numbered.number,
            subject=engine.name,
            attempt=engine.install_failures,
        )
        # Failures are counted across versions. Otherwise a hanging engine would never be replaced
        # when versions arrive faster than the timeout. After a timeout there is no second try.
        if engine.install_failures >= INSTALL_TRIES or isinstance(problem, EngineTimeout):
            raise Retire(reason)
        if shared.target_for(engine.plan) is not target:
            return  # superseded meanwhile
        await asyncio.sleep(INSTALL_RETRY_DELAY_S)


async def _install(
    installer: Installer,
    engine: Engine,
    numbered: NumberedVersion,
    proof: Proof,
    digest_before: str | None,
    shared: Shared,
) -> Installed:
    if not engine.client.released and _needs_drain(engine, installer, shared):
        try:  # its requests continue from their tokens after the install
            await drain_and_flush(engine, shared.rollout.install_timeout_s / 2)
        except NotIdle as e:
            raise InstallFailed(str(e)) from e
    try:
        return await installer.install(
            engine.client, numbered, proof, digest_before, engine.checksums
        )
    except EngineRefused:
        await installer.verify(numbered)  # the engine may have refused a damaged folder
        raise


def _needs_drain(engine: Engine, installer: Installer, shared: Shared) -> bool:
    """Whether a pause is not enough. SGLang's pipeline loop ignores it. It also leaves requests
    between prefill and decode, and the cache cannot be flushed while they are there."""
    if has_pipeline(engine_arguments(shared.rollout, engine.group)):
        return True
    return engine.group.role in ("prefill", "decode") and installer.flushes


async def _prove_checkpoint(engine: Engine, target: Target, shared: Shared) -> None:
    """Check that an engine of a frozen group holds its own checkpoint. Raises Retire."""
    engine.unproved = False
    async with exclusive(engine, shared.rollout.install_timeout_s):
        engine.move(EngineState.INSTALLING, "shows what it has loaded")
        try:
            await shared.installer(engine.slot).prove_own(engine.client, target.proof)
        except ENGINE_ERRORS as e:
            engine.install_failures += 1
            raise Retire(f"does not hold the checkpoint in {target.numbered.path}: {e}") from e
        engine.version, engine.digest = target.numbered.number, target.proof.model_digest
        reason = f"holds its own checkpoint, proved by checksum ({target.proof.kind})"
        engine.move(EngineState.SERVING, reason)


async def _try_to_serve(
    engine: Engine, target: Target, shared: Shared, work: Coroutine[Any, Any, Installed]
) -> Exception | None:
    """Run `work` and return its error, or None if the engine now serves `target`. Raises Retire,
    WeightsInvalid."""
    number = target.numbered.number
    with contextlib.closing(work):
        async with exclusive(engine, shared.rollout.install_timeout_s):
            engine.move(EngineState.INSTALLING, f"takes version {number}")
            try:
                took = await work
            except (*ENGINE_ERRORS, WeightsInvalid) as e:
                engine.version = None
                engine.move(EngineState.STALE, f"version {number} not installed: {e}")
                if isinstance(e, WeightsInvalid):
                    raise
                return e
            _mark_serving(engine, target, took, shared)
            return None


@contextlib.asynccontextmanager
async def exclusive(engine: Engine, limit_s: float) -> AsyncIterator[None]:
    """Keep health probes out of the block. Raises Retire if a running probe takes too long."""
    try:
        async with asyncio.timeout(limit_s):
            await engine.lock.acquire()
    except TimeoutError:
        raise Retire(f"a probe did not end within {limit_s:g} s (install_timeout_s)") from None
    try:
        yield
    finally:
        engine.lock.release()


def _mark_serving(engine: Engine, target: Target, took: Installed, shared: Shared) -> None:
    numbered = target.numbered
    if shared.damaged == numbered.number:
        shared.damaged = None  # repaired in place
    engine.version, engine.digest = numbered.number, target.proof.model_digest
    engine.install_failures = 0
    ev.emit(
        shared.events,
        ev.Install,
        version=numbered.number,
        step=numbered.version.step,
        slot=engine.slot,
        subject=engine.name,
        proof=target.proof.kind if engine.same_layout else "witness",
        transport=numbered.transport,
        load_ms=round(took.load_s * 1000, 1),
        prove_ms=round(took.prove_s * 1000, 1),
        paused_ms=round(took.paused_s * 1000, 1),
    )
    engine.move(EngineState.SERVING, f"holds version {numbered.number}, proved by checksum")
