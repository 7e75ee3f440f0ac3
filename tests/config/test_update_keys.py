"""What `check` says about several updates per batch and the entropy bonus."""

import pytest
from start_rules import check

from torchtitan_rl_ft.config.resolve import resolve


def report(arguments, file="rl_ft.toml"):
    return check(resolve(["--job.config_file", file, *arguments.split()]))


@pytest.mark.parametrize(
    ("arguments", "file", "words"),
    [
        ("--rl.updates_per_batch 0", "rl_ft.toml", "rl.updates_per_batch must"),
        ("--rl.updates_per_batch 33", "rl_ft.toml", "rl.groups_per_step = 32"),
        ("--rl.updates_per_batch 2", "rl_ft_semi_sync.toml", "set fault_tolerance.sync_steps"),
        ("--rl.updates_per_batch 2 --rl.clip_against engine", "rl_ft.toml", 'against = "trainer"'),
        ("--lora.rank 2 --rl.clip_against engine", "rl_ft.toml", 'against = "trainer"'),
        ("--rl.entropy_coef -1", "rl_ft.toml", "rl.entropy_coef must"),
    ],
)
def test_a_bad_value_gets_one_error(arguments, file, words):
    (problem,) = report(arguments, file).problems
    assert words in problem


def test_cispo_uses_the_cap_unless_it_clips_against_the_engine():
    keys = "--rl.loss cispo --rl.clip_ratio_low 1 --rl.ratio_cap 3"
    assert "has no effect" in report(f"{keys} --rl.clip_against engine").warnings[0]
    assert report(f"{keys} --rl.updates_per_batch 2").warnings == []


def test_the_source_of_routes_is_named_without_replay():
    (warning,) = report("--rl.routing_replay=false --rl.routes_from trainer").warnings
    assert "has no effect with rl.routing_replay" in warning
    assert report("--rl.routing_replay").warnings == []
