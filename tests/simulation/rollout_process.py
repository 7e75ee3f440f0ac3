"""The real journal, ledger and routes, with a model of the rest of the rollout role."""

import asyncio
import json
import math
from types import SimpleNamespace

import msgspec
import numpy as np
from journal_cases import accept, issue, make_ledger
from run_host import made_up_batch

from simulation.oracle import logprobs
from simulation.scenario import REWARDS
from simulation.virtual_time import current
from torchtitan_rl_ft.base.concurrency.tasks import race
from torchtitan_rl_ft.base.liveness.clock import Deadline
from torchtitan_rl_ft.base.rpc.client import RoleRefused, RoleUnreachable
from torchtitan_rl_ft.base.rpc.server import RequestError
from torchtitan_rl_ft.journal import service
from torchtitan_rl_ft.journal.checkpoints import checker, finder
from torchtitan_rl_ft.journal.exits import ExitNote, ExitRules, Exits
from torchtitan_rl_ft.journal.messages import ExportOrder, ExportResult
from torchtitan_rl_ft.journal.specimens import Origins, Span
from torchtitan_rl_ft.journal.store import Journal
from torchtitan_rl_ft.rollout.deadlock import DeadlockGuard

PROMPTS, SAMPLES = 4, 3


class RolloutProcess:
    """It also stands in for the engines' guard: a batch with a confirmed objection is dropped."""

    def __init__(self, world):
        self.world, self.tasks, self.alive, self.heard = world, {}, False, None
        scenario, recovery = world.scenario, world.config.recovery
        self.journal = Journal.open(world.folder / "journal", events=self)
        self.ledger = make_ledger(
            self.journal,
            world.folder,
            self,
            why_incomplete=checker(world.folder),
            find_checkpoints=finder(world.folder / "checkpoint"),
            keep_checkpoints=2,
            save_interval_s=60 * recovery.checkpoint_interval_in_mins,
            last_step=scenario.steps,
            at_numeric_limit="drop" if recovery.drop_non_finite_batches else "stop",
            exits=Exits(
                ExitRules(interval=scenario.exit_interval, min_replica_size=scenario.min_groups),
                elapsed_s=world.timers.time,
                note=ExitNote(world.folder / "exit.json", str(world.jobs)),
            ),
            gone=lambda member: not (scenario.remote or world.processes[member.pid - 1].alive),
            set_aside=lambda slot: any(p.aside and p.slot == slot for p in world.living()),
        )
        self.ledger.scoring.reviewer = self
        # The simulated batches have no records, whose route begins like that of a batch.
        routes = [r for r in service.routes(self.ledger) if not r.path.endswith("/records")]
        self.routes = {r.path.partition("{")[0]: r.handler for r in routes}
        self.guarded = SimpleNamespace(
            journal=self.journal,
            ledger=self.ledger,
            events=self,
            config=world.config,
            policy=SimpleNamespace(unavailable=None),
            background=SimpleNamespace(busy=True),
            serving=SimpleNamespace(newest=None),
        )
        self.deadlock_guard = DeadlockGuard(self.guarded)
        self.alive = True
        self.spawn(self._run())

    def spawn(self, coroutine):
        task = self.world.timers.create_task(coroutine)
        self.tasks[task] = None
        task.add_done_callback(self._ended)
        return task

    def _ended(self, task):
        del self.tasks[task]
        if not task.cancelled() and not isinstance(task.exception(), RequestError):
            task.result()  # an error fails the simulation

    def kill(self):
        if self.alive:
            self.alive = False
            for task in self.tasks:
                task.cancel()
            self.world.timers.call_soon(self.journal.close)

    def emit(self, kind, **fields):
        in_task = self.alive and not current() and asyncio.current_task() is not None
        if in_task and self.world.faults.strikes("kill rollout after a write"):
            self.world.faults.kill_rollout()
            raise asyncio.CancelledError
        self.world.emit(kind, who="rollout", **fields)

    async def _run(self):
        world, scenario, journal = self.world, self.world.scenario, self.journal
        while self.ledger.outcome is None:
            await asyncio.sleep(scenario.pace_s * world.rng.uniform(0.5, 2))
            if world.timers.pause_left_s():
                continue
            self.ledger.try_exit()
            self.ledger.note_progress()
            step, served = len(journal.plan) + 1, world.served
            self._guard(served)
            if served is None:
                self.ledger.publish_awaited(f"{world.jobs}.{world.seen['kill serving']}")
            elif self._export_due():
                if served.version == journal.tip and journal.tip.step == len(journal.plan):
                    await race(self._export(journal.tip), self._until_overtaken(journal.tip))
            elif served.version == journal.tip and journal.tip.step == scenario.steps:
                self.ledger.set_outcome("done", "all steps are committed")
            elif journal.on_chain(served.version) and world.may_generate(step):
                self._seal(step, served)

    def _guard(self, served):
        """The real guard sees the model as idle while it waits for the newest weights."""
        journal, guarded = self.journal, self.guarded
        guarded.serving.newest = served and served.version
        guarded.background.busy = served is None or len(journal.plan) > journal.tip.step
        guarded.background.busy |= guarded.serving.newest == journal.tip
        state = SimpleNamespace(
            rules=SimpleNamespace(total_steps=self.world.scenario.steps),
            committed=journal.tip.step,
            planned=len(journal.plan),
            policy_step=None,
            stopping=self.ledger.exit_asked,
            dumps_idle=True,
        )
        self.deadlock_guard.check(state, holds_idle_workers=False)

    def _export_due(self):
        """As for an evaluation, no later batch is sealed before it."""
        step, scenario = len(self.journal.plan), self.world.scenario
        if not scenario.exports or (step % 2 and step != scenario.steps):
            return False
        return self.journal.tip.step < step or self.journal.tip not in self.world.exported

    async def _export(self, version):
        world, order = self.world, ExportOrder(f"folder-{self.world.rng.random()}")
        if isinstance(await self.ledger.exports.ask(order, version, math.inf), ExportResult):
            world.oracle.require("exported", version, weights=world.export_folders[order.folder])
            world.exported.add(version)
            world.emit("exported", step=version.step)

    async def _until_overtaken(self, version):
        while self.ledger.outcome is None and self.journal.tip == version:
            await asyncio.sleep(self.world.scenario.pace_s)
            self.ledger.try_exit()

    def _seal(self, step, policy):
        journal, world = self.journal, self.world
        if not journal.pending() and not journal.accepted():
            issue(journal, PROMPTS)
        accept(journal, [group.group_id for group in journal.pending()])
        ids, batch_id = [group.group_id for group in journal.accepted()], journal.next_batch_id()
        batch = made_up_batch(batch_id, world.scenario.seed, ids, SAMPLES)
        arrays = world.oracle.batches[batch_id] = batch.arrays
        arrays["logprobs"][:] = logprobs(policy.weights, arrays["tokens"]).numpy()
        arrays["logprobs"] *= arrays["loss_mask"]
        arrays["advantages"] *= REWARDS[world.scenario.rewards](step)
        if batch_id % 2:  # all answers to one prompt have the same reward
            arrays["advantages"][-SAMPLES:] = 0
        world.sampled_from[batch_id] = policy.version.step
        world.faults.before_seal(batch_id, step, arrays)
        journal.seal(batch, ids)

    def holds(self, batch_id):
        return batch_id == self.heard

    def origins(self, batch_id):
        if (
            self.world.scenario.semi_sync
            or self.world.sampled_from[batch_id] != self.journal.tip.step
        ):
            return Origins()
        batch = self.world.oracle.batches[batch_id]
        columns = batch["group_ids"], batch["prompt_lens"], np.diff(batch["sample_offsets"])
        spans = [
            Span(group, i % SAMPLES, start, end, f"engine-{int(i >= SAMPLES)}@1", 1)
            for i, (group, start, end) in enumerate(np.stack(columns, 1).tolist())
        ]
        return Origins(spans, [1], 0.0, must_agree=True)

    def objected(self, batch_id, specimens, excess):
        assert batch_id in self.world.faults.bad_batches, "trainers accused a healthy engine"
        assert {specimen.source for specimen in specimens} == {"engine-0@1"}
        if self.heard is None and self.world.sampled_from[batch_id] == self.journal.tip.step:
            self.heard = batch_id
            self.spawn(self._hear(batch_id, specimens))

    async def _hear(self, batch_id, specimens):
        answers = await self.ledger.scoring.ask(specimens, self.journal.tip)
        head = self.journal.head()
        if answers and head is not None and head.batch_id == batch_id:
            self.world.scores.append(np.concatenate(answers[0].gaps))
            self.journal.drop_batch(batch_id, "a wrong engine")
        self.heard = None


async def read_body(request, kind):
    return msgspec.convert(request.body, kind)


class Connection:
    """Stands in for `RoleClient`: it repeats a request until its deadline."""

    def __init__(self, process):
        self.process, self.world = process, process.world

    def _connects(self):
        return self.world.rollout.alive and self.world.now >= self.process.cut_off_s

    def post(self, path, body, deadline_s, **query):
        route = path.rstrip("0123456789")
        request = SimpleNamespace(
            body=body, query=query, match_info={"batch_id": path[len(route) :]}
        )
        if current() is None or route.endswith(("dead", "absent")):
            return self._at_once(route, request)
        process, faults, deadline = current(), self.world.faults, Deadline(deadline_s)
        point, pause_s = route.split("/")[-1] or "batch", 0.05
        process.at(point)
        while not deadline.expired():
            process.sleep(self.world.timers.pause_left_s() + self.world.rng.uniform(0.001, 0.02))
            rollout = self.world.rollout
            if self._connects() and not faults.strikes("lost request", process):
                task = rollout.spawn(rollout.routes[route](request))
                task.add_done_callback(lambda _: process.wake())
                while not task.done() and not deadline.expired():
                    process.wait(deadline.left_s() + self.world.timers.pause_left_s())
                answered = not task.cancel() and not task.cancelled()
                if answered and not faults.strikes("lost reply", process):
                    if isinstance(error := task.exception(), RequestError):
                        raise RoleRefused(error.status, str(error))
                    reply = task.result()
                    return reply._path.read_bytes() if point == "batch" else json.loads(reply.text)
            process.sleep(pause_s := min(2 * pause_s, 1.0))
        raise RoleUnreachable("rollout")

    def get(self, path, deadline_s, **query):
        return self.post(path, None, deadline_s, **query)

    download = get

    def _at_once(self, route, request):
        """A request that another thread of the process would make."""
        if self._connects() and not self.world.timers.pause_left_s():
            try:
                self.world.rollout.routes[route](request).send(None)
            except StopIteration as answer:
                return json.loads(answer.value.text)
        raise RoleUnreachable("rollout")
