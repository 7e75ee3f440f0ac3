"""Real LoRA jobs under kills. One starts from a PEFT adapter, and PEFT repeats its training."""

import shutil

import pytest
import token_rewards
import torch
from peft_models import load, make_adapter
from reference_jobs import JOB, LIMIT, Case, run_job
from reference_trainer import UpdatesReference, served_steps
from weight_distance import load_weights, share_of_update

from torchtitan_rl_ft import cli
from torchtitan_rl_ft.base.events.log import Kind
from torchtitan_rl_ft.base.exit_codes import ExitCode
from torchtitan_rl_ft.config.derived.lora import LoraRecord
from torchtitan_rl_ft.config.resolve import Resolved
from torchtitan_rl_ft.models.tiny import make_tiny_model
from torchtitan_rl_ft.weights.export.checkpoint import export_checkpoint
from torchtitan_rl_ft.weights.export.dcp import checkpoint_adapter
from torchtitan_rl_ft.weights.export.writer import ExportError, read_record

pytestmark = [pytest.mark.extended, pytest.mark.timeout(500)]

KEYS = {
    "training.steps": 7,
    "optimizer.eps": 1e-5,  # a smaller one amplifies the rounding of gradients near zero
    "rl.kl_coef": 0.1,
    "rl.loss_norm": "constant",
    "rl.updates_per_batch": 2,
    "rl.eval_prompts": 8,
    "rl.eval_interval": 3,
    "export.best": True,
    "fault_tolerance.min_replica_size": 2,
    "recovery.replica_hash_interval": 1,
    "recovery.exit_interval": 5,
}


class PeftReference(UpdatesReference):
    def load_model(self):
        return load(self.run / "model", self.keys["lora.adapter_path"])


class StaysNearTheBase(PeftReference):
    def train(self):
        self.policies.insert(0, load(self.run / "model"))  # the KL reference
        trained = super().train()
        del self.policies[0]
        return trained


@pytest.fixture(scope="module")
def case(tmp_path_factory):
    folder = tmp_path_factory.mktemp("initial")
    initial = make_adapter(make_tiny_model(folder / "model", 0), folder / "adapter")
    return Case(
        KEYS | {"lora.adapter_path": str(initial)},
        faults=("kill trainer-0 at step 2", "kill engine-0 at step 3"),
        exits=(ExitCode.REQUEUE, ExitCode.DONE),
    )


@pytest.fixture(scope="module")
def job(tmp_path_factory, case):
    return run_job(tmp_path_factory.mktemp("job"), case)


def test_the_adapter_and_all_samples_are_those_of_peft(job, case):
    run = job.folder.path
    initial, exported = map(load_weights, (case.keys["lora.adapter_path"], run / "export_adapter"))

    def distance(reference):
        trained = {n.replace(".default", ""): t for n, t in reference.train().items()}
        return share_of_update(initial, {name: trained[name] for name in initial}, exported)

    reference = PeftReference(run, JOB | case.keys, case.reward)
    assert distance(reference) < LIMIT
    assert distance(StaysNearTheBase(run, JOB | case.keys, case.reward)) > 10 * LIMIT
    by_token = JOB | case.keys | {"rl.loss_norm": "token"}
    assert distance(PeftReference(run, by_token, case.reward)) > 10 * LIMIT
    assert sorted(set(served_steps(reference).values())) == list(range(7))
    with reference.policies[0].disable_adapter(), pytest.raises(AssertionError, match="in step 1"):
        served_steps(reference)  # samples of the bare base would have shown
    assert job.events(Kind.INSTALL)[0].mono_s < job.events(Kind.EVAL)[0].mono_s


def test_a_heal_carries_only_the_adapter_and_its_moments(job):
    size = sum(t.nbytes for t in load_weights(job.folder.path / "export_adapter").values())
    heals = [event.data["bytes"] for event in job.events(Kind.HEAL) if event.step]
    assert heals and all(0 < n_bytes - 3 * size < 20_000 for n_bytes in heals)


@pytest.mark.parametrize("name", ["export", "export_best"])
def test_an_export_is_its_adapter_merged_by_peft(job, name):
    merged, adapter = job.folder.path / name, job.folder.path / f"{name}_adapter"
    expected = load(job.folder.model, adapter).merge_and_unload().state_dict()
    torch.testing.assert_close(load(merged).state_dict(), expected, rtol=0, atol=1e-6)
    assert read_record(merged)["token"] == read_record(adapter)["token"]


@pytest.mark.parametrize(("name", "flags"), [("export", []), ("export_adapter", ["--adapter"])])
def test_the_checkpoint_gives_the_same_exports(job, tmp_path, name, flags):
    assert cli.main(["export", str(job.folder.path), str(tmp_path / "out"), *flags]) == 0
    expected = load_weights(job.folder.path / name)
    torch.testing.assert_close(load_weights(tmp_path / "out"), expected, rtol=0, atol=0)


def test_an_adapter_is_not_merged_into_another_base(job, tmp_path):
    other = make_tiny_model(tmp_path / "other", 1)
    shutil.copy(job.folder.model / "config.json", other)
    with pytest.raises(ExportError, match="does not hold the weights that the run started from"):
        export_checkpoint(job.folder.path, tmp_path / "out", model=other)


def test_bfloat16_engines_get_dithered_weights_and_an_early_end_exports_exact_ones(tmp_path):
    """Tensor parallelism shards weights by rows and by columns."""
    (tmp_path / "train.csv").write_text("prompt,answer\n" + "".join(f"{n}>,0\n" for n in range(48)))
    keys = {
        "data.path": "train.csv",
        "lora.rank": 4,
        "training.steps": 16,
        "rl.groups_per_step": 3,
        "rl.epochs": 1,
        "rl.dynamic_sampling": True,
        "fault_tolerance.replica_groups": 1,
        "fault_tolerance.ranks_per_group": 2,
        "parallelism.tensor_parallel_degree": 2,
        "rollout.engine_args": ["--dtype=bfloat16"],
        "rollout.weight_transport": "disk",
    }
    job = run_job(tmp_path, Case(keys, reward=token_rewards.rare))
    run, step = job.folder, job.step()
    assert "the data ran out" in job.out()
    assert export_checkpoint(run.path, tmp_path / "out") == read_record(run.export)["step"] == step
    exact = load_weights(tmp_path / "out")
    torch.testing.assert_close(load_weights(run.export), exact, rtol=0, atol=0)

    lora = LoraRecord.read(Resolved.read(run.path)).lora
    factors = checkpoint_adapter(next(run.path.glob(f"checkpoint/step-{step}-*")), lora)
    whole = factors.merge(load_weights(run.model), torch.bfloat16)
    served = load_weights(next(run.weights.glob(f"step-{step}-*")))
    assert all(torch.equal(served[name], whole[name].bfloat16()) for name in whole)
    assert not all(torch.equal(served[name], exact[name].bfloat16()) for name in whole)
