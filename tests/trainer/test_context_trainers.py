"""Real trainers whose ranks share their rows."""

import signal

import numpy as np
import pytest
from packed_runs import assert_first_step_is_that_of_padded_rows, tiny, train
from trainer_results import gradient
from trainer_run import TrainerRun, assert_groups_equal, steps_of

pytestmark = [pytest.mark.extended, pytest.mark.timeout(300)]

SPLIT = {"ranks": 2, "parallelism__context_parallel_degree": 2}


def test_beside_data_parallelism_the_gradient_and_the_dump_are_those_of_padded_rows(tmp_path):
    model = tiny(tmp_path, tied=True)
    run = train(tmp_path / "run", model, groups=1, **SPLIT | {"ranks": 4})
    assert_first_step_is_that_of_padded_rows(run, model)


def test_bfloat16_compiles_in_the_warm_up_alone(tmp_path):
    keys = {"compile__enable": True, "compile__backend": "aot_eager", **SPLIT}
    model = tiny(tmp_path, tied=False)
    run = train(
        tmp_path / "run", model, groups=1, training__mixed_precision_param="bfloat16", **keys
    )
    assert_first_step_is_that_of_padded_rows(run, model, tolerance=4e-2)


FEATURES = {
    "lora-updates": {"lora__rank": 4, "rl__updates_per_batch": 2, "rl__kl_coef": 0.1},
    "semi-sync": {
        "fault_tolerance__semi_sync_method": "diloco",
        "fault_tolerance__sync_steps": 2,
        "rl__groups_per_step": 4,
        "rl__samples_per_prompt": 4,
    },
}


@pytest.mark.parametrize("name", FEATURES)
def test_steps_and_metrics_are_those_of_one_rank(tmp_path, name):
    runs = []
    for layout in ({}, SPLIT):
        keys = {"steps": 2, "groups": 1, "forked": True, **FEATURES[name], **layout}
        with TrainerRun(tmp_path / f"run-{len(runs)}", **keys) as run:
            run.env["PROBE_GRADIENTS"] = "1"
            run.start_all()
            assert run.wait_exit("trainer-0", 240) == [0] * run.ranks, run.logs()
            runs.append(run)
    alone, split = (gradient(run.run.path) for run in runs)
    # Both follow a step of Adam, which magnifies the rounding of tiny gradients.
    assert np.linalg.norm(split - alone) < 1e-3 * np.linalg.norm(alone)
    for alone, split in zip(*(run.metrics() for run in runs), strict=True):
        counted = ("loss", "grad_norm", "tokens", "entropy", "kl/", "logprob_diff", "perf/rank_")
        for key in (key for key in alone if key.startswith(counted)):
            assert split[key] == pytest.approx(alone[key], rel=1e-3, abs=1e-6), key


def test_a_rank_that_errs_dies_or_freezes_in_an_exchange_costs_only_its_group(tmp_path):
    keys = {"fault_tolerance__min_replica_size": 2, "comm__train_timeout_seconds": 15, **SPLIT}
    with TrainerRun(tmp_path / "run", steps=6, groups=2, forked=True, **keys) as run:
        run.inject("corrupt trainer-1.1 gradient with nan once in step 2")
        run.order(0, "exchange", act="kill", rank=1, step=3)
        run.order(1, "exchange", act="stop", rank=1, step=5)
        run.start_all()
        peer, killed = run.wait_exit("trainer-0", 200)
        assert peer != 0 and killed == -signal.SIGKILL, run.logs()
        run.start("trainer-0")
        assert run.processes["trainer-1"][0].wait(120) != 0, run.logs()
        assert steps_of(run) == [1, 2, 3, 4], run.logs()
        run.kill("trainer-1")
        run.start("trainer-1")
        assert run.wait_exit("trainer-0") + run.wait_exit("trainer-1") == [0] * 4, run.logs()
        (wrong,) = (e["data"] for e in run.events("fault") if e["data"].get("verdict"))
        assert (wrong["verdict"], wrong["parts"]) == ("transient_error", ["trainer-1"])
        assert steps_of(run) == [1, 2, 3, 4, 5, 6]
        for rank in (0, 1):
            assert_groups_equal(run, (0, 1), at_least=6, rank=rank)
