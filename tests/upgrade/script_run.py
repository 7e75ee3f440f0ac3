"""What the releases' scripts compute, from the numbers of the rows instead of their images."""

import re

import pytest

from .releases import FIFTH


def row_of(prompt_text):
    return int(re.findall(r"(\d+): sort", prompt_text)[0])


def scores(release, row, first_token):
    """By reward function."""
    red = 10 * row + (255 - row)  # of the image and of the mask
    found = {"colour": 10 + (first_token + red) % 8 / 16, "Width": (16 + row) / 128}
    return found if release is FIFTH else found | {"bonus": 0.125 + 0.0625}


def assert_rewards_are_the_scripts(release, dump):
    samples = list(dump.samples())
    for sample in samples:
        expected = scores(release, row_of(sample.prompt["text"]), sample.output_ids[0])
        assert sample.reward == sum(expected.values()), (dump.rollout_id, sample)
        lowest = min(other.reward for other in samples if other.group_id == sample.group_id)
        assert sample.advantage == pytest.approx(sample.reward - lowest)
