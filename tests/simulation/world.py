"""A whole run in virtual time: a model of its supervisor, and what must hold at its end.

Faults strike until the last steps, which wait until all faults are over.
"""

import asyncio
import json
import os
import random
import tempfile
import time
import warnings
from collections import Counter
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest

from simulation import virtual_time
from simulation.faults import SMALL, Faults
from simulation.oracle import Oracle
from simulation.quorums import Lighthouse
from simulation.rollout_process import RolloutProcess, read_body
from simulation.scenario import CHANCES
from simulation.trainer_process import TrainerProcess, start_heartbeat
from torchtitan_rl_ft.base.events.types import Verdict
from torchtitan_rl_ft.base.host import syscalls
from torchtitan_rl_ft.base.liveness.error_record import Entry, ErrorRecord
from torchtitan_rl_ft.base.rpc.client import RoleUnreachable
from torchtitan_rl_ft.base.run_folder import RunFolder
from torchtitan_rl_ft.journal import export_duty, ledger, scoring, service
from torchtitan_rl_ft.journal.client import LiveBeats
from torchtitan_rl_ft.journal.exits import REQUEUE
from torchtitan_rl_ft.trainer import builder, errors
from torchtitan_rl_ft.trainer.checkpoint import memory_snapshot
from torchtitan_rl_ft.trainer.guards import state_check
from torchtitan_rl_ft.trainer.memory import advice, alarm, savings
from torchtitan_rl_ft.trainer.memory.advice import lacks_memory
from torchtitan_rl_ft.trainer.process import preemption

DELAYS = [
    k for k in CHANCES if k.startswith(("kill", "freeze", "hang", "cut off", "storage", "pass"))
]


class World:
    def __init__(self, scenario):
        self.scenario, self.config = scenario, scenario.config()
        self.rng, self.timers = random.Random(scenario.seed), virtual_time.VirtualLoop()
        self.oracle, self.faults, self.after = (
            Oracle(scenario),
            Faults(self),
            self.timers.call_later,
        )
        self.events, self.seen, self.processes = [], Counter(), []
        self.sampled_from, self.scores, self.restart_s = {}, [], (1, 8)
        self.export_folders, self.exported = {}, set()  # weights by folder; versions
        self.jobs, self.serving_back_s, self.failure = 0, 0.0, None

    @property
    def now(self):
        return self.timers.now

    @property
    def job(self):
        """As much of the resolved job as `MemorySaver` reads."""
        recovery, least = self.config.recovery, savings.LEAST
        return SimpleNamespace(
            run_folder=RunFolder(self.folder),
            values={"parallelism": {}},
            get=lambda key: getattr(recovery, key.removeprefix("recovery."), least.get(key)),
            sections=SimpleNamespace(rollout=SimpleNamespace(is_resident=False)),
        )

    def run(self, outcome="done"):
        """Run it to this outcome. Raises AssertionError, or what the package should not raise."""
        recheck_s = max(0.5, self.scenario.pace_s / 12)  # fewer polls, for speed
        self.memory = syscalls.memfd_create("snapshots")
        patches = [
            (service, "read_body", read_body),
            (ledger, "RECHECK_S", recheck_s),
            (scoring, "RECHECK_S", recheck_s),
            (export_duty, "RECHECK_S", recheck_s),
            (builder, "is_supervised", lambda: True),
            (LiveBeats, "start", start_heartbeat),
            (preemption, "_watching", True),
            (preemption, "_reason", ""),
            (state_check, "CHEAP_BYTES", 0 if self.scenario.large else 1 << 20),
            (memory_snapshot, "open_held_memory", lambda: os.dup(self.memory)),
            (memory_snapshot, "available_bytes", lambda: 1 << 50),
            (savings, "is_supervised", lambda: True),
            (alarm, "is_alone", lambda: not self.scenario.several_ranks),
            (alarm, "_add", lambda amount: amount),
            (alarm, "reconnect", lambda link: None),
            (advice, "_replica_id", lambda: virtual_time.current().slot),
            (advice, "remedy", lambda job, adapted: "it needs more GPUs"),
            (advice, "warn", lambda job, cause, shared=False: self.emit("memory", cause=cause)),
        ]
        self.timers.set_exception_handler(self._fail)
        with (
            tempfile.TemporaryDirectory(dir="/dev/shm") as folder,
            warnings.catch_warnings(action="ignore"),
            virtual_time.installed(self.timers, self.rng, patches),
        ):
            self.folder = Path(folder)
            try:
                self.timers.run_until_complete(self._jobs(outcome))
            finally:
                self.timers.run_until_complete(self._end_job())
                self.timers.close()
                for process in self.processes:
                    if process.stuck_until_s and process.checkpointer is not None:
                        process.checkpointer.write_lock.release()
                os.close(self.memory)
        return self

    def _fail(self, timers, context):
        self.failure = self.failure or context.get("exception") or AssertionError(context)

    # The supervisor -------------------------------------------------------------------------

    async def _jobs(self, expected):
        while await self._job() == REQUEUE:
            others = {*CHANCES} - {*SMALL, "preemption", "leave"}
            if not any(self.seen[kind] for kind in others):
                assert self.rollout.ledger.tip_saved(), "the job has exited without saving"
            # If only the last batch is left, the first group to start may train it alone.
            journal, steps = self.rollout.journal, self.scenario.steps
            self.faults.late |= journal.tip.step + 1 == len(journal.plan) == steps
            await self._end_job()
            self.faults.lasts(0)
        assert self.outcome == expected, self.rollout.ledger.outcome
        self._check_accounts()
        if expected == "done":
            self._check_end()

    async def _job(self):
        self.jobs, self.served, self.outcome = self.jobs + 1, None, None
        os.ftruncate(self.memory, 0)
        self.lighthouse, self.rollout = Lighthouse(self), RolloutProcess(self)
        for slot in range(self.scenario.groups):
            self.after(self.rng.uniform(0, 0.5), self._start, slot, self.jobs)
        highest, advanced_s = -1, self.now
        while self.outcome is None or self.living() or not self.rollout.alive:
            await asyncio.sleep(max(0.5, self.scenario.pace_s / 10))
            if self.failure is not None:
                raise self.failure
            if self.rollout.alive:
                self._follow(self.rollout.ledger)
                if self.rollout.journal.tip.step > highest:
                    highest, advanced_s = self.rollout.journal.tip.step, self.now
            idle_s = self.now - max(advanced_s, self.faults.over_s)
            if self.outcome == REQUEUE and idle_s > 60 + 20 * self.scenario.pace_s:
                break  # a group may be left in the wait for a quorum
            assert idle_s < 200 + 150 * self.scenario.pace_s, f"stuck: {self._phases()}"
        return self.outcome

    def _follow(self, ledger):
        self.outcome = self.outcome or (ledger.outcome and ledger.outcome.kind)
        self.faults.calm |= (
            ledger.journal.tip.step >= self.scenario.steps - self.scenario.calm_steps
        )
        if ledger.exit_asked and self.outcome in (None, REQUEUE):
            for process in self.living():
                self.after(self.rng.uniform(0, 0.2), setattr, process, "notice", "SIGTERM")

    async def _end_job(self):
        self.outcome = self.outcome or "failed"
        for process in self.living():
            process.kill()
        self.rollout.kill()
        await asyncio.sleep(0.01)

    def _start(self, slot, job):
        if job == self.jobs and not (self.outcome or self.rollout.ledger.outcome):
            self.processes.append(TrainerProcess(self, slot))

    def ended(self, process):
        end = process.end
        self.emit("exit", who=process.member.uuid, end=repr(end))
        self.faults.unreported = [p for p in self.faults.unreported if p is not process]
        if isinstance(end, errors.WrongResult):
            assert process.faulty or process.inherited, f"a healthy group was convicted: {end}"
            record = ErrorRecord(self.folder)
            record.add(Entry("", "replaced", time.time(), f"trainer-{process.slot}"))
            record.sync()
        elif end is not None and not self._explains(end):
            raise end
        assert len(self.processes) < (160 if self.scenario.shortage else 80), (
            "groups restart without end"
        )
        down_s = max(0.0, process.stuck_until_s - self.now) + self.rng.uniform(*self.restart_s)
        self.after(self.faults.lasts(down_s), self._start, process.slot, self.jobs)

    def _explains(self, end):
        if isinstance(end, errors.HealFailed | RoleUnreachable):
            return self.faults.last_s >= 0
        if isinstance(end, errors.RunStopped):
            return end.outcome != "failed" or self.rollout.ledger.outcome is not None
        planned = errors.NumericStop | errors.SecondOpinionNeeded
        return isinstance(end, planned) or lacks_memory(end)

    def restart_rollout(self, down_s):
        if self.rollout.alive:
            self.rollout.kill()
            self.after(down_s, lambda: setattr(self, "rollout", RolloutProcess(self)))

    def living(self):
        return [process for process in self.processes if process.alive]

    def _phases(self):
        return [(p.member.uuid, p.loop.phases.phase, p.point, p.step) for p in self.living()]

    # Serving --------------------------------------------------------------------------------

    def serve(self, version, weights):
        if self.now < self.serving_back_s:
            raise RoleUnreachable("serving")
        self.emit("served", who=virtual_time.current().member.uuid, step=version.step)
        self.served = SimpleNamespace(version=version, weights=weights, at_s=self.now)
        return self.seen["served"]

    def may_generate(self, step):
        if self.now < self.served.at_s + self.scenario.generation * self.scenario.pace_s:
            return False
        if step - 1 - self.served.version.step > self.scenario.ahead:
            return False
        holders = (p for p in self.processes if p.alive or self.now < p.stuck_until_s)
        if self.scenario.colocated and not all(p.offloaded for p in holders):
            return False
        settled = self.faults.calm and self.now > self.faults.over_s + 2 * self.scenario.pace_s
        return step <= self.scenario.steps - (0 if settled else self.scenario.calm_steps)

    # What must hold -------------------------------------------------------------------------

    def emit(self, kind, **fields):
        self.events.append({"s": round(self.now, 3), "kind": str(kind), **fields})
        self.seen[str(kind)] += 1
        if fields.get("verdict") in (Verdict.TRANSIENT, Verdict.PERSISTENT):
            wrong = {f"trainer-{p.slot}" for p in self.processes if p.faulty or p.inherited}
            if not set(fields["parts"]) <= wrong:
                self.failure = AssertionError(f"a healthy group was convicted: {fields}")
        if str(fields.get("cause")).startswith("deadlock") and not self._published_late():
            self.failure = AssertionError(f"a publish was lost: {fields}")

    def _published_late(self):
        """Whether a group that had been given up has replaced the newest step by an older one."""
        steps = [event["step"] for event in self.of_kind("served")[-2:]]
        given_up = self.seen["freeze"] or self.seen["cut off"]
        return given_up and steps[-1] < steps[0]

    def of_kind(self, kind):
        return [event for event in self.events if event["kind"] == kind]

    def story(self):
        lines = (" ".join(f"{k}={v}" for k, v in e.items() if v is not None) for e in self.events)
        return "\n".join(lines).replace(str(self.folder), "RUN")

    def _check_accounts(self):
        journal = self.rollout.journal
        audit, commits = journal.audit(), journal.commits_after(0)
        trained = [row.batch_id for row in audit.history]
        assert audit.problems == []
        assert [row.step for row in audit.history] == [*range(1, journal.tip.step + 1)]
        assert len(set(trained)) == len(trained) == len(commits) - audit.superseded
        assert sum(audit.counts.values()) == journal.counts()["issued"]
        assert not self.faults.bad_batches & set(trained), "a bad batch was trained"
        lost = set(range(1, max(trained, default=0))) - {*trained, *self.faults.bad_batches}
        assert not lost, f"good batches were dropped: {lost}"
        assert all(np.allclose(gaps, 3, atol=1e-3) for gaps in self.scores)
        assert not self.faults.planned, f"these never struck: {self.faults.planned}"

        self.dumps = {p.name: p.read_bytes() for p in self.folder.glob("dumps/*")}
        self.rewinds, self.tip_saved = journal.rewinds, self.rollout.ledger.tip_saved()
        self.seen["adopted commit"] = sum(commit.adopted for commit in commits)
        self.metrics = [*map(json.loads, (self.folder / "metrics.jsonl").read_text().splitlines())]
        assert [line["commit"] for line in self.metrics] == [c.commit_id for c in commits]
        for line, commit in zip(self.metrics, commits, strict=True):
            assert line["step"] == commit.record.step
            if not commit.adopted:
                self._check_metrics(line, commit.record)

    def _check_metrics(self, line, record):
        batch = self.oracle.batches[record.batch_id]
        assert line["trained_tokens"] == batch["loss_mask"].sum(), line
        assert sum(share.samples for share in record.shares) == len(batch["advantages"])
        slack = 1e-3 * float(abs(batch["advantages"]).max())
        for key, value in self.oracle.state(record.token).metrics.items():
            assert line[key] == pytest.approx(value, rel=2e-3, abs=slack * (key == "loss")), key

    def _check_shortage(self):
        """One that passes ends no process but to wait or to shrink, and leaves nothing behind."""
        ends = [p.end for p in self.processes if p.end is not None and lacks_memory(p.end)]
        assert all(getattr(end, "adapted", False) for end in ends), f"it was given up: {ends}"
        if not (self.scenario.several_ranks or self.scenario.shortage.in_update):
            assert not ends, f"a group has restarted for a shortage: {ends}"
        if any("going back" in event["cause"] for event in self.of_kind("memory")):
            return  # a try has met the shortage, and the next is due after the job's end
        last = {p.slot: p.model for p in self.processes if p.passes}
        for slot, model in last.items():
            history = model.memory.history
            assert not history.full_checkpointing, f"trainer-{slot} is left with checkpointing"
            assert not model.batcher.limit, f"trainer-{slot} is left with {history!r}"

    def _check_end(self):
        if self.scenario.shortage is not None and self.scenario.shortage.passes:
            self._check_shortage()
        tip = self.rollout.journal.tip
        assert self.tip_saved or self.config.recovery.disable_last_saving, "the end is not saved"
        assert tip in self.exported or not self.scenario.exports, "the end is not exported"
        if not self.faults.late:
            last, _ = self.oracle.commits[tip.history_id]
            assert last.participants == self.scenario.groups, "the job is not whole"
        if not any(self.seen[kind] for kind in DELAYS) and not self.faults.delayed:
            assert not self.seen["sum timed out"], "a group has let its peers wait"
        if self.faults.last_s < 0:
            assert not self.rewinds, "a healthy job has lost steps"
            if self.scenario.rewards == "steady":
                assert len(self.processes) == self.jobs * self.scenario.groups
