"""TorchTitan's fault-tolerant trainer, fed from the journal.

This class owns the model and the optimizer, and runs their passes. builder.py makes the loop.
"""

from __future__ import annotations

import contextlib
import dataclasses
import functools
import logging
import os
import time
from collections.abc import Generator, Iterator, Mapping
from dataclasses import dataclass
from datetime import timedelta
from pathlib import Path
from typing import Any, override

import torch
from torch.distributed.elastic.multiprocessing.errors import record

from torchtitan_rl_ft.base.events import types as ev
from torchtitan_rl_ft.base.exit_codes import ExitCode
from torchtitan_rl_ft.base.liveness import progress, pulse
from torchtitan_rl_ft.base.liveness.phase_limits import request_limit_s
from torchtitan_rl_ft.base.run_folder import start_count
from torchtitan_rl_ft.config.derived.choices import choices_kind
from torchtitan_rl_ft.config.derived.lora import (
    keeps_base_as_reference,
    trainer_lora,
)
from torchtitan_rl_ft.config.derived.mirror import mirror_of
from torchtitan_rl_ft.config.derived.phase_limits import limits_of
from torchtitan_rl_ft.config.derived.profile_steps import parse_steps
from torchtitan_rl_ft.config.planning.host_copies import CopyUses
from torchtitan_rl_ft.config.resolve import Resolved
from torchtitan_rl_ft.journal.client import LedgerClient
from torchtitan_rl_ft.journal.exits import LEFT, REQUEUE
from torchtitan_rl_ft.models.platform import compiling, cpu_products, torchtitan_cpu
from torchtitan_rl_ft.models.platform.copies import to_device
from torchtitan_rl_ft.models.platform.heap import keep_heap, trim_heap
from torchtitan_rl_ft.models.titan_moe import balanced_routing
from torchtitan_rl_ft.models.wrapper import parallelize_wrapped
from torchtitan_rl_ft.trainer import builder
from torchtitan_rl_ft.trainer.checkpoint.coordinator import layout_of, model_id
from torchtitan_rl_ft.trainer.checkpoint.initial import load_weights
from torchtitan_rl_ft.trainer.checkpoint.manager import RLCheckpointManager
from torchtitan_rl_ft.trainer.checkpoint.random_state import RandomState, seed_all
from torchtitan_rl_ft.trainer.colocation.device_turns import first_turn
from torchtitan_rl_ft.trainer.colocation.residence import leave_room_for_engine
from torchtitan_rl_ft.trainer.config import TrainerConfig
from torchtitan_rl_ft.trainer.context_parallel.layout import GroupLayout, with_split_context
from torchtitan_rl_ft.trainer.diagnostics import flight_record
from torchtitan_rl_ft.trainer.diagnostics.step_profiles import StepProfiles
from torchtitan_rl_ft.trainer.errors import RunStopped, until_it_fits
from torchtitan_rl_ft.trainer.frozen_tower import FrozenTower
from torchtitan_rl_ft.trainer.group_link import GroupLink
from torchtitan_rl_ft.trainer.guards.replicated import frozen_parameters
from torchtitan_rl_ft.trainer.lora import Adapter
from torchtitan_rl_ft.trainer.losses.logprobs import packed_logprobs
from torchtitan_rl_ft.trainer.losses.micro_batch import MicroBatch
from torchtitan_rl_ft.trainer.losses.packed_loss import packed_loss
from torchtitan_rl_ft.trainer.losses.policy_loss import PolicyLoss
from torchtitan_rl_ft.trainer.losses.reference import (
    ReferencePolicy,
    build_reference,
    load_hf_weights,
)
from torchtitan_rl_ft.trainer.losses.shapes import build_batcher
from torchtitan_rl_ft.trainer.losses.warm_up import tuning_length, warm_up_micro_batches
from torchtitan_rl_ft.trainer.memory import alarm
from torchtitan_rl_ft.trainer.memory.savings import MemorySaver
from torchtitan_rl_ft.trainer.model import trained_parameters
from torchtitan_rl_ft.trainer.optimizers import hold_final_rate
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
from torchtitan_rl_ft.trainer.publishing.export_writer import ExportWriter
from torchtitan_rl_ft.trainer.publishing.publisher import LiveWeights
from torchtitan_rl_ft.trainer.replica import nccl
from torchtitan_rl_ft.trainer.replica.group import ReplicaGroup
from torchtitan_rl_ft.trainer.replica.live_state import LiveState
from torchtitan_rl_ft.trainer.replica.shards import reset_fsdp, share_tied_shards
from torchtitan_rl_ft.trainer.routing_replay import Replay, build_replay
from torchtitan_rl_ft.trainer.semi_sync.outer_optimizer import outer_optimizer
from torchtitan_rl_ft.trainer.step.publish import build_transport
from torchtitan_rl_ft.trainer.throughput import ModelFlops, Throughput
from torchtitan_rl_ft.trainer.titan import (
    TORCH_DTYPE_MAP,
    BaseLoss,
    FaultTolerantTrainer,
    ParallelDims,
    dist_utils,
    full_dtensor,
    parallelize_qwen3,
)
from torchtitan_rl_ft.weights.initial_adapter import initial_folder
from torchtitan_rl_ft.weights.initial_checkpoint import InitialCheckpoint

logger = logging.getLogger(__name__)

PEERS_DEADLINE_S = 1.0
EXIT_DELAY_S = 2.0  # as in TorchTitan: rank 0 serves the store, so the other ranks finish first


class RLFaultTolerantTrainer(FaultTolerantTrainer):
    """TorchTitan's trainer for one rank of a replica group. It trains on the journal's batches."""

    @dataclass(kw_only=True, slots=True)
    class Config(TrainerConfig):
        """TorchTitan builds the class in which a `Config` is nested."""

    config: Config
    parallel_dims: GroupLayout
    loss_fn: PolicyLoss
    ft_manager: ReplicaGroup
    checkpointer: RLCheckpointManager
    frozen: Mapping[str, torch.Tensor]
    replay: Replay | None

    def __init__(self, config: Config) -> None:
        self._cleanup = contextlib.ExitStack()
        self.run_folder = addresses.find_run(config.dump_folder, config.rollout)
        if not standby.is_standby():
            self._handle_signals(config)
        if config.fault_tolerance.enable:
            addresses.set_lighthouse(self.run_folder)
        self.turns = first_turn(config.rollout, self.run_folder, config.fault_tolerance.replica_id)
        # The rollout role writes to TensorBoard and W&B for the whole run.
        metrics = dataclasses.replace(config.metrics, enable_tensorboard=False, enable_wandb=False)
        self._job = Resolved.read(self.run_folder.path)
        unsharded = without_needless_fsdp(config, self._job.sections.lora.enabled)
        if torchtitan_cpu.needed():
            cpu_products.use_fastest()
            if unsharded is not config:
                keep_heap()  # FSDP's buffers would fragment it by a gigabyte per rank
        # TorchTitan would divide a global batch size among all FSDP ranks, in whole micro-batches.
        training = dataclasses.replace(config.training, global_batch_size=-1)
        config = with_split_context(
            dataclasses.replace(unsharded, metrics=metrics, training=training)
        )
        self._memory = MemorySaver(self._job, self.abandon_pass)
        config = self._memory.applied_to(config)
        lora = trainer_lora(self._job, Path(config.hf_assets_path))
        self._lora = None if lora is None else Adapter(lora)
        super().__init__(config if self._lora is None else self._lora.added_to(config))
        self._cleanup.callback(self.ft_manager.leave)
        torchtitan_cpu.prepare_model(self.model_parts)
        share_tied_shards(self.model_parts)
        hold_final_rate(self.lr_schedulers, config.lr_scheduler.total_steps or training.steps)
        outer = None
        method = config.fault_tolerance.semi_sync_method
        if method is not None:
            outer = outer_optimizer(self.model_parts, method, config.fault_tolerance)
        self.state = LiveState(
            self.model_parts, self.optimizers, self.lr_schedulers, outer.tensors if outer else dict
        )
        self.dp = self.parallel_dims.data_parallel()
        self.link = GroupLink()
        self._adapter = self._build_adapter()
        self._initial = InitialCheckpoint.of_run(self._job)
        self._reference = self._build_reference(config) if config.rl.kl_coef > 0 else None
        self._towers = self._build_towers()
        self.replay = build_replay(config, self.model_parts[0], self.parallel_dims)
        with long_work(self.link):
            self.load_frozen()
        if self._lora is not None:
            self._lora.reset(config.rl.seed)
            self.checkpointer.leave_out_base(self._lora, self._job.get("training.dtype"))
        self.frozen = frozen_parameters(self.model_parts, self._reference)
        choices = choices_kind(config.rl, config.rollout)
        self.batcher = build_batcher(config, self.model_config, self.parallel_dims.asked, choices)
        self.batcher.link = self.link
        self._throughput = self._build_throughput()
        self._memory.catch_up(self.batcher, self.link)
        self._report_backward_progress()
        self._warm_up()

        if standby.is_standby():
            trim_heap()
        # A standby waits here. Everything below depends on the replica id.
        promotion = standby.wait_for_promotion(standby.BUILT)
        if promotion is not None:
            self.config.fault_tolerance.replica_id = promotion.replica_id
            self.ft_manager.set_replica_id(promotion.replica_id)
            self._handle_signals(self.config)
            self._memory.catch_up(self.batcher, self.link)
        client, self._rank = self._connect()
        self.loop = builder.build_loop(
            self.config, self, self.state, outer, self.ft_manager, client, self._rank
        )
        self._cleanup.callback(self.loop.publisher.close)
        self.train_state = self.loop.state
        self._profiles = StepProfiles(
            self.run_folder.profiles,
            parse_steps(self._job.sections.observability.profile_steps),
            identity.rank_name(self.ft_manager.replica_id),
            self._rank.events,
            self.loop.phases.enter,
        )
        self._timeouts_shortened = False
        if mirror_of(self._job):
            events = self._rank.events
            self.checkpointer.warn_for_mirror = lambda cause: ev.emit(events, ev.Warn, cause=cause)

    # Construction -----------------------------------------------------------------------

    @override
    def init_distributed(self) -> ParallelDims:
        leave_room_for_engine(self._job, self.device)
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
            model, initial = self.model_parts[0], None
            if self._job.sections.lora.adapter_path and not keeps_base_as_reference(self._job):
                initial = self._lora.frozen_twin()
                self.turns.state.add_modules([initial])
            return ReferencePolicy(model, self.train_context, recorder, self._lora, initial)
        model = build_reference(config, self.model_config, self.parallel_dims, self.device)
        self.turns.state.add_modules([model])
        return ReferencePolicy(model, self.train_context, recorder)

    def _build_towers(self) -> list[FrozenTower]:
        """The policy's, and then that of a KL reference from another folder."""
        config, folders = self.config, [self.config.hf_assets_path]
        if self._reference is not None and config.rl.kl_reference not in ("", *folders):
            folders.append(config.rl.kl_reference)
        dtype = TORCH_DTYPE_MAP[config.training.mixed_precision_param]
        towers = [FrozenTower(Path(f), self.run_folder.images, self.device, dtype) for f in folders]
        self.turns.state.add_modules(towers)
        self.turns.state.add_reader(self.forget_images)
        return towers

    def _build_throughput(self) -> Throughput:
        training, processor = self.config.training, self.metrics_processor
        adapter = 0 if self._lora is None else self._lora.lora.parameters
        flops = ModelFlops.of(
            self.model_config, processor.num_flops_per_token, training.seq_len, adapter=adapter
        )
        return Throughput(processor, flops, training.mixed_precision_param, self.link)

    def _report_backward_progress(self) -> None:
        """Count each gradient as progress. A backward pass is one native call, so all of it would
        be a stall, and the job would learn to wait that long for a group that hangs."""
        for part in self.model_parts:
            for parameter in part.parameters():
                # For a parameter that FSDP offloads, a hook would make each copy synchronous.
                if parameter.requires_grad and parameter.device.type == self.device.type:
                    parameter.register_post_accumulate_grad_hook(lambda _: progress.advance())

    def _warm_up(self) -> None:
        """Compile and initialize lazily now, while no other group waits for this one."""
        config, phase = self.config, heartbeat.begin(self.run_folder.phases)
        on_gpu = self.device.type != "cpu"
        longest = None
        if on_gpu and config.compile.enable:
            longest = tuning_length(self.batcher)
        elif on_gpu or config.compile.enable:  # FlexAttention is always compiled
            longest = config.training.seq_len
        if on_gpu:
            compiling.prepare_for_gpus(deterministic=config.debug.deterministic)
        random_state = RandomState(self.link.rank, self.device)
        before = random_state.state_dict()
        logger.info("Warm-up begins")
        if on_gpu and start_count() == 1 and not standby.is_standby():
            replica_id = config.fault_tolerance.replica_id
            parts = ", ".join(["attention", *config.compile.components * config.compile.enable])
            cause = f"trainer-{replica_id} compiles the kernels that the cache lacks: {parts}"
            events = identity.event_sink(self.run_folder, replica_id)
            ev.emit(events, ev.Note, phase="compiling", cause=cause)

        def passes() -> None:
            for micro_batch in warm_up_micro_batches(self.batcher, longest):
                phase.enter("warm_up")
                if config.rl.updates_per_batch > 1:
                    self.logprobs(micro_batch)
                self.run_micro_batch(micro_batch, self.loss_fn).item()

        with (
            # The dummy tokens are equal, so they would all go to the experts of one rank.
            balanced_routing(self._models(), self.device, compiled=config.compile.enable),
            contextlib.nullcontext() if self.batcher.fixed else compiling.any_length(),
            long_work(self.link, compiling.finished_stages),
            contextlib.suppress(preemption.Preempted),  # during a wait; the loop will notice it
        ):
            until_it_fits(passes)
        logger.info("Warm-up ends")
        phase.enter("starting")
        random_state.load_state_dict(before)
        self.discard()
        self.loss_fn.reset()

    def _connect(self) -> tuple[LedgerClient, builder.Rank]:
        """Connect this rank to the event log, the hang detector, serving and the ledger."""
        config, run = self.config, self.run_folder
        member = identity.this_member(self.ft_manager.replica_id)
        serving = addresses.role_client(run, "serving")
        heartbeat.arm(limits_of(config.recovery, config.fault_tolerance))
        identity.register_with_serving(serving, member)
        client = LedgerClient(
            addresses.role_client(run, "rollout", fail_with_job=True),
            member,
            request_limit_s(config.recovery.rank_silence_timeout_s),
        )
        weights = LiveWeights(self.model_parts, self._adapter)
        return client, builder.Rank(
            link=self.link,
            events=identity.event_sink(run, member.replica_id),
            phase_file=heartbeat.begin(run.phases),
            quick_client=LedgerClient(
                addresses.role_client(run, "rollout"), member, PEERS_DEADLINE_S
            ),
            serving=serving,
            transport=functools.partial(
                build_transport,
                config.rollout,
                weights,
                self.link,
                run,
                assets=Path(config.hf_assets_path),
                replica_id=member.replica_id,
                sync=config.rl.mode == "sync",
                lora=self._lora,
            ),
            write_export=ExportWriter(self._job, weights, self._lora, self.link).write,
            raise_if_job_failed=lambda: addresses.raise_if_job_failed(run),
            run_folder=run.path,
            checkpointer=self.checkpointer,
            model_id=model_id(config),
            layout=layout_of(
                config, self.parallel_dims.asked, config.fault_tolerance.replica_groups
            ),
            copy_uses=CopyUses.of(self._job),
            turns=self.turns,
            fence=Fence.of_this_process(run),
            flight=flight_record.from_config(
                config.comm, run.path, member.replica_id, lambda: self.ft_manager.quorum_id
            ),
        )

    def _models(self) -> list[torch.nn.Module]:
        return [*self.model_parts, *([self._reference.model] if self._reference else [])]

    # Start and end of the run -----------------------------------------------------------

    @override
    def train(self) -> None:
        """Train until the ledger ends the run. Exits the process if it failed or is requeued."""
        builder.join(self.config, self.loop, self._rank, self.run_folder.secret())
        if self.device.type != "cpu":
            trim_heap()  # initialization and loading have freed large buffers
        flight = self._rank.flight
        try:
            with (
                flight.recording() if flight else contextlib.nullcontext(),
                alarm.listening(spared=self.checkpointer.enable and self.checkpointer.pg),
            ):
                stopped = self._run_loop()
                assert stopped is not None  # @record returns None after SystemExit(0)
        except Exception as e:
            self.loop.saver.after_error(e, self._memory.outside_pass(e))
            raise
        finally:
            self.loop.phases.heartbeat.stop()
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
        self._copy_counters()
        logger.info("Training starts at step %d", self.step + 1)
        with self.config.profiler.build(
            global_step=self.step,
            base_folder=self.config.dump_folder,
            leaf_folder=f"replica_{self.ft_manager.replica_id}" if self.ft_manager.enabled else "",
        ) as self._profiler:
            stopped = self.loop.run(self.batch_generator(self.dataloader))
        self._copy_counters()
        if stopped.outcome == REQUEUE:
            self.link.gather(None)  # a barrier
        elif self.link.is_leader and (stopped.outcome == "failed" or not self.link.alone):
            time.sleep(EXIT_DELAY_S)  # the group that caused a failure reports its exit code first
        return stopped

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
        seed_all(self.config.debug.seed or 0, self.train_state.step, self.dp.rank, inner_step)

    def forward_backward(self, micro_batch: MicroBatch) -> torch.Tensor:
        """Accumulate the gradients of one micro-batch and return its loss."""
        self._throughput.count(micro_batch)
        return self.run_micro_batch(micro_batch, self.loss_fn)

    def _parallelized(self, micro_batch: MicroBatch) -> MicroBatch:
        micro_batch = dataclasses.replace(micro_batch, chunk_tokens=self._memory.chunk_tokens)
        if self.config.parallelism.spmd_backend == "full_dtensor":
            inputs = (
                to_device(micro_batch.input_BS, self.device),
                to_device(micro_batch.positions_BS, self.device),
            )
            input_BS, positions_BS, _ = full_dtensor.parallelize_inputs(
                self.parallel_dims, *inputs, {}
            )
            micro_batch = dataclasses.replace(
                micro_batch, input_BS=input_BS, positions_BS=positions_BS
            )
        return micro_batch

    def logprobs(self, micro_batch: MicroBatch, *, with_masses: bool = False) -> torch.Tensor:
        """The log-probs of one micro-batch, from a pass without gradients (losses/logprobs.py)."""
        return self._memory.run(
            micro_batch, self.batcher, lambda: self._packed_logprobs(micro_batch, with_masses)
        )

    def _packed_logprobs(self, micro_batch: MicroBatch, with_masses: bool) -> torch.Tensor:
        labels_BAC = to_device(micro_batch.labels_BAC, self.device)
        micro_batch = self._towers[0].with_features(self._parallelized(micro_batch))
        model, recorder = self.model_parts[0], self.loss_fn.recorder
        with self._routed(micro_batch), self.train_context():
            return packed_logprobs(
                model, micro_batch, labels_BAC, recorder, with_masses=with_masses
            )

    def run_micro_batch(self, micro_batch: MicroBatch, loss_fn: BaseLoss) -> torch.Tensor:
        """The forward pass of one micro-batch, and its backward pass if gradients are enabled."""
        return self._memory.run(
            micro_batch, self.batcher, lambda: self._run_micro_batch(micro_batch, loss_fn)
        )

    def _run_micro_batch(self, micro_batch: MicroBatch, loss_fn: BaseLoss) -> torch.Tensor:
        micro_batch, labels_BAC = (
            self._parallelized(micro_batch),
            to_device(micro_batch.labels_BAC, self.device),
        )
        if self._reference is not None and loss_fn is self.loss_fn:
            with self._routed(micro_batch, freely=True):  # with LoRA, it has the policy's routers
                self._reference.fill(self._towers[-1].with_features(micro_batch), labels_BAC)
        micro_batch = self._towers[0].with_features(micro_batch)
        with self._routed(micro_batch), self.train_context():
            loss = packed_loss(self.model_parts[0], loss_fn, micro_batch, labels_BAC)
            if torch.is_grad_enabled():
                loss.backward()
        if self._lora is not None:
            self._lora.release()
        return loss

    def _routed(
        self, micro_batch: MicroBatch, *, freely: bool = False
    ) -> contextlib.AbstractContextManager[None]:
        """Return the context in which the model replays the routes, or chooses `freely`."""
        if self.replay is None:
            return contextlib.nullcontext()
        return (self.replay.free if freely else self.replay.applied)(micro_batch, self.device)

    def forget_images(self) -> None:
        """Drop their features, so that a repeated computation does not repeat a wrong one."""
        for tower in self._towers:
            tower.forget_images()

    def tower_changes(self) -> list[str]:
        return [name for tower in self._towers for name in tower.changes()]

    def abandon_pass(self) -> None:
        """Drop all that an unfinished pass has left in the model and the loss."""
        reset_fsdp(self._models())
        self.forget_images()
        if self._lora is not None:
            self._lora.release()
        self.discard()
        self.loss_fn.reset()

    def clip_grad_norm(self, max_norm: float | None = None) -> torch.Tensor:
        return dist_utils.clip_grad_norm_(
            trained_parameters(self),
            self.config.training.max_norm if max_norm is None else max_norm,
            foreach=True,
            pp_mesh=self.parallel_dims.get_optional_mesh("pp"),
            ep_enabled=self.parallel_dims.ep_enabled,
        )

    def discard(self) -> None:
        """Drop the gradients."""
        self.optimizers.zero_grad()

    def committed(self, metrics: dict[str, float]) -> None:
        """Log a committed step, and add its throughput and peak memory to `metrics`."""
        self._copy_counters()
        metrics |= self._throughput.end_step(self.step, metrics)
        self._memory.committed(self.step, self.batcher, self.link)

    def load_initial(self) -> None:
        """Load the weights of step 0. All groups read the same file."""
        if self._lora is not None:
            self._lora.reset(self.config.rl.seed, initial_folder(self._job))
        elif initial := self._initial or InitialCheckpoint.named_by(self._job):
            load_weights(self.model_parts, self._adapter, initial)
        else:
            load_hf_weights(self.model_parts, self._adapter, self.config.hf_assets_path)

    def load_frozen(self) -> None:
        """Load LoRA's base and the KL reference, which neither checkpoints nor heals carry."""
        config, reference, loaded = self.config, self._reference, []
        if self._lora is not None:
            load_hf_weights(self.model_parts, self._adapter, config.hf_assets_path)
            loaded += self.model_parts
        if reference is not None and reference.model not in self.model_parts:
            if self._initial and not config.rl.kl_reference:
                load_weights([reference.model], self._adapter, self._initial)
            else:
                directory = config.rl.kl_reference or config.hf_assets_path
                load_hf_weights([reference.model], self._adapter, directory)
            loaded.append(reference.model)
        if reference is not None and reference.initial is not None:
            reference.initial.reset(config.rl.seed, initial_folder(self._job))
            loaded.append(reference.initial)
        for tower in self._towers:
            tower.unload()  # the next image loads it
        self.turns.state.frozen_loaded([*loaded, *self._towers])

    @override
    def state_dict(self) -> dict[str, Any]:
        return self.loop.learner.progress.state_dict()

    @override
    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        self.loop.learner.progress.load_state_dict(state_dict)

    def _copy_counters(self) -> None:
        """Update TorchTitan's own counters."""
        self.step, self.ntokens_seen = self.train_state.step, self.train_state.tokens_seen


Config = RLFaultTolerantTrainer.Config


def without_needless_fsdp(config: Config, frozen: bool = False) -> Config:
    """Leave FSDP out of a single rank that has nothing to cast, on a CPU or with a `frozen` base.
    Its copies take a third of a CPU's time, and a gigabyte for a large output layer."""
    training, spec = config.training, config.model_spec
    plain_cpu = torchtitan_cpu.needed() and training.dtype == "float32"
    needless = (
        (plain_cpu or (frozen and not training.enable_cpu_offload))
        and os.environ.get("WORLD_SIZE") == "1"
        and training.dtype == training.mixed_precision_param
        and config.parallelism.spmd_backend == "spmd_types"
    )
    ours = (parallelize_qwen3, parallelize_wrapped)
    if spec is None or spec.parallelize_fn not in ours or not needless:
        return config
    unsharded = functools.partial(spec.parallelize_fn, skip_dp=True)
    return dataclasses.replace(
        config, model_spec=dataclasses.replace(spec, parallelize_fn=unsharded)
    )
