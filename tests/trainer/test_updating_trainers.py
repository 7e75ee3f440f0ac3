"""Real trainers with four updates per batch and an entropy bonus, in any layout and under kills."""

import numpy as np
import pytest
from packed_runs import SETTINGS, TP, tiny
from trainer_results import gradient
from trainer_run import TrainerRun

pytestmark = [pytest.mark.extended, pytest.mark.timeout(240)]

BATCH = ("--groups", "8", "--samples", "4")
KEYS = {
    "forked": True,
    "rl__updates_per_batch": 4,
    "rl__entropy_coef": 0.2,
    "rl__loss": "gspo",
    "rl__loss_norm": "token",
    "rl__clip_ratio_low": 0.2,  # with a narrow clip, rounding decides which samples count
    "rl__clip_ratio_high": 0.2,
    "rollout__temperature": 0.8,
}
LAYOUTS = {
    "fsdp": {"groups": 1, "ranks": 2},
    "tp": TP,
    "full_dtensor": SETTINGS["full_dtensor"],
}


def finish(run, *groups):
    for group in groups:
        assert run.wait_exit(f"trainer-{group}") == [0] * run.ranks, run.logs()
    return run


def train(folder, **layout):
    model = {"model__flavor": "hf", "model__hf_assets_path": tiny(folder, tied=True)}
    with TrainerRun(folder / "run", steps=2, **layout, **model, **KEYS) as run:
        run.env["PROBE_GRADIENTS"] = "1"
        run.start_all(host_args=BATCH)
        return finish(run, 0)


@pytest.fixture(scope="module")
def alone(tmp_path_factory):
    return train(tmp_path_factory.mktemp("alone"), groups=1)


@pytest.mark.parametrize("name", LAYOUTS)
def test_the_last_update_has_the_same_gradient_in_any_layout(tmp_path, alone, name):
    run, expected = train(tmp_path, **LAYOUTS[name]), gradient(alone.run.path)
    assert np.linalg.norm(gradient(run.run.path) - expected) < 1e-4 * np.linalg.norm(expected)
    assert run.metrics()[1]["ratio/clipped"] > 0
    for key in ("loss", "grad_norm", "ratio/mean", "entropy/mean"):
        assert run.metrics()[1][key] == pytest.approx(alone.metrics()[1][key], rel=1e-4)


def test_kills_between_updates_change_no_bit(tmp_path):
    """One rank of a group dies. Later the survivor does, and resumes from a checkpoint that was
    written in the background."""
    keys = {"steps": 6, "groups": 2, "ranks": 2, **KEYS}
    keys |= {"checkpoint__interval": 1, "checkpoint__async_mode": "async"}
    with TrainerRun(tmp_path / "calm", fault_tolerance__min_replica_size=2, **keys) as calm:
        calm.start_all(host_args=BATCH)
        finish(calm, 0, 1)
    with TrainerRun(tmp_path / "killed", **keys) as run:
        run.order(0, "updated", act="kill", step=5)
        run.order(1, "updated", act="kill", step=3, rank=1)
        run.start_together(BATCH)
        for name, rank in (("trainer-1", 1), ("trainer-0", 0)):
            run.wait_for(run.processes[name][rank].poll, f"{name} to die")
            run.kill(name)
        run.start("trainer-0")
        finish(run, 0)
    assert any(e["cause"].startswith("update 2 of 4") for e in run.events("refuse"))
    assert [line["step"] for line in run.probes(0)].count(1) == 1, "no checkpoint was loaded"
    for rank in (0, 1):
        for key in ("parameters", "optimizer", "lr"):
            assert run.probe(0, rank)[6][key] == calm.probe(0, rank)[6][key]
