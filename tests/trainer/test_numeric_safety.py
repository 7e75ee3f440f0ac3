"""Numeric guards on real trainers in replica groups: what is told, what is healed, who must go,
what stops."""

from __future__ import annotations

import json

import pytest
from trainer_run import TrainerRun, steps_of

from torchtitan_rl_ft.base.exit_codes import SECOND_OPINION, ExitCode
from torchtitan_rl_ft.base.files import write_atomic

pytestmark = [pytest.mark.extended, pytest.mark.timeout(240)]


def arm(run: TrainerRun, *faults: dict) -> None:
    write_atomic(run.run.path / "faults.json", json.dumps(faults).encode())


def test_a_spike_is_told_with_its_rank_and_a_flipped_bit_is_found_and_healed(tmp_path):
    keys = {
        "recovery__check_for_spiky_loss": True,
        "recovery__check_for_large_grads": True,
        "recovery__suspect_gradient_factor": 0,  # or the spike would be computed again
        "recovery__replica_hash_interval": 5,
    }
    with TrainerRun(tmp_path / "run", steps=28, groups=2, forked=True, **keys) as run:
        flip = {"kind": "flip", "replica": 1, "step": 13}
        spike = {"kind": "scale", "replica": 1, "step": 24, "factor": 1e3, "plus": 1e3, "times": 1}
        arm(run, flip, spike)
        run.start_together()
        assert run.wait_exit("trainer-0") + run.wait_exit("trainer-1") == [0, 0], run.logs()
        anomalies = run.events("anomaly")
        # The first step from then on in which group 1 took part; it may have been late for one.
        taken = (m["step"] for m in run.metrics() if m["participants"] == 2)
        assert {e["step"] for e in anomalies} == {next(s for s in taken if s >= 24)}
        assert {e["data"]["what"] for e in anomalies} == {"loss", "gradient norm"}
        assert {e["data"]["place"] for e in anomalies} == {"group 1, rank 0"}
        assert all(e["data"]["parameter"] for e in anomalies)
        found = [e for e in run.events("fault") if "differ" in e["cause"]]
        compared = 12  # the step whose weights were flipped
        assert [e["step"] for e in found] == [compared]
        assert found[0]["data"]["groups"] == ["torchtitan_ft_00001"]
        assert any(e["name"] == "trainer-1" and e["step"] == compared for e in run.events("heal"))
        assert run.probe(0)[28]["parameters"] == run.probe(1)[28]["parameters"]
        assert steps_of(run) == list(range(1, 29))


def test_a_group_that_computes_wrong_results_again_and_again_is_named_and_goes(tmp_path):
    keys = {"recovery__rerun_mode": "validate_results"}
    with TrainerRun(tmp_path / "run", steps=10, groups=3, forked=True, **keys) as run:
        once = {"kind": "scale", "replica": 1, "step": 3, "factor": 1.5, "times": 1}
        always = {"kind": "scale", "replica": 2, "step": 8, "factor": 1.5}
        arm(run, once, always)
        run.start_together()
        assert run.wait_exit("trainer-2") == [ExitCode.WRONG_RESULT], run.logs()
        assert run.wait_exit("trainer-0") + run.wait_exit("trainer-1") == [0, 0], run.logs()
        told = {
            (e["step"], e["data"]["verdict"], e["data"]["subject"])
            for e in run.events("fault")
            if "verdict" in e["data"]
        }
        assert told == {
            (3, "transient_error", "torchtitan_ft_00001"),
            (8, "persistent_error", "torchtitan_ft_00002"),
        }
        assert steps_of(run) == list(range(1, 11))
        assert run.probe(0)[10]["parameters"] == run.probe(1)[10]["parameters"]


NAN_STEP = 3
NAN = {"kind": "scale", "replica": 0, "step": NAN_STEP, "factor": float("nan")}
KEEP_ALL = {"checkpoint__interval": 1, "checkpoint__keep_latest_k": 0, "metrics__log_freq": 10}


def end_at(run: TrainerRun, fault: dict, code: int) -> None:
    """Everything ends by the fault, and nothing of its step or a later one is left."""
    arm(run, fault)
    run.start_all()
    if code == ExitCode.NUMERIC:
        assert run.wait_exit("trainer-0") == [SECOND_OPINION] * run.ranks, run.logs()
        run.start("trainer-0")
    assert run.wait_exit("trainer-0") == [code] * run.ranks, run.logs()
    for made in ("publish", "checkpoint"):
        assert max(e["step"] for e in run.events(made)) == NAN_STEP - 1, made
    assert not list(run.run.weights.glob(f"step-{NAN_STEP}-*"))


def test_a_nan_on_one_rank_stops_all_ranks_of_its_group_before_the_update(tmp_path):
    """In a step that is not logged."""
    with TrainerRun(tmp_path / "run", steps=12, groups=1, ranks=2, forked=True, **KEEP_ALL) as run:
        end_at(run, {**NAN, "rank": 1}, ExitCode.NUMERIC)
        assert steps_of(run) == [1, 2]
        assert max(run.probe(0, rank=0)) == max(run.probe(0, rank=1)) == NAN_STEP - 1
        refused = [e for e in run.events("refuse") if e["step"] == NAN_STEP]
        _, restart, suspicion, *counted = (e["cause"] for e in refused)
        assert "a new process" in restart
        assert "computed again" in suspicion and len(counted) == 3  # max_numeric_refusals
        assert all("1 rank(s) are not finite" in cause for cause in counted)


def test_without_the_guard_what_is_not_finite_is_not_published_all_the_same(tmp_path):
    keys = {**KEEP_ALL, "recovery__check_for_nan_in_loss_and_grad": False}
    with TrainerRun(tmp_path / "run", steps=12, groups=1, forked=True, **keys) as run:
        end_at(run, NAN, ExitCode.FAILED)
        assert steps_of(run) == [1, 2, NAN_STEP] and not run.events("refuse")
        assert (
            "holds NaN or infinity; not published" in (run.run.path / "trainer-0.0.log").read_text()
        )


def test_an_update_that_overflows_is_neither_published_nor_saved(tmp_path):
    """Loss and gradients are finite up to the update: only what it made is not."""
    keys = {
        "optimizer__lr": 1e40,
        "lr_scheduler__warmup_steps": 0,
        "checkpoint__interval": 1,
        "fault_tolerance__min_replica_size": 2,  # one publishes, the other one would save
    }
    with TrainerRun(tmp_path / "run", steps=12, groups=2, forked=True, **keys) as run:
        run.start_all()
        run.wait_for(
            lambda: any("parameters are not finite" in e["cause"] for e in run.events("fault")),
            "the save that is refused",
        )
        assert not run.events("publish") and not run.events("checkpoint")
