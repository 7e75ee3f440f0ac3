from dataclasses import replace

import pytest

from torchtitan_rl_ft.liveness.phase_file import PhaseRecord
from torchtitan_rl_ft.liveness.phase_limits import Observed, PhaseLimits
from torchtitan_rl_ft.liveness.stragglers import Stragglers

LIMITS = PhaseLimits(default_s=600, silence_s=60, sum_s=100)
COMPUTE = "forward_backward"


def rank(name, phase, step=5, *, moves=False, silent_s=0.0, settled=True):
    fixed = {"rank": "0", "pid": 1, "start_time": 1.0, "host": "h"}
    record = PhaseRecord(name=name, phase=phase, step=step, settled=settled, **fixed)
    return Observed(record, 0.0 if moves else 1.0, silent_s)


def first_kill(ranks, limits=LIMITS, stragglers=None, polls=500):
    stragglers = stragglers or Stragglers()
    for second in range(1, polls + 1):
        if found := list(stragglers.overdue(ranks, limits, 1.0)):
            return second, [observed.record.name for observed, _ in found]
    return None


HUNG, WAITS = rank("a", COMPUTE), rank("b", "quorum")
CASES = {
    "a peer waits in the sum": ([HUNG, rank("b", "reduce")], (101, ["a"])),
    "a peer waits for a quorum": ([HUNG, WAITS], (101, ["a"])),
    "a majority has gone on": ([HUNG, rank("b", COMPUTE, 6, moves=True)], (101, ["a"])),
    "one rank blocks its group": ([HUNG, rank("a", "commit"), WAITS], (101, ["a", "a"])),
    "a sum gets its timeout first": ([rank("a", "reduce"), WAITS], (201, ["a"])),
    "one rank advances": ([HUNG, rank("a", COMPUTE, moves=True), WAITS], None),
    "all groups take as long": ([HUNG, rank("b", COMPUTE)], None),
    "only a joiner waits": ([HUNG, rank("b", "quorum", 1)], None),
    "a first step": ([rank("a", COMPUTE, settled=False), WAITS], None),
    "a stopped process": ([rank("a", COMPUTE, silent_s=9), WAITS], None),
    "a save": ([rank("a", "checkpoint"), rank("b", "quorum", 6)], None),
}


@pytest.mark.parametrize(("ranks", "killed"), CASES.values(), ids=CASES)
def test_who_is_killed_and_when(ranks, killed):
    assert first_kill(ranks) == killed


def test_long_micro_batches_raise_the_limit():
    stragglers = Stragglers()
    assert first_kill([HUNG], stragglers=stragglers, polls=90) is None
    assert first_kill([rank("a", COMPUTE, moves=True)], stragglers=stragglers, polls=1) is None
    assert first_kill([HUNG, WAITS], stragglers=stragglers) == (271, ["a"])


def test_a_configured_limit_takes_precedence():
    assert first_kill([HUNG, WAITS], replace(LIMITS, configured_s={COMPUTE: 900})) is None


def test_a_learned_limit_outlasts_the_wait_for_a_hung_peer():
    assert replace(LIMITS, learned_s={"reduce": 10}).of("reduce") == (110, "learned")
