"""Simulated jobs with faults at chosen moments."""

from simulation.scenario import Scenario
from simulation.world import World


def run(*faults, outcome="done", **scenario):
    """Each fault is (kind, slot, step, point), as far as needed; see `Faults.plan`."""
    world = World(Scenario(**{"steps": 5} | scenario))
    for kind, *where in faults:
        world.faults.plan(kind, **dict(zip(("slot", "step", "at"), where, strict=False)))
    try:
        return world.run(outcome)
    finally:
        print(world.story())


def fields(world, kind, name):
    return [event.get(name) for event in world.of_kind(kind)]


def first_of(world, slot):
    return next(process for process in world.processes if process.slot == slot)


def computed(process, step):
    return sorted(sample for at, sample in process.passes if at == step)


def flip(process):
    process.faulty = process.flipped = True
    process.model.model[1].bias.data[0] += 1


def flip_frozen(process):
    process.faulty = process.flipped = True
    process.model.frozen["offset"][0] += 1


def flip_moment(process):
    process.faulty = process.flipped = True
    process.model.optimizers.optimizers[0].state[process.model.model[1].bias]["exp_avg"][0] += 1


def freeze(seconds):
    """Later steps do not wait for it."""

    def strike(process):
        process.world.faults.delayed = process.world.faults.late = True
        process.freeze(seconds)

    return strike


def rollout_away(process):
    """For longer than a trainer repeats its request."""
    process.world.restart_rollout(process.world.faults.lasts(100))


def give_notice(process):
    process.world.faults.preemption(process)
    for each in process.world.living():
        each.notice = "SIGTERM"
    process.sleep(0)
