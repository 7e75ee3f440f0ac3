"""TorchTitan's fault-tolerant trainer, fed from the journal.

This class owns the model and the optimizer, and builds the parts of the loop in trainer/loop.py.
"""

from __future__ import annotations

import contextlib
import dataclasses
import functools
import json
import logging
import os
import time
from collections.abc import Generator, Iterator
from dataclasses import dataclass, field
from datetime import timedelta
from pathlib import Path
from typing import Any

import torch
from torch.distributed.elastic.multiprocessing.errors import record
from typing_extensions import override

from torchtitan_rl_ft.config.derived.lora import job_lora
from torchtitan_rl_ft.config.derived.profile_steps import parse_steps
from torchtitan_rl_ft.config.resolve import Resolved
from torchtitan_rl_ft.config.sections import RLSection, RolloutSection
from torchtitan_rl_ft.config.sections.recovery import RecoverySection
from torchtitan_rl_ft.exit_codes import ExitCode
from torchtitan_rl_ft.journal.client import LedgerClient, LiveBeats
from torchtitan_rl_ft.journal.exits import LEFT, REQUEUE
from torchtitan_rl_ft.journal.protocol import CheckpointRef
from torchtitan_rl_ft.liveness import pulse
from torchtitan_rl_ft.liveness.phase_limits import limits_of, request_limit_s
from torchtitan_rl_ft.models.titan_moe import balanced_routing
from torchtitan_rl_ft.models.wrapper import parallelize_wrapped
from torchtitan_rl_ft.planning.host_copies import CopyUses
from torchtitan_rl_ft.platform import compiling, torchtitan_cpu
from torchtitan_rl_ft.platform.heap import keep_heap, trim_heap
from torchtitan_rl_ft.run_folder import SAVE_STEPS_ENV
from torchtitan_rl_ft.trainer.checkpoint.coordinator import LedgerCoordinator, layout_of, model_id
from torchtitan_rl_ft.trainer.checkpoint.host_copy import HostCopy
from torchtitan_rl_ft.trainer.checkpoint.last_save import save_after_failure
from torchtitan_rl_ft.trainer.checkpoint.manager import OPTIMIZER, RLCheckpointManager
from torchtitan_rl_ft.trainer.checkpoint.memory_snapshot import MemorySnapshots
from torchtitan_rl_ft.trainer.checkpoint.random_state import RandomState, seed_all
from torchtitan_rl_ft.trainer.colocation.device_turns import first_turn
from torchtitan_rl_ft.trainer.context_parallel.layout import GroupLayout, with_split_rows
from torchtitan_rl_ft.trainer.diagnostics import flight_record
from torchtitan_rl_ft.trainer.diagnostics.step_profiles import StepProfiles
from torchtitan_rl_ft.trainer.errors import PassTooLarge, RunStopped, leaves_state_intact
from torchtitan_rl_ft.trainer.group_link import GroupLink
from torchtitan_rl_ft.trainer.guards.engine_witness import EngineWitness
from torchtitan_rl_ft.trainer.guards.logprob_watch import build_watch
from torchtitan_rl_ft.trainer.guards.numeric import NumericGuards
from torchtitan_rl_ft.trainer.guards.replicated import frozen_parameters, replicated
from torchtitan_rl_ft.trainer.guards.rerun import Rerun
from torchtitan_rl_ft.trainer.guards.state_check import ChecksumCheck, StateCheck
from torchtitan_rl_ft.trainer.loop import Loop
from torchtitan_rl_ft.trainer.lora import Adapter
from torchtitan_rl_ft.trainer.losses.logprobs import row_logprobs
from torchtitan_rl_ft.trainer.losses.packed_loss import packed_loss
from torchtitan_rl_ft.trainer.losses.policy_loss import PolicyLoss
from torchtitan_rl_ft.trainer.losses.reference import (
    ReferencePolicy,
    build_reference,
    load_hf_weights,
)
from torchtitan_rl_ft.trainer.losses.row_shapes import build_batcher
from torchtitan_rl_ft.trainer.losses.rows import MicroBatch
from torchtitan_rl_ft.trainer.losses.warm_up import warm_up_rows
from torchtitan_rl_ft.trainer.memory import alarm
from torchtitan_rl_ft.trainer.memory.advice import lacks_memory
from torchtitan_rl_ft.trainer.memory.savings import MemorySaver
from torchtitan_rl_ft.trainer.model_check import check_model, trainer_precision
from torchtitan_rl_ft.trainer.process import (
    addresses,
    heartbeat,
    identity,
    preemption,
    signals,
    standby,
)
from torchtitan_rl_ft.trainer.process.fence import Fence
from torchtitan_rl_ft.trainer.process.long_work import long_work
from torchtitan_rl_ft.trainer.replica import nccl
from torchtitan_rl_ft.trainer.replica.group import GroupHooks, ReplicaGroup, epochs_of
from torchtitan_rl_ft.trainer.replica.live_state import LiveState
from torchtitan_rl_ft.trainer.replica.peers import Peers
from torchtitan_rl_ft.trainer.replica.shards import reset_fsdp, reshard, share_tied_shards
from torchtitan_rl_ft.trainer.sealed_batches import SealedBatchLoader
from torchtitan_rl_ft.trainer.semi_sync.outer_optimizer import outer_optimizer
from torchtitan_rl_ft.trainer.semi_sync.windows import WindowAttempt
from torchtitan_rl_ft.trainer.step.attempt import Attempt
from torchtitan_rl_ft.trainer.step.ledger import POLL_S, GroupLedger
from torchtitan_rl_ft.trainer.step.phases import PhaseClock
from torchtitan_rl_ft.trainer.step.publish import WeightPublisher, build_transport
from torchtitan_rl_ft.trainer.step.recovery import Recovery
from torchtitan_rl_ft.trainer.step.updates import Updates
from torchtitan_rl_ft.trainer.throughput import ModelFlops, Throughput
from torchtitan_rl_ft.trainer.titan import (
    BaseLoss,
    FaultTolerantTrainer,
    ParallelDims,
    dist_utils,
    full_dtensor,
    parallelize_qwen3,
)
from torchtitan_rl_ft.trainer.train_dumps import TrainDumps
from torchtitan_rl_ft.trainer.train_state import TrainState

logger = logging.getLogger(__name__)

PEERS_DEADLINE_S = 1.0
PHASES_THAT_OVERWRITE = ("attach", "quorum", "optimizer")
EXIT_DELAY_S = 2.0  # as in TorchTitan: rank 0 serves the store, so the other ranks finish first


class RLFaultTolerantTrainer(FaultTolerantTrainer):
    """TorchTitan's trainer for one rank of a replica group. It trains on the journal's batches."""

    @dataclass(kw_only=True, slots=True)
    class Config(FaultTolerantTrainer.Config):
        # It has all the fields of TorchTitan's class, without deriving from it.
        # pyrefly: ignore[bad-override]
        fault_tolerance: ReplicaGroup.Config = field(default_factory=ReplicaGroup.Config)
        dataloader: SealedBatchLoader.Config = field(default_factory=SealedBatchLoader.Config)
        checkpoint: RLCheckpointManager.Config = field(default_factory=RLCheckpointManager.Config)
        loss: PolicyLoss.Config = field(default_factory=PolicyLoss.Config)
        rl: RLSection = field(default_factory=RLSection)
        rollout: RolloutSection = field(default_factory=RolloutSection)
        recovery: RecoverySection = field(default_factory=RecoverySection)

    config: Config
    parallel_dims: GroupLayout
    loss_fn: PolicyLoss
    ft_manager: ReplicaGroup
    checkpointer: RLCheckpointManager

    def __init__(self, config: Config) -> None:
        self._cleanup = contextlib.ExitStack()
        self.run_folder = addresses.find_run(config.dump_folder, config.rollout)
        if not standby.is_standby():
            self._handle_signals(config)
        if config.fault_tolerance.enable:
            addresses.set_lighthouse(self.run_folder)
        self.turns = first_turn(config.rollout, self.run_folder, config.fault_tolerance.replica_id)
        self.train_state = TrainState()
        # The rollout role writes to TensorBoard and W&B for the whole run.
        metrics = dataclasses.replace(config.metrics, enable_tensorboard=False, enable_wandb=False)
        if (unsharded := without_needless_fsdp(config)) is not config:
            keep_heap()  # FSDP's buffers would fragment it by a gigabyte per rank
        # TorchTitan would divide a global batch size among all FSDP ranks, in whole micro-batches.
        training = dataclasses.replace(config.training, global_batch_size=-1)
        config = with_split_rows(dataclasses.replace(unsharded, metrics=metrics, training=training))
        self._job = Resolved.read(self.run_folder.path)
        self._memory = MemorySaver(self._job, self._abandon_pass)
        config = self._memory.applied_to(config)
        lora = job_lora(self._job, Path(config.hf_assets_path))
        self._lora = None if lora is None else Adapter(lora)
        super().__init__(config if self._lora is None else self._lora.added_to(config))
        self._cleanup.callback(self.ft_manager.leave)
        torchtitan_cpu.prepare_model(self.model_parts)
        share_tied_shards(self.model_parts)
        self._outer = None
        if (method := config.fault_tolerance.semi_sync_method) is not None:
            self._outer = outer_optimizer(self.model_parts, method, config.fault_tolerance)
        self.state = LiveState(
            self.model_parts,
            self.optimizers,
            self.lr_schedulers,
            self,
            outer=self._outer.tensors if self._outer else dict,
        )
        self._host_copy = HostCopy(self.state.all_tensors)
        self.checkpointer.host_copy = self.turns.state.host_copy = self._host_copy
        self.link = GroupLink()
        self._adapter = self._build_adapter()
        if self._lora is not None:  # neither checkpoints nor heals carry the base
            with long_work(self.link):
                load_hf_weights(self.model_parts, self._adapter, config.hf_assets_path)
            self._lora.reset(config.rl.seed)
        self._reference = self._build_reference(config) if config.rl.kl_coef > 0 else None
        self._frozen = frozen_parameters(self.model_parts, self._reference)
        self._batcher = build_batcher(config, self.model_config, self.parallel_dims.asked)
        self._throughput = self._build_throughput()
        self._memory.catch_up(self._batcher, self.link)
        self._warm_up()

        if standby.is_standby():
            trim_heap()
        # A standby waits here. Everything below depends on the replica id.
        if (promotion := standby.wait_for_promotion(standby.BUILT)) is not None:
            self.config.fault_tolerance.replica_id = promotion.replica_id
            self.ft_manager.set_replica_id(promotion.replica_id)
            self._handle_signals(self.config)
            self._memory.catch_up(self._batcher, self.link)
        self._fence = Fence.of_this_process(self.run_folder)
        self.loop = self._build_loop(self._connect())
        self._bind_checkpoints()
        self._bind_turns()
        self._timeouts_shortened = False

    # Construction -----------------------------------------------------------------------

    @override
    def init_distributed(self) -> ParallelDims:
        if self.config.fault_tolerance.enable:
            nccl.disable_monitor()
        parallel_dims = super().init_distributed()
        # TorchTitan's base trainer makes this call, and its fault-tolerant trainer does not.
        dist_utils.set_spmd_backend(self.config.parallelism.spmd_backend)
        return GroupLayout(parallel_dims)

    def _handle_signals(self, config: Config) -> None:
        if not config.recovery.exit_signal_handler:
            return
        member = identity.this_member(config.fault_tolerance.replica_id)
        client = LedgerClient(addresses.role_client(self.run_folder, "rollout"), member)
        reason = f"SIGTERM to trainer-{member.replica_id} (rank {os.environ.get('RANK', '0')})"
        handler = signals.SignalWatch(lambda: client.ask_exit(reason, signals.ASK_TIMEOUT_S))
        self._cleanup.callback(handler.close)
        self._cleanup.enter_context(preemption.watching(client.exit_notice))

    def _build_adapter(self) -> Any:
        spec = self.config.model_spec
        assert spec is not None and spec.state_dict_adapter is not None
        return spec.state_dict_adapter(self.model_config, self.config.hf_assets_path)

    def _build_reference(self, config: Config) -> ReferencePolicy:
        """The model of `config` has no LoRA adapter."""
        recorder = self.loss_fn.recorder
        if self._lora is not None and not config.rl.kl_reference:
            return ReferencePolicy(self.model_parts[0], self.train_context, recorder, self._lora)
        model = build_reference(config, self.model_config, self.parallel_dims, self.device)
        directory = config.rl.kl_reference or config.hf_assets_path
        with long_work(self.link):
            load_hf_weights([model], self._adapter, directory)
        self.turns.state.add_modules([model])
        return ReferencePolicy(model, self.train_context, recorder)

    def _build_throughput(self) -> Throughput:
        training, processor = self.config.training, self.metrics_processor
        adapter = 0 if self._lora is None else self._lora.lora.parameters
        flops = ModelFlops.of(
            self.model_config, processor.num_flops_per_token, training.seq_len, adapter=adapter
        )
        return Throughput(processor, flops, training.mixed_precision_param, self.link)

    def _warm_up(self) -> None:
        """Compile and initialize lazily now, while no other group waits for this one."""
        config, phase = self.config, heartbeat.begin(self.run_folder.phases)
        compiles = config.compile.enable or self.device.type != "cpu"  # FlexAttention always does
        random_state = RandomState(self.link.rank, self.device)
        before = random_state.state_dict()
        with (
            # The dummy tokens are equal, so they would all go to the experts of one rank.
            balanced_routing(self._models(), self.device, compiled=config.compile.enable),
            contextlib.nullcontext() if self._batcher.fixed else compiling.any_length(),
            long_work(self.link, compiling.finished_stages),
        ):
            for row in warm_up_rows(self._batcher, config.training.seq_len if compiles else None):
                phase.enter("warm_up")
                if config.rl.updates_per_batch > 1:
                    self._logprobs(row)
                self.run_row(row, self.loss_fn).item()
        phase.enter("starting")
        random_state.load_state_dict(before)
        self.discard()
        self.loss_fn.reset()

    def _connect(self) -> GroupLedger:
        """Connect this rank to the event log, the hang detector, serving and the ledger."""
        config, run = self.config, self.run_folder
        member = identity.this_member(self.ft_manager.replica_id)
        self.events = identity.event_sink(run, member.replica_id)
        self._quick_client = client = LedgerClient(
            addresses.role_client(run, "rollout"), member, PEERS_DEADLINE_S
        )
        self._heartbeat = LiveBeats(client)
        self.ft_manager.peers = Peers(
            member.replica_id, lambda: client.status()["members"], heartbeat.report_progress
        )
        phases = PhaseClock(
            self.train_state, self.events, heartbeat.begin(run.phases), self._heartbeat
        )
        heartbeat.arm(limits_of(config.recovery, config.fault_tolerance))
        identity.register_with_serving(addresses.role_client(run, "serving"), member)
        self._flight = flight_record.from_config(
            config.comm, run.path, member.replica_id, lambda: self.ft_manager.quorum_id
        )
        self._profiles = StepProfiles(
            run.profiles,
            parse_steps(self._job.sections.observability.profile_steps),
            identity.rank_name(member.replica_id),
            self.events,
            phases.enter,
        )
        return GroupLedger(
            client=LedgerClient(
                addresses.role_client(run, "rollout", fail_with_job=True),
                member,
                request_limit_s(config.recovery.rank_silence_timeout_s),
            ),
            link=self.link,
            state=self.train_state,
            phases=phases,
            events=self.events,
            batch_wait_timeout_s=config.recovery.batch_wait_timeout_s,
            saves=self.checkpointer,
            poll_s=min(POLL_S, config.comm.train_timeout_seconds / 3),
        )

    def _build_loop(self, ledger: GroupLedger) -> Loop:
        config, run = self.config, self.run_folder
        transport = build_transport(
            config.rollout,
            self.model_parts,
            self._adapter,
            self.link,
            run,
            assets=Path(config.hf_assets_path),
            replica_id=self.ft_manager.replica_id,
            sync=config.rl.mode == "sync",
            lora=self._lora,
        )
        publisher = WeightPublisher(transport, ledger)
        self._cleanup.callback(publisher.close)
        attempt = self._build_attempt(ledger.phases)
        window = dumps = updates = None
        if config.rl.updates_per_batch > 1:
            updates = Updates(
                attempt,
                config.rl.updates_per_batch,
                link=self.link,
                logprobs=self._logprobs,
                step_optimizer=self._step_optimizer,
                host_copy=self._host_copy,
            )
        if self._outer is not None:
            window = WindowAttempt(
                attempt,
                link=self.link,
                outer=self._outer,
                inner_update=self.optimizers.step,
                step_size=self._step_size,
                optimizer_tensors=self.state.optimizer_tensors,
            )
        if template := config.rollout.save_debug_train_data:
            dumps = TrainDumps(template, run.path, config.loss.ratio_cap, self.events, self._fence)
        state_check = self._build_state_check(ledger, window)
        attempt.before_sum = transport.after_write = state_check.verify
        self.checkpointer.state_flaw = state_check.flaw
        self._snapshots = self._build_snapshots(ledger, state_check)
        return Loop(
            trainer=self,
            state=self.train_state,
            ledger=ledger,
            recovery=Recovery(
                restore=self.restore,
                state=self.train_state,
                group=self.ft_manager,
                link=self.link,
                ledger=ledger,
                guards=attempt.guards,
                phases=ledger.phases,
                events=self.events,
                flight=self._flight,
            ),
            attempt=attempt,
            guards=attempt.guards,
            publisher=publisher,
            phases=ledger.phases,
            window=window,
            updates=updates,
            check_model=functools.partial(check_model, self),
            watch=build_watch(self),
            witness=EngineWitness(self, attempt, ledger),
            dumps=dumps,
            turns=self.turns,
            state_check=state_check,
            snapshots=self._snapshots,
        )

    def _build_snapshots(self, ledger: GroupLedger, state_check: StateCheck) -> MemorySnapshots:
        uses = CopyUses.of(self._job)
        if self.ft_manager.replica_id:  # added by `torchtitan scale`; the memory is the first one's
            uses = dataclasses.replace(uses, restarts=False)
        random_state = RandomState(self.link.rank, self.device)
        return MemorySnapshots(
            self._host_copy,
            uses,
            ledger,
            parts={"trainer": self, "lr_scheduler": self.lr_schedulers, "rng": random_state},
            checksums=lambda: state_check.for_joiner().get("checksums", {}),
        )

    def _build_state_check(self, ledger: GroupLedger, window: WindowAttempt | None) -> StateCheck:
        config, interval = self.config, self.config.recovery.replica_hash_interval
        if not (config.recovery.check_replica_state or interval):
            return StateCheck()

        def optimizer_due(step: int) -> bool:
            saved = self.checkpointer.is_due(step) or step == config.training.steps
            return saved or (interval > 0 and step % interval == 0)

        updates = config.rl.updates_per_batch
        state = replicated(self.state, self._frozen, self.optimizers, updates, window, self._outer)
        return ChecksumCheck(state, ledger, optimizer_due)

    def _build_attempt(self, phases: PhaseClock) -> Attempt:
        config, dp = self.config, self.parallel_dims.data_parallel()
        rerun = Rerun(
            config.recovery,
            self.link,
            exact=trainer_precision(self) == "float32",
            groups=config.fault_tolerance.replica_groups if config.fault_tolerance.enable else 1,
        )
        return Attempt(
            model=self,
            parameters=self._parameters(),
            loss=self.loss_fn,
            batcher=self._batcher,
            group=self.ft_manager,
            dp=dp,
            guards=NumericGuards(config.recovery, dp, self.model_parts, self.events, rerun),
            phases=phases,
            max_norm=config.training.max_norm if self.parallel_dims.world_size == 1 else None,
            skip_zero_gradient=config.rl.skip_zero_gradient,
            keeps_gradients=not self._colocated,
            is_recalled=lambda: self.link.ask(self._heartbeat.recalled.is_set),
            # A GPU may lack room for the copy.
            one_of_two=config.loss.on_policy
            and config.fault_tolerance.replica_groups == 2
            and self.device.type == "cpu",
        )

    def _bind_checkpoints(self) -> None:
        config = self.config
        if self._lora is not None:
            self.checkpointer.leave_out_base(self._lora, config.training.dtype)
        if not config.recovery.save_optimizer:
            self.checkpointer.leave_out(OPTIMIZER)
        if self._outer is not None and self._outer.has_state:
            self.checkpointer.add_part("outer_optimizer", self._outer)
        self._coordinator = LedgerCoordinator(
            ledger=self.loop.ledger,
            parameters=self._parameters(),
            reseed=self.seed_step,
            model=model_id(config),
            layout=layout_of(
                config, self.parallel_dims.asked, config.fault_tolerance.replica_groups
            ),
        )
        self.checkpointer.bind(
            self._coordinator,
            self.link,
            RandomState(self.link.rank, self.device),
            saves_last=not config.recovery.disable_last_saving,
            fence=self._fence,
        )

    def _bind_turns(self) -> None:
        """Name what a colocated rank moves off its device while engines generate."""
        state = self.turns.state
        state.add_modules(self.model_parts)
        state.add_tensors(self.state.optimizer_tensors)
        if self.loop.window is not None:
            state.add_tensors(self.loop.window.own_tensors)
        state.add_reader(self.checkpointer.maybe_wait_for_staging)

    def _hooks(self) -> GroupHooks:
        link = self.link.for_thread()  # torchft's thread continues after a quorum is abandoned

        def any_replaced(members: list[str]) -> bool:
            if (fence := self._fence) is None:
                return False
            return link.ask(lambda: fence.any_revoked(epochs_of(members)))

        return GroupHooks(
            while_waiting=lambda: addresses.raise_if_job_failed(self.run_folder),
            on_quorum=self.turns.take,
            around_heal=lambda: long_work(self.link),
            before_overwrite=self.checkpointer.maybe_wait_for_staging,
            dead_groups=self.loop.recovery.dead_groups,
            any_replaced=any_replaced,
            is_complete=dataclasses.replace(self.loop.ledger, link=link).is_complete,
        )

    @property
    def _colocated(self) -> bool:
        return self.config.rollout.placement == "colocated"

    def _models(self) -> list[torch.nn.Module]:
        return [*self.model_parts, *([self._reference.model] if self._reference else [])]

    def _parameters(self) -> list[torch.nn.Parameter]:
        return [p for part in self.model_parts for p in part.parameters() if p.requires_grad]

    # Start and end of the run -----------------------------------------------------------

    @override
    def train(self) -> None:
        """Train until the ledger ends the run. Exits the process if it failed or is requeued."""
        # A heal does not carry frozen parameters.
        all_trained = all(p.requires_grad for part in self.model_parts for p in part.parameters())
        self.loop.recovery.attach(may_skip=all_trained)
        if self.device.type != "cpu":
            trim_heap()  # initialization and loading have freed large buffers
        state = self.train_state
        self.ft_manager.join(
            self.state, self.run_folder.secret(), state.step, state.batches_committed, self._hooks()
        )
        # A colocated group's state is off its device while it waits.
        if (heal := self.ft_manager.idle_heal) is not None and not self._colocated:
            self._quick_client.state_addresses = tuple(self.link.gather(heal.transport.metadata()))
        if self.link.is_leader:
            self._heartbeat.start(state.version, self.loop.phases.phase)
        try:
            with (
                self._flight.recording() if self._flight else contextlib.nullcontext(),
                alarm.listening(spared=self.checkpointer.enable and self.checkpointer.pg),
            ):
                stopped = self._run_loop()
                assert stopped is not None  # @record returns None after SystemExit(0)
        except Exception as e:
            if lacks_memory(e) or alarm.has_sounded():
                self._save_after_lack_of_memory(e)
            elif leaves_state_intact(e):
                self._save_after_failure()
            raise
        finally:
            self._heartbeat.stop()
        logger.info("Run is over (%s): %s", stopped.outcome, stopped)
        if stopped.outcome == "failed":
            raise SystemExit(ExitCode.FAILED)
        if stopped.outcome in (REQUEUE, LEFT):
            self.close()
            if stopped.outcome == REQUEUE:
                signals.exit_now(ExitCode.REQUEUE)
            raise SystemExit(ExitCode.REQUEUE)

    @record
    def _run_loop(self) -> RunStopped:
        logger.info("Training starts at step %d", self.step + 1)
        with self.config.profiler.build(
            global_step=self.step,
            base_folder=self.config.dump_folder,
            leaf_folder=f"replica_{self.ft_manager.replica_id}" if self.ft_manager.enabled else "",
        ) as self._profiler:
            if self._snapshots.unsaved:  # the predecessor may have died before its save
                self.save_if_due()
            stopped = self.loop.run(self.batch_generator(self.dataloader))
            self._leave(stopped.outcome)
        if stopped.outcome == REQUEUE:
            self.link.gather(None)  # a barrier
        elif self.link.is_leader:
            time.sleep(EXIT_DELAY_S)
        return stopped

    def _leave(self, outcome: str) -> None:
        """Leave the quorum, and save the last commit if the run will be resumed."""
        self._copy_counters()
        self._leave_quorum()
        reshard(self.model_parts)
        if outcome == "failed":
            self._save_after_failure()
        self.checkpointer.finish(wait=True)
        early = outcome == REQUEUE or self.step < self.config.training.steps
        if early and outcome not in ("failed", LEFT) and self.step > 0:
            self._take_turn_to_save()
            if self.checkpointer.enable:
                self.loop.state_check.compare_for_exit()
            self.checkpointer.save_for_exit(self.step)

    def _leave_quorum(self) -> None:
        self.ft_manager.leave()  # first, or peers would wait for this group's heartbeat to time out
        if self.checkpointer.is_saving:  # the job's end waits for this phase
            self.loop.phases.enter("checkpoint")

    def _save_after_failure(self) -> None:
        self._leave_quorum()
        self._take_turn_to_save()
        wait_s = self.config.recovery.batch_wait_timeout_s
        save_after_failure(self.checkpointer, self._coordinator, self.ft_manager.replica_id, wait_s)

    def _save_after_lack_of_memory(self, error: Exception) -> None:
        """The same batch may end all groups. If a rank has met PassTooLarge, all raise that."""
        errors = [error if isinstance(error, PassTooLarge) else None]
        intact = self.loop.phases.phase not in PHASES_THAT_OVERWRITE
        if self.loop.window is not None and lacks_memory(error) and not errors[0]:
            intact = False  # putting its base back takes memory too
        try:
            self._leave_quorum()
            alarm.reconnect(self.link)
            errors = self.link.gather(errors[0])
            if self.link.all_agree(intact) and self.train_state.step > 0:
                self._abandon_pass()
                self.loop.state_check.refused()
                self._save_for_successor()
        except Exception:  # it must not hide the cause
            logger.exception("step %d was not saved", self.train_state.step)
        if errors := [e for e in errors if e is not None]:
            raise max(errors, key=lambda e: e.adapted) from None

    def _save_for_successor(self) -> None:
        if self.config.recovery.save_optimizer:  # or it could not load the checkpoint
            self._take_turn_to_save()
            self.checkpointer.save_for_exit(self.train_state.step)

    def _take_turn_to_save(self) -> None:
        if self.checkpointer.enable and self.train_state.step > 0:
            self.turns.take_for_exit()

    @override
    def close(self) -> None:
        with pulse.waiting():
            self._cleanup.close()
            super().close()

    # Called by the loop -----------------------------------------------------------------

    @override
    def should_continue_training(self) -> bool:
        """The ledger ends the run: after the last step there may still be a policy to publish."""
        return True

    @contextlib.contextmanager
    def around_step(self) -> Generator[None]:
        """The housekeeping of TorchTitan's own loop."""
        self.step += 1
        self.gc_handler.run(self.step)
        yield
        with pulse.waiting():
            if self.config.validator.enable and self.validator.should_validate(self.step):
                self.validator.validate(self.model_parts, self.step)
            self._profiler.step()

    @override
    def train_step(self, data_iterator: Iterator[Any]) -> None:
        """Commit one more step; `self.step` is then that step. Raises RunStopped."""
        with self._profiles.around(self.train_state.step + 1):
            self.loop.step()
        if not self._timeouts_shortened:  # lazy initialization and compilation are over
            self._timeouts_shortened = True
            timeout = timedelta(seconds=self.config.comm.train_timeout_seconds)
            dist_utils.set_pg_timeouts(timeout=timeout, parallel_dims=self.parallel_dims)

    def seed_step(self, inner_step: int = 0) -> None:
        """Seed all generators, so that a retried step draws the same numbers in any process."""
        rank = self.loop.attempt.dp.rank
        seed_all(self.config.debug.seed or 0, self.train_state.step, rank, inner_step)

    def forward_backward(self, rows: MicroBatch) -> torch.Tensor:
        """Accumulate the gradients of one micro-batch and return its loss. Raises Preempted."""
        preemption.check(self.link)
        self._throughput.count(rows)
        with self.loss_fn.watching() as logprobs:
            loss = self.run_row(rows, self.loss_fn)
        if self.loop.witness is not None:
            self.loop.witness.gaps.record(rows, torch.cat(logprobs))
        return loss

    def _parallelized(self, row: MicroBatch) -> MicroBatch:
        if self.config.parallelism.spmd_backend == "full_dtensor":
            inputs = row.input_BS.to(self.device), row.positions_BS.to(self.device)
            input_BS, positions_BS, _ = full_dtensor.parallelize_inputs(
                self.parallel_dims, *inputs, {}
            )
            row = dataclasses.replace(row, input_BS=input_BS, positions_BS=positions_BS)
        return row

    def _logprobs(self, row: MicroBatch) -> torch.Tensor:
        return self._memory.run(row, self._batcher, lambda: self._row_logprobs(row))

    def _row_logprobs(self, row: MicroBatch) -> torch.Tensor:
        row, labels_BAC = self._parallelized(row), row.labels_BAC.to(self.device)
        with self.train_context():
            return row_logprobs(self.model_parts[0], row, labels_BAC, self.loss_fn.recorder)

    def run_row(self, row: MicroBatch, loss_fn: BaseLoss) -> torch.Tensor:
        """The forward pass of one row, and its backward pass if gradients are enabled."""
        return self._memory.run(row, self._batcher, lambda: self._run_row(row, loss_fn))

    def _run_row(self, row: MicroBatch, loss_fn: BaseLoss) -> torch.Tensor:
        row, labels_BAC = self._parallelized(row), row.labels_BAC.to(self.device)
        if self._reference is not None and loss_fn is self.loss_fn:
            self._reference.fill(row, labels_BAC)
        with self.train_context():
            loss = packed_loss(self.model_parts[0], loss_fn, row, labels_BAC)
            if torch.is_grad_enabled():
                loss.backward()
        if self._lora is not None:
            self._lora.release()
        return loss

    def _abandon_pass(self) -> None:
        reset_fsdp(self._models())
        if self._lora is not None:
            self._lora.release()
        self.discard()
        self.loss_fn.reset()

    def clip_grad_norm(self, max_norm: float | None = None) -> torch.Tensor:
        return dist_utils.clip_grad_norm_(
            self._parameters(),
            self.config.training.max_norm if max_norm is None else max_norm,
            foreach=True,
            pp_mesh=self.parallel_dims.get_optional_mesh("pp"),
            ep_enabled=self.parallel_dims.ep_enabled,
        )

    def discard(self) -> None:
        """Drop the gradients."""
        self.optimizers.zero_grad()

    def update(self) -> dict[str, float]:
        """Step the optimizer and the scheduler. Returns the learning rates that were used."""
        rates = self.lr_schedulers.get_metrics()
        self._host_copy.changed()
        self.checkpointer.maybe_wait_for_staging()
        with self.loop.state_check.around_update(last=True):
            if self.loop.window is not None:
                self.loop.window.outer_step()
            else:
                self.optimizers.step()
        self.lr_schedulers.step()
        self.optimizers.zero_grad()
        return rates

    def _step_size(self) -> float:
        """About how far an optimizer step can move one weight."""
        rate = max(float(g["lr"]) for o in self.optimizers for g in o.param_groups)
        return rate and rate * max(1.0, self.config.training.max_norm)

    def _step_optimizer(self) -> None:
        self.checkpointer.maybe_wait_for_staging()
        with self.loop.state_check.around_update(last=False):
            self.optimizers.step()

    def committed(self, metrics: dict[str, float]) -> None:
        """Log a committed step, and add its throughput and peak memory to `metrics`."""
        self._copy_counters()
        metrics |= self._throughput.end_step(self.step, metrics)

    def save_if_due(self) -> None:
        self.checkpointer.save(self.step, last_step=self.step == self.config.training.steps)
        if str(self.step) in os.environ.get(SAVE_STEPS_ENV, "").split():
            self._save_for_successor()

    def make_save_due(self) -> None:
        self.checkpointer.due_step = self.train_state.step

    def save_now(self) -> None:
        step = self.train_state.step  # `self.step` already counts the step that is awaited
        self.checkpointer.save_now(step, last_step=step == self.config.training.steps)

    # Restoring and healing --------------------------------------------------------------

    def drop_state(self) -> None:
        """Forget the corrupt state, and reload the parts that no heal or checkpoint replaces."""
        self.checkpointer.finish(wait=True)
        self.discard()
        self.loss_fn.reset()
        self.load_progress(TrainState().to_json())
        config, reference = self.config, self._reference
        with long_work(self.link):
            if self._lora is not None:
                load_hf_weights(self.model_parts, self._adapter, config.hf_assets_path)
            if reference is not None and reference.model not in self.model_parts:
                directory = config.rl.kl_reference or config.hf_assets_path
                load_hf_weights([reference.model], self._adapter, directory)

    def restore(self, checkpoint: CheckpointRef | None) -> None:
        """Load a memory snapshot, or else the checkpoint, or the initial weights if it is None.

        Raises CheckpointDamaged, CheckpointUnusable, FileNotFoundError, or RuntimeError if the
        checkpoint belongs to another history.
        """
        loading = LiveBeats(self._quick_client)  # the other groups wait for this one while it lives
        if self.link.is_leader:
            loading.start(self.train_state.version, "attach")
        try:
            with long_work(self.link):
                self._load(checkpoint)
                self.loop.state_check.loaded()
        finally:
            loading.stop()

    def _load(self, checkpoint: CheckpointRef | None) -> None:
        if self._snapshots.restore(checkpoint.step if checkpoint else 0):
            logger.info("restored the memory snapshot of step %d", self.step)
        elif checkpoint is None:
            # All groups load the same file, even when checkpointing is disabled.
            if self._lora is not None:
                self._lora.reset(self.config.rl.seed, self._job.sections.lora.adapter_path)
            elif self.checkpointer.enable and self.config.checkpoint.initial_load_path:
                self.checkpointer.load_initial()
            else:
                load_hf_weights(self.model_parts, self._adapter, self.config.hf_assets_path)
            self.state.reset_optimizer()
            self.load_progress(TrainState().to_json())
        else:
            self.checkpointer.restore(self.run_folder.path / checkpoint.path)
            found, expected = self.train_state.version, checkpoint.version
            if found != expected:
                raise RuntimeError(
                    f"checkpoint {checkpoint.path} holds {found}, but the ledger expects {expected}"
                )
        # Loading a scheduler does not update the learning rates of its optimizer.
        for scheduler in self.lr_schedulers:
            rates = scheduler.get_last_lr()
            for group, rate in zip(scheduler.optimizer.param_groups, rates, strict=True):
                group["lr"] = rate

    def progress(self) -> dict[str, Any]:
        return self._saved_progress() | {"state_check": self.loop.state_check.for_joiner()}

    def _saved_progress(self) -> dict[str, Any]:
        return self.train_state.to_json() | {"usual_norm": self.loop.guards.rerun.scale.usual}

    def load_progress(self, progress: dict[str, Any]) -> None:
        self._host_copy.changed()
        self.train_state.load(progress)
        self.loop.guards.rerun.scale.usual = progress.get("usual_norm", 0.0)
        self._copy_counters()
        if self.loop.window is not None:
            self.loop.window.reset()
        if "state_check" in progress:  # a heal
            self.loop.state_check.healed(progress["state_check"])

    @override
    def state_dict(self) -> dict[str, Any]:
        # One string, because DCP flattens nested values and loads only the keys that exist.
        return {"progress": json.dumps(self._saved_progress())}

    @override
    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        self.load_progress(json.loads(state_dict["progress"]))

    def _copy_counters(self) -> None:
        """Update TorchTitan's own counters."""
        self.step, self.ntokens_seen = self.train_state.step, self.train_state.tokens_seen


def without_needless_fsdp(config: RLFaultTolerantTrainer.Config) -> RLFaultTolerantTrainer.Config:
    """A single CPU rank in float32 has nothing to shard or cast. FSDP would still copy every
    parameter and gradient twice per micro-batch, which takes about a third of its time."""
    training, spec = config.training, config.model_spec
    needless = (
        torchtitan_cpu.needed()
        and os.environ.get("WORLD_SIZE") == "1"
        and training.dtype == training.mixed_precision_param == "float32"
        and config.parallelism.spmd_backend == "spmd_types"
    )
    ours = (parallelize_qwen3, parallelize_wrapped)
    if spec is None or spec.parallelize_fn not in ours or not needless:
        return config
    unsharded = functools.partial(spec.parallelize_fn, skip_dp=True)
    return dataclasses.replace(
        config, model_spec=dataclasses.replace(spec, parallelize_fn=unsharded)
    )
