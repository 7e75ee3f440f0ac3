"""Real trainers of Qwen3-MoE in several layouts, against one process."""

import pytest
import torch
from compile_logs import LOGGED, assert_compiled_in_the_warm_up_alone
from moe_models import make_moe
from packed_runs import BATCH, assert_first_step_is_that_of_padded_rows, train
from safetensors.torch import load_file
from trainer_run import TrainerRun

from torchtitan_rl_ft.weights.export.checkpoint import export_checkpoint
from torchtitan_rl_ft.weights.manifest import checkpoint_manifest

pytestmark = [
    pytest.mark.extended,
    pytest.mark.timeout(400),
    pytest.mark.filterwarnings("ignore:In CPU autocast"),
]

EP, TP = "parallelism__expert_parallel_degree", "parallelism__tensor_parallel_degree"
LAYOUTS = {
    # One of the ranks has no sample, and still serves the others' tokens.
    "ep_and_fsdp": {"ranks": 4, EP: 2, "activation_checkpoint__mode": "full"},
    "fsdp": {"ranks": 3},
    "tp": {"ranks": 2, TP: 2},
    "ep_and_tp": {"ranks": 2, EP: 2, TP: 2},
    "partial_dtensor": {"ranks": 2, EP: 2, "parallelism__spmd_backend": "partial_dtensor"},
    "full_dtensor": {"ranks": 2, EP: 2, "parallelism__spmd_backend": "full_dtensor"},
}
MODES = {
    "recipe": {
        "training__mixed_precision_param": "bfloat16",
        "activation_checkpoint__mode": "full",
        "checkpoint__async_mode": "async",
        "rl__loss": "gspo",
        "rl__updates_per_batch": 2,
    },
    "compiled": {
        "training__mixed_precision_param": "bfloat16",
        "compile__enable": True,
        "compile__backend": "aot_eager",
    },
    "diloco": {
        "fault_tolerance__semi_sync_method": "diloco",
        "fault_tolerance__sync_steps": 2,
        "fault_tolerance__num_fragments": 2,
    },
}


@pytest.fixture(scope="module")
def model(tmp_path_factory):
    """Three or four ranks hold unequal numbers of its experts."""
    return make_moe(tmp_path_factory.mktemp("model"), num_experts=14)


def published(run, step):
    return next(run.run.weights.glob(f"step-{step}-*"))


def weights(run, step):
    tensors = load_file(published(run, step) / "model.safetensors")
    return torch.cat([tensors[name].flatten() for name in sorted(tensors)])


def third_update(run, ranks, **layout):
    before, run.steps, run.ranks = weights(run, 2), 3, ranks
    run.set(training__steps=3, fault_tolerance__ranks_per_group=ranks, **layout)
    with run:
        run.start_all(host_args=BATCH)
        assert run.wait_exit("trainer-0") == [0] * ranks, run.logs()
    assert {event["step"] for event in run.events("restore")} == {2}
    return weights(run, 3) - before


def test_a_checkpoint_resumes_with_another_layout(model, tmp_path):
    run = train(tmp_path / "sharded", model, groups=1, ranks=2, **{EP: 2})
    assert_first_step_is_that_of_padded_rows(run, model)
    update = third_update(run, 2, **{EP: 1, TP: 2})
    expected = third_update(train(tmp_path / "alone", model, groups=1), 1)
    assert (update - expected).norm() < 1e-3 * expected.norm()


@pytest.mark.parametrize("name", LAYOUTS)
def test_gradients_equal_one_process_and_all_experts_reach_the_disk(model, tmp_path, name):
    run = train(tmp_path / "run", model, groups=1, **LAYOUTS[name])
    assert_first_step_is_that_of_padded_rows(run, model)
    export_checkpoint(run.run.path, tmp_path / "out")
    saved = checkpoint_manifest(tmp_path / "out")
    assert checkpoint_manifest(published(run, 2)).model_digest == saved.model_digest


@pytest.mark.parametrize("name", MODES)
def test_two_groups_with_expert_parallelism_stay_equal(model, tmp_path, name):
    keys = {"model__hf_assets_path": model, "fault_tolerance__min_replica_size": 2, EP: 2}
    with TrainerRun(
        tmp_path, steps=2, groups=2, ranks=2, forked=True, **keys, **MODES[name]
    ) as run:
        run.env |= LOGGED if name == "compiled" else {}
        run.start_all()
        for group in (0, 1):
            assert run.wait_exit(f"trainer-{group}", 300) == [0, 0], run.logs()
    if name == "compiled":
        assert_compiled_in_the_warm_up_alone(tmp_path.glob("*.log"))
    for rank in (0, 1):
        # In semi-sync, each group has an inner optimizer of its own.
        for part in ("parameters", "outer" if name == "diloco" else "optimizer"):
            assert run.probe(0, rank)[2][part] == run.probe(1, rank)[2][part]
        assert run.probe(0, rank)[1]["parameters"] != run.probe(0, rank)[2]["parameters"]
