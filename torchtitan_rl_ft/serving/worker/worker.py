"""Runs a worker: fetches the model, starts its engines, and keeps each linked to the job."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import math
import os
import secrets
import shutil
from collections.abc import Callable, Generator
from dataclasses import dataclass, replace
from pathlib import Path
from typing import NoReturn, override

import aiohttp

from torchtitan_rl_ft.base.concurrency.changes import Changes
from torchtitan_rl_ft.base.concurrency.tasks import until_first
from torchtitan_rl_ft.base.events import types as ev
from torchtitan_rl_ft.base.events.log import Event, EventLog
from torchtitan_rl_ft.base.files import lock
from torchtitan_rl_ft.base.host.gpus import visible_gpus
from torchtitan_rl_ft.base.run_folder import RunFolder
from torchtitan_rl_ft.config.derived.groups import engine_groups
from torchtitan_rl_ft.config.errors import ConfigError
from torchtitan_rl_ft.config.planning.placement import engine_ranks
from torchtitan_rl_ft.config.sections import RolloutSection
from torchtitan_rl_ft.models.files import is_metadata, write_metadata
from torchtitan_rl_ft.reports.notices import Notices
from torchtitan_rl_ft.serving.engines.engine import Engine
from torchtitan_rl_ft.serving.engines.errors import ENGINE_ERRORS
from torchtitan_rl_ft.serving.engines.groups import slot_plans
from torchtitan_rl_ft.serving.engines.health_times import limits_of
from torchtitan_rl_ft.serving.engines.launch import SGLangCommands
from torchtitan_rl_ft.serving.engines.pool import EnginePool, PoolFailed
from torchtitan_rl_ft.serving.engines.prober import Prober
from torchtitan_rl_ft.serving.engines.records import EngineRecords
from torchtitan_rl_ft.serving.engines.shared import Shared
from torchtitan_rl_ft.serving.engines.slot import Slot
from torchtitan_rl_ft.serving.joining import messages as m
from torchtitan_rl_ft.serving.worker.job_client import RETRY_S, JobClient, JobEnded, SettingsChanged
from torchtitan_rl_ft.serving.worker.relay import Relay
from torchtitan_rl_ft.serving.worker.weights import LocalWeights
from torchtitan_rl_ft.supervisor.launchers.base import Place, Process, ProcessSpec
from torchtitan_rl_ft.supervisor.launchers.local import LocalLauncher
from torchtitan_rl_ft.supervisor.restarts import ParkingTimes
from torchtitan_rl_ft.weights.proof import EngineLayout, can_be_exact

RESET_S = 30.0


@dataclass(frozen=True)
class WorkerOptions:
    """The options of `torchtitan join`."""

    folder: Path
    engines: int | None
    engine_python: str


class Worker:
    """`say` shows the user a line. Use it from the main thread."""

    def __init__(self, job: JobClient, options: WorkerOptions, say: Callable[[str], None]) -> None:
        self._job, self._options, self._say = job, options, say

    async def run(self) -> None:
        """Runs until cancelled. Raises PoolFailed, OSError, and the errors of `JobClient`."""
        while True:
            try:
                return await self._serve(await self._job.offer())
            except SettingsChanged:
                self._say("the job's settings have changed, so the engines start again")

    async def _serve(self, offer: m.Offer) -> None:
        odd = [name for name in offer.files if not is_metadata(name)]
        if odd:
            raise ConfigError(f"the job has sent {odd[0]!r}, which is no file of a model")
        rollout = self._rollout(offer)
        with _own_folder(self._options.folder) as folder:
            write_metadata(offer.files, folder.model)
            on_cpu = not visible_gpus()
            commands = SGLangCommands(
                rollout,
                folder.model,
                folder,
                on_cpu=on_cpu,
                load=offer.load,
                needs_prefix_cache=offer.needs_prefix_cache,
            )
            self._predicted = _predicted(commands.layout(*engine_groups(rollout)), offer, folder)
            where = "the CPU" if on_cpu else "its GPUs"
            self._say(f"this machine will run {rollout.engines} engine(s) on {where}")
            self._weights = LocalWeights(folder.model, self._job, self._say)
            await until_first(self._weights.follow(), self._run_engines(rollout, commands, folder))

    def _rollout(self, offer: m.Offer) -> RolloutSection:
        """The job's settings for this machine. Raises ConfigError."""
        rollout = RolloutSection(**offer.rollout, engine_python=self._options.engine_python)
        gpus, ranks = len(visible_gpus()), engine_ranks(rollout.engine_args)
        engines = self._options.engines or max(1, gpus // ranks)
        if 0 < gpus < engines * ranks:
            remedy = "lower --engines" if gpus >= ranks else "use a machine with more"
            raise ConfigError(
                f"{engines} engine(s) of this job need {engines * ranks} GPUs, and this machine "
                f"shows {gpus}: {remedy}"
            )
        return replace(rollout, engines=engines)

    async def _run_engines(
        self, rollout: RolloutSection, commands: SGLangCommands, folder: RunFolder
    ) -> None:
        await self._weights.until_complete()
        self._say(f"starting the engines (logs: {folder.path / 'logs'})")
        async with contextlib.AsyncExitStack() as stack:
            events = EventLog(folder.events, run="", role="serving", name="worker")
            stack.callback(events.close)
            events.listen(_Printer(self._say))
            # SGLang closes the connection of an invalid request, even if another one uses it.
            connector = aiohttp.TCPConnector(limit=0, force_close=True)
            http = aiohttp.ClientSession(connector=connector, timeout=aiohttp.ClientTimeout())
            shared = Shared(
                rollout=rollout,
                plans=slot_plans(rollout),
                folder=folder,
                events=events,
                commands=commands,
                http=await stack.enter_async_context(http),
                installer=_no_installer,
                prober=Prober(limits_of(rollout, on_cpu=commands.on_cpu), events),
                records=EngineRecords(folder.path / "engines.json"),
                changes=Changes(),
                parking=replace(ParkingTimes.of(), below_minimum_timeout_s=0.0),
                process_launcher=_BoundLauncher(),
            )
            pool = EnginePool(shared)
            stack.push_async_callback(pool.close)
            pool.open()
            links = (self._keep_linked(slot, shared) for slot in pool.slots)
            try:
                await until_first(pool.run_until_failed(), shared.prober.run(), *links)
            except PoolFailed as e:  # its own text names keys of a job
                why = pool.slots[0].parked_reason or str(e)
                raise PoolFailed(f"no engine works here: {why}", never_up=e.permanent) from e

    async def _keep_linked(self, slot: Slot, shared: Shared) -> None:
        """Link each engine of `slot` to the job, again whenever the link is lost."""
        id = secrets.token_hex(8)
        while True:
            await shared.changes.wait_until(lambda: slot.up, math.inf)
            assert (engine := slot.engine) is not None
            link, is_serving = await self._job.link(id), asyncio.Event()

            def on_serving(is_serving: asyncio.Event = is_serving) -> None:
                shared.progress += 1
                if not is_serving.is_set():
                    self._say(f"{slot.name} generates for the job")
                is_serving.set()

            relay = Relay(link, engine, shared.http, self._weights, self._predicted, on_serving)
            match bye := await relay.run():
                case m.Bye(m.Reason.ENDED):
                    raise JobEnded
                case m.Bye(m.Reason.REFUSED):
                    raise ConfigError(f"the job refuses {slot.name}: {bye.text}")
                case m.Bye(m.Reason.LOST):
                    self._say(f"{slot.name} has lost the job: {bye.text}")
                    await _reset(engine)
                case _:
                    engine.mark_dead(bye.text)
                    await engine.gone.wait()


async def _reset(engine: Engine) -> None:
    """End the requests of a lost link, and any install that it has left half-way. The engine gets
    no new request until the job has installed and proven its weights again."""
    try:
        await engine.client.abort_all(RESET_S)
        await engine.client.resume(RESET_S)
        await asyncio.sleep(RETRY_S)
    except ENGINE_ERRORS as e:
        engine.mark_dead(str(e))
        await engine.gone.wait()


def _predicted(layout: EngineLayout, offer: m.Offer, folder: RunFolder) -> EngineLayout | None:
    """`layout`, if the worker has to predict its engines' checksums. Raises ConfigError if nobody
    can."""
    if m.layout_name(layout) == offer.layout:
        return None
    if can_be_exact(folder.model, layout):
        return layout
    raise ConfigError(
        "this job proves an engine's weights by comparing its checksums with those of its own "
        f"engines ({offer.layout}), and this machine's would differ ({m.layout_name(layout)}): use "
        "the job's kind of device"
    )


@contextlib.contextmanager
def _own_folder(parent: Path) -> Generator[RunFolder]:
    """The first folder that no other worker uses. That of a killed worker is thus emptied by the
    next one. The logs outlast the block, and the model does not. Raises OSError."""
    parent.mkdir(0o700, parents=True, exist_ok=True)
    for number in itertools.count():
        folder = RunFolder(parent / f"torchtitan-worker-{number}")
        with open(f"{folder.path}.lock", "a") as held:
            if not lock(held):
                continue
            shutil.rmtree(folder.path, ignore_errors=True)
            os.mkdir(folder.path, 0o700)
            try:
                yield folder
            finally:
                shutil.rmtree(folder.model, ignore_errors=True)
            return


def _no_installer(slot: int) -> NoReturn:
    raise AssertionError("the job installs the versions of a worker's engines")


class _BoundLauncher(LocalLauncher):
    """No later process adopts a worker's engines, so they die with it."""

    @override
    async def start(self, place: Place, spec: ProcessSpec) -> Process:
        return await super().start(place, replace(spec, outlives_parent=False))


class _Printer:
    """Shows the engines' faults and restarts as a job's console does."""

    def __init__(self, say: Callable[[str], None]) -> None:
        self._say, self._notices = say, Notices()

    def take(self, item: Event) -> None:
        for line in self._notices.of(ev.decode(item)):
            self._say(line)

    def close(self) -> None:
        pass
