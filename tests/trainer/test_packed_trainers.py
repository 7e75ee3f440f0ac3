"""Sharded trainers on packed rows, against one rank on padded rows in TorchTitan's own step."""

import numpy as np
import pytest
from test_trainer_groups import TRAINED, gradient, trained
from trainer_run import TrainerRun

from torchtitan_rl_ft.models.tiny import TinySpec, make_tiny_model

pytestmark = pytest.mark.timeout(240)

# Three samples on four ranks: one view is empty, and the ranks have different numbers of chunks.
BATCH = ("--groups", "1", "--samples", "3", "--longest", "500")


def train(folder, tied, **layout):
    model = make_tiny_model(folder / "model", 0, TinySpec(tie_word_embeddings=tied))
    keys = {
        "model__flavor": "hf",
        "model__hf_assets_path": model,
        "training__seq_len": 512,
        "training__local_batch_size": 1,
        "rl__kl_coef": 0.1,
        "rollout__temperature": 0.6,
        "rollout__save_debug_train_data": TRAINED,
        "fault_tolerance__min_replica_size": layout["groups"],
    }
    with TrainerRun(folder / "run", steps=2, forked=True, **layout, **keys) as run:
        run.env["PROBE_GRADIENTS"] = "1"
        run.start_all(host_args=BATCH)
        for group in range(run.groups):
            assert run.wait_exit(f"trainer-{group}") == [0] * run.ranks, run.logs()
        return run


@pytest.mark.parametrize("tied", [False, True], ids=["untied", "tied"])
def test_packed_rows_under_fsdp_and_tp_give_the_gradient_of_padded_rows(tmp_path, tied):
    padded = train(tmp_path / "padded", tied, groups=1, parallelism__spmd_backend="partial_dtensor")
    expected = gradient(padded.run.path)
    for run in (
        train(tmp_path / "fsdp", tied, groups=2, ranks=2),
        train(tmp_path / "tp", tied, groups=1, ranks=2, parallelism__tensor_parallel_degree=2),
    ):
        assert np.linalg.norm(gradient(run.run.path) - expected) < 1e-5 * np.linalg.norm(expected)
        logprobs = [trained(r.run.path, 1).arrays["policy_logprobs"] for r in (run, padded)]
        np.testing.assert_allclose(*logprobs, atol=1e-4)
        assert run.metrics()[0]["kl/mean"] == pytest.approx(0, abs=1e-9)
        for name in ("kl/mean", "grad_norm"):
            assert run.metrics()[1][name] == pytest.approx(padded.metrics()[1][name], rel=1e-3)
