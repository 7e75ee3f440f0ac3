"""The first rank of a replica group that computes nothing. It talks to the ledger and to serving
with the real trainer's classes, and waits as long as its work would take."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Iterable
from datetime import timedelta
from pathlib import Path
from types import SimpleNamespace

import msgspec
import psutil

from benchmarks.real_size.large import model, rates
from benchmarks.real_size.large.sparse_server import allocated, set_allocated, used_bytes
from benchmarks.real_size.load import GPUS_PER_NODE, current
from benchmarks.real_size.trainer import check

from torchtitan_rl_ft.base.events import types as ev
from torchtitan_rl_ft.base.liveness import pulse
from torchtitan_rl_ft.base.liveness.leases import Leases
from torchtitan_rl_ft.base.liveness.phase_file import PhaseFile
from torchtitan_rl_ft.base.rpc.client import RoleUnreachable
from torchtitan_rl_ft.base.run_folder import RunFolder
from torchtitan_rl_ft.base.version import Version
from torchtitan_rl_ft.config.resolve import Resolved
from torchtitan_rl_ft.job.roles.lighthouse import load_extension
from torchtitan_rl_ft.journal.checkpoints import Marker, folder_name, write_marker
from torchtitan_rl_ft.journal.client import LedgerClient, LiveBeats, Ready
from torchtitan_rl_ft.journal.protocol import SAVE
from torchtitan_rl_ft.journal.records import INITIAL, CommitRecord, Share, next_token
from torchtitan_rl_ft.trainer.group_link import GroupLink
from torchtitan_rl_ft.trainer.process import heartbeat
from torchtitan_rl_ft.trainer.process.addresses import role_client
from torchtitan_rl_ft.trainer.process.identity import event_sink, this_member
from torchtitan_rl_ft.trainer.publishing.announcer import Announcer
from torchtitan_rl_ft.trainer.step.ledger import GroupLedger
from torchtitan_rl_ft.trainer.step.phases import PhaseClock
from torchtitan_rl_ft.trainer.step.publish import WeightPublisher
from torchtitan_rl_ft.weights.messages import describe_uploads

VERSION_BYTES = model.image().nbytes
STATE_BYTES = 6 * VERSION_BYTES  # the weights and two moments, in float32


def work(seconds: float, every_s: float = 1.0, stop: Callable[[], object] = bool) -> None:
    """Wait, and report progress at this interval."""
    end_s = time.monotonic() + seconds / current().speed
    while (left_s := end_s - time.monotonic()) > 0 and not stop():
        time.sleep(min(left_s, every_s / current().speed))
        heartbeat.report_progress()


class Link(GroupLink):
    """Like a real collective, a call does not return once a node of the group is lost."""

    def __init__(self, pids: Iterable[int]) -> None:
        super().__init__()
        self._nodes = [psutil.Process(pid) for pid in pids]

    def ask[T](self, call: Callable[[], T]) -> T:
        answer = call()
        with pulse.waiting():
            while any(node.status() == psutil.STATUS_STOPPED for node in self._nodes):
                time.sleep(1.0)
        return answer


class State:
    tail: CommitRecord | None = None

    @property
    def version(self) -> Version:
        return self.tail.version if self.tail else INITIAL

    @property
    def step(self) -> int:
        return self.version.step


class Group:
    """`pids` has its process on each node, by the node's name."""

    def __init__(self, run: RunFolder, id: int, pids: dict[str, int], file: PhaseFile) -> None:
        self._run, self._id, self._hosts, self._job = run, id, [*pids], Resolved.read(run.path)
        self._state, events, link = State(), event_sink(run, id), Link(pids.values())
        client = LedgerClient(role_client(run, "rollout"), this_member(id))
        self._name, self._beats = f"trainer-{id}:{client.member.uuid}", LiveBeats(client)
        self._phases = PhaseClock(self._state, events, file, self._beats)
        self._ledger = GroupLedger(
            client=client,
            link=link,
            state=self._state,
            phases=self._phases,
            events=events,
            batch_wait_timeout_s=self._job.sections.recovery.batch_wait_timeout_s,
            saves=self,
        )
        self._announcer = Announcer(role_client(run, "serving"), link)
        self._publisher = WeightPublisher(self, self._ledger)
        self._saving: tuple[Version, Path, threading.Timer] | None = None
        self._timeout = timedelta(seconds=self._job.sections.fault_tolerance.quorum_timeout_s)
        self._lighthouse = load_extension().LighthouseClient(
            run.role_url("lighthouse"), self._timeout
        )

    def run(self) -> None:
        self._phases.enter("attach")
        if not self._ledger.attach().heals:
            work(VERSION_BYTES / rates.STORAGE)
        threading.Thread(target=self._beat, daemon=True).start()
        self._beats.start(self._state.version, "attach")
        while True:
            ready = self._ledger.wait_for_batch(self._publisher.publish, self._save)
            assert isinstance(ready, Ready), ready
            self._attempt(self._quorum())

    def _beat(self) -> None:
        while True:
            self._lighthouse.heartbeat(self._name)
            Leases(self._run).renew(self._name)
            time.sleep(0.1)

    def _quorum(self) -> SimpleNamespace:
        """All members wait while one of them heals."""
        self._phases.enter("quorum")
        data = {"id": self._id, "tail": msgspec.json.encode(self._state.tail).decode()}
        while True:
            with pulse.waiting():
                found = self._lighthouse.quorum(
                    self._name, self._timeout, step=self._state.step, data=data
                )
            ids = sorted(member.data["id"] for member in found.participants)
            if self._ledger.is_complete(f"{found.created.seconds}.{found.created.nanos}", ids):
                break
        newest = max(found.participants, key=lambda member: member.step)
        if any(member.step < newest.step for member in found.participants):
            work(STATE_BYTES / len(self._hosts) / rates.HEAL)
            self._state.tail = msgspec.json.decode(newest.data["tail"], type=CommitRecord)
        return SimpleNamespace(participants=len(ids), quorum_id=found.quorum_id, ids=ids)

    def _attempt(self, quorum: SimpleNamespace) -> None:
        ledger, parent, n = self._ledger, self._state.version, quorum.participants
        step, (answer, _) = parent.step + 1, ledger.begin(quorum, keeps_gradients=False)
        if (ref := answer.batch) is None:
            return
        self._phases.enter("forward_backward")
        tokens, recalled = check(ledger.batch(ref)), self._beats.recalled.is_set
        work(current().step_s * model.GROUPS / n, rates.MICRO_BATCH_S, stop=recalled)
        if recalled() or ledger.dead_groups() & set(quorum.ids):
            ev.emit(ledger.events, ev.Refuse, step=step, cause="the groups have changed")
            return
        shares = tuple(
            Share(f"trainer-{id}", current().samples // n, (tokens + i) // n)
            for i, id in enumerate(quorum.ids)
        )
        history_ids = parent.history_id, next_token(parent.history_id, ref.digest, 0)
        self._state.tail = CommitRecord(
            step, ref.batch_id, ref.digest, *history_ids, n, quorum.quorum_id, shares
        )
        times = {f"time/{phase}_s": seconds for phase, seconds in self._phases.lap().items()}
        self._publisher.after_commit(ledger.report(self._state.tail, times))
        self.finish(wait=False)
        if step % self._job.get("checkpoint.interval") == 0:
            self._save()

    # What `WeightPublisher` calls

    def publish(self, version: Version, on_progress: Callable[[], None]) -> int:
        ranks = [(r, self._hosts[r // GPUS_PER_NODE]) for r in range(model.GROUP_RANKS)]
        uploads = self._announcer.reserve(version.step, VERSION_BYTES, ranks)
        for path in {Path(upload.file) for upload in uploads}:
            with path.open("r+b") as file:
                if not allocated(file.fileno()):
                    share = VERSION_BYTES // len(self._hosts)
                    if used_bytes(path.parents[1]) + share > rates.SHARED_MEMORY_BYTES:
                        raise RoleUnreachable(f"no room for {path}")
                    set_allocated(file.fileno(), share)
        work(VERSION_BYTES / model.GROUP_RANKS / rates.RANK_COPY)
        chunks = model.chunks_by_rank(version.history_id)
        manifest, written = describe_uploads(version, model.image(), uploads, chunks)
        fields = {"manifest": manifest, "uploads": written, "writer": f"trainer-{self._id}"}
        return self._announcer.announce(version, VERSION_BYTES, **fields)

    def copy(self, version: Version) -> None:
        """A group that spans nodes writes none."""

    # Asynchronous saves, as `GroupLedger` knows them

    def _save(self) -> None:
        self._phases.enter("checkpoint")
        if not self._ledger.claim_duty(SAVE):
            return
        self.finish(wait=True)
        work(STATE_BYTES / model.GROUP_RANKS / rates.RANK_COPY)
        version = self._state.version
        name = f"{folder_name(version.step, version.history_id)}-{self._id}"
        (path := self._run.path / "checkpoint" / name).mkdir(parents=True)
        marker = Marker(version.step, version.history_id, model.NAME)
        write_s = STATE_BYTES / rates.STORAGE / current().speed
        (writer := threading.Timer(write_s, write_marker, (path, marker))).start()
        self._saving = version, path, writer

    @property
    def is_saving(self) -> bool:
        return self._saving is not None

    def finish(self, wait: bool) -> None:
        if self._saving is None:
            return
        version, path, writer = self._saving
        while wait and writer.is_alive():
            work(1.0)
        if not writer.is_alive():
            self._saving = None
            self._ledger.finish_duty(SAVE, version, {"path": str(path)})
