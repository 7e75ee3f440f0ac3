"""How the benchmark with bfloat16 engines scores and judges its runs."""

from types import SimpleNamespace

import pytest
import torch

from benchmarks.bfloat16 import aims_of
from benchmarks.common.learning.record import Run, Step
from benchmarks.common.learning.sorting_scores import expected_reward
from torchtitan_rl_ft.models.tiny import ALPHABET


def run(final, clipped=0.0):
    scores = {"initial": 10, "trainer": final}
    return Run([], [Step(1, 1, 8, 8, 8, clipped=clipped)], [], [], 0.0, [], scores=scores)


@pytest.mark.parametrize(("after", "undecided"), [((31, 52, 73), False), ((19, 45, 61), True)])
def test_seeds_are_paired_and_a_difference_within_noise_is_undecided(after, undecided):
    runs = {f"gspo_before/{seed}": run(final, 0.9) for seed, final in enumerate((20, 40, 60))}
    runs |= {f"gspo_after/{seed}": run(final) for seed, final in enumerate(after)}
    aims = aims_of(runs, quick=False)
    assert aims["gspo/trainer_gain_over_release"].undecided == undecided
    assert aims["gspo/clipped"].met


def test_a_model_that_copies_its_prompt_is_right_on_the_sorted_ones():
    def copying(tokens):
        chances = torch.nn.functional.one_hot(tokens.roll(2, 1), len(ALPHABET))
        return SimpleNamespace(logits=chances.log())

    assert expected_reward(copying) == pytest.approx(0.55)
