"""A model of torchft's lighthouse, manager and process group, under the real `ReplicaGroup`."""

import contextlib
import copy
import math
from collections import defaultdict
from types import SimpleNamespace

from torchtitan_rl_ft.trainer.errors import HealFailed
from torchtitan_rl_ft.trainer.replica.group import Heal, ReplicaGroup
from torchtitan_rl_ft.trainer.replica.rendezvous import RendezvousClient
from torchtitan_rl_ft.trainer.replica.state_transport import StateTransfer


class Round:
    """One quorum and its collectives."""

    def __init__(self, members, quorum_id):
        self.members, self.quorum_id = members, quorum_id
        self.steps = [member.step for member in members]
        self.parts, self.broken, self.last_inner_steps = defaultdict(dict), False, {}

    def wake(self):
        for member in self.members:
            member.process.wake()


class Lighthouse:
    """Forms a quorum once the last members have asked, or a majority and all who come in time."""

    def __init__(self, world):
        self.world, self.keys = world, world.config.fault_tolerance
        self.known_s, self.asking, self.previous, self.quorum_id = {}, {}, [], 0

    def restart(self, down_s):
        """The groups reconnect one by one, so several quorums may form."""
        back_s = self.world.now + down_s
        self.known_s = {manager: back_s + self.world.rng.random() for manager in self.known_s}
        self.previous, self.quorum_id = [], 0

    def tick(self):
        now, timeout_s = self.world.now, self.keys.heartbeat_timeout_ms / 1000
        healthy = [m for m, s in self.known_s.items() if s <= now and m.silent_s() < timeout_s]
        asked = sorted((m for m in healthy if m in self.asking), key=lambda m: m.process.name)
        if not self.previous or not set(self.previous) <= set(asked):
            if len(asked) < self.keys.min_replica_size or 2 * len(asked) <= len(healthy):
                return
            waited_s = now - min(self.asking[manager] for manager in asked)
            if len(asked) < len(healthy) and waited_s < self.keys.join_timeout_ms / 1000:
                return
        self.quorum_id += asked != self.previous or any(manager.failed for manager in asked)
        self.previous, formed = asked, Round(asked, self.quorum_id)
        for manager in asked:
            manager.round = formed
            del self.asking[manager]
        formed.wake()


class Manager:
    """As in torchft, a member below the highest step takes the state of one that has that step,
    whatever its history."""

    def __init__(self, group, state):
        self.group, self.process, self.state = group, group.process, state
        self.world, self.lighthouse = group.process.world, group.process.world.lighthouse
        self.step = self.batches = self.collectives = 0
        self.round = self.error = self.left_s = None
        self.failed = False
        self.lighthouse.known_s[self] = 0.0

    def silent_s(self):
        if self.left_s is not None:
            return self.world.now - self.left_s
        if self.process.aside:
            return math.inf
        return 0.0 if self.process.running else self.world.now - self.process.stopped_s

    def _quorum(self, step):
        self.round, self.lighthouse.asking[self] = None, self.world.now
        self.lighthouse.tick()
        while self.round is None:
            self.process.wait(0.5 + min(4, (self.world.now - self.lighthouse.asking[self]) / 20))
            self.lighthouse.tick()
            if self.round is None:
                self.group._while_waiting()
        steps = self.round.steps
        return SimpleNamespace(
            quorum_id=self.round.quorum_id,
            replica_ids=[member.process.name for member in self.round.members],
            max_step=max(steps),
            heal=self.step < max(steps),
            max_world_size=steps.count(max(steps)),
            replica_world_size=len(steps),
        )

    def start_quorum(self, allow_heal):
        self.error, self.collectives = None, 0
        quorum = self.group._client._quorum(step=self.step)
        if quorum.max_world_size == quorum.replica_world_size:
            return
        self.gather(None)  # they connect
        if quorum.heal and self.error is None:
            ahead = [m for m, s in zip(self.round.members, self.round.steps, strict=True)
                     if s == quorum.max_step]  # fmt: skip
            donor = ahead[self.participating_rank() % len(ahead)]
            self.group.hooks.before_overwrite()
            state, batches = copy.deepcopy(donor.state.state_dict()), donor.batches
            if self.receive(donor.process, state, lambda: donor.left_s is None):
                self.step, self.batches = quorum.max_step, batches
            else:
                self.close("the donor has ended")

    def receive(self, donor, state, is_offered):
        """A heal writes in place, so one that fails leaves nothing of use."""
        for tensor in self.process.model.state.weights().values():
            tensor.fill_(math.nan)
        self.process.work("heal")
        if donor.running and is_offered():
            self.state.load_state_dict(state)
            self.process.inherited |= donor.flipped or donor.inherited
            return True
        return False

    def gather(self, part):
        """Every member's part of the next collective, or None after an error."""
        self.collectives += 1
        members, parts = self.round.members, self.round.parts[self.collectives]
        began_s, timeout_s = self.world.now, self.group.config.process_group_timeout_ms / 1000
        if not self.round.broken:
            parts[self] = part
        if len(parts) == len(members):
            self.round.wake()
        while len(parts) < len(members):
            waited_s = self.world.now - began_s
            lost = self.round.broken or self.group._lost_members(waited_s) or waited_s > timeout_s
            if len(parts) == len(members):
                break
            if lost:
                self.world.seen["sum timed out"] += waited_s > timeout_s
                return self.close("a collective did not complete")
            self.process.wait(max(1.0, self.world.scenario.pace_s / 4))
        return [parts[member] for member in members]

    def start_all_reduce(self, tensor):
        self.process.at("sum")
        self.round.last_inner_steps[self] = int(self.process.model.last_inner_step)
        if (parts := self.gather(tensor.clone())) is not None:
            assert len({part.shape for part in parts}) == 1, "the groups sum different things"
            if len(parts) == 1 or not self.world.faults.strikes("failed sum", self.process):
                return lambda: tensor.copy_(sum(parts))
            self.close("the connection was reset")  # the others have their result
        return lambda: tensor.fill_(math.nan)

    def close(self, why):
        self.report_error(RuntimeError(why))
        if self.round is not None:
            self.round.broken = True
            self.round.wake()

    def report_error(self, error):
        self.error = self.error or SimpleNamespace(original_exception=error)

    def errored(self):
        return self.error

    def should_commit(self):
        self.failed = self.error is not None
        if not self.failed:
            self.step, self.batches = self.step + 1, self.batches + self.num_participants()
        return not self.failed

    def num_participants(self):
        return len(self.round.members)

    def participating_rank(self):
        return self.round.members.index(self)

    def current_step(self):
        return self.step

    def batches_committed(self):
        return self.batches

    def load_state_dict(self, state):
        self.step, self.batches = state["step"], state["batches_committed"]

    def shutdown(self, wait=False):
        self.left_s = self.left_s or self.world.now
        self.close("the group has left")


class IdleHeal:
    def __init__(self, manager):
        self.manager, self.offered = manager, None
        self.transport = SimpleNamespace(metadata=lambda: manager.process.name)

    @contextlib.contextmanager
    def offering(self, step):
        self.offered = [step]
        try:
            yield
        finally:
            self.offered = None

    def fetch(self, donor, link, is_lost):
        world = self.manager.world
        (source,) = (p for p in world.processes if p.name == donor.addresses[0])
        theirs, began_s = source.group.idle_heal, world.now
        if (offer := theirs.offered) != [donor.step] or not source.running:
            return None
        state = copy.deepcopy(theirs.manager.state.state_dict())
        if self.manager.receive(source, state, lambda: theirs.offered is offer):
            world.seen["idle heal"] += 1
            return StateTransfer(source.name, 1, began_s, world.now - began_s)
        if world.scenario.remote and is_lost():
            raise HealFailed("the donor's host is lost")
        return None


class Group(ReplicaGroup):
    def __init__(self, config, process):
        super().__init__(config)
        self.process, self.model = process, None

    def join(self, state, device, secret, step, batches_committed, hooks):
        self.hooks = hooks
        if not self.enabled:
            return
        self.model = self._manager = self._process_group = Manager(self, state)
        self._client = RendezvousClient(
            self.model, self._on_quorum, hooks.any_replaced, self._is_complete
        )
        self.idle_heal = IdleHeal(self.model)
        self.set_step(step, batches_committed)

    def _wait_for_joiners(self):
        self.model.gather(None)

    def _last_heal(self, started_s):
        return Heal("a peer", 1, 0.0, 0.0, 0.0)
