"""One trainer process: the builder's loop, with devices, storage and serving that take virtual
time and fail."""

import math
from concurrent.futures import Future
from types import SimpleNamespace

import torch

from simulation.bigram import Bigram
from simulation.oracle import InnerStep, flat
from simulation.quorums import Group
from simulation.rollout_process import Connection
from simulation.virtual_time import Died, Process, current
from torchtitan_rl_ft.base.liveness.leases import replica_name
from torchtitan_rl_ft.base.liveness.phase_limits import request_limit_s
from torchtitan_rl_ft.base.rpc.client import RoleRefused, RoleUnreachable
from torchtitan_rl_ft.base.version import Version
from torchtitan_rl_ft.config.planning.host_copies import CopyUses
from torchtitan_rl_ft.journal.client import LedgerClient
from torchtitan_rl_ft.journal.records import Member
from torchtitan_rl_ft.trainer import builder
from torchtitan_rl_ft.trainer.checkpoint.manager import RLCheckpointManager
from torchtitan_rl_ft.trainer.colocation.device_turns import Turns
from torchtitan_rl_ft.trainer.group_link import GroupLink
from torchtitan_rl_ft.trainer.memory.savings import MemorySaver
from torchtitan_rl_ft.trainer.process import preemption
from torchtitan_rl_ft.trainer.titan import AsyncMode


class TrainerProcess(Process):
    def __init__(self, world, slot):
        super().__init__(world.timers)
        self.world, self.slot, pid = world, slot, len(world.processes) + 1
        self.name = f"{replica_name(slot)}:{pid}"
        self.member = Member(slot, f"{slot}-{pid}", pid, 0.0, "host")
        self.loop = self.group = self.checkpointer = self.end = None
        self.notice, self.point, self.stopped_s, self.cut_off_s = "", "start", 0.0, 0.0
        self.stuck_until_s = 0.0  # set if it never ends: when its role moves to other devices
        self.aside = False
        self.trail, self.passes = [], []  # its points, and the samples that it has computed
        self.faulty = self.flipped = self.inherited = self.stays_wrong = self.offloaded = False

    def main(self):
        config, scenario = self.world.scenario.config(self.slot), self.world.scenario
        self.model, self.group = Model(config, self), Group(config.fault_tolerance, self)
        self.checkpointer, connection = Checkpoints(self.model), Connection(self)
        rank = builder.Rank(
            link=GroupLink(),
            events=self,
            phase_file=SimpleNamespace(enter=self._report_progress, progress=lambda: None),
            quick_client=LedgerClient(connection, self.member, 1.0),
            serving=SimpleNamespace(get=lambda route, deadline_s: {"dtype": "float32"}),
            transport=lambda after_write: Publisher(self, after_write),
            write_export=self._write_export,
            raise_if_job_failed=lambda: None,
            run_folder=self.world.folder,
            checkpointer=self.checkpointer,
            model_id="bigram",
            layout={},
            copy_uses=CopyUses(
                restarts=scenario.groups == 1 and scenario.snapshots,
                saves=scenario.async_saves,
                steps=scenario.colocated or scenario.updates > 1,
            ),
            turns=SharedDevice(self) if scenario.colocated else Turns(),
            fence=None,
            flight=None,
        )
        limit_s = request_limit_s(config.recovery.rank_silence_timeout_s)
        client, model = LedgerClient(connection, self.member, limit_s), self.model
        self.loop = builder.build_loop(
            config, model, model.state, model.outer, self.group, client, rank
        )
        model.connect(self.loop)
        try:
            model.memory.catch_up(model.batcher, rank.link)
            builder.join(config, self.loop, rank, "secret")
            try:
                self.end = self.loop.run(iter(()))
            except Exception as error:
                self.end = error
                self.loop.saver.after_error(error, model.memory.outside_pass(error))
        except Exception as error:
            self.end = error
        if self.alive:
            self.kill()

    @property
    def step(self):
        """The step that it trains next."""
        return self.loop.state.step + 1

    def at(self, point):
        """Faults strike at these points."""
        if self.alive:
            self.point = point
            self.trail.append((self.step, self.loop.phases.phase, point))
            if point == "next":
                assert self.model.model[1].bias.grad is None, "it waits with gradients"
                assert self.offloaded == self.world.scenario.colocated, "it waits on the device"
            self.world.faults.at(self)
        if not self.running:
            self.sleep(0)

    def work(self, point, share=1.0):
        self.spend(point, share)
        self.at(f"{point} done")

    def spend(self, point, share):
        self.at(point)
        self.sleep(share * self.world.scenario.pace_s * self.world.rng.uniform(0.7, 1.3))

    def _write_export(self, order):
        self.work("export", 2.0)
        preemption.raise_if_noticed()
        assert not self.offloaded, "it exported while the engines had the device"
        self.world.export_folders[order.folder] = flat(self.model.model.parameters())

    def _report_progress(self, phase, step):
        self.passes_in_silence = 0

    def resume(self):
        preemption._reason = self.notice
        super().resume()

    def freeze(self, seconds):
        self.stopped_s, self.thaws_s = self.world.now, self.world.now + seconds

    def kill(self):
        if not self.alive:
            return
        self.stopped_s = self.world.now if self.running else self.stopped_s
        super().kill()
        if self.stuck_until_s:
            return self.world.ended(self)
        if self.checkpointer is not None:
            self.checkpointer.write_lock.release()
        if self.group and self.group.model and (self.end or not self.world.scenario.remote):
            self.group.model.close("its sockets are closed")
        self.world.ended(self)

    def emit(self, kind, **fields):
        if not self.alive:
            raise Died
        self.world.emit(kind, who=self.member.uuid, **fields)


def start_heartbeat(beats, state, phase):
    """Replaces `LiveBeats.start`, which would start a thread."""
    process, world = current(), current().world

    def beat():
        if process.alive and not beats._stop.is_set():
            if process.running:
                send(beats._current, beats.recalled)
            world.after(beats._interval_s, beat)

    def send(*message):
        if world.faults.strikes("late heartbeat", process):
            world.after(1.5, arrive, *message)
        else:
            arrive(*message)

    def arrive(news, recalled):
        try:
            if beats._client.live(*news, deadline_s=1):
                recalled.set()
        except (RoleUnreachable, RoleRefused):
            return

    beats.update(state, phase)
    world.after(0, beat)


class Model(Bigram):
    def __init__(self, config, process):
        self.process, self.world = process, process.world
        super().__init__(config, self.world.scenario.rate, **self.world.scenario.adamw)
        self.batcher.full_samples, self.seeded, self.inner_step = (
            self.world.scenario.rows,
            False,
            None,
        )
        self.memory = MemorySaver(self.world.job, self.abandon_pass)
        self.memory.applied_to(config)
        # It travels with the optimizer's state, and tells the oracle which inner steps that holds.
        self.last_inner_step = torch.zeros(())
        optimizer = self.optimizers.optimizers[0]
        optimizer.state[self.model[1].bias]["last_inner_step"] = self.last_inner_step
        optimizer.register_step_post_hook(self._after_inner if self.outer else self._after_update)
        optimizer.register_load_state_dict_post_hook(self._after_load)
        if self.outer:
            self.outer.optimizer.register_step_post_hook(self._after_update)

    def connect(self, loop):
        self.loop = loop
        if self.outer:
            inner_step = loop.method._inner_step

            def noted(work, samples):
                window = work.claim.version.history_id, work.step, work.batch.batch_id
                self.inner_step = window, samples.tolist()
                inner_step(work, samples)

            loop.method._inner_step = noted

    def seed_step(self, inner_step=0):
        self.seeded = True

    def forward_backward(self, rows):
        bias = self.model[1].bias
        assert self.seeded or bias.grad is not None, "a pass began without a seed"
        self.seeded = False
        self.process.passes += [(self.process.step, sample) for sample in rows.samples.tolist()]
        loss = super().forward_backward(rows)
        self.world.faults.after_pass(self.process, rows, bias.grad)
        return loss

    def run_micro_batch(self, row, loss_fn):
        assert not self.process.offloaded, "a pass ran while the engines had the device"
        self.process.passes_in_silence += 1
        assert self.process.passes_in_silence == 1, "the hang detector saw no progress"
        loss = self.memory.run(row, self.batcher, lambda: self._run_micro_batch(row, loss_fn))
        self.process.at("pass done")
        return loss

    def _run_micro_batch(self, row, loss_fn):
        self.process.spend("pass", 1.0 if torch.is_grad_enabled() else 0.1)
        loss = super().run_micro_batch(row, loss_fn)
        if self.world.faults.lacks_memory(self.process, row.n_tokens):
            self.process.passes_in_silence = 0
            raise torch.OutOfMemoryError("CUDA out of memory")
        return loss

    def load_initial(self):
        self.process.work("load", 0.5)
        assert not self.process.offloaded, "it loaded while the engines had the device"
        super().load_initial()

    def committed(self, metrics):
        record, manager = self.loop.state.tail, self.process.group.model
        inner_steps = []
        if manager is not None:
            assert manager.step == record.step, f"torchft is at {manager.step}, not {record.step}"
            assert manager.batches == self.loop.state.batches_committed
            inner_steps += manager.round.last_inner_steps.values()
        self.world.oracle.commits[record.token] = record, inner_steps
        self.memory.committed(record.step, self.batcher, GroupLink())

    def state_dict(self):
        return self.loop.learner.progress.state_dict()

    def load_state_dict(self, state):
        self.loop.learner.progress.load_state_dict(state)

    def _after_load(self, optimizer):
        self.last_inner_step = optimizer.state[self.model[1].bias]["last_inner_step"]

    def _after_inner(self, *_):
        steps = self.world.oracle.inner_steps
        steps.append(InnerStep(int(self.last_inner_step), *self.inner_step))
        self.last_inner_step.fill_(len(steps) - 1)

    def _after_update(self, *_):
        self.process.work("update", 0.05)
        self.world.faults.after_update(self.process, self.model[1].bias.data)


class SharedDevice(Turns):
    """Where `Offload` would free the state, this spoils it."""

    def __init__(self, process):
        super().__init__()
        self.process, self.take_for_exit = process, self.take

    def take(self):
        if self.process.offloaded:
            self.process.work("take", 0.1)
            for name, tensor in self.state.host_copy.live().items():
                tensor.copy_(self.buffer.tensors[name])
            self.process.offloaded = False

    def release(self):
        if not self.process.offloaded:
            self.buffer, self.process.offloaded = self.state.host_copy.take(), True
            for tensor in self.state.host_copy.live().values():
                tensor.fill_(math.nan)


class Publisher:
    def __init__(self, process, after_write):
        self.process, self.after_write = process, after_write

    def engine_dtype(self):
        return "float32"

    def publish(self, version, on_progress):
        self.process.work("publish")
        preemption.raise_if_noticed()
        weights = flat(self.process.model.model.parameters())
        self.after_write()
        self.process.world.oracle.require("published", version, weights=weights)
        return self.process.world.serve(version, weights)


class Pending(Future):
    def result(self):
        while not self.done():
            current().sleep(current().world.scenario.pace_s / 4)
        return super().result()

    exception = result


class Checkpoints(RLCheckpointManager):
    """Real files. A save in the background writes them at once, and their marker later."""

    def __init__(self, model):
        self.model, self.process, self.world = model, model.process, model.world
        super().__init__(
            model.config.checkpoint,
            dataloader=None,
            model_parts=model.model_parts,
            optimizers=model.optimizers,
            lr_schedulers=model.schedulers,
            states={"train_state": model},
            sd_adapter=None,
            base_folder=str(self.world.folder),
        )
        self._hashing.submit = self._later
        if self.world.scenario.async_saves:
            self.async_mode = AsyncMode.ASYNC

    def dcp_save(self, state_dict, checkpoint_id, async_mode, **options):
        self.process.sleep(self.world.timers.pause_left_s())
        self.process.work("save", 1.5 if async_mode == AsyncMode.DISABLED else 0.1)
        self.written = self._parts_of(state_dict)
        super().dcp_save(state_dict, checkpoint_id, AsyncMode.DISABLED)
        (written := Future()).set_result(None)
        return written

    def dcp_load(self, *args, **options):
        self.process.work("load")
        assert not self.process.offloaded, "it loaded while the engines had the device"
        super().dcp_load(*args, **options)

    def _parts_of(self, state_dict):
        names = [name for name, _ in self.model.model.named_parameters()]
        parts = {"weights": flat(state_dict[name] for name in names)}
        if self.world.scenario.semi_sync == "diloco":
            parts["momentum"] = flat(state_dict["outer_optimizer"].state_dict().values())
        elif not self.model.outer and "optimizer" in state_dict:
            moments = self.model.optimizers.optimizers[0].state.values()
            parts["mean"] = flat(each["exp_avg"] for each in moments)
            parts["square"] = flat(each["exp_avg_sq"] for each in moments)
        return parts

    def _later(self, complete, *args):
        done = self.host_copy.take().reader = Pending()

        def finish():
            if self.process.running and not self.world.timers.pause_left_s():
                done.set_result(complete(*args))
            elif self.process.alive:
                self.world.after(self.world.scenario.pace_s, finish)

        self.world.after(self.world.rng.uniform(1, 6) * self.world.scenario.pace_s, finish)
        return done

    def _commit(self, marker, path, files):
        self.world.oracle.require("saved", Version(marker.step, marker.token), **self.written)
        self.world.seen["save"] += 1
        failures = super()._commit(marker, path, files)
        self.world.faults.after_save(self.process, path)
        return failures

    def _report(self, *args):
        super()._report(*args)
        self._remover.wait()
