"""The real serving role, with a model of the engines' processes and of the weights' transfer."""

import asyncio
from types import SimpleNamespace

from simulation.generation.recording_engine import RecordingEngine
from torchtitan_rl_ft.base.liveness.activity import Activity, activity_of
from torchtitan_rl_ft.base.liveness.phase_file import PhaseRecord
from torchtitan_rl_ft.base.run_folder import RunFolder
from torchtitan_rl_ft.models.platform.sglang_pulse import GENERATE
from torchtitan_rl_ft.serving.engines.engine import Engine
from torchtitan_rl_ft.serving.engines.groups import slot_plan
from torchtitan_rl_ft.serving.engines.incarnation import Incarnation
from torchtitan_rl_ft.serving.engines.shared import Target
from torchtitan_rl_ft.serving.service import ServingService
from torchtitan_rl_ft.weights.installer import Installed
from torchtitan_rl_ft.weights.proof import Proof
from torchtitan_rl_ft.weights.transports.base import NumberedVersion


class Process:
    """Stands in for an engine's process, and for its record with the supervisor."""

    adopted, places, processes, ended, returncode = False, (), (), None, None
    policy = SimpleNamespace(parked=False)

    def __init__(self, pid, start_s):
        self.shown, self.start_s = {"pid": pid, "start_time": 0}, start_s
        self.gone = asyncio.Event()

    async def wait(self):
        await self.gone.wait()
        return "killed"

    async def worker_gone(self):
        await asyncio.Future()

    async def end(self, timeout_s):
        return []

    def exited(self, *how, **fields):
        pass


async def pulse_of(pulses, engine):
    """Stands in for `EnginePulses._records`. An engine is one scheduler, in one phase."""
    client, pid = engine.client, engine.process.shown["pid"]
    client.marks += not client.stalled
    process = {"name": engine.name, "rank": "scheduler", "pid": pid, "start_time": 0, "host": ""}
    progress = {"marks": client.marks, "beats": int(client.world.now), "counts": {GENERATE: 1}}
    return [PhaseRecord(**process, **progress, phase=GENERATE, settled=True)]


async def ask_host(engine, record, function, *arguments):
    return Activity() if function is activity_of else ""


class ModelledIncarnation(Incarnation):
    async def _wait_until_up(self):
        await asyncio.sleep(self.engine.process.start_s)
        self.engine.up.set()

    async def _adapt_to_memory(self):
        return ""


class Serving(ServingService):
    def __init__(self, world):
        commands = SimpleNamespace(
            on_cpu=True, warm=False, seeded=lambda group: True, model_path=lambda group: world.model
        )
        super().__init__(world.config.rollout, RunFolder(world.folder), world, commands, None)
        self.world, self.incarnations, self.published = world, {}, {}
        self.pool.slots.clear()
        for _ in range(world.scenario.engines):
            self.add_engine()
        world.spawn(self._shared.prober.run())

    @property
    def has_learned_limits(self):
        return any(pulses._watch.limits.known for pulses in self._shared.prober._pulses.values())

    def add_engine(self):
        plan = slot_plan(self._rollout, len(self.pool.slots))
        self.pool.slots.append(slot := SimpleNamespace(plan=plan, engine=None, leaving=False))
        self.world.spawn(self._keep_filled(slot))

    async def _keep_filled(self, slot):
        """Replace the slot's engine until one is asked to leave."""
        world, start_s = self.world, 0.1
        while not slot.leaving:
            client = RecordingEngine(world, f"engine-{slot.plan.slot}")
            process = Process(len(self.incarnations), start_s)
            slot.engine = Engine(slot.plan, process, client, world, self._changes)
            client.source, start_s = slot.engine.source, world.rng.uniform(1, 15)
            self.incarnations[client] = ModelledIncarnation(slot.engine, self._shared, process)
            await self.incarnations[client].run()
            slot.leaving = self.incarnations[client].ending

    def publish(self, version):
        number = self.version + 1
        self.published[number] = version
        target = Target(NumberedVersion(number, version, "", ""), Proof("", None))
        self.pool.require({self.pool.slots[0].plan.group.name: target})
        return number

    def _installer(self, slot):
        return SimpleNamespace(install=self._install)

    async def _install(self, client, numbered, *proofs):
        """A late engine waits for its copy while it decodes, or loads it slowly while paused."""
        rng, faults = self.world.rng, self.world.faults
        longest_s = 15 if faults.strikes("late install", client.name) else 0.2
        fetch_s, load_s = rng.sample([0.05, rng.uniform(0, longest_s)], 2)
        await asyncio.sleep(fetch_s)
        await client.pause(self._rollout.pause_mode, 1)
        faults.may_kill("kill in an install", client)
        await asyncio.sleep(load_s)
        client.install(numbered.number, weights=numbered.number)
        await client.resume(1)
        return Installed(load_s, 0, load_s)
