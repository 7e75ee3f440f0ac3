"""The trainers' blocking client of the ledger. `protocol.py` explains the order of the calls."""

from __future__ import annotations

import logging
import math
import secrets
import threading
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, Literal, TypeVar

import msgspec
import numpy as np

from torchtitan_rl_ft.journal import messages as m
from torchtitan_rl_ft.journal.messages import CommitAnswer, Offer, Stop
from torchtitan_rl_ft.journal.protocol import AttachAnswer, BatchRef, BeginAnswer, RefusedAction
from torchtitan_rl_ft.journal.records import CommitRecord, Member, SealedBatch
from torchtitan_rl_ft.journal.specimens import Origins, Scores, Specimen
from torchtitan_rl_ft.liveness import clock, pulse
from torchtitan_rl_ft.rpc.client import RoleClient, RoleRefused, RoleUnreachable
from torchtitan_rl_ft.version import Version

logger = logging.getLogger(__name__)

POLL_S = 20.0
GRACE_S = 10.0  # added to a long poll's timeout, for the response to arrive

T = TypeVar("T")


@dataclass(frozen=True)
class Ready:
    """The batch of `step` is sealed. `step` is not the caller's next one if the caller is behind.

    If `heal` is set, the caller holds a version of another history. It must set torchft's step to
    0 before the quorum, so that no peer heals from it.
    """

    step: int
    batch: BatchRef
    heal: bool = False


class BatchWaitTimeout(Exception):
    """No batch was sealed, or the ledger did not answer, within the deadline."""


class LedgerClient:
    """Repeats each request until its deadline, also across restarts of the rollout role.

    Methods raise RoleUnreachable after the deadline, and RoleRefused if the ledger answers with an
    error. The training loop and one other thread may use the client at the same time.
    """

    def __init__(self, rpc: RoleClient, member: Member, deadline_s: float = 60.0) -> None:
        self._rpc = rpc
        self._deadline_s = deadline_s
        self.member = member
        self.state_addresses: tuple[str, ...] = ()  # sent with each heartbeat
        self.writes_exports = False

    def attach(self) -> tuple[AttachAnswer, Version]:
        """Register a new trainer. Returns what it should load, and the tip."""
        answer = self._post("attach", m.MemberRequest(self.member), m.AttachResponse)
        start = AttachAnswer(answer.start, answer.checkpoint, answer.skipped, answer.heals)
        return start, answer.tip

    def next_batch(self, step: int, deadline_s: float, token: str = "") -> Ready | Offer | Stop:
        """Wait for work after `step`. `Ready.heal` can be set only if `token`, the caller's history
        id, is given. Raises BatchWaitTimeout."""
        end = clock.real() + deadline_s  # also in a pause: the other ranks wait in a collective
        why = "no batch was sealed"
        while (left := end - clock.real()) > 0:
            poll_s = min(left, POLL_S)
            query = _encode(m.NextQuery(step, poll_s, self.member.uuid, token, self.writes_exports))
            try:
                body = self._rpc.get(
                    "/v1/ledger/next", deadline_s=min(left, POLL_S + GRACE_S), **query
                )
            except RoleUnreachable as e:
                why = str(e)
                continue
            why = "no batch was sealed"
            answer = msgspec.convert(body, m.NextResponse)
            if isinstance(answer, m.NextBatch):
                return Ready(answer.step, BatchRef(answer.batch_id, answer.digest), answer.heal)
            if answer != Offer(()):
                return answer
        raise BatchWaitTimeout(f"waited {deadline_s:g} s at step {step} for a batch: {why}")

    def batch(self, ref: BatchRef) -> SealedBatch:
        """Download a sealed batch and verify its digest. Raises BatchCorrupt."""
        data = self._rpc.download(f"/v1/batches/{ref.batch_id}", deadline_s=self._deadline_s)
        return SealedBatch.from_bytes(data, ref.digest)

    def quorum_formed(self, key: str, replica_ids: list[int], deadline_s: float) -> bool:
        """Ask whether a new quorum is complete (attendance.py). If not, request another."""
        request = m.QuorumRequest(self.member, key, replica_ids)
        return self._post("quorum", request, m.QuorumResponse, deadline_s).complete

    def begin(
        self,
        state: Version,
        tail: CommitRecord | None,
        *,
        participants: int,
        quorum_id: int,
        keeps_gradients: bool = False,
    ) -> BeginAnswer:
        """Ask whether to train. Call this in each attempt, between quorum and forward pass."""
        request = m.BeginRequest(
            self.member,
            state.step,
            state.history_id,
            participants,
            quorum_id,
            tail,
            keeps_gradients,
        )
        answer = self._post("begin", request, m.BeginResponse)
        batch = None
        if answer.batch_id is not None and answer.digest is not None:
            batch = BatchRef(answer.batch_id, answer.digest)
        return BeginAnswer(answer.decision, answer.reason, batch, answer.checkpoint, answer.outcome)

    def compare(self, request: m.CompareRequest) -> m.Ruling | None:
        """Have checksums compared with the other groups'. None: they are still awaited."""
        return self._post("compare", request, m.CompareResponse).ruling

    def corrupt(self, request: m.CorruptRequest) -> m.Ruling:
        """Report that this group's state has changed outside of an update."""
        return self._post("corrupt", request, m.Ruling)

    def erred(self, step: int, cause: str, earlier: int) -> bool:
        """Report a transient error of this group. Returns whether it is one too many."""
        return self._post("erred", m.ErrorRequest(self.member, step, cause, earlier), m.Answer).yes

    def confirms(self, digest: str, norm: float, cause: str) -> bool:
        """Ask whether the batch explains an absurd gradient. If not, a new process must try it."""
        request = m.OpinionRequest(self.member, digest, min(norm, m.NOT_FINITE), cause)
        return self._post("opinion", request, m.Answer).yes

    def committed(self, record: CommitRecord, metrics: Mapping[str, float]) -> CommitAnswer:
        """Report a commit. Every group that committed the step does so."""
        finite = {k: v if math.isfinite(v) else None for k, v in metrics.items()}
        return self._post("committed", m.CommitRequest(self.member, record, finite), CommitAnswer)

    def refused(self, step: int, batch_id: int, cause: str, *, numeric: bool) -> RefusedAction:
        """Report a step that was not committed. `numeric`: the cause is a NaN or similar."""
        request = m.RefusedRequest(
            self.member, batch_id, cause, numeric, secrets.token_hex(8), step
        )
        return self._post("refused", request, m.RefusedResponse).action

    def origins(self, batch_id: int) -> Origins:
        return self._post("origins", m.OriginsRequest(batch_id), Origins)

    def object_to(self, batch_id: int, specimens: list[Specimen]) -> None:
        """Report that the batch was refused because these tokens may come from a wrong engine."""
        self._post("objection", m.ObjectionRequest(batch_id, specimens), dict)

    def scored(self, question_id: str, scores: Scores) -> None:
        self._post("scored", m.ScoredRequest(self.member, question_id, scores), dict)

    def exported(self, order: m.ExportOrder, result: m.ExportResult) -> None:
        self._post("exported", m.ExportedRequest(self.member, order, result), dict)

    def duty(self, kind: str, state: Version) -> tuple[bool, str]:
        """Ask for the duty to "publish" or "save" `state`. Returns (granted, reason)."""
        request = m.DutyRequest(self.member, state.step, state.history_id, kind)
        answer = self._post("duty", request, m.DutyResponse)
        return answer.granted, answer.reason

    def duty_done(self, kind: str, state: Version, result: dict[str, Any]) -> list[str]:
        """Report a publish with `{"version": number}`, or a durable save with `{"path": folder}`.
        Returns the checkpoint folders that the caller may remove."""
        request = m.DutyDoneRequest(self.member, state.step, state.history_id, kind, result)
        return self._post("duty_done", request, m.DutyDoneResponse).removable

    def restorable(self, versions: list[Version]) -> m.RestorableResponse:
        """Ask from which of these memory snapshots the run can continue."""
        return self._post("restorable", m.RestorableRequest(versions), m.RestorableResponse)

    def unusable(self, path: str, reason: str) -> None:
        """Report a damaged checkpoint. `attach` and `begin` then name an earlier one."""
        self._post("unusable", m.UnusableRequest(self.member, path, reason), dict)

    def live(self, state: Version, phase: str, deadline_s: float) -> bool:
        """Send a heartbeat. Returns whether this group should give up its current attempt."""
        request = m.HeartbeatRequest(
            self.member, state.step, state.history_id, phase, self.state_addresses
        )
        return self._post("live", request, m.HeartbeatResponse, deadline_s).recalled

    def ask_exit(self, reason: str, deadline_s: float) -> Literal["exit", "leave"]:
        """Report that this group was told to end. The whole job then stops ("exit"), or only this
        group, after its step ("leave")."""
        request = m.ExitRequest(reason, self.member.replica_id)
        return self._post("exit", request, m.ExitResponse, deadline_s).action

    def exit_notice(self) -> str:
        """Wait a few seconds for a request to stop the job. Returns its reason, if there is one."""
        return self._rpc.get("/v1/ledger/notice", deadline_s=1.5 * m.NOTICE_POLL_S)["reason"]

    def give_up(self, reason: str) -> None:
        """Report that this group has abandoned its step after that notice."""
        self._post("give_up", m.ExitNotice(reason), dict)

    def status(self) -> dict[str, Any]:
        return self._rpc.get("/v1/ledger/status", deadline_s=self._deadline_s)

    def policy_version(self) -> int | None:
        """The number of the newest published policy."""
        published = self.status()["published"]
        return None if published is None else published["version"]

    def dead_groups(self, deadline_s: float) -> set[int]:
        """Replica ids of the groups that the ledger knows and that have no live process."""
        return set(self._rpc.get("/v1/ledger/dead", deadline_s=deadline_s)["replica_ids"])

    def _post(
        self, route: str, request: msgspec.Struct, response: type[T], deadline_s: float = 0.0
    ) -> T:
        deadline_s = deadline_s or self._deadline_s
        body = self._rpc.post(f"/v1/ledger/{route}", _encode(request), deadline_s=deadline_s)
        return msgspec.convert(body, response)


def _encode(request: msgspec.Struct) -> dict[str, Any]:
    return msgspec.to_builtins(request, enc_hook=np.generic.item)  # metrics may be NumPy scalars


class LiveBeats:
    """Sends the ledger a heartbeat every `interval_s` from a background thread."""

    def __init__(self, client: LedgerClient, interval_s: float = m.HEARTBEAT_S) -> None:
        self._client = client
        self._interval_s = interval_s
        self._current: tuple[Version, str] | None = None
        self.recalled = threading.Event()
        """Each attempt has its own, so that a late answer cannot end the next one."""

        self._stop = threading.Event()
        self._thread = threading.Thread(target=self._run, name="ledger-live", daemon=True)

    def start(self, state: Version, phase: str) -> None:
        self.update(state, phase)
        self._thread.start()

    def update(self, state: Version, phase: str) -> None:
        """Set what the next heartbeats report."""
        self._current = (state, phase)
        if phase == "quorum":
            self.recalled = threading.Event()

    def stop(self) -> None:
        self._stop.set()
        if self._thread.is_alive():
            self._thread.join(timeout=2 * self._interval_s)

    def _run(self) -> None:
        pulse.keep_house()
        # The first one goes out at once: loading a large model has kept this group silent.
        while not self._stop.is_set():
            assert self._current is not None
            recalled = self.recalled
            try:
                if self._client.live(*self._current, deadline_s=self._interval_s):
                    recalled.set()
            except (RoleUnreachable, RoleRefused) as e:
                # The ledger may be restarting. If it stays down, the training loop's calls fail.
                logger.debug("heartbeat to the ledger failed: %s", e)
            self._stop.wait(self._interval_s)
