"""The blocking HTTP client with which a trainer calls the ledger.

`protocol.py` explains the order of the calls, and `service.py` serves them. In our trainer,
`trainer/step/ledger.py` wraps this client, and shares rank 0's answers with the other ranks.
"""

from __future__ import annotations

import logging
import math
import secrets
import threading
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Literal

import msgspec
import numpy as np

from torchtitan_rl_ft.base.liveness import clock, pulse
from torchtitan_rl_ft.base.rpc.client import RoleClient, RoleRefused, RoleUnreachable
from torchtitan_rl_ft.base.version import Version
from torchtitan_rl_ft.journal import messages as m
from torchtitan_rl_ft.journal.batch_records import Place
from torchtitan_rl_ft.journal.messages import CommitAnswer, Offer, Stop
from torchtitan_rl_ft.journal.protocol import AttachAnswer, BatchRef, BeginAnswer, RefusedAction
from torchtitan_rl_ft.journal.records import CommitRecord, Member, SealedBatch
from torchtitan_rl_ft.journal.specimens import Origins, Scores, Specimen

logger = logging.getLogger(__name__)

POLL_S = 20.0
# The client waits this much longer than a long poll lasts, so that the response has time to arrive.
GRACE_S = 10.0


@dataclass(frozen=True)
class Ready:
    """Says that the batch of `step` is sealed, so the caller should join the next quorum. If the
    caller is behind, `step` is later than its own next step.

    If `heal` is set, the caller's weights belong to another history. It must set torchft's step to
    0 before the quorum, so that no peer heals from it.
    """

    step: int
    batch: BatchRef
    heal: bool = False


class BatchWaitTimeout(Exception):
    """No batch was sealed, or the ledger did not answer, within the deadline."""


class LedgerClient:
    """A trainer's client of the ledger. It repeats each request until its deadline, also across
    restarts of the rollout role.

    Methods raise RoleUnreachable after the deadline, and RoleRefused if the ledger answers with an
    error. The training loop and one other thread may use the client at the same time.
    """

    def __init__(self, rpc: RoleClient, member: Member, deadline_s: float = 60.0) -> None:
        self._rpc = rpc
        self._deadline_s = deadline_s
        self.member = member
        # Each heartbeat tells the ledger these addresses, one for each rank, from which a new group
        # can fetch this group's state.
        self.state_addresses: tuple[str, ...] = ()

    def attach(self) -> tuple[AttachAnswer, Version]:
        """Register a new trainer. Return what it should load, and the version of the newest
        commit."""
        answer = self._post("attach", m.MemberRequest(self.member), m.AttachResponse)
        start = AttachAnswer(answer.start, answer.checkpoint, answer.skipped, answer.heals)
        return start, answer.tip

    def next_batch(self, step: int, deadline_s: float, token: str = "") -> Ready | Offer | Stop:
        """Wait for the next batch, for other work, or for the end of the run. `step` is the last
        step in the caller's weights, and `token` is their history id; without it, `Ready.heal` is
        never set. Raises BatchWaitTimeout after `deadline_s`."""
        # This deadline also runs during a storage pause, because the group's other ranks wait for
        # this call in a collective, whose timeout does not stop.
        end = clock.real() + deadline_s
        why = "no batch was sealed"
        while (left := end - clock.real()) > 0:
            poll_s = min(left, POLL_S)
            query = _encode(m.NextQuery(step, poll_s, self.member.uuid, token))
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
            # An empty offer only means that one long poll has timed out.
            if answer != Offer(()):
                return answer
        raise BatchWaitTimeout(f"waited {deadline_s:g} s at step {step} for a batch: {why}")

    def batch(self, ref: BatchRef) -> SealedBatch:
        """Download a sealed batch, and verify its digest. Raises BatchCorrupt if the bytes do not
        match it."""
        data = self._rpc.download(f"/v1/batches/{ref.batch_id}", deadline_s=self._deadline_s)
        return SealedBatch.from_bytes(data, ref.digest)

    def records(self, batch_id: int, places: Sequence[Place]) -> memoryview:
        """Download some of a sealed batch's records. Any rank may call this."""
        path, body = f"/v1/batches/{batch_id}/records", m.RecordsRequest(list(places))
        return self._rpc.download(path, deadline_s=self._deadline_s, body=msgspec.to_builtins(body))

    def quorum_formed(self, key: str, replica_ids: list[int], deadline_s: float) -> bool:
        """Ask whether a new quorum includes every group that the ledger expects to join it.

        If it does not, the caller must request another quorum from torchft; see `attendance.py`.
        """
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
        """Ask whether this group may train, and on which batch. Call this in each attempt, between
        the quorum and the forward pass. `state` is the version of the group's weights, and `tail`
        is the record of their last commit."""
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
        """Send this group's checksums after an update, and return whether the group keeps or drops
        its state.

        Returns None if the ledger still waits for other groups' checksums. The caller then asks
        again.
        """
        return self._post("compare", request, m.CompareResponse).ruling

    def corrupt(self, request: m.CorruptRequest) -> m.Ruling:
        """Report that this group's state has changed outside of an update, and so is corrupt.

        The ruling says whether the group only reloads its state, or must leave the job.
        """
        return self._post("corrupt", request, m.Ruling)

    def erred(self, step: int, cause: str, earlier: int) -> bool:
        """Report that this group has computed a wrong result once, and return whether it has now
        made too many such errors.

        `earlier` is the number of errors that the same check has found before in this process and
        step.
        """
        return self._post("erred", m.ErrorRequest(self.member, step, cause, earlier), m.Answer).yes

    def confirms(self, digest: str, norm: float, cause: str) -> bool:
        """Ask whether the batch, and not a fault, explains an absurdly large gradient norm.

        A group asks this when no other group can check its result. If the answer is False, the
        group restarts, so that a new process computes the step again.
        """
        request = m.OpinionRequest(self.member, digest, min(norm, m.NOT_FINITE), cause)
        return self._post("opinion", request, m.Answer).yes

    def committed(self, record: CommitRecord, metrics: Mapping[str, float]) -> CommitAnswer:
        """Report a committed step with its metrics. Every group that committed the step does so.
        The answer says whether the commit counts, and whether this group must publish it."""
        finite = {k: v if math.isfinite(v) else None for k, v in metrics.items()}
        return self._post("committed", m.CommitRequest(self.member, record, finite), CommitAnswer)

    def refused(self, step: int, batch_id: int, cause: str, *, numeric: bool) -> RefusedAction:
        """Report an attempt that was not committed. The answer says whether to retry, whether the
        ledger has dropped the batch, or whether the run stops.

        Set `numeric` if the cause is a loss or gradient that is not finite.
        """
        request = m.RefusedRequest(
            self.member, batch_id, cause, numeric, secrets.token_hex(8), step
        )
        return self._post("refused", request, m.RefusedResponse).action

    def origins(self, batch_id: int) -> Origins:
        """Ask which engine, with which version, sampled each part of a batch's tokens."""
        return self._post("origins", m.OriginsRequest(batch_id), Origins)

    def object_to(self, batch_id: int, specimens: list[Specimen], excess: str) -> None:
        """Report that this group has refused a batch because of its log-probs. `specimens` are
        tokens of suspected engines. `excess` describes the whole batch's gap, if that is too
        large."""
        self._post("objection", m.ObjectionRequest(batch_id, specimens, excess), dict)

    def scored(self, question_id: str, scores: Scores) -> None:
        """Answer the ledger's request to compute the log-probs of some tokens."""
        self._post("scored", m.ScoredRequest(self.member, question_id, scores), dict)

    def exported(self, order: m.ExportOrder, result: m.ExportResult) -> None:
        """Report the result of an order to write an export."""
        self._post("exported", m.ExportedRequest(self.member, order, result), dict)

    def duty(self, kind: str, state: Version) -> tuple[bool, str]:
        """Ask for the duty to "publish" or to "save" the version `state`. Return whether it is
        granted, and the reason."""
        request = m.DutyRequest(self.member, state.step, state.history_id, kind)
        answer = self._post("duty", request, m.DutyResponse)
        return answer.granted, answer.reason

    def duty_done(self, kind: str, state: Version, result: dict[str, Any]) -> list[str]:
        """Report a finished duty, and return the checkpoint folders that the caller may remove.

        `result` is `{"version": number}` after a publish, and `{"path": folder}` after a durable
        save.
        """
        request = m.DutyDoneRequest(self.member, state.step, state.history_id, kind, result)
        return self._post("duty_done", request, m.DutyDoneResponse).removable

    def restorable(self, versions: list[Version]) -> m.RestorableResponse:
        """Ask from which of these versions, each held in a memory snapshot, the run can
        continue."""
        return self._post("restorable", m.RestorableRequest(versions), m.RestorableResponse)

    def unusable(self, path: str, reason: str) -> None:
        """Report a damaged checkpoint, so that `attach` and `begin` name an earlier checkpoint from
        now on."""
        self._post("unusable", m.UnusableRequest(self.member, path, reason), dict)

    def live(self, state: Version, phase: str, deadline_s: float) -> bool:
        """Send a heartbeat, and return whether the ledger wants this group to abandon its current
        attempt."""
        request = m.HeartbeatRequest(
            self.member, state.step, state.history_id, phase, self.state_addresses
        )
        return self._post("live", request, m.HeartbeatResponse, deadline_s).recalled

    def ask_exit(self, reason: str, deadline_s: float) -> Literal["exit", "leave"]:
        """Report that this group was told to end, for example by a signal.

        Returns "exit" if the whole job stops, or "leave" if only this group does, after its step.
        """
        request = m.ExitRequest(reason, self.member.replica_id)
        return self._post("exit", request, m.ExitResponse, deadline_s).action

    def exit_notice(self) -> str:
        """Wait a few seconds for a request to stop the whole job. Return its reason, or an empty
        string if there is no such request."""
        return self._rpc.get("/v1/ledger/notice", deadline_s=1.5 * m.NOTICE_POLL_S)["reason"]

    def give_up(self, reason: str) -> None:
        """Report that this group has abandoned its step, because `exit_notice` said that the job
        stops."""
        self._post("give_up", m.ExitNotice(reason), dict)

    def status(self) -> dict[str, Any]:
        return self._rpc.get("/v1/ledger/status", deadline_s=self._deadline_s)

    def policy_version(self) -> int | None:
        """Return the version number of the newest published weights, or None before the first
        publish."""
        published = self.status()["published"]
        return None if published is None else published["version"]

    def dead_groups(self, deadline_s: float) -> set[int]:
        """Return the replica ids of the groups that the ledger knows, and that have no live
        process."""
        return set(self._rpc.get("/v1/ledger/dead", deadline_s=deadline_s)["replica_ids"])

    def absent_groups(self, deadline_s: float) -> set[int]:
        """Return the replica ids of the groups that this group's collectives need not wait for."""
        own_id = self.member.replica_id
        answer = self._rpc.get("/v1/ledger/absent", deadline_s=deadline_s, replica_id=own_id)
        return set(answer["replica_ids"])

    def _post[T](
        self, route: str, request: msgspec.Struct, response: type[T], deadline_s: float = 0.0
    ) -> T:
        deadline_s = deadline_s or self._deadline_s
        body = self._rpc.post(f"/v1/ledger/{route}", _encode(request), deadline_s=deadline_s)
        return msgspec.convert(body, response)


def _encode(request: msgspec.Struct) -> dict[str, Any]:
    # Metrics may be NumPy scalars, which the hook turns into Python numbers.
    return msgspec.to_builtins(request, enc_hook=np.generic.item)


class LiveBeats:
    """Sends the ledger a heartbeat every `interval_s` from a background thread."""

    def __init__(self, client: LedgerClient, interval_s: float = m.HEARTBEAT_S) -> None:
        self._client = client
        self._interval_s = interval_s
        self._current: tuple[Version, str] | None = None
        self.recalled = threading.Event()
        """The event that is set when the ledger tells this group to abandon its attempt, so that a
        group that has just become ready can share the step. Each attempt gets a new event, so that
        a late answer to a heartbeat cannot end the next attempt."""

        self._stop = threading.Event()
        self._thread = threading.Thread(target=self._run, name="ledger-live", daemon=True)

    def start(self, state: Version, phase: str) -> None:
        """Start sending heartbeats that report the version `state` and the phase `phase`."""
        self.update(state, phase)
        self._thread.start()

    def update(self, state: Version, phase: str) -> None:
        """Set the version and the phase that the next heartbeats report."""
        self._current = (state, phase)
        if phase == "quorum":
            self.recalled = threading.Event()

    def stop(self) -> None:
        self._stop.set()
        if self._thread.is_alive():
            self._thread.join(timeout=2 * self._interval_s)

    def _run(self) -> None:
        pulse.keep_house()
        # The first heartbeat goes out at once, because the ledger may have heard nothing from this
        # group while it loaded a large model.
        while not self._stop.is_set():
            assert self._current is not None
            recalled = self.recalled
            try:
                if self._client.live(*self._current, deadline_s=self._interval_s):
                    recalled.set()
            except (RoleUnreachable, RoleRefused) as e:
                # The ledger may only be restarting, so keep trying. If it stays down, the training
                # loop's own requests fail.
                logger.debug("heartbeat to the ledger failed: %s", e)
            self._stop.wait(self._interval_s)
