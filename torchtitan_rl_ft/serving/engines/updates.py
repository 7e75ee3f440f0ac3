"""Brings one engine to the version that it must serve, and retries or gives up if that fails.

incarnation.py calls `update` whenever the engine is behind its target. This module handles the
engine's states, retries and events. weights/installer.py makes the calls that load the weights, and
*proves* by checksum that the engine holds them.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Coroutine
from typing import Any

from torchtitan_rl_ft.base.events import types as ev
from torchtitan_rl_ft.config.planning.placement import engine_arguments, has_pipeline
from torchtitan_rl_ft.serving.engines.client import EngineRefused, EngineTimeout
from torchtitan_rl_ft.serving.engines.drain import NotIdle, drain_and_flush
from torchtitan_rl_ft.serving.engines.engine import Engine
from torchtitan_rl_ft.serving.engines.errors import ENGINE_ERRORS
from torchtitan_rl_ft.serving.engines.records import MemoryState
from torchtitan_rl_ft.serving.engines.shared import Shared, Target
from torchtitan_rl_ft.serving.engines.states import EngineState
from torchtitan_rl_ft.weights.installer import Installed, Installer, InstallFailed
from torchtitan_rl_ft.weights.manifest import WeightsInvalid
from torchtitan_rl_ft.weights.proof import Proof
from torchtitan_rl_ft.weights.transports.base import NumberedVersion, VersionSuperseded, WeightsLost

INSTALL_TRIES = 2
"""An engine is replaced after this many failed installs in a row."""

INSTALL_RETRY_DELAY_S = 0.2

SUPERSEDED_RECHECK_S = 2.0
"""How long an engine waits for a newer target before it tries a superseded version again.

A version is superseded if a newer one replaces it during its transfer. That does not count as a
failure of the engine. If the trainers publish faster than a transfer takes, every target may be
superseded before it arrives.
"""

DAMAGED_RECHECK_S = 30.0
"""The interval at which an engine retries a damaged version, until another one is published."""


class Retire(Exception):
    """The engine has to be replaced, for the reason given in the message."""


async def update(engine: Engine, target: Target, shared: Shared, installer: Installer) -> None:
    """Make `engine` install and serve `target`.

    The engine may instead be left in the state STALE, and the caller then calls this again. That
    happens if another target was set meanwhile, or if the version is damaged. In the second case,
    this first waits a while for another version.

    Raises:
        Retire: The engine has failed, and has to be replaced.
    """
    frozen = not engine.plan.takes_versions
    if engine.client.released:
        # This colocated engine is about to take its GPU memory back. Record that first, so that if
        # serving dies now, the next serving process does not treat the memory as still released.
        await asyncio.to_thread(shared.records.put, engine.record(MemoryState.HELD))
    if engine.state is not EngineState.STALE:
        wanted = "its checkpoint" if frozen else f"version {target.numbered.number}"
        engine.move(EngineState.STALE, f"{wanted} is required")
    if frozen:
        await _prove_checkpoint(engine, target, shared, installer)
        return
    try:
        await _prove_or_install(engine, target, shared, installer)
    except WeightsInvalid as e:
        _report_damage(engine, target, shared, e)
        await shared.changes.wait_until(
            lambda: _is_outdated(engine, target, shared), DAMAGED_RECHECK_S
        )


def _is_outdated(engine: Engine, target: Target, shared: Shared) -> bool:
    """Return whether the engine should stop trying to install `target`.

    It should stop if another target has replaced this one, or if the GPU memory of colocated
    engines is lent to the trainers.
    """
    return shared.target_for(engine.plan) is not target or shared.memory_lent


def _report_damage(engine: Engine, target: Target, shared: Shared, error: WeightsInvalid) -> None:
    """Mark the target version as damaged, so that the trainer is asked to publish it again.

    The engine keeps retrying, but only its first failure with each version emits an event.
    """
    number = target.numbered.number
    if engine.damage_reports.first(number):
        lost = isinstance(error, WeightsLost)
        cause = f"version {number} is {'lost' if lost else 'damaged'}: {error}"
        ev.emit(shared.events, ev.Fault, cause=cause, version=number, subject=engine.name)
    shared.damaged = number
    shared.changes.notify()


async def _prove_or_install(
    engine: Engine, target: Target, shared: Shared, installer: Installer
) -> None:
    """Install `target` on the engine, and retry after a failure.

    An engine that was adopted from an earlier serving process may already hold the version, so its
    checksums are checked before any install. Raises Retire if the engine has to be replaced, and
    WeightsInvalid if the version is damaged.
    """
    numbered, proof = target.numbered, target.proof
    if not engine.same_layout:
        # The exact checksums assume a dtype or sharding that this external engine does not have.
        # Use the weaker "witness" proof instead, which only compares the checksums of engines with
        # each other.
        proof = Proof(proof.model_digest, None, proof.tower)
    if engine.unproved:
        engine.unproved = False
        work = installer.prove(engine.client, numbered, proof)
        problem = await _try_to_serve(engine, target, shared, work)
        if problem is None:
            return
        # If the engine does not even report its checksums in time, an install would time out too.
        if isinstance(problem, EngineTimeout):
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
        # A newer version is about to become the target, so wait for that instead of retrying.
        if isinstance(problem, VersionSuperseded):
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
        # Failures are counted across versions. Otherwise a failing engine would never be replaced
        # if each new version reset the count. An engine that timed out gets no second try.
        if engine.install_failures >= INSTALL_TRIES or isinstance(problem, EngineTimeout):
            raise Retire(reason)
        if shared.target_for(engine.plan) is not target:
            # The target has changed meanwhile, and the caller will install the new one.
            return
        await asyncio.sleep(INSTALL_RETRY_DELAY_S)


async def _install(
    installer: Installer,
    engine: Engine,
    numbered: NumberedVersion,
    proof: Proof,
    digest_before: str | None,
    shared: Shared,
) -> Installed:
    """Try once to install `numbered`. Drain the engine first if suspending it is not enough."""
    if not engine.client.released and _needs_drain(engine, installer, shared):
        # Draining aborts the engine's requests. The router continues them from their tokens.
        try:
            await drain_and_flush(engine, shared.rollout.install_timeout_s / 2)
        except NotIdle as e:
            raise InstallFailed(str(e)) from e
    try:
        return await installer.install(
            engine.client, numbered, proof, digest_before, engine.checksums
        )
    except EngineRefused:
        # The engine may have refused because the files are damaged. If so, `verify` raises an error
        # that blames the version instead of the engine.
        await installer.verify(numbered)
        raise


def _needs_drain(engine: Engine, installer: Installer, shared: Shared) -> bool:
    """Return whether the engine's requests must be aborted before it loads weights.

    Normally it is enough to suspend generation, but there are two exceptions. SGLang's
    pipeline-parallel loop ignores the suspension. And prefill and decode engines keep the requests
    that are in transit between them, which prevents a flush of the cache.
    """
    if has_pipeline(engine_arguments(shared.rollout, engine.group)):
        return True
    return engine.group.role in ("prefill", "decode") and installer.flushes


async def _prove_checkpoint(
    engine: Engine, target: Target, shared: Shared, installer: Installer
) -> None:
    """Check by checksum that an engine of a frozen group holds its checkpoint, and let it serve.

    An engine of a frozen group keeps the weights that it started with, and installs no published
    versions. Raises Retire if the check fails.
    """
    engine.unproved = False
    async with exclusive(engine, shared.rollout.install_timeout_s):
        engine.move(EngineState.INSTALLING, "shows what it has loaded")
        try:
            await installer.prove_own(engine.client, target.proof)
        except ENGINE_ERRORS as e:
            engine.install_failures += 1
            raise Retire(f"does not hold the checkpoint in {target.numbered.path}: {e}") from e
        engine.version, engine.digest = target.numbered.number, target.proof.model_digest
        reason = f"holds its own checkpoint, proved by checksum ({target.proof.kind})"
        engine.move(EngineState.SERVING, reason)


async def _try_to_serve(
    engine: Engine, target: Target, shared: Shared, work: Coroutine[Any, Any, Installed]
) -> Exception | None:
    """Run `work`, which installs or checks the weights, and let the engine serve if that succeeds.

    Returns:
        None if the engine now serves `target`, or else the error that `work` raised.

    Raises:
        Retire: A health probe blocked the engine for too long.
        WeightsInvalid: The version is damaged.
    """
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
    """Hold the engine's lock during the block, so that no health probe runs at the same time.

    Raises Retire if a probe that is already running does not end within `limit_s`.
    """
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
    """Record that the engine holds `target`, emit the install event, and let it take requests."""
    numbered = target.numbered
    if shared.damaged == numbered.number:
        # The version has been repaired since it was found damaged, so it needs no new publish.
        shared.damaged = None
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
        flush_ms=round(took.flush_s * 1000, 1),
        predict_ms=round(took.predict_s * 1000, 1),
    )
    engine.move(EngineState.SERVING, f"holds version {numbered.number}, proved by checksum")
