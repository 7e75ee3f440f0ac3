"""What follows from parallelism.context_parallel_degree."""

import itertools

import pytest
from start_rules import check

from torchtitan_rl_ft.config.resolve import resolve
from torchtitan_rl_ft.models.head_split import split_heads

DEGREE, RANKS = "parallelism.context_parallel_degree", "fault_tolerance.ranks_per_group"


def job(*argv):
    return resolve(["--job.config_file=rl_ft_debug.toml", f"--{DEGREE}=2", *argv])


@pytest.mark.parametrize(
    ("argv", "ranks"),
    [([], 2), (["--parallelism.tensor_parallel_degree=2"], 4), ([f"--{RANKS}=8"], 8)],
)
def test_a_group_has_room_for_the_degree(argv, ranks):
    assert job(*argv).get(RANKS) == ranks
    assert check(job(*argv)).problems == []


def test_the_planner_still_chooses_the_ranks():
    assert job("--job.layout=auto").is_free(RANKS)


def test_given_ranks_must_be_a_multiple():
    (problem,) = check(job(f"--{RANKS}=3")).problems
    assert RANKS in problem and DEGREE in problem


@pytest.mark.parametrize(
    ("heads", "ranks", "own"),
    [((32, 8), 4, (8, 2)), ((32, 4), 8, (4, 1)), ((28, 4), 8, (4, 1)), ((9, 3), 2, (6, 2))],
)
def test_the_heads_of_released_models(heads, ranks, own):
    assert split_heads(*heads, ranks)[:2] == own


def test_every_head_has_a_place():
    for queries, kv_heads, ranks in itertools.product(range(1, 10), repeat=3):
        own, own_kv, copies = split_heads(queries * kv_heads, kv_heads, ranks)
        assert own % own_kv == 0
        assert own_kv * ranks >= kv_heads * copies and own // own_kv * copies >= queries
