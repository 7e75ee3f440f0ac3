"""How the benchmark of sync against async mode pairs and judges its runs."""

import pytest

from benchmarks import trust_region
from benchmarks.common.learning.record import Run, Step
from benchmarks.sync_vs_async import aims_of


def run(final, age=2.0):
    rewards = enumerate([0.1, 0.2, 0.3, final], 1)
    return Run([], [Step(i, i, 8, 8, 8, reward=r, age=age) for i, r in rewards], [], [], 0.0, [])


def test_seeds_are_paired_and_a_split_result_is_undecided():
    runs = {"sync/0": run(0.5), "sync/1": run(0.9), "sync/2": Run([], [], [], [], 0.0, ["hang"])}
    runs |= {f"async_tis/{seed}": run(0.5) for seed in range(3)}
    aims = aims_of(runs, quick=False)
    assert aims["async_tis/gain_kept"].interval == pytest.approx([-2.4275, 3.9275])
    assert aims["async_tis/gain_kept"].undecided and not aims["problems"].met


def test_a_mastered_task_or_fresh_samples_show_nothing():
    aims = aims_of({"sync/0": run(1.0), "async_tis/0": run(1.0, age=0.2)}, quick=False)
    assert not aims["highest_final_reward"].met and not aims["lowest_async_age"].met


def test_a_trust_region_that_masks_nothing_in_short_fresh_answers_shows_nothing():
    steps = [Step(i, i, 8, 8, 16, reward=i / 10, age=2.0, masked=0.0) for i in range(1, 9)]
    runs = dict.fromkeys(("with/0", "without/0"), Run([], steps, [], [], 0.0, []))
    missed = {name for name, aim in trust_region.aims_of(runs, quick=False).items() if not aim.met}
    assert missed == {"lowest_age", "lowest_masked_share", "fewest_answer_tokens"}
