"""Decides when each fault strikes, and what it does.

Wrong results stay within what the guards promise to find: gross gradients, one wrong group in a
step, and a wrong update only where a second group reports its own.
"""

import math

import torch

from simulation.rollout_process import SAMPLES
from simulation.scenario import CHANCES
from torchtitan_rl_ft.base.host.process import EXIT_WAIT_S
from torchtitan_rl_ft.base.liveness.stalls import SHORTEST_PATIENCE_S
from torchtitan_rl_ft.config.sections import RolloutSection
from torchtitan_rl_ft.trainer.memory.history import LONGEST_WAIT_S

PROCESS_FAULTS = ("kill", "kill all", "kill that never ends", "freeze", "hang", "cut off", "leave")
JOB_FAULTS = ("kill rollout", "kill lighthouse", "kill serving", "storage pause", "preemption")
SMALL = ("lost request", "lost reply", "late heartbeat")
DELICATE = ("heal", "load", "save", "publish", "update", "compare", "committed", "corrupt")
DELICATE += ("export",)
GIVE_UP_S = EXIT_WAIT_S + RolloutSection().cleanup_timeout


class Faults:
    def __init__(self, world):
        self.world, self.rng, self.scenario = world, world.rng, world.scenario
        self.left, self.last_s, self.over_s = world.scenario.max_faults, -math.inf, 0.0
        self.calm, self.planned, self.bad_batches = False, [], set()
        self.delayed = False  # by a planned fault, so that a sum may time out
        self.late = False  # a planned fault struck in the calm steps
        self.wrong_in = {}  # by step, the one process that may compute it wrongly
        self.unreported = []  # the groups that have yet to report beside a wrong update
        self.shortage_ends_s = None  # until the scenario's shortage begins

    def plan(self, kind, *, slot=None, step=None, at=None, times=1):
        """Strike when group `slot`, on its way to `step`, is at the point `at`. `kind` can also be
        a function of the process."""
        self.planned += [(kind, slot, step, at)] * times

    def strikes(self, kind, process=None, step=None):
        if not (self._is_planned(kind, process, step) or self._is_drawn(kind, process)):
            return False
        if kind not in SMALL:
            self.left, self.last_s = self.left - 1, self.world.now
            self.lasts(0)
        self.world.emit(kind, who=process and process.member.uuid, at=process and process.point)
        return True

    def _is_drawn(self, kind, process):
        """Faults favor delicate moments, and the recovery from the last one."""
        if self.calm or self.left <= 0 or kind not in self.scenario.kinds or self.unreported:
            return False
        chance = CHANCES[kind] * (self.world.seen["commit"] >= self.scenario.quiet_steps)
        if self.world.now - self.last_s < 10 * self.scenario.pace_s:
            chance *= 3
        if kind in PROCESS_FAULTS or kind in JOB_FAULTS:
            chance *= (4 if process.point.startswith(DELICATE) else 1) / self.scenario.groups
        return self.rng.random() < chance

    def _is_planned(self, kind, process, step):
        for planned in self.planned:
            here = (process.slot, process.step, process.point) if process else (None, step, None)
            if all(a in (None, b) for a, b in zip(planned, (kind, *here), strict=True)):
                self.planned.remove(planned)
                self.late |= self.calm
                return True
        return False

    def lasts(self, seconds):
        self.over_s = max(self.over_s, self.world.now + seconds)
        return seconds

    def at(self, process):
        if process in self.unreported and process.point in ("committed", "attach", "next"):
            self.unreported.remove(process)
        for action in [kind for kind, *_ in self.planned if callable(kind)]:
            if self._is_planned(action, process, None):
                self.last_s = self.world.now
                action(process)
        for kind in (*PROCESS_FAULTS, *JOB_FAULTS):
            if process.running and self.strikes(kind, process):
                getattr(self, kind.replace(" ", "_"))(process)
        tensors = process.running and self._flippable(process)
        if tensors and self.strikes("flipped bit", process):
            process.faulty = process.flipped = True
            self.rng.choice(tensors)[self.rng.randrange(16)] += 1 + self.rng.random()

    # Parts that stop ------------------------------------------------------------------------

    def kill(self, process):
        process.kill()

    def kill_all(self, _):
        for process in self.world.living():
            process.kill()

    def kill_that_never_ends(self, process):
        """It keeps its sockets and locks for good, and its device until the supervisor gives up."""
        process.stuck_until_s = self.world.now + self.lasts(GIVE_UP_S)
        process.kill()

    def freeze(self, process):
        process.freeze(self.lasts(self.rng.uniform(1, 40)))

    def hang(self, process):
        """It works again after a stall, or the supervisor kills it."""
        if self.rng.random() < 0.5:
            return self.stall(process, self.rng.uniform(3, 15) + self.scenario.pace_s)
        self.stall(process, self.rng.uniform(15, 60) + 2 * self.scenario.pace_s)
        process.kill()

    def stall(self, process, seconds):
        """Its heartbeats continue, unless the supervisor sets it aside."""
        self.lasts(seconds + 2 * self.scenario.pace_s)
        process.sleep(SHORTEST_PATIENCE_S)
        able = [p for p in self.world.living() if p is not process and not p.aside and p.passes]
        if process.loop.phases.phase == "forward_backward":
            process.aside = len(able) >= self.scenario.min_groups
        self.world.seen["set aside"] += process.aside
        process.sleep(seconds - SHORTEST_PATIENCE_S)
        process.aside = False

    def cut_off(self, process):
        """It reaches its peers, but not the ledger."""
        process.cut_off_s = self.world.now + self.lasts(self.rng.choice([8, 25, 100]))

    def leave(self, process):
        if self.world.rollout.alive:
            self.world.rollout.ledger.ask_exit("SIGTERM to one group", process.slot)

    def preemption(self, _):
        if self.world.rollout.alive:
            self.world.rollout.ledger.ask_exit("SIGTERM")

    def kill_rollout(self, _=None):
        """Now and then for longer than a trainer repeats its request."""
        down_s = self.rng.uniform(1, 8) if self.rng.random() < 0.8 else self.rng.uniform(60, 130)
        self.world.restart_rollout(self.lasts(down_s))

    def kill_lighthouse(self, _):
        self.world.lighthouse.restart(self.lasts(self.rng.uniform(1, 5)))

    def kill_serving(self, _):
        self.world.served = None
        self.world.serving_back_s = self.world.now + self.lasts(self.rng.uniform(1, 10))

    def storage_pause(self, _):
        if not self.world.timers.pause_left_s():
            seconds = self.lasts(self.rng.choice([3, 20, 120, 700]))
            self.world.timers.pauses.append((self.world.now, self.world.now + seconds))

    # Memory ---------------------------------------------------------------------------------

    def lacks_memory(self, process, tokens):
        """For a pass over `tokens` tokens, or for an update if that is None."""
        kind = "update out of memory" if tokens is None else "pass out of memory"
        shortage = self.scenario.shortage
        if shortage is None or process.slot >= shortage.groups:
            return self.strikes(kind, process)
        if shortage.in_update != (tokens is None) or (tokens or math.inf) <= shortage.room:
            return False
        if self.shortage_ends_s is None:
            if process.step < shortage.step or self.calm:
                return False
            self.shortage_ends_s, self.delayed = self.world.now + shortage.seconds, True
        if self.world.now >= self.shortage_ends_s:
            return False
        self.last_s, self.late = self.world.now, self.late or self.calm
        back_s = self.shortage_ends_s + LONGEST_WAIT_S + self.world.restart_s[1]
        self.lasts(back_s - self.world.now if shortage.passes else 0)
        self.world.emit("shortage", who=process.member.uuid, tokens=tokens)
        return True

    # Parts that are wrong -------------------------------------------------------------------

    def _flippable(self, process):
        """Between the updates of a step, a large state has no checksum, nor has a window's work."""
        point, scenario, model = process.point, self.scenario, process.model
        in_pass = point == "pass" and not scenario.semi_sync
        in_pass &= process.loop.phases.phase == "forward_backward" and process.step > 1
        in_pass &= not (scenario.large and scenario.updates > 1)
        between = point in ("next", "begin", "publish", "save", "export")
        between &= process.loop.recovery._loaded
        if process.offloaded or not (in_pass or between):
            return []
        bias, optimizer = model.model[1].bias, model.optimizers.optimizers[0]
        moments = [] if scenario.large or scenario.semi_sync else [optimizer.state[bias]["exp_avg"]]
        return [bias.data, model.frozen["offset"], *moments]

    def _may_err(self, process):
        return self.wrong_in.get(process.step, process) is process

    def after_pass(self, process, rows, gradient):
        if not self._may_err(process):
            return
        process.stays_wrong = process.stays_wrong or self.strikes("wrong gradients", process)
        if process.stays_wrong or self.strikes("wrong gradient", process):
            process.faulty, self.wrong_in[process.step] = True, process
            gross = 1e15 if self.scenario.rewards in ("steady", "silent") else math.inf
            gradient[3] = (math.nan, gross)[(self.scenario.seed + process.member.pid) % 2]
            self.lasts(0)

    def after_update(self, process, weights):
        if self.lacks_memory(process, None):
            weights += 1
            raise torch.OutOfMemoryError("CUDA out of memory")
        if self.scenario.groups == 1:
            return
        quorum = process.group.model.round
        members = [member.process for member in quorum.members]
        witnessed = len(members) > 1 and not quorum.broken and self.world.now > self.over_s
        witnessed &= all(p.running and not p.flipped and not p.notice for p in members)
        witnessed &= process.loop.phases.phase == "optimizer"
        if witnessed and self._may_err(process) and self.strikes("wrong update", process):
            process.faulty, self.wrong_in[process.step] = True, process
            self.unreported = members
            weights[0] += 1 + self.rng.random()

    def after_save(self, process, path):
        """One checkpoint at most, and only if the run can go back to an earlier one."""
        earlier = 0 < self.world.rollout.journal.freed_through < int(path.name.split("-")[1])
        first = not self.world.seen["torn checkpoint"]
        if earlier and first and self.strikes("torn checkpoint", process):
            file = path / "__0_0.distcp"
            file.write_bytes(bytes(file.stat().st_size // self.rng.randint(1, 2)))

    def before_seal(self, batch_id, step, arrays):
        self.bad_batches.discard(batch_id)
        fresh = not (self.scenario.ahead or self.scenario.semi_sync) and arrays["advantages"][0]
        if self.strikes("poisoned batch", step=step):
            arrays["advantages"][0] = math.inf
            self.bad_batches.add(batch_id)
        elif fresh and self.strikes("wrong engine", step=step):
            end = arrays["sample_offsets"][SAMPLES]
            arrays["logprobs"][:end] -= 3.0 * arrays["loss_mask"][:end]
            self.bad_batches.add(batch_id)
