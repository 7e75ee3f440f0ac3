"""Builds the training loop of one rank, with all of its guards.

TorchTitan's subclass calls it in a job, and tests/simulation calls it in virtual time.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

from torchtitan_rl_ft.base.events.log import EventSink
from torchtitan_rl_ft.base.liveness.phase_file import PhaseFile
from torchtitan_rl_ft.base.rpc.client import RoleClient
from torchtitan_rl_ft.base.run_folder import is_supervised
from torchtitan_rl_ft.config.planning.host_copies import CopyUses
from torchtitan_rl_ft.journal.client import LedgerClient, LiveBeats
from torchtitan_rl_ft.journal.messages import ExportOrder
from torchtitan_rl_ft.trainer.checkpoint.coordinator import LedgerCoordinator
from torchtitan_rl_ft.trainer.checkpoint.host_copy import HostCopy
from torchtitan_rl_ft.trainer.checkpoint.manager import OPTIMIZER, RLCheckpointManager
from torchtitan_rl_ft.trainer.checkpoint.memory_snapshot import MemorySnapshots
from torchtitan_rl_ft.trainer.checkpoint.random_state import RandomState
from torchtitan_rl_ft.trainer.checkpoint.saver import Saver
from torchtitan_rl_ft.trainer.colocation.device_turns import Turns
from torchtitan_rl_ft.trainer.diagnostics.flight_record import FlightRecord
from torchtitan_rl_ft.trainer.group_link import GroupLink
from torchtitan_rl_ft.trainer.guards.engine_witness import EngineWitness
from torchtitan_rl_ft.trainer.guards.logprob_watch import build_watch
from torchtitan_rl_ft.trainer.guards.numeric import NumericGuards
from torchtitan_rl_ft.trainer.guards.replicated import replicated
from torchtitan_rl_ft.trainer.guards.rerun import Rerun
from torchtitan_rl_ft.trainer.guards.state_check import ChecksumCheck, StateCheck
from torchtitan_rl_ft.trainer.learner import Learner, Progress
from torchtitan_rl_ft.trainer.loop import Loop
from torchtitan_rl_ft.trainer.model import Model, trained_parameters
from torchtitan_rl_ft.trainer.model_check import check_model, trainer_precision
from torchtitan_rl_ft.trainer.process.fence import Fence
from torchtitan_rl_ft.trainer.process.long_work import long_work
from torchtitan_rl_ft.trainer.publishing.publisher import PolicyPublisher
from torchtitan_rl_ft.trainer.replica.group import GroupHooks, ReplicaGroup, epochs_of
from torchtitan_rl_ft.trainer.replica.live_state import LiveState
from torchtitan_rl_ft.trainer.replica.peers import Peers
from torchtitan_rl_ft.trainer.semi_sync.fragment_stream import fragment_stream
from torchtitan_rl_ft.trainer.semi_sync.outer_optimizer import OuterOptimizer
from torchtitan_rl_ft.trainer.semi_sync.window_state import WindowState
from torchtitan_rl_ft.trainer.semi_sync.window_work import WindowWork
from torchtitan_rl_ft.trainer.semi_sync.windows import WindowAttempt
from torchtitan_rl_ft.trainer.step.attempt import Attempt
from torchtitan_rl_ft.trainer.step.export import Exporter
from torchtitan_rl_ft.trainer.step.ledger import POLL_S, GroupLedger
from torchtitan_rl_ft.trainer.step.phases import PhaseClock
from torchtitan_rl_ft.trainer.step.publish import WeightPublisher
from torchtitan_rl_ft.trainer.step.recovery import Recovery
from torchtitan_rl_ft.trainer.step.updates import Updates
from torchtitan_rl_ft.trainer.train_dumps import TrainDumps
from torchtitan_rl_ft.trainer.train_state import TrainState

if TYPE_CHECKING:
    from torchtitan_rl_ft.trainer.config import TrainerConfig


@dataclass(frozen=True, kw_only=True)
class Rank:
    """How one rank reaches the rest of its job."""

    link: GroupLink
    events: EventSink
    phase_file: PhaseFile
    quick_client: LedgerClient  # for requests whose answer is optional
    serving: RoleClient
    transport: Callable[[Callable[[], None]], PolicyPublisher]  # takes its `after_write`
    write_export: Callable[[ExportOrder], None]
    raise_if_job_failed: Callable[[], None]
    run_folder: Path
    checkpointer: RLCheckpointManager
    model_id: str  # these two go into each checkpoint's marker
    layout: Mapping[str, int]
    copy_uses: CopyUses
    turns: Turns
    fence: Fence | None  # on a cluster
    flight: FlightRecord | None


def build_loop(
    config: TrainerConfig,
    model: Model,
    live: LiveState,
    outer: OuterOptimizer | None,
    group: ReplicaGroup,
    client: LedgerClient,
    rank: Rank,
) -> Loop:
    """Connect the parts of the loop. Collective over the group.

    Args:
        config: the trainer's configuration.
        model: runs the passes.
        live: the model's trained tensors, with its optimizers and schedulers.
        outer: the outer optimizer, in semi-synchronous training.
        group: this replica group, which has not joined the quorum yet.
        client: the ledger's client.
        rank: the other services of this process.
    """
    state, heartbeat = TrainState(), LiveBeats(rank.quick_client)
    ledger = GroupLedger(
        client=client,
        link=rank.link,
        state=state,
        phases=PhaseClock(state, rank.events, rank.phase_file, heartbeat),
        events=rank.events,
        batch_wait_timeout_s=config.recovery.batch_wait_timeout_s,
        saves=rank.checkpointer,
        peers=rank.link.peers(model.dp.degree),
        poll_s=min(POLL_S, config.comm.train_timeout_seconds / 3),
    )
    rank.turns.timers.append(ledger.phases.set_apart)
    witness = EngineWitness(config, model, ledger, rank.serving)
    guards = _numeric_guards(config, model, ledger, witness)
    learner = _learner(config, model, live, outer, ledger, guards, rank)
    attempt = Attempt(
        model=model,
        parameters=trained_parameters(model),
        loss=model.loss_fn,
        batcher=model.batcher,
        dp=model.dp,
        group=group,
        link=rank.link,
        phases=ledger.phases,
        guards=guards,
        state_check=learner.state_check,
        engine_gaps=witness.gaps,
        is_recalled=lambda: rank.link.ask(heartbeat.recalled.is_set),
        max_norm=config.training.max_norm if rank.link.alone else None,
        skip_zero_gradient=config.rl.skip_zero_gradient,
        keeps_gradients=not (
            config.rollout.takes_turns or outer or config.rl.updates_per_batch > 1
        ),
        # A GPU may lack room for the copy.
        one_of_two=config.loss.on_policy
        and config.fault_tolerance.replica_groups == 2
        and model.device.type == "cpu",
    )
    recovery = Recovery(
        restore=learner.restore, group=group, ledger=ledger, guards=guards, flight=rank.flight
    )

    def after_write() -> None:
        ledger.phases.count_phase_so_far("write_weights")
        learner.state_check.verify()

    transport, dumps = rank.transport(after_write), None
    template = config.rollout.save_debug_train_data
    if template:
        cap = config.loss.ratio_cap
        dumps = TrainDumps(template, rank.run_folder, cap, rank.events, rank.fence)
    return Loop(
        model=model,
        learner=learner,
        ledger=ledger,
        recovery=recovery,
        attempt=attempt,
        method=_method(config, attempt, learner),
        publisher=WeightPublisher(transport, ledger),
        exporter=Exporter(
            write=rank.write_export,
            engine_dtype=transport.engine_dtype,
            state_check=learner.state_check,
            ledger=ledger,
        ),
        saver=_saver(config, learner, group, ledger, rank),
        turns=rank.turns,
        dumps=dumps,
        guards=guards,
        state_check=learner.state_check,
        witness=witness,
        watch=build_watch(config, ledger),
        check_model=partial(check_model, config, model, ledger, transport.engine_dtype),
    )


def join(config: TrainerConfig, loop: Loop, rank: Rank, secret: str) -> None:
    """Load the state to begin with, join the quorum, and start the heartbeat. Collective."""
    model, group, state = loop.model, loop.recovery.group, loop.state
    link = rank.link.for_thread()  # torchft's thread continues after a quorum is abandoned

    def any_replaced(members: list[str]) -> bool:
        fence = rank.fence
        return fence is not None and link.ask(lambda: fence.any_revoked(epochs_of(members)))

    # A heal does not carry frozen parameters.
    all_trained = all(p.requires_grad for part in model.model_parts for p in part.parameters())
    loop.recovery.attach(may_skip=all_trained)
    group.peers = Peers(
        group.replica_id, lambda: rank.quick_client.status()["members"], rank.phase_file.progress
    )
    hooks = GroupHooks(
        while_waiting=rank.raise_if_job_failed,
        on_quorum=rank.turns.take,
        around_heal=lambda: long_work(rank.link),
        before_overwrite=rank.checkpointer.maybe_wait_for_staging,
        dead_groups=loop.recovery.dead_groups,
        absent_groups=loop.recovery.absent_groups,
        any_replaced=any_replaced,
        is_complete=dataclasses.replace(loop.ledger, link=link).is_complete,
    )
    device = loop.attempt.parameters[0].device  # the host, with CPU offload
    group.join(loop.learner, device, secret, state.step, state.batches_committed, hooks)
    # A group that takes turns has its state off its device while it waits.
    if group.idle_heal is not None and not config.rollout.takes_turns:
        addresses = rank.link.gather(group.idle_heal.transport.metadata())
        rank.quick_client.state_addresses = tuple(addresses)
    if rank.link.is_leader:
        loop.phases.heartbeat.start(state.version, loop.phases.phase)


def _numeric_guards(
    config: TrainerConfig, model: Model, ledger: GroupLedger, witness: EngineWitness
) -> NumericGuards:
    rerun = Rerun(
        config.recovery,
        ledger.link,
        ledger.client,
        supervised=is_supervised(),
        exact=trainer_precision(config, model) == "float32",
        groups=config.fault_tolerance.replica_groups if config.fault_tolerance.enable else 1,
    )
    return NumericGuards(
        config.recovery, model.dp, model.model_parts, ledger.events, rerun, witness.gaps
    )


def _learner(
    config: TrainerConfig,
    model: Model,
    live: LiveState,
    outer: OuterOptimizer | None,
    ledger: GroupLedger,
    guards: NumericGuards,
    rank: Rank,
) -> Learner:
    offload, window = rank.turns.state, None
    host_copy = rank.checkpointer.host_copy = offload.host_copy = HostCopy(live.all_tensors)
    offload.add_modules(model.model_parts)
    offload.add_tensors(live.optimizer_tensors)
    offload.add_reader(rank.checkpointer.maybe_wait_for_staging)
    if outer is not None:
        parameters = trained_parameters(model)
        stream = fragment_stream(parameters, outer, config.fault_tolerance)
        work = WindowWork(parameters, live.optimizer_tensors)
        window = WindowState(parameters, outer, work, stream)
        offload.add_tensors(window.tensors)

    state_check, interval = StateCheck(), config.recovery.replica_hash_interval

    def optimizer_due(step: int) -> bool:
        saved = rank.checkpointer.is_due(step) or step == config.training.steps
        return saved or (interval > 0 and step % interval == 0)

    if config.recovery.check_replica_state or interval:
        shared = replicated(live, model, config.rl.updates_per_batch, window)
        state_check = ChecksumCheck(shared, ledger, optimizer_due)

    progress, uses = Progress(ledger.state, guards, host_copy, window), rank.copy_uses
    if ledger.client.member.replica_id:  # added by `torchtitan scale`; the memory is the first's
        uses = dataclasses.replace(uses, restarts=False)
    random_state = RandomState(rank.link.rank, model.device)
    return Learner(
        model=model,
        live=live,
        window=window,
        progress=progress,
        state_check=state_check,
        snapshots=MemorySnapshots(
            host_copy,
            uses,
            ledger,
            parts={"trainer": progress, "lr_scheduler": live.lr_schedulers, "rng": random_state},
            checksums=lambda: state_check.for_joiner().get("checksums", {}),
        ),
        checkpointer=rank.checkpointer,
        run_folder=rank.run_folder,
        link=rank.link,
        client=rank.quick_client,
    )


def _method(
    config: TrainerConfig, attempt: Attempt, learner: Learner
) -> Attempt | Updates | WindowAttempt:
    optimizers, count = learner.live.optimizers, config.rl.updates_per_batch

    def step_size() -> float:
        rate = max(float(g["lr"]) for o in optimizers for g in o.param_groups)
        return rate and rate * max(1.0, config.training.max_norm)

    if learner.window is not None:
        return WindowAttempt(attempt, learner.window, optimizers.step, step_size)
    if count > 1:
        return Updates(attempt, count, learner.step_optimizer, learner.progress.host_copy)
    return attempt


def _saver(
    config: TrainerConfig, learner: Learner, group: ReplicaGroup, ledger: GroupLedger, rank: Rank
) -> Saver:
    model, checkpointer = learner.model, rank.checkpointer
    if not config.recovery.save_optimizer:
        checkpointer.leave_out(OPTIMIZER)
    if learner.window is not None and learner.window.outer.has_state:
        checkpointer.add_part("outer_optimizer", learner.window.outer)
    coordinator = LedgerCoordinator(
        ledger=ledger,
        parameters=trained_parameters(model),
        state_check=learner.state_check,
        reseed=model.seed_step,
        model=rank.model_id,
        layout=rank.layout,
    )
    checkpointer.bind(
        coordinator,
        rank.link,
        RandomState(rank.link.rank, model.device),
        saves_last=not config.recovery.disable_last_saving,
        fence=rank.fence,
    )
    return Saver(
        config=config.recovery,
        last_step=config.training.steps,
        model=model,
        group=group,
        ledger=ledger,
        checkpointer=checkpointer,
        coordinator=coordinator,
        state_check=learner.state_check,
        turns=rank.turns,
    )
