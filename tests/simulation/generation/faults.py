"""Strikes a job with the faults of its scenario."""

import asyncio

from simulation.generation.scenario import CHANCES, TIMED

MOST_OF_A_KIND = 4

MOST_KILLS = 2
"""More could hit one prompt so often that serving rightly blames it."""


class Faults:
    def __init__(self, world):
        self.world, self.rng, self.kinds = world, world.rng, world.scenario.kinds
        self.killed, self.hung, self.slowed = [], [], set()
        self.poison = None
        """The tokens of a prompt whose prefill hangs its engine."""

    def strikes(self, kind, subject=None):
        possible = kind in self.kinds and self.world.seen[kind] < MOST_OF_A_KIND
        if struck := possible and self.rng.random() < CHANCES.get(kind, 1):
            self.world.emit(kind, subject=subject)
        return struck

    def may_kill(self, kind, client):
        """Serving sees the broken connections first, and the exit up to a second later."""
        if len(self.killed) < MOST_KILLS and self.strikes(kind, client.name):
            self.killed.append(client.name)
            process = self.world.serving.incarnations[client].engine.process
            self.world.after(delay_s := self.rng.uniform(0, 0.05), client.kill)
            self.world.after(delay_s + self.rng.choice([0.001, 1]), process.gone.set)

    def hang(self, client):
        self.hung.append(client)
        self.killed.append(client.name)
        client.awake.clear()

    def stall(self, client, seconds):
        client.awake.clear()
        self.world.after(seconds, client.wake_up)

    async def run(self):
        while kinds := [kind for kind in TIMED if kind in self.kinds]:
            await asyncio.sleep(self.rng.expovariate(len(kinds) / self.world.scenario.step_s))
            incarnations = self.world.serving.incarnations.items()
            living = [client for client, own in incarnations if client.alive and not own.ending]
            if living:
                self._strike(self.rng.choice(kinds), self.rng.choice(living), len(living))

    def _strike(self, kind, client, engines):
        world, rng = self.world, self.rng
        may_stall = not client.stalled and world.serving.has_learned_limits
        match kind:
            case "stall" if may_stall and self.strikes(kind, client.name):
                self.stall(client, rng.uniform(1, 12))
            case "hang" if may_stall and len(self.killed) < MOST_KILLS:
                if self.strikes(kind, client.name):
                    self.hang(client)
            case "kill":
                self.may_kill(kind, client)
            case "slow" if self.strikes(kind, client.name):
                self.slowed.add(client.name)
                client.slowdown = rng.uniform(2, 8)
                world.after(rng.uniform(5, 100), setattr, client, "slowdown", 1.0)
            case "full queue" if self.strikes(kind, client.name):
                client.queue_limit = rng.randint(1, 4)
            case "add" if self.strikes(kind):
                world.serving.add_engine()
            case "remove" if engines > 1 and self.strikes(kind, client.name):
                world.serving.incarnations[client].preempt("it is removed", 5.0)
            case "cut connection" if world.session.connections and self.strikes(kind):
                rng.choice(world.session.connections).cut()
            case "restart rollout" if self.strikes(kind):
                world.rollout.cancel()
