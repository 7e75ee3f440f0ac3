"""One job in virtual time.

trainer --batch-- rollout --connections.py-- serving_process.py -- recording_engine.py
   |                                                ^
   +-------------------- publish -------------------+
"""

import asyncio
import contextlib
import dataclasses
import itertools
import random
import tempfile
import uuid
from collections import Counter
from pathlib import Path

import record_kinds
from aiohttp import web
from rollout_parts import MEMBER, Host, judge_of

from simulation import virtual_time
from simulation.generation import task
from simulation.generation.calls import RecordingClient
from simulation.generation.connections import Session, StreamResponse
from simulation.generation.faults import Faults
from simulation.generation.oracle import Oracle
from simulation.generation.serving_process import Serving, ask_host, pulse_of
from simulation.virtual_loop import VirtualLoop
from torchtitan_rl_ft.base.concurrency.changes import Changes
from torchtitan_rl_ft.journal.samples import GenerateRequest
from torchtitan_rl_ft.models.token_records import kinds
from torchtitan_rl_ft.rollout.job_environment import Environments, JobEnvironment
from torchtitan_rl_ft.rollout.serving_client import ServingUnavailable
from torchtitan_rl_ft.serving.engines import pulses
from torchtitan_rl_ft.serving.routes import Routes
from torchtitan_rl_ft.serving.sampling.suspects import Suspects
from torchtitan_rl_ft.task.chat.codec import Codec
from torchtitan_rl_ft.task.chat.dialogue import ChatFormat

LONGEST_JOB_S = 3000


class Task(asyncio.Task):
    """Unlike its base, it can be given another hash."""


class World:
    def __init__(self, scenario, *scripts):
        """Each of `scripts` is called with the world, which lasts until they have ended."""
        self.scripts = scripts
        self.scenario, self.config = scenario, scenario.config()
        self.rng, self.timers = random.Random(scenario.seed), VirtualLoop()
        self.events, self.seen, self.tasks, self.failure = [], Counter(), set(), None
        self.language, self.after = task.Language(scenario), self.timers.call_later
        self.oracle, self.faults, self.ended = Oracle(self), Faults(self), False

    @property
    def now(self):
        return self.timers.now

    def run(self):
        """Raises AssertionError, or what the package should not raise."""
        self.timers.set_task_factory(lambda loop, work, **given: Task(work, loop=loop, **given))
        self.timers.set_exception_handler(
            lambda _, context: self.fail(context.get("exception") or AssertionError(context))
        )
        with (
            tempfile.TemporaryDirectory(dir="/dev/shm") as folder,
            virtual_time.installed(self.timers, self.rng, self._patches()),
            asyncio.Runner(loop_factory=lambda: self.timers) as runner,
        ):
            self.folder = Path(folder)
            runner.run(self._job())
        return self

    def _patches(self):
        numbers, failed = itertools.count(), Suspects.failed

        def number(instance):
            """In place of its address, so that a set has the same order in every run."""
            if not hasattr(instance, "number"):
                instance.number = next(numbers)
            return instance.number

        def suspect(suspects, prompt, engines, **how):
            self.check(self.oracle.check_suspicion, engines)
            failed(suspects, prompt, engines, **how)

        return [
            (Task, "__hash__", number),
            (Changes, "__hash__", number),
            (uuid, "uuid4", lambda: uuid.UUID(int=self.rng.getrandbits(128))),
            (web, "StreamResponse", StreamResponse),
            (kinds, "KINDS", [*map(type, record_kinds.BOTH)]),
            (Suspects, "failed", suspect),
            (pulses.EnginePulses, "_records", pulse_of),
            (pulses, "_call", ask_host),
        ]

    async def _job(self):
        self.model = task.save_model(self.folder / "model")
        self.serving = Serving(self)
        self.session = Session(self, Routes(self.serving, lambda: None).table())
        clients = [self.spawn(self._roll_out()), self.spawn(self._ask_with_penalties())]
        clients += [self.spawn(script(self)) for script in self.scripts]
        others = [self.spawn(self._train()), self.spawn(self.faults.run())]
        try:
            while not all(client.done() for client in clients):
                await self._wait(1)
                assert self.now < LONGEST_JOB_S, f"stuck: {self.host.loop.status()}"
            for other in others:
                other.cancel()
            while any(client.stalled for client in self.serving.incarnations):
                await self._wait(1)
                assert self.now < LONGEST_JOB_S, "a hung engine is not killed"
            await self._wait(2)  # for serving to notice closed connections
            self.oracle.check_end(self.host.journal)
        finally:
            self.ended = True  # asyncio now cancels the remaining tasks, in no fixed order
            self.host.close()

    async def _wait(self, seconds):
        await asyncio.sleep(seconds)
        if self.failure is not None:
            raise self.failure

    async def _roll_out(self):
        """Run the rollout role, and start it again from its journal if it is cancelled."""
        job, codec = self.scenario, Codec.of(self.model)
        while True:
            chat = ChatFormat(self.config, codec, self.model, print) if job.episodes else None
            environment = chat and Environments(
                {"": JobEnvironment(self.config, codec, chat, task.Game(), print)}
            )
            judge = judge_of(task.reward, timeout_s=10)
            self.host = Host(
                self.folder,
                RecordingClient(self),
                steps=job.steps,
                judge=dataclasses.replace(judge, environment=environment),
                source=task.Prompts(),
                eval_interval=job.eval_interval,
                config=self.config,
                codec=codec,
                record_kinds=record_kinds.BOTH if job.records else (),
            )
            self.host.events.emit = self.emit
            self.rollout = self.spawn(self.host.loop.run())
            await asyncio.wait([self.rollout])
            if environment:
                await environment.aclose()
            if not self.rollout.cancelled():
                return
            self.host.close()
            self.oracle.last_call.clear()

    async def _train(self):
        """The trainers. After a rewind, they publish the restored weights and replay."""
        while True:
            number = self.serving.publish(tip := self.host.journal.tip)
            await asyncio.sleep(self.rng.uniform(0, 0.3))
            self.host.journal.add_published(number, tip)
            if tip.step and self.faults.strikes("rewind"):
                await asyncio.sleep(self.rng.expovariate(6 / self.scenario.step_s))
                if self.host.ledger.outcome is None:
                    step = max(0, tip.step - self.rng.randint(1, 3))
                    self.host.journal.rewind(step, reason="all groups died", member=MEMBER.uuid)
            else:
                while self.host.journal.head() is None:
                    await asyncio.sleep(0.5)
                await asyncio.sleep(self.scenario.train_s * self.rng.uniform(0.5, 1.5))
                batch = await self.host.train(publish=False)
                self.oracle.check_batch(batch, tip.step + 1, self.host.journal)
            await asyncio.sleep(self.rng.uniform(0, 1))

    async def _ask_with_penalties(self):
        for i in range(6 if self.scenario.penalties else 0):
            await asyncio.sleep(self.rng.uniform(0, 5))
            sampling = {"frequency_penalty": 0.5, "max_new_tokens": self.rng.choice([20, 400])}
            ids, seeds = task.TOKENIZER.encode(f"p{i}?").ids, [*range(4 * i, 4 * i + 4)]
            request = GenerateRequest(f"penalty-{i}", ids, 4, sampling, seeds, timeout_s=600)
            with contextlib.suppress(ServingUnavailable):
                await RecordingClient(self).generate(request)

    def spawn(self, work):
        """Start a task whose error fails the simulation."""
        self.tasks.add(started := asyncio.create_task(work))
        started.add_done_callback(lambda _: started.cancelled() or started.result())
        return started

    def check(self, rule, *arguments):
        """For a rule that runs within the package, which would handle its error."""
        try:
            rule(*arguments)
        except Exception as error:
            self.fail(error)

    def fail(self, error):
        self.failure = self.failure or error

    def emit(self, kind, **fields):
        if self.ended:
            return
        self.events.append({"s": round(self.now, 3), "kind": str(kind), **fields})
        self.seen[str(kind)] += 1
        self.check(self.oracle.check_event, self.events[-1])

    def story(self):
        lines = (" ".join(f"{k}={v}" for k, v in e.items() if v is not None) for e in self.events)
        return "\n".join(lines).replace(str(self.folder), "RUN")
