"""Routing replay in real trainers of several ranks, in any layout, with reruns and under kills.

The first batch has an engine's routes. The second has none, so the trainers replay their own.
"""

import pytest
import torch
from built_trainers import padded_batch, sealed_batch
from compile_logs import LOGGED, assert_compiled_in_the_warm_up_alone
from made_up_routes import routes_of_step
from moe_models import make_moe
from reference_replay import ReplayReference, router_distance
from reference_trainer import UpdatesReference
from safetensors.torch import load_file
from torch.nn.utils.rnn import pad_sequence
from trainer_run import TrainerRun
from wrapped_models import make_wrapped

pytestmark = [pytest.mark.extended, pytest.mark.timeout(400)]

KEYS = {
    "rl.updates_per_batch": 2,
    "rl.routing_replay": True,
    "rl.samples_per_prompt": 4,
    "rl.kl_coef": 0.5,
    "training.max_norm": 100,
    "optimizer.lr": 0.01,
    "optimizer.eps": 1e-3,  # so that the size of a gradient matters, and its rounding does not
    "lr_scheduler.warmup_steps": 0,
}
EP, TP, CP = (f"parallelism.{kind}_parallel_degree" for kind in ("expert", "tensor", "context"))
BACKEND = "parallelism.spmd_backend"
LAYOUTS = {
    "ep_and_fsdp": {"ranks": 4, EP: 2, "activation_checkpoint.mode": "full"},
    "tp": {"ranks": 2, TP: 2},
    "ep_tp_and_cp": {"ranks": 4, EP: 2, TP: 2, CP: 2},
    "partial_dtensor": {"ranks": 2, EP: 2, TP: 2, BACKEND: "partial_dtensor"},
    "full_dtensor": {"ranks": 4, EP: 2, TP: 2, BACKEND: "full_dtensor"},
}


@pytest.fixture(scope="module")
def keys(tmp_path_factory):
    model = make_moe(tmp_path_factory.mktemp("model"), like_the_hub=False)
    return KEYS | {"model.hf_assets_path": model}


def batches(keys):
    return "--groups", "2", "--samples", "4", "--routes-of", str(keys["model.hf_assets_path"])


def finish(run, *groups):
    for group in groups:
        assert run.wait_exit(f"trainer-{group}", 300) == [0] * run.ranks, run.logs()


def assert_replayed(run, keys):
    found = load_file(next(run.run.weights.glob(f"step-{run.steps}-*")) / "model.safetensors")

    def routed_batch(step):
        batch = padded_batch(step)
        if routes := routes_of_step(sealed_batch(step), step, keys["model.hf_assets_path"]):
            batch.routes = pad_sequence([torch.tensor(own).long() for own in routes], True)
        return batch

    def distance(kind):
        reference = kind(run.run.path, keys | {"training.steps": run.steps}, reward=None)
        reference.batch = routed_batch
        return router_distance(found, reference.train())

    assert distance(ReplayReference) < 2e-5 and distance(UpdatesReference) > 1e-3


@pytest.mark.parametrize("name", LAYOUTS)
def test_any_layout_trains_the_weights_of_forced_routes(tmp_path, keys, name):
    with TrainerRun(tmp_path, steps=2, groups=1, forked=True, **keys, **LAYOUTS[name]) as run:
        run.start_all(host_args=batches(keys))
        finish(run, 0)
    assert_replayed(run, keys)


def test_a_wrapped_family_replays_with_split_experts_and_rows(tmp_path):
    keys = KEYS | {"model.hf_assets_path": make_wrapped(tmp_path / "model", "glm4_moe")}
    layout = {"groups": 1, "ranks": 2, EP: 2, CP: 2}
    with TrainerRun(tmp_path / "run", steps=2, forked=True, **keys, **layout) as run:
        run.start_all(host_args=batches(keys))
        finish(run, 0)
    assert_replayed(run, keys)


def test_groups_that_rerun_each_others_shares_agree(tmp_path, keys):
    checks = {"recovery.rerun_mode": "validate_results", "recovery.rerun_interval": 1}
    checks["fault_tolerance.min_replica_size"] = 3
    with TrainerRun(tmp_path, steps=2, groups=3, forked=True, **keys, **checks) as run:
        run.env["PROBE_GRADIENTS"] = "1"
        run.start_all(host_args=batches(keys))
        finish(run, 0, 1, 2)
    computed = [int(n) for file in tmp_path.glob("samples-*-2") for n in file.read_text().split()]
    assert sorted(computed) == sorted([*range(8)] * 2)
    assert not run.events("refuse") and not run.events("fault")
    assert_replayed(run, keys)


def test_a_kill_between_updates_changes_no_bit(tmp_path, keys):
    """The survivor records the routes of both shares, from the weights that it has restored."""
    layout = {"steps": 2, "groups": 2, "ranks": 2, "forked": True, EP: 2, **keys}
    with TrainerRun(tmp_path / "calm", fault_tolerance__min_replica_size=2, **layout) as calm:
        calm.start_all(host_args=batches(keys))
        finish(calm, 0, 1)
    with TrainerRun(tmp_path / "killed", **layout) as run:
        run.order(1, "updated", act="kill", step=2, rank=1)
        run.start_together(batches(keys))
        run.wait_for(run.processes["trainer-1"][1].poll, "trainer-1 to die")
        run.kill("trainer-1")
        finish(run, 0)
    assert any(e["cause"].startswith("update 2 of 2") for e in run.events("refuse"))
    for rank in (0, 1):
        for key in ("parameters", "optimizer"):
            assert run.probe(0, rank)[2][key] == calm.probe(0, rank)[2][key]
    assert_replayed(run, keys)


@pytest.mark.timeout(1000)  # compiling takes five minutes on a busy machine
@pytest.mark.parametrize(("backend", "experts"), [("spmd_types", 2), ("partial_dtensor", 1)])
def test_sharded_layers_compile_in_the_warm_up_alone(tmp_path, keys, backend, experts):
    compiled = {"compile.enable": True, "compile.backend": "aot_eager", BACKEND: backend}
    compiled |= {"training.mixed_precision_param": "bfloat16", EP: experts, TP: 2}
    with TrainerRun(tmp_path, steps=2, groups=1, ranks=2, forked=True, **keys, **compiled) as run:
        run.env |= LOGGED
        run.start_all(host_args=batches(keys))
        assert run.wait_exit("trainer-0", 900) == [0, 0], run.logs()
    assert_compiled_in_the_warm_up_alone(tmp_path.glob("*.log"))
