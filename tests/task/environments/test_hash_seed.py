"""An episode that records no hash seed is replayed only where that seed was certain."""

from types import SimpleNamespace

from torchtitan_rl_ft.rollout.episode_state import EpisodeStart
from torchtitan_rl_ft.task.environments import seeding
from torchtitan_rl_ft.task.plugins.forks import inheritance


def test_a_fixed_seed_matches_an_unrecorded_one_except_in_a_script(monkeypatch):
    unrecorded = EpisodeStart("id", [], [], [], 0.0).hash_seed
    flags = SimpleNamespace(hash_randomization=0)
    monkeypatch.setattr(seeding, "sys", SimpleNamespace(flags=flags))
    assert seeding.hash_seed() == unrecorded
    monkeypatch.setattr(inheritance, "current", object())
    assert seeding.hash_seed() != unrecorded
