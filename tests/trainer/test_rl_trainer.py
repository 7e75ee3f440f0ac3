"""TorchTitan's subclass, built and trained for real. tests/simulation covers the loop's faults."""

import dataclasses
import json
import logging
import os
import shutil
import signal
import threading
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from unittest import mock

import numpy as np
import pytest
import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from built_trainers import SPEC, Run, in_forks, run_cases, sealed_batch
from moe_models import make_moe
from null_gpu import computing
from reference_trainer import SemiSyncReference, UpdatesReference
from run_host import made_up_batch
from safetensors.torch import load_file, save_file
from torch.distributed.fsdp import FSDPModule
from torchft.coordination import LighthouseServer
from waiting import wait_for

from torchtitan_rl_ft import config_registry
from torchtitan_rl_ft.base.exit_codes import ExitCode
from torchtitan_rl_ft.base.host.gpus import ON_GPUS_ENV
from torchtitan_rl_ft.base.host.ports import free_port
from torchtitan_rl_ft.base.liveness import progress, pulse
from torchtitan_rl_ft.base.liveness.epochs import EPOCH_ENV
from torchtitan_rl_ft.base.run_folder import REPLICA_ENV, STANDBY_ENV
from torchtitan_rl_ft.base.session_folder import Owner
from torchtitan_rl_ft.base.version import Version
from torchtitan_rl_ft.config.errors import ConfigError
from torchtitan_rl_ft.config.resolve import Resolved
from torchtitan_rl_ft.job.model_identity import record_model
from torchtitan_rl_ft.journal.checkpoints import MARKER, read_marker
from torchtitan_rl_ft.journal.records import LOSS_DIVISOR
from torchtitan_rl_ft.models.hf_config import ModelConfigError
from torchtitan_rl_ft.models.tiny import make_tiny_model
from torchtitan_rl_ft.models.wrapper import parallelize_wrapped
from torchtitan_rl_ft.rollout.sealing import loss_weights
from torchtitan_rl_ft.supervisor import fatal
from torchtitan_rl_ft.trainer import rl_trainer
from torchtitan_rl_ft.trainer.checkpoint.random_state import seed_all
from torchtitan_rl_ft.trainer.errors import JobFailed, PassTooLarge
from torchtitan_rl_ft.trainer.memory.history import History
from torchtitan_rl_ft.trainer.memory.savings import MemorySaver
from torchtitan_rl_ft.trainer.model import trained_parameters
from torchtitan_rl_ft.trainer.process import addresses, heartbeat, preemption
from torchtitan_rl_ft.trainer.titan import dist_utils

assert_close = partial(torch.testing.assert_close, rtol=0, atol=2e-5)


@pytest.fixture
def run(tmp_path):
    with Run(tmp_path / "run") as run:
        yield run


@pytest.fixture
def other_model(tmp_path):
    return make_tiny_model(tmp_path / "other", 1, SPEC)


@pytest.fixture
def lighthouse(run):
    address = f"127.0.0.1:{free_port()}"
    server = LighthouseServer(bind=address, min_replicas=1)
    run.set(fault_tolerance__enable=True).folder.register("lighthouse", f"http://{address}")
    yield
    server.shutdown()


@pytest.fixture
def sleeps(monkeypatch):
    monkeypatch.setattr(rl_trainer, "time", mock.Mock())
    return rl_trainer.time.sleep


def before(monkeypatch, owner, name, note):
    """Returns a list that gets the value of `note` at each call."""
    call, notes = getattr(owner, name), []

    def noted(*args, **kwargs):
        notes.append(note(*args, **kwargs))
        return call(*args, **kwargs)

    monkeypatch.setattr(owner, name, noted)
    return notes


def loaded(run):
    trainer = run.build()
    trainer.load_initial()
    return trainer


def row_of(trainer, samples=8):
    [row] = trainer.batcher.split(sealed_batch(1), [np.arange(samples)], 0)
    return row


def logprobs_of(trainer):
    batch, row = sealed_batch(1), row_of(trainer)
    found = np.zeros(batch.n_tokens, np.float32)
    row.scatter(batch, trainer.logprobs(row), found)
    return torch.tensor(found[batch.arrays["loss_mask"] > 0])


def expected_logprobs(reference):
    batch = reference.batch(1)
    return reference.logprobs(reference.model, batch)[batch.mask]


def assert_no_pass_is_left(trainer):
    assert all(p.grad is None for p in trained_parameters(trainer))
    assert trainer.loss_fn.take_stats() is None
    assert not holds_factors(trainer)


def holds_factors(trainer):
    return any(getattr(m, "lora_factors", None) for m in trainer.model_parts[0].modules())


def phase():
    return heartbeat._heartbeat.file.now()[0]


def threads():
    return {thread.name for thread in threading.enumerate()}


def checkpoints(run):
    return {read_marker(p.parent).step: p.parent for p in run.folder.path.rglob(MARKER)}


def files(folder):
    return sorted(str(p.relative_to(folder)) for p in folder.rglob("*") if p.is_file())


# Training ---------------------------------------------------------------------------------------


def test_a_plain_job_equals_the_reference_and_keeps_torchtitans_counters(run, monkeypatch, sleeps):
    os.environ.update(Owner.this_process("job", run.folder.path).environment())
    run.set(
        training__global_batch_size=12,  # no multiple of the micro-batch
        metrics__enable_tensorboard=True,
        metrics__enable_wandb=True,
        comm__train_timeout_seconds=77,
        comm__trace_buf_size=0,
    )
    trainer = run.serve().build()
    rows = before(monkeypatch, trainer, "forward_backward", lambda row: row)
    steps = before(monkeypatch, trainer.gc_handler, "run", lambda step: step)
    logged = before(monkeypatch, trainer.metrics_processor, "log", lambda step, *_: step)
    timeouts = before(monkeypatch, dist, "set_timeout", lambda t, g: (trainer.step, t.seconds))
    trainer.train()

    assert_close(run.published(), run.reference().train())
    assert (steps, logged, set(timeouts)) == ([1, 2, 3], [1, 2], {(1, 77)})
    assert trainer.step == 2
    assert trainer.ntokens_seen == sealed_batch(1).n_tokens + sealed_batch(2).n_tokens
    assert not trainer.config.metrics.enable_tensorboard and not trainer.config.metrics.enable_wandb
    assert not isinstance(trainer.model_parts[0], FSDPModule) and run.heap == ["keep"]
    assert not trainer.frozen and not sleeps.called
    assert "TORCH_NCCL_ENABLE_MONITORING" not in os.environ and "exit-signal" not in threads()
    wait_for(lambda: not trainer.loop.phases.heartbeat._thread.is_alive(), "the last heartbeat", 10)
    wait_for(lambda: run.sent("trainers"), "the registration", 10)
    assert run.sent("trainers")[0]["name"] == "trainer-0.0"

    row, metrics = rows[0], json.loads(run.folder.metrics.read_text().splitlines()[0])
    layers = sum(p.numel() for n, p in run.published().items() if "embed" not in n) - 16 * 64
    pairs = int(row.positions_BS.sum()) + row.n_tokens
    flops = 6 * layers * row.n_tokens + 6 * 16 * 64 * len(row.tokens_A) + 12 * 64 * pairs
    assert (metrics["perf/rank_samples"], metrics["perf/rank_flops"]) == (8, flops)
    second = json.loads(run.folder.metrics.read_text().splitlines()[1])
    assert 0 < second["perf/write_weights_s"] < second["time/publish_s"]
    assert 0 < second["perf/checksums_s"] < second["time/step_s"]


def test_a_colocated_job_with_two_updates_and_a_kl_term(run):
    run.set(rollout__placement="colocated", rl__updates_per_batch=2, rl__kl_coef=0.5)
    trainer = run.serve().build()
    assert len(run.sent("release")) == 1
    trainer.train()
    assert_close(run.published(), run.reference(UpdatesReference).train())
    trainer.turns.release()
    assert {p.untyped_storage().nbytes() for p in trainer.frozen.values()} == {0}


def test_diloco_equals_the_reference_and_a_heal_carries_its_momentum(run, lighthouse):
    run.set(fault_tolerance__semi_sync_method="diloco", fault_tolerance__sync_steps=2)
    trainer = run.serve().build()
    trainer.train()
    assert_close(run.published(), run.reference(SemiSyncReference).train())
    assert len(trainer.state.state_dict()["outer"]) == len(trained_parameters(trainer))
    assert os.environ["TORCH_NCCL_ENABLE_MONITORING"] == "0"


@pytest.mark.parametrize("reference", [UpdatesReference, SemiSyncReference])
def test_a_constant_divisor_holds_in_each_part_of_a_batch(run, request, monkeypatch, reference):
    def with_divisor(*args):
        batch = made_up_batch(*args)
        sample_of = np.arange(batch.n_samples).repeat(batch.lengths())
        batch.arrays["weights"] = loss_weights(batch.arrays["loss_mask"] > 0, sample_of, 20)
        batch.meta[LOSS_DIVISOR] = 20
        return batch

    monkeypatch.setattr("run_host.made_up_batch", with_divisor)
    run.set(rl__loss_norm="constant", rollout__max_response_tokens=20, training__max_norm=100)
    if reference is SemiSyncReference:
        request.getfixturevalue("lighthouse")
        run.set(fault_tolerance__semi_sync_method="diloco", fault_tolerance__sync_steps=2)
    else:
        run.set(rl__updates_per_batch=2)
    run.serve().build().train()
    assert_close(run.published(), run.reference(reference).train())
    with pytest.raises(AssertionError):
        assert_close(run.published(), run.reference(reference, **{"rl.loss_norm": "token"}).train())


def test_a_resumed_job_continues_its_steps_and_their_hooks(run, monkeypatch, caplog):
    run.set(checkpoint__enable=True, training__steps=3).serve("drained", 1).build().train()
    assert read_marker(checkpoints(run)[1]).layout["replica_groups"] == 1
    trainer = run.serve().build()
    trainer.config.profiler = profiler = mock.MagicMock()
    marks = before(monkeypatch, profiler.build().__enter__(), "step", pulse.current_wait)
    trainer.config.validator.enable = True
    trainer.validator = mock.Mock(should_validate=lambda step: step == 3)
    with caplog.at_level(logging.INFO, rl_trainer.__name__):
        trainer.train()
    assert_close(run.published(), run.reference().train())
    assert {"Training starts at step 2", "Run is over (done): the test says so"} <= {
        *caplog.messages
    }
    folders = {"base_folder": str(run.folder.path), "leaf_folder": ""}
    profiler.build.assert_called_with(global_step=1, **folders)
    assert marks == [pulse.FOR_OTHERS] * 2
    trainer.validator.validate.assert_called_once_with(trainer.model_parts, 3)


def test_the_first_commit_after_a_heal_is_logged_with_its_own_step(run, monkeypatch):
    trainer = run.set().build()
    logged = before(monkeypatch, trainer.metrics_processor, "log", lambda step, *_: step)
    trainer.train_state.version = Version(7, "ab" * 16)
    trainer.committed(dict.fromkeys(["loss", "grad_norm", "time/wait_batch_s", "time/reduce_s"], 1))
    assert logged == [7]


def test_profiles_are_named_after_the_step_and_the_group(run, lighthouse):
    os.environ[REPLICA_ENV] = "1"
    trainer = run.set(observability__profile_steps="1", training__steps=1).serve().build()
    trainer.config.profiler = profiler = mock.MagicMock()
    trainer.train()
    assert files(run.folder.profiles) == ["step_1/trainer-1.0.json.gz"]
    assert profiler.build.call_args.kwargs["leaf_folder"] == "replica_1"
    assert {event.name for event in run.events("phase")} == {"trainer-1"}


@pytest.mark.parametrize("context", [1, 2])
def forked_two_ranks_with_tied_embeddings_equal_the_reference(run, tmp_path, sleeps, context):
    """The ranks do not divide the vocabulary."""
    model = make_tiny_model(
        tmp_path / "tied", 0, dataclasses.replace(SPEC, tie_word_embeddings=True)
    )
    weights, name = load_file(model / "model.safetensors"), "model.embed_tokens.weight"
    weights[name] = torch.cat([weights[name], -weights[name][:1]])
    save_file({k: v.clone() for k, v in weights.items()}, model / "model.safetensors")
    config = model / "config.json"
    config.write_text(json.dumps(json.loads(config.read_text()) | {"vocab_size": 17}))
    run.set(
        model__hf_assets_path=model,
        fault_tolerance__ranks_per_group=2,
        parallelism__context_parallel_degree=context,
    )
    expected = run.reference().train()
    del expected["lm_head.weight"]

    def main(rank):
        trainer = (run if rank else run.serve()).build()
        trainer.train()
        trainer.link.gather(None)
        assert sleeps.mock_calls == ([] if rank else [mock.call(2.0)]) and not run.heap
        assert draw(trainer.seed_step) == draw(seed_all, 0, 2, rank // context)
        if rank == 0:
            assert_close(run.published(), expected)

    assert in_forks(main, ranks=2) == [0, 0]


def gpu_a_job_warms_up_a_long_row_and_trims_its_heap(run, monkeypatch):
    keys = {"training__mixed_precision_param": "float32", "training__seq_len": 384}
    run.set(training__steps=1, rl__kl_coef=0.5, rollout__engine_args='["--dtype=float32"]', **keys)
    reference = run.reference()
    expected = reference.train()
    rows = before(monkeypatch, rl_trainer, "packed_loss", lambda m, f, row, _: row)
    trainer = run.serve().build()
    trainer.train()
    assert trainer.device.type == "cuda"
    assert rows[0].input_BS.numel() == 384 and run.heap == ["trim"]
    assert_close(run.published(), expected)
    assert_close(logprobs_of(trainer), expected_logprobs(reference))


# Passes -----------------------------------------------------------------------------------------


def draw(seed, *args):
    seed(*args)
    return torch.rand(()).item()


def test_random_numbers_depend_on_the_seed_the_step_and_the_inner_step(run):
    trainer = run.set(debug__seed=5).build()
    assert draw(trainer.seed_step) == draw(seed_all, 5, 0, 0, 0)
    assert draw(trainer.seed_step, 3) == draw(seed_all, 5, 0, 0, 3)


@pytest.mark.parametrize("backend", ["spmd_types", "full_dtensor"])
def test_logprobs_loss_and_clipping_equal_the_reference(run, backend):
    trainer, reference = loaded(run.set(parallelism__spmd_backend=backend)), run.reference()
    assert dist_utils.get_spmd_backend() == backend
    assert_close(logprobs_of(trainer), expected_logprobs(reference))
    loss = reference.loss(reference.model, reference.batch(1))
    loss.backward()
    assert_close(trainer.forward_backward(row_of(trainer)).item(), loss.item())
    norm = torch.nn.utils.clip_grad_norm_(reference.model.parameters(), 1.0).item()
    norms = [trainer.clip_grad_norm(*limit).item() for limit in ([0.1], [], [])]
    assert_close(norms, [norm, 0.1, 0.05])


def test_each_gradient_counts_as_progress(run):
    trainer = loaded(run.set())
    count = progress.count()
    trainer.forward_backward(row_of(trainer))
    assert progress.count() - count >= len(trained_parameters(trainer))


@pytest.mark.parametrize(("updates", "compiled"), [(1, False), (2, True)])
def test_the_warm_up_runs_each_kind_of_pass_and_leaves_no_trace(
    run, monkeypatch, updates, compiled
):
    def note(model, loss_fn, row, labels):
        generators.append(torch.get_rng_state())
        torch.rand(())  # as dropout would
        return phase(), row.input_BS.numel(), bool(torch.compiler.config.dynamic_sources)

    generators, passes = [], before(monkeypatch, rl_trainer, "packed_loss", note)
    scored = before(monkeypatch, rl_trainer, "packed_logprobs", lambda *_, **__: None)
    waits = before(monkeypatch, rl_trainer, "long_work", lambda link, *measure: measure)
    run.set(rl__updates_per_batch=updates, compile__enable=compiled, compile__components="[]")
    trainer = run.build()
    lengths = [64] * compiled + [trainer.batcher.padded_length(0)]
    assert passes == [("warm_up", length, True) for length in lengths]
    assert len(scored) == len(lengths) * (updates > 1)
    assert waits == [(), (rl_trainer.compiling.finished_stages,)]
    assert phase() == "starting" and torch.equal(torch.get_rng_state(), generators[0])
    assert_no_pass_is_left(trainer)


def test_the_warm_up_is_not_counted_for_the_experts_of_either_model(run, tmp_path):
    model = make_moe(tmp_path / "moe", num_hidden_layers=1, num_experts=4)
    trainer = run.set(model__hf_assets_path=model, rl__kl_coef=0.5).build()
    for each in (trainer.model_parts[0], trainer._reference.model):
        moe = each.layers["0"].moe
        assert not moe.tokens_per_expert_E.any() and moe.routed_experts.balanced is None


def run_out_of_memory(trainer, compute, row):
    fail = mock.Mock(side_effect=torch.OutOfMemoryError("CUDA out of memory"))
    with trainer.model_parts[0].norm.register_forward_hook(fail), pytest.raises(PassTooLarge):
        compute(row)


def test_a_pass_without_memory_is_dropped_and_the_successor_keeps_the_savings(run):
    trainer = loaded(run.set(lora__rank=2, training__mixed_precision_param="bfloat16"))
    row, parameters = row_of(trainer), list(trainer.model_parts[0].parameters())
    trainer.forward_backward(row)
    assert not holds_factors(trainer)
    run_out_of_memory(trainer, trainer.forward_backward, row)
    assert_no_pass_is_left(trainer)
    assert [*map(id, trainer.model_parts[0].parameters())] == [*map(id, parameters)]  # sharded
    run_out_of_memory(trainer, trainer.logprobs, row_of(trainer, samples=1))

    successor = run.build()
    assert 0 < successor.batcher.limit == trainer.batcher.limit < row.n_tokens
    assert hasattr(successor.model_parts[0].layers["0"], "_checkpoint_wrapped_module")


# Initial and frozen weights ---------------------------------------------------------------------


def test_initial_load_path_needs_checkpointing(run, other_model):
    run.set(
        checkpoint__enable=True,
        checkpoint__initial_load_path=other_model,
        checkpoint__initial_load_in_hf=True,
    )
    other = run.reference(**{"model.hf_assets_path": other_model})
    assert_close(logprobs_of(loaded(run)), expected_logprobs(other))
    run.set(checkpoint__enable=False)
    assert_close(logprobs_of(loaded(run)), expected_logprobs(run.reference()))


def start_from_a_checkpoint(run, tmp_path, other_model, in_hf):
    """Returns the checkpoint, and the independent trainer, which has its weights twice."""
    path, reference = other_model, run.reference(**{"model.hf_assets_path": other_model})
    if not in_hf:
        base = run.keys["model.hf_assets_path"]
        earlier = loaded(run.set(model__hf_assets_path=other_model))
        dcp.save(earlier.model_parts[0].state_dict(), checkpoint_id=(path := tmp_path / "saved"))
        run.set(model__hf_assets_path=base)
    run.set(checkpoint__enable=True, rl__kl_coef=0.5)
    run.set(checkpoint__initial_load_path=path, checkpoint__initial_load_in_hf=in_hf)
    record_model(Resolved.read(run.folder.path), fresh=True)
    return path, reference


@pytest.mark.parametrize("in_hf", [True, False])
def test_the_initial_checkpoint_stays_the_kl_reference(run, tmp_path, other_model, in_hf):
    path, without_kl = start_from_a_checkpoint(run, tmp_path, other_model, in_hf)
    assert_loss_of(without_kl, loaded(run))
    del run.keys["checkpoint.initial_load_path"], run.keys["checkpoint.initial_load_in_hf"]
    record_model(Resolved.read(run.set().folder.path), fresh=False)
    trainer = loaded(run)
    assert_close(logprobs_of(trainer), expected_logprobs(without_kl))
    next(iter(trainer.frozen.values())).data += 1
    trainer.load_frozen()  # as after a failed checksum
    assert_loss_of(without_kl, trainer)

    if in_hf:
        shutil.copy(run.keys["model.hf_assets_path"] / "model.safetensors", path)
    else:
        dcp.save(trainer.model_parts[0].state_dict(), checkpoint_id=path)
    with pytest.raises(ModelConfigError, match="gone or has changed"):
        run.build()


def test_a_run_without_that_record_keeps_its_model_as_the_reference(run, tmp_path, other_model):
    start_from_a_checkpoint(run, tmp_path, other_model, in_hf=True)
    (run.folder.path / "model_metadata/initial_checkpoint.json").unlink()
    record_model(Resolved.read(run.folder.path), fresh=False)
    reference = run.reference()
    reference.model.load_state_dict(load_file(other_model / "model.safetensors"))
    assert_loss_of(reference, loaded(run))


def test_lora_publishes_merged_weights_and_saves_only_its_adapter(run, monkeypatch):
    run.set(lora__rank=2, rl__seed=3, checkpoint__enable=True, training__steps=1)
    trainer, reference = run.serve().build(), run.reference()
    built = [p.clone() for p in trained_parameters(trainer)]
    trainer.train()
    assert not torch.allclose(logprobs_of(trainer), expected_logprobs(reference), atol=1e-3)
    reference.model.load_state_dict(run.published())
    assert_close(logprobs_of(trainer), expected_logprobs(reference))
    saved = dcp.FileSystemReader(checkpoints(run)[1]).read_metadata().state_dict_metadata
    parts = {"lora", "optimizer", "lr_scheduler", "train_state", "rng"}
    assert {key.split(".")[0] for key in saved} == parts and "train_state.progress" in saved
    assert len(trainer.frozen) == len(run.published())
    assert trainer._throughput._flops.per_answer_token == 4 * 16 * 64  # a frozen output layer
    trainer.load_initial()
    assert_close(trained_parameters(trainer), built)


def start_from_an_adapter(run, folder, **keys):
    """Returns the independent trainer. Its policy has that adapter, and its reference has none."""
    torch.manual_seed(0)
    target, a, b = "model.layers.0.self_attn.v_proj", torch.randn(2, 64), torch.randn(32, 2) / 20
    factors = {f"base_model.model.{target}.lora_{k}.weight": v for k, v in (("A", a), ("B", b))}
    folder.mkdir()
    save_file(factors, folder / "adapter_model.safetensors")
    config = {"peft_type": "LORA", "r": 2, "lora_alpha": 2, "target_modules": ["v_proj"]}
    (folder / "adapter_config.json").write_text(json.dumps(config))
    run.set(lora__adapter_path=folder, rl__kl_coef=0.5, **keys)
    record_model(Resolved.read(run.folder.path), fresh=True)
    reference = run.reference()
    reference.model.get_submodule(target).weight.data += b @ a
    return reference


def assert_loss_of(reference, trainer):
    expected = reference.loss(reference.model, reference.batch(1)).item()
    assert_close(trainer.forward_backward(row_of(trainer)).item(), expected)


@pytest.mark.parametrize("own_base", [True, False])
def test_a_stored_adapter_is_held_to_its_kl_reference(run, tmp_path, other_model, own_base):
    keys = {} if own_base else {"rl.kl_reference": other_model}
    reference = start_from_an_adapter(run, tmp_path / "adapter", **keys)
    if own_base:  # in a run of an earlier release
        record = run.folder.path / "model_metadata/lora.json"
        record.write_text(record.read_text().replace(',"kl_to_initial":true', ""))
        record_model(Resolved.read(run.folder.path), fresh=False)
    else:
        reference.policies[0].load_state_dict(load_file(other_model / "model.safetensors"))
    trainer = loaded(run)
    assert_loss_of(reference, trainer)
    assert len(trainer.frozen) == len(reference.model.state_dict()) * (1 if own_base else 2)
    with mock.patch.object(rl_trainer, "load_hf_weights") as load:
        trainer.load_frozen()
    assert load.call_count == (1 if own_base else 2)


def test_a_trainer_refuses_a_kl_reference_that_it_could_load_only_in_part(run, tmp_path):
    deeper = make_tiny_model(tmp_path / "deeper", 1, dataclasses.replace(SPEC, layers=3))
    with pytest.raises(ModelConfigError, match="deeper must hold a model like .* has 3 layers"):
        run.set(rl__kl_coef=0.1, rl__kl_reference=deeper).build()


def test_a_missing_kl_reference_is_no_error_of_the_configuration(run, tmp_path):
    with pytest.raises(FileNotFoundError, match="unmounted"):
        run.set(rl__kl_coef=0.1, rl__kl_reference=tmp_path / "unmounted").build()


def test_the_initial_adapter_stays_the_kl_reference_when_its_folder_is_gone(run, tmp_path):
    keys = {"checkpoint__enable": True, "rollout__placement": "colocated"}
    reference = start_from_an_adapter(run, tmp_path / "adapter", **keys)
    reference.policies[0].load_state_dict(reference.model.state_dict())
    run.serve("drained", 1).build().train()
    shutil.rmtree(tmp_path / "adapter")
    trainer = run.serve().build()
    trainer.train()
    kl = [json.loads(line)["kl/mean"] for line in run.folder.metrics.read_text().splitlines()]
    assert kl[0] == 0 < kl[1]
    trainer.turns.release()
    assert {p.untyped_storage().nbytes() for p in trainer.frozen.values()} == {0}
    trainer.turns.state.restore()

    checked = [p for name, p in trainer.frozen.items() if name.startswith("initial adapter")]
    assert len(checked) == 2
    checked[0].data += 1
    trainer.load_frozen()  # as after a failed checksum
    reference.model.load_state_dict(run.published())
    assert_loss_of(reference, trainer)

    shutil.rmtree(run.folder.path / "initial_adapter_copy")
    with pytest.raises(ConfigError, match="holds the adapter that the run started from"):
        trainer.load_frozen()


# The process ------------------------------------------------------------------------------------


@pytest.mark.timeout(300)
def test_the_cases_that_fork(tmp_path):
    run_cases(__file__, "forked_*", tmp_path)


@pytest.mark.extended
@pytest.mark.timeout(300)
def test_the_cases_on_a_null_gpu(tmp_path):
    run_cases(__file__, "gpu_*", tmp_path, **computing.environment())


def forked_a_standby_takes_over_the_id_the_savings_and_the_signals_at_its_promotion(run):
    def promote():
        wait_for(lambda: run.folder.role("standby-0"), "the standby", 30, interval_s=0.01)
        waiting = "exit-signal" in threads(), list(run.heap)
        saver = MemorySaver(rl_trainer.Resolved.read(run.folder.path), list)
        saver._store(History(40, group="trainer-0"))
        client = addresses.role_client(run.folder, "standby-0")
        client.post("/v1/promote", {"replica_id": 3, "attempt": 2}, deadline_s=30)
        return waiting

    def main(rank):
        os.environ[STANDBY_ENV] = "standby-0:built"
        run.set(recovery__exit_signal_handler=True)
        waiting, trainer = ThreadPoolExecutor().submit(promote), run.build()
        assert waiting.result() == (False, ["keep", "trim"])
        assert trainer.loop.ledger.client.member.replica_id == 3
        assert trainer.config.fault_tolerance.replica_id == 3
        assert trainer.batcher.limit == 40 and "exit-signal" in threads()
        trainer.close()
        assert "exit-signal" not in threads()

    assert in_forks(main) == [0]


def forked_sigterm_to_one_rank_makes_both_save_and_exit_at_once(run, monkeypatch, sleeps):
    def terminate(row):
        if run.trainer.step == 2 and run.trainer.link.rank == 1:
            signal.raise_signal(signal.SIGTERM)
            wait_for(preemption.noticed, "the ledger's notice", 20, interval_s=0.01)

    def main(rank):
        trainer = (run if rank else run.serve(outcome=None)).build()
        before(monkeypatch, trainer, "train_step", terminate)
        barriers = before(monkeypatch, trainer.link, "gather", lambda value: value)
        before(monkeypatch, trainer, "_copy_counters", barriers.clear)

        def check(code):
            assert barriers == [None] and not sleeps.called and "exit-signal" not in threads()
            assert rank == 0 or "SIGTERM to trainer-0 (rank 1)" in preemption._reason

        before(monkeypatch, os, "_exit", lambda code: code == ExitCode.REQUEUE and check(code))
        trainer.train()

    run.set(
        recovery__exit_signal_handler=True,
        fault_tolerance__ranks_per_group=2,
        checkpoint__enable=True,
    )
    assert in_forks(main, ranks=2) == [ExitCode.REQUEUE] * 2
    assert list(checkpoints(run)) == [1]


@pytest.mark.parametrize(("outcome", "code"), [("failed", 1), ("left", ExitCode.REQUEUE)])
def test_the_outcome_decides_the_exit_code(run, monkeypatch, sleeps, outcome, code):
    monkeypatch.setattr(rl_trainer.signals, "exit_now", None)
    trainer = run.set().serve(outcome, at_step=1).build()
    closed = before(monkeypatch, trainer.metrics_processor, "close", pulse.current_wait)
    with pytest.raises(SystemExit) as exit:
        trainer.train()
    assert exit.value.code == code and sleeps.called == (outcome == "failed")
    assert closed == [pulse.FOR_OTHERS] * (outcome == "left")


def test_an_error_between_steps_saves_the_last_commit(run, monkeypatch):
    trainer = run.set(checkpoint__enable=True, checkpoint__async_mode="async").serve().build()
    monkeypatch.setattr(type(trainer.loop.saver), "save_if_due", mock.Mock(side_effect=JobFailed))
    spared = before(monkeypatch, rl_trainer.alarm, "listening", lambda spared: spared)
    with pytest.raises(JobFailed):
        trainer.train()
    assert list(checkpoints(run)) == [1] and spared == [trainer.checkpointer.pg]


def test_an_error_in_a_pass_is_recorded_and_closing_leaves_the_quorum(run, lighthouse, monkeypatch):
    os.environ["TORCHELASTIC_ERROR_FILE"] = str(report := run.folder.path / "error.json")
    trainer = run.serve().build()
    trainer.forward_backward = mock.Mock(side_effect=ValueError("a bug"))
    closed = before(monkeypatch, trainer.loop.publisher.transport, "close", lambda: True)
    with pytest.raises(ValueError, match="a bug"):
        trainer.train()
    assert "a bug" in report.read_text()
    assert files(run.folder.path / "comm_traces") == ["trainer-0/attempt_1/quorum_1/rank_0"]
    trainer.close()
    assert closed and trainer.ft_manager._manager is None


@pytest.mark.parametrize("mode", ["sync", "async"])
def test_the_limits_and_clients_of_a_rank(run, mode):
    os.environ[EPOCH_ENV] = "epoch"
    trainer = run.set(recovery__rank_silence_timeout_s=100, rl__mode=mode).build()
    rank, client = trainer._rank, trainer.loop.ledger.client
    assert heartbeat._heartbeat.limits.silence_s == 100
    assert (client._deadline_s, rank.quick_client._deadline_s) == (130, 1)
    assert trainer.checkpointer.fence is not None
    assert trainer.loop.publisher.transport._settings.sync == (mode == "sync")
    fatal.declare(run.folder, ExitCode.FAILED, "no disk")
    for wait in (rank.raise_if_job_failed, client.status):
        with pytest.raises(JobFailed, match="no disk"):
            wait()


def test_the_barrier_of_a_heal_is_on_the_host_with_offloaded_parameters(run, lighthouse):
    trainer = run.serve().build()
    trainer.device = torch.device("cuda")
    rl_trainer.builder.join(trainer.config, trainer.loop, trainer._rank, run.folder.secret())
    trainer.loop.phases.heartbeat.stop()
    assert trainer.ft_manager._heal_barrier._device.type == "cpu"


def test_fsdp_is_left_out_only_where_it_has_nothing_to_do(run):
    run.set()
    config = config_registry.from_run()

    def left_out(section="training", frozen=False, **changes):
        changed = dataclasses.replace(getattr(config, section), **changes)
        given = dataclasses.replace(config, **{section: changed})
        return rl_trainer.without_needless_fsdp(given, frozen) is not given

    assert left_out() and left_out("model_spec", parallelize_fn=parallelize_wrapped)
    assert not left_out("model_spec", parallelize_fn=lambda model, **_: model)
    assert not left_out(dtype="bfloat16")
    assert not left_out(dtype="bfloat16", mixed_precision_param="bfloat16")
    assert not left_out("parallelism", spmd_backend="full_dtensor")
    os.environ[ON_GPUS_ENV] = "1"
    assert not left_out()
    assert left_out(frozen=True, dtype="bfloat16", mixed_precision_param="bfloat16")
    assert not left_out(frozen=True, mixed_precision_param="bfloat16")
    assert not left_out(frozen=True, enable_cpu_offload=True)
