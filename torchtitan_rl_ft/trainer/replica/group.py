"""Connects one replica group to the other groups through torchft.

`ReplicaGroup` joins the quorum, heals, all-reduces between groups, and votes on each step. It
extends TorchTitan's `TorchFTManager`, and wraps torchft's `Manager`. In this file, a *member* is
torchft's id of one group's process, such as "torchtitan_ft_00001:<random id>".
"""

from __future__ import annotations

import contextlib
import logging
import math
import os
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from datetime import timedelta
from typing import Any, override

import torch
import torchft
from torch.distributed.checkpoint.stateful import Stateful
from torchft.coordination import LighthouseClient
from torchft.manager import REPLICA_ID_KEY, extract_trailing_digits

from torchtitan_rl_ft.base.liveness import progress
from torchtitan_rl_ft.base.liveness.epochs import EPOCH_ENV
from torchtitan_rl_ft.base.liveness.leases import REPLICA_PREFIX, Leases, replica_name
from torchtitan_rl_ft.base.run_folder import LIGHTHOUSE_ENV, RUN_ENV, RunFolder, is_supervised
from torchtitan_rl_ft.config.sections import FaultToleranceSection
from torchtitan_rl_ft.config.sections.fault_tolerance import HEARTBEAT_INTERVAL_MS
from torchtitan_rl_ft.models.platform import loopback
from torchtitan_rl_ft.models.platform.patching import patch
from torchtitan_rl_ft.trainer.errors import HealFailed, MinimumMismatch, NoQuorum
from torchtitan_rl_ft.trainer.process import preemption
from torchtitan_rl_ft.trainer.replica.heal_barrier import HealBarrier
from torchtitan_rl_ft.trainer.replica.idle_heal import IdleHeal
from torchtitan_rl_ft.trainer.replica.lease_renewal import LeaseRenewal
from torchtitan_rl_ft.trainer.replica.lost_members import LostMembers
from torchtitan_rl_ft.trainer.replica.manager import Manager
from torchtitan_rl_ft.trainer.replica.peers import Peers, QuorumDeadline
from torchtitan_rl_ft.trainer.replica.process_group import InterruptibleGroup
from torchtitan_rl_ft.trainer.replica.rendezvous import RendezvousClient
from torchtitan_rl_ft.trainer.replica.state_transport import StateTransport
from torchtitan_rl_ft.trainer.titan import Configurable, TorchFTManager

logger = logging.getLogger(__name__)

STATE_KEY = "rl"

QUORUM_STRETCH = 1000
"""torchft cannot extend a quorum request that is under way, but we want to keep waiting while other
groups are at work. We therefore multiply its timeout and its retries by this factor, and end the
wait ourselves, with `QuorumDeadline`."""


def _member_prefix(replica_id: int) -> str:
    """Return the replica id to give to torchft: the group's name, and on a cluster also its epoch,
    which identifies this start of the trainer.

    The group's number is repeated at the end, because torchft reads it from the last digits.
    """
    name = replica_name(replica_id)
    epoch = os.environ.get(EPOCH_ENV)
    return f"{name}:{epoch}:{replica_id}" if epoch else name


def epochs_of(members: list[str]) -> list[str]:
    """Return the epoch in each of these torchft ids. An epoch identifies one start of a trainer
    process, and exists only on a cluster."""
    return [member.split(":")[1] for member in members if member.count(":") > 1]


def _replica_ids(members: list[str]) -> dict[str, int]:
    """Map torchft's id of each member to the number of its replica group."""
    return {member: extract_trailing_digits(member.split(":")[0]) for member in members}


def trainer_name(member: str) -> str:
    """Return the name by which the run's logs and events call a member of a quorum, such as
    `trainer-1`."""
    name = member.split(":")[0]
    number = name.removeprefix(REPLICA_PREFIX)
    return f"trainer-{int(number)}" if number.isdigit() else name


@dataclass(frozen=True)
class Heal:
    """Describes a completed heal, for its event.

    Attributes:
        source: Where the state came from.
        n_bytes: The size of the transferred state.
        quorum_s: The time to form the quorum and its process group.
        transfer_s: The time to transfer the tensors.
        load_s: The time to load the rest of the state.
    """

    source: str
    n_bytes: int
    quorum_s: float
    transfer_s: float
    load_s: float

    @property
    def transfer_share(self) -> float:
        return self.transfer_s / max(self.quorum_s + self.transfer_s + self.load_s, 1e-9)


@dataclass(frozen=True)
class Quorum:
    """The groups that train this step together.

    Attributes:
        participants: The number of groups that take part.
        rank: This group's position among them, or None if it does not take part.
        quorum_id: The id that the lighthouse gave to this quorum.
        members: torchft's id of each group, in the order of their ranks. An id starts with
            "<replica name>:", and ends in a random part that is new for each process.
        must_heal: Whether this group was behind when the quorum formed.
        heal: Describes the heal, if this group has loaded a peer's state.
    """

    participants: int
    rank: int | None
    quorum_id: int
    members: list[str] = field(default_factory=list)
    must_heal: bool = False
    heal: Heal | None = None

    @property
    def replica_names(self) -> list[str]:
        return [member.split(":")[0] for member in self.members]


@dataclass(frozen=True, kw_only=True)
class GroupHooks:
    """The callbacks through which a `ReplicaGroup` reaches the rest of its trainer. `builder.py`
    passes them to `join`."""

    while_waiting: Callable[[], None] = lambda: None
    """Is called periodically during a long wait for a quorum, and can end that wait by raising."""

    on_quorum: Callable[[], None] = lambda: None
    """Is called on torchft's thread when a quorum has formed, before the group connects to its
    peers or heals."""

    around_heal: Callable[[], contextlib.AbstractContextManager] = contextlib.nullcontext
    """Returns a context that all ranks of this group stay in while any member of the quorum
    heals."""

    before_overwrite: Callable[[], None] = lambda: None
    """Is called before a heal writes a peer's state into this group's tensors."""

    dead_groups: Callable[[], set[int]] = set
    """Asks the ledger for the replica ids of dead groups. It is called from threads other than the
    training loop's."""

    absent_groups: Callable[[], set[int]] = set
    """Like `dead_groups`, but also returns the living groups that a collective would wait for in
    vain."""

    any_replaced: Callable[[list[str]], bool] = lambda members: False
    """Returns whether the supervisor has replaced the process of one of these members. Such a
    quorum is skipped. It is called on torchft's thread."""

    is_complete: Callable[[str, list[int]], bool] = lambda key, replica_ids: True
    """Returns whether a quorum includes every group that is ready to train. If not, the groups
    request another quorum. It is called on torchft's thread."""


class ReplicaGroup(TorchFTManager):
    """This replica group's handle for quorums, heals, all-reduces and votes.

    It is TorchTitan's manager with our timeouts, state transport and rendezvous. Call `join` once.
    In each attempt, call `start_quorum`, then `all_reduce`, then `should_commit`. If fault
    tolerance is off, the same calls behave as in a quorum of one group.

    The quorum is synchronous: when `start_quorum` returns, this group and all others are healed and
    take part. No state is thus sent or received while FSDP computes. That costs one round trip to
    the lighthouse per step, and avoids the races of torchft's asynchronous mode.
    """

    @dataclass(kw_only=True, slots=True)
    class Config(FaultToleranceSection, Configurable.Config):  # pyrefly: ignore[bad-override]
        """The job's `[fault_tolerance]` section, which includes TorchTitan's keys."""

    def __init__(self, config: Config) -> None:
        self.config = config
        self.replica_id = config.replica_id
        self.group_size = config.group_size
        self.use_async_quorum = False
        self._manager: Manager | None = None
        self._client: RendezvousClient | None = None
        self._transport: StateTransport | None = None
        run = os.environ.get(RUN_ENV)
        self._leases = Leases(RunFolder(run)) if run else None
        self._renewal: LeaseRenewal | None = None
        self._lost = LostMembers(self._leases, lambda: self.hooks.absent_groups())
        self._process_group = InterruptibleGroup(
            config.process_group if config.enable else "gloo",
            timedelta(milliseconds=config.process_group_timeout_ms),
            self._lost_members,
        )
        self._heal_barrier: HealBarrier | None = None
        self.idle_heal: IdleHeal | None = None
        self._load_s = 0.0
        self._healing = contextlib.ExitStack()
        self.peers = Peers()
        self._deadline = QuorumDeadline(self.peers, config.quorum_timeout_s)
        self.hooks = GroupHooks()
        self.quorum_id = 0
        """The id that the lighthouse gave to the last quorum."""

    @property
    @override
    def enabled(self) -> bool:
        return self.config.enable

    @override
    def get_dp_info(self, dp_degree: int, dp_rank: int) -> tuple[int, int]:
        """Return the data-parallel degree and rank unchanged.

        TorchTitan would include the replica groups in them. Our groups divide the batch anew in
        each step, so they are no fixed dimension of data parallelism.
        """
        return dp_degree, dp_rank

    @override
    def maybe_set_all_reduce_hook(self, model_parts: list[torch.nn.Module]) -> None:
        """Install no hook on FSDP's backward pass, unlike TorchTitan. `gradients.py` sums the
        gradients over the groups once, after the last micro-batch."""

    def set_replica_id(self, replica_id: int) -> None:
        """Give a standby trainer the replica id of the group that it replaces. Call this before
        `join`."""
        self.replica_id = self.config.replica_id = replica_id

    def join(
        self,
        state: Stateful,
        device: torch.device,
        secret: str,
        step: int,
        batches_committed: int,
        hooks: GroupHooks,
    ) -> None:
        """Build torchft's manager, so that this group can take part in quorums.

        Call this only when the group is ready to train. A manager that sends heartbeats, but asks
        for no quorum, counts against the majority that the other groups need.

        Args:
            state: The training state, which heals send and receive.
            device: The device of the tensors that the groups all-reduce.
            secret: The run's secret, which protects the transfer of the state.
            step: The last step in `state`.
            batches_committed: torchft's counter of committed batches, as stored in `state`.
            hooks: The callbacks into the trainer.
        """
        self.hooks = hooks
        if not self.enabled:
            return
        config = self.config
        timeout = timedelta(seconds=config.manager_timeout_s)
        host = loopback.advertised_host()
        rank = int(os.environ.get("RANK", "0"))

        def own_state() -> dict[str, Any]:
            assert self._manager is not None, "this group has left"
            self._manager.begin_overwrite()
            self.hooks.before_overwrite()
            # torchft nests a registered state under "user" and its key, in what a donor sends.
            return {"user": {STATE_KEY: state.state_dict()}}

        self._heal_barrier = HealBarrier(
            self._process_group, device, config.process_group_timeout_ms / 1000, progress.advance
        )
        self._transport = StateTransport(
            host,
            secret,
            timeout,
            advertised=config.heal_address,
            port=config.heal_port,
            port_offset=config.replica_id * config.ranks_per_group + rank,
            own_state=own_state,
            on_progress=self._heal_barrier.report_progress,
            # A transfer that stalls this long is given up, because the other groups have stopped
            # waiting for this group by then.
            stall_s=2 * config.process_group_timeout_ms / 1000,
        )
        self.idle_heal = IdleHeal(self._transport, state, timeout)
        with loopback.manager_server():
            self._manager = self._build_manager(host, timeout)
        if self._leases is not None and rank == 0:
            self._renewal = self._take_lease(self._leases, self._manager)
        self._client = RendezvousClient(
            self._manager._client, self._on_quorum, self.hooks.any_replaced, self._is_complete
        )
        patch(self._manager, "_client", self._client)

        def load(value: Any) -> None:
            started_s = time.monotonic()
            state.load_state_dict(value)
            self._load_s = time.monotonic() - started_s

        self._manager.register_state_dict_fn(STATE_KEY, load, state.state_dict)
        self.set_step(step, batches_committed)
        logger.info("torchft: step %d, %d batches committed", step, batches_committed)
        if loopback.listen_address() is None:
            logger.warning(
                "torchft's manager server and torch's store (rank 0 of each group) listen on all "
                "interfaces and answer without credentials, kill calls included: keep their ports "
                "behind a firewall"
            )

    def _build_manager(self, host: str, timeout: timedelta) -> Manager:
        """Create torchft's manager with the configured time limits.

        The TORCHFT_* environment variables would override those limits, but none is set in a job
        that the supervisor starts.
        """
        config = self.config
        quorum_retries = 0
        if config.quorum_retries:
            quorum_retries = (config.quorum_retries + 1) * QUORUM_STRETCH - 1
        # torchft's own heartbeats cannot be paused. They would keep a group that is set aside among
        # those of which a quorum needs a majority. So `LeaseRenewal` alone sends them in that job.
        heartbeat_interval = timedelta(milliseconds=HEARTBEAT_INTERVAL_MS)
        if self._leases is not None and is_supervised():
            heartbeat_interval = timedelta(days=365)
        return Manager(
            while_waiting=self._while_waiting,
            check_donor=self._check_donor,
            pg=self._process_group,
            min_replica_size=config.min_replica_size,
            load_state_dict=None,
            state_dict=None,
            use_async_quorum=False,
            # torchft sorts replica ids as strings, so the number in the name is padded with zeros.
            replica_id=_member_prefix(config.replica_id),
            timeout=timeout,
            quorum_timeout=timedelta(seconds=config.quorum_timeout_s * QUORUM_STRETCH),
            connect_timeout=timedelta(seconds=config.connect_timeout_s),
            heartbeat_interval=heartbeat_interval,
            quorum_retries=quorum_retries,
            hostname=host,
            checkpoint_transport=self._transport,
            # All groups load the same initial weights from a file, so step 0 needs no transfer.
            init_sync=False,
            # `step/recovery.py` limits the retries instead, and restarts its count when the members
            # change.
            max_retries=None,
        )

    def _while_waiting(self) -> None:
        """Raise to end the wait for a quorum, if the job has failed or is preempted, or the
        deadline has passed. The manager calls this periodically during that wait."""
        self.hooks.while_waiting()
        if self._client is not None and self._client.latest is None:
            preemption.raise_if_noticed()
            try:
                self._deadline.check()
            except TimeoutError:
                # Before `check` raises, it asks the ledger whether other groups are still at work,
                # and the quorum may have formed during that request. Then the timeout is ignored.
                if self._client.latest is None:
                    raise

    def _is_complete(self, key: str, members: list[str]) -> bool:
        return self.hooks.is_complete(key, list(_replica_ids(members).values()))

    def _on_quorum(self) -> None:
        """Run the hook for a new quorum, and enter the `around_heal` context if any group is
        behind, and so must heal. `start_quorum` leaves that context."""
        self.hooks.on_quorum()
        latest = self._client.latest if self._client else None
        if latest is not None and latest.max_world_size < latest.replica_world_size:
            self._healing.enter_context(self.hooks.around_heal())

    def _take_lease(self, leases: Leases, manager: torchft.Manager) -> LeaseRenewal:
        """Start renewing this group's lease, by which the lighthouse and the other groups tell
        whether its process has died."""
        member = manager._store.get(REPLICA_ID_KEY).decode()
        connect_timeout = timedelta(seconds=self.config.connect_timeout_s)
        lighthouse = LighthouseClient(os.environ[LIGHTHOUSE_ENV], connect_timeout)
        return LeaseRenewal(leases, member, lighthouse, HEARTBEAT_INTERVAL_MS / 1000)

    def _lost_members(self, waited_s: float) -> list[str]:
        """Return the names of the groups in the latest quorum that have died or are absent.

        The process group calls this while it waits in a collective, and gives up if the result is
        not empty.
        """
        # A preempted job must save at once, so end the wait as if a peer were lost.
        if preemption.noticed():
            return ["the job"]
        client = self._client
        latest = None if client is None else client.latest
        if latest is None:
            return []
        members = _replica_ids(latest.replica_ids)
        return [f"trainer-{i}" for i in self._lost.among(members, self.replica_id, waited_s)]

    def _check_donor(self) -> None:
        """Raise HealFailed if the group from which this one is healing has ended.

        The transfer itself would not notice, because a donor whose host is lost closes no
        connection.
        """
        latest = None if self._client is None else self._client.latest
        if latest is None or not latest.heal:
            return
        donor = latest.replica_ids[latest.recover_src_replica_rank]
        lost = LostMembers(self._leases, self.hooks.dead_groups)
        if lost.among(_replica_ids([donor]), self.replica_id, math.inf):
            raise HealFailed(f"{trainer_name(donor)} ended while this group fetched its state")

    def set_step(self, step: int, batches_committed: int | None = None) -> None:
        """Tell torchft which step this group's state holds.

        With step 0, the next quorum heals this group from any peer that has trained weights.
        """
        if self._manager is not None:
            if batches_committed is None:
                batches_committed = self._manager.batches_committed()
            state = {"step": step, "batches_committed": batches_committed}
            self._manager.load_state_dict(state)

    def offering_state(self) -> contextlib.AbstractContextManager[None]:
        """Return a context in which new groups may fetch this group's state, outside of a quorum.

        They read the live tensors, so the state must not change inside the context.
        """
        if self._manager is None or self.idle_heal is None or not self._manager.current_step():
            return contextlib.nullcontext()
        return self.idle_heal.offering(self._manager.current_step())

    def start_quorum(self) -> Quorum:
        """Wait until a quorum has formed, and its members that are behind have healed.

        Call this at the start of each attempt. A failure of the process group does not raise: it
        shows in `errored`, and the attempt is refused. After a failed heal, this group's state is
        undefined. An error from loading a peer's state is passed on.

        Raises:
            NoQuorum: If too few groups ask for a quorum in time.
            MinimumMismatch: If the lighthouse accepts smaller quorums than this job does.
            HealFailed: If the group from which this one heals has ended.
        """
        if self._manager is None:
            alone = [replica_name(self.config.replica_id)]
            return Quorum(participants=1, rank=0, quorum_id=0, members=alone)
        with self._healing:
            return self._form_quorum()

    def _form_quorum(self) -> Quorum:
        assert self._manager is not None
        started_s = time.monotonic()
        self._request_quorum()
        assert self._client is not None and self._client.latest is not None
        latest = self._client.latest
        self.quorum_id = latest.lighthouse_quorum_id
        if len(latest.replica_ids) < self.config.min_replica_size:
            raise MinimumMismatch(
                f"the lighthouse formed a quorum of {len(latest.replica_ids)} group(s), but "
                f"fault_tolerance.min_replica_size is {self.config.min_replica_size}: no step "
                "could be committed. Start the lighthouse with the configuration of the job"
            )
        must_heal = bool(latest.heal)
        healed = must_heal and self._manager.errored() is None
        heal = self._last_heal(started_s) if healed else None
        any_member_heals = latest.max_world_size < latest.replica_world_size
        holds_state = healed or not must_heal
        if any_member_heals and holds_state:
            self._wait_for_joiners()
        return Quorum(
            participants=self._manager.num_participants(),
            rank=self._manager.participating_rank(),
            quorum_id=latest.lighthouse_quorum_id,
            members=list(latest.replica_ids),
            must_heal=must_heal,
            heal=heal,
        )

    def _wait_for_joiners(self) -> None:
        """Wait until the groups that are healing have fetched their state, and then stop serving
        it.

        They read this group's live tensors, which may change once this method returns.
        """
        assert self._transport is not None and self._heal_barrier is not None
        self._heal_barrier.wait()
        # The barrier also ends when some other member is lost. A transfer from this group can then
        # still be running, so give it time to finish.
        if not preemption.noticed():
            self._transport.finish_transfers(self.config.process_group_timeout_ms / 1000)
        self._transport.disallow_checkpoint()

    def _request_quorum(self) -> None:
        """Ask the lighthouse for a quorum, and wait for it. Raises NoQuorum if none forms in
        time."""
        assert self._manager is not None and self._client is not None
        self._client.latest = None
        self._deadline = QuorumDeadline(self.peers, self.config.quorum_timeout_s)
        started_s = time.monotonic()
        try:
            self._manager.start_quorum(allow_heal=True)
        except (RuntimeError, TimeoutError) as e:
            if self._client.latest is not None:
                # The quorum did form, so this error has another cause than a missing quorum.
                raise
            config = self.config
            waited_s = time.monotonic() - started_s
            raise NoQuorum(
                f"no quorum within fault_tolerance.quorum_timeout_s = {config.quorum_timeout_s}, "
                f"quorum_retries = {config.quorum_retries} (after {waited_s:.1f} s: {e}): check "
                f"that the lighthouse ({os.environ.get(LIGHTHOUSE_ENV)}), every rank of this group "
                f"and at least min_replica_size = {config.min_replica_size} group(s) are running"
            ) from e

    def _last_heal(self, started_s: float) -> Heal:
        assert self._transport is not None and self._transport.transfer is not None
        transfer = self._transport.transfer
        return Heal(
            source=transfer.source,
            n_bytes=transfer.n_bytes,
            quorum_s=transfer.started_s - started_s,
            transfer_s=transfer.seconds,
            load_s=self._load_s,
        )

    def around_sum(
        self, quorum: Quorum, last: bool = True
    ) -> contextlib.AbstractContextManager[None]:
        """Return the context in which to all-reduce gradients.

        If an earlier all-reduce timed out because a peer was still computing, entering the context
        waits until that peer is ready. `last` marks the last all-reduce of a step.
        """
        timeout_s = self.config.process_group_timeout_ms / 1000
        return self.peers.around_sum(_replica_ids(quorum.members), timeout_s, last)

    def find_slow(self, quorum: Quorum, since_s: float) -> None:
        """Remember the peers that are still computing, if an all-reduce that began at `since_s` may
        have timed out on them. The next all-reduce then first waits until they are ready.

        `around_sum` does this by itself. Call it after a failed all-reduce that ran in the
        background.
        """
        timeout_s = self.config.process_group_timeout_ms / 1000
        self.peers.find_slow(_replica_ids(quorum.members), timeout_s, since_s)

    def all_reduce(self, tensor: torch.Tensor) -> Callable[[], None]:
        """Start summing `tensor` over the groups in place, and return a function that waits for the
        sum.

        A failure does not raise. It shows in `errored`, and makes `should_commit` return False.
        """
        if self._manager is None or self.errored() is not None:
            return lambda: None
        self.peers.on_progress()
        return self._process_group.start_all_reduce(tensor)

    def all_to_all(self, received: torch.Tensor, sent: torch.Tensor) -> Callable[[], None]:
        """Start an all-to-all exchange between the groups, and return a function that waits for it.

        Row i of `sent` goes to the group of rank i, and row i of `received` comes from that group.
        Failures are handled as in `all_reduce`.
        """
        if self._manager is None or self.errored() is not None:
            received.copy_(sent)
            return lambda: None
        self.peers.on_progress()
        return self._process_group.start_all_to_all(received, sent)

    def report_error(self, error: Exception) -> None:
        """Mark the current attempt as failed, so that `should_commit` refuses it."""
        if self._manager is not None:
            self._manager.report_error(error)

    def errored(self) -> Exception | None:
        """Return the first error of the current attempt, or None if there was none."""
        if self._manager is None:
            return None
        wrapped = self._manager.errored()
        return wrapped.original_exception if wrapped else self._process_group.errored()

    def should_commit(self, local: bool) -> bool:
        """Vote with the other ranks of this group on whether to apply the step.

        Every rank calls this once per attempt, after the all-reduce and before the optimizer step.
        The result is True only if `local` is true on every rank, no rank has had an error, and
        enough groups take part. torchft has then advanced its step, so the caller must step the
        optimizer.
        """
        if self._manager is None:
            return local
        if not local and self.errored() is None:
            self._manager.report_error(RuntimeError("this rank refuses the step"))
        return self._manager.should_commit()

    def leave(self) -> None:
        """Leave the quorum: release this group's lease and stop its heartbeat, so that the other
        groups do not wait for it."""
        if self._renewal is not None:
            self._renewal.release()
            self._renewal = None
        if self._manager is not None:
            self._manager.shutdown(wait=False)
            # Free the process group's sockets and threads, because the trainer may restart in this
            # process.
            self._process_group.shutdown()
            self._manager = self._client = None
