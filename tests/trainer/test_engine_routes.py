"""A trainer replays the routes that a batch has from its engines, however it packs the samples."""

import shutil
from dataclasses import replace
from types import SimpleNamespace
from unittest import mock

import numpy as np
import pytest
import torch
from batches_with_records import with_records
from built_trainers import Run
from family_gradients import BATCH, ROW, SAMPLES
from made_up_routes import as_records, routes_of_engines, with_routes
from moe_models import make_moe
from reference_replay import forcing
from safetensors.torch import save_file
from sealed_batches import sealed
from torch._dynamo.utils import counters
from weight_distance import load_weights
from wrapped_models import make_wrapped, released_class

from torchtitan_rl_ft.journal.views import prefix_views
from torchtitan_rl_ft.models.families import read_architecture
from torchtitan_rl_ft.models.token_records.routes import ROUTES, EngineRoutes
from torchtitan_rl_ft.models.token_records.rows import Records
from torchtitan_rl_ft.trainer import rl_trainer
from torchtitan_rl_ft.trainer.losses.batching import MicroBatcher
from torchtitan_rl_ft.trainer.losses.micro_batch import REFERENCE_LOGPROB
from torchtitan_rl_ft.trainer.model import trained_parameters
from torchtitan_rl_ft.trainer.replica.shards import local_shard

pytestmark = pytest.mark.filterwarnings("ignore:In CPU autocast")

KIND = EngineRoutes(layers=2, dense_layers=0, active=3, count=12)
ALL = np.arange(len(SAMPLES))
TWO_ENGINES = ALL % 2


def split(batch, seq_len=512):
    batcher = MicroBatcher(full_samples=1, seq_len=seq_len)
    return list(batcher.split(batch, prefix_views(batch, np.arange(batch.n_samples), 1), 0))


def assert_each_sample_has_its_routes(micro_batches, routes):
    for micro_batch in micro_batches:
        for sample, path in zip(micro_batch.samples, micro_batch.paths, strict=True):
            found = micro_batch.engine_routes_SW[path]
            assert np.array_equal(found, routes[sample].reshape(found.shape))
        assert not micro_batch.engine_routes_SW[micro_batch.n_tokens :].any()


def test_the_samples_of_one_engine_share_all_that_their_tokens_allow():
    routes = routes_of_engines(BATCH, KIND, 0 * ALL)
    (packed,) = split(with_routes(BATCH, routes))
    assert packed.n_tokens == ROW.n_tokens
    assert_each_sample_has_its_routes([packed], routes)


def test_a_prompt_is_computed_once_for_each_engine_that_routed_it_differently():
    routes = routes_of_engines(BATCH, KIND, TWO_ENGINES)
    (packed,) = split(with_routes(BATCH, routes))
    apart = [split(sealed(SAMPLES[engine::2]))[0].n_tokens for engine in (0, 1)]
    assert packed.n_tokens == sum(apart)
    assert_each_sample_has_its_routes([packed], routes)


def test_samples_branch_at_the_first_position_whose_routes_differ():
    batch = sealed([([3, 4, 5, 6, 7], [8], 1.0, [-1.0])] * 2)
    routes = routes_of_engines(batch, KIND, [0, 0])
    routes[1][3, -1] = routes_of_engines(batch, KIND, [1, 1])[1][3, -1]
    (packed,) = split(with_routes(batch, routes))
    assert packed.n_tokens == 3 + 2 * 2
    assert_each_sample_has_its_routes([packed], routes)


def test_a_sample_that_no_engine_has_computed_routes_freely_and_shares_nothing():
    batch = sealed([([3, 4, 5], [6], 1.0, [-1.0])] * 2)
    routes = routes_of_engines(batch, KIND, [0, 0])[0]
    records = [{ROUTES: Records.blank(4, KIND.dtype)}, {ROUTES: as_records(routes)}]
    assert_each_sample_has_its_routes(split(with_records(batch, records)), [0 * routes, routes])


def test_ranks_agree_on_the_number_of_micro_batches_and_read_only_their_own_routes():
    batch = sealed([([3] * 30, [4 + i], 1.0, [-1.0]) for i in range(6)])
    routes = routes_of_engines(batch, KIND, [0, 0, 0, 1, 2, 3])
    views, counts = [np.arange(3), np.arange(3, 6)], [1, 3]
    for rank, view in enumerate(views):
        link = SimpleNamespace(gather=mock.Mock(return_value=counts))
        own = with_routes(batch, routes)
        own.stored_records.read = read = mock.Mock(wraps=own.stored_records.read)
        found = list(MicroBatcher(full_samples=1, seq_len=32, link=link).split(own, views, rank))
        link.gather.assert_called_once_with(counts[rank])
        read.assert_called_once_with(own.record_places(view))
        assert len(found) == 3
        assert_each_sample_has_its_routes(found[: counts[rank]], routes)


# In a real trainer -----------------------------------------------------------------------------


@pytest.fixture
def run(tmp_path):
    with Run(tmp_path / "run") as run:
        yield run


def loaded(run, folder, **keys):
    """A trainer of the model in `folder`, and BATCH with the made-up routes of two engines."""
    trainer = run.set(model__hf_assets_path=folder, training__seq_len=256, **keys).build()
    trainer.load_initial()
    model = read_architecture(folder)
    routes = routes_of_engines(BATCH, EngineRoutes.of(model.layers, model.experts), TWO_ENGINES)
    return trainer, with_routes(BATCH, routes), routes


def train(trainer, batch):
    trainer.discard()
    for micro_batch in trainer.batcher.split(batch, [ALL], 0):
        trainer.forward_backward(micro_batch)
    return torch.cat([local_shard(p.grad).flatten() for p in trained_parameters(trainer)])


def in_transformers_layout(trainer, folder):
    """The trainer's gradients, which transformers loads as if they were a model's weights."""
    (model,), copy = trainer.model_parts, folder.with_name("gradients")
    with torch.no_grad():
        for parameter in trained_parameters(trainer):
            parameter.copy_(parameter.grad)
    shutil.copytree(folder, copy, ignore=shutil.ignore_patterns("*.safetensors*"))
    tensors = trainer._adapter.to_hf(model.state_dict())
    tensors = {name: local_shard(tensor).contiguous().clone() for name, tensor in tensors.items()}
    tensors = load_weights(folder) | tensors  # with what is not trained, such as a vision tower
    save_file(tensors, copy / "model.safetensors", {"format": "pt"})
    return dict(released_class(copy).named_parameters())


def float64_gradients(folder, routes):
    """Of the default loss, one sample at a time, with transformers' routers forced to `routes`."""
    model = released_class(folder).double()
    model.set_experts_implementation("eager")  # grouped products have no float64
    answers = sum(len(answer) for _, answer, _, _ in SAMPLES)
    for (prompt, answer, advantage, sampled), own in zip(SAMPLES, routes, strict=True):
        tokens = torch.tensor([*prompt, *answer])
        with forcing(model, torch.tensor(own).long().unbind(1)):
            logits = model(tokens[None, :-1], use_cache=False).logits[0]
        logprobs = logits.log_softmax(-1).gather(1, tokens[1:, None])[len(prompt) - 1 :, 0]
        weights = (logprobs.detach() - torch.tensor(sampled)).exp().clamp(max=2)
        (-advantage * weights * logprobs).sum().div(answers).backward()
    return {name: p.grad for name, p in model.named_parameters() if p.grad is not None}


def slow(*values):
    return pytest.param(*values, marks=pytest.mark.extended)


@pytest.mark.parametrize(
    ("variant", "checkpointing"),
    [
        ("", "full"),
        slow("qwen3_5_moe_text", "none"),
        slow("glm4_moe", "selective"),
        slow("glm4_moe_lite", "none"),
        slow("deepseek_v3", "full"),
        slow("gemma4-moe", "selective"),
    ],
)
def test_the_gradient_is_that_of_a_float64_model_with_forced_routes(
    run, tmp_path, variant, checkpointing
):
    folder = tmp_path / "model"
    make_wrapped(folder, variant) if variant else make_moe(folder, like_the_hub=False)
    trainer, batch, routes = loaded(run, folder, activation_checkpoint__mode=checkpointing)
    free, replayed = train(trainer, BATCH), train(trainer, batch)
    assert free.dist(replayed) > 0.05 * replayed.norm()
    found, expected = in_transformers_layout(trainer, folder), float64_gradients(folder, routes)
    assert any(name.endswith(("mlp.gate.weight", "router.proj.weight")) for name in expected)
    for name, gradient in expected.items():
        assert found[name].double().dist(gradient) <= 1e-3 * gradient.norm() + 1e-7, name


def test_the_old_policy_replays_but_the_base_under_lora_does_not(run, tmp_path):
    folder = make_moe(tmp_path / "model", like_the_hub=False)
    trainer, batch, _ = loaded(run, folder, lora__rank=2, rl__kl_coef=0.5)
    micro_batch = next(trainer.batcher.split(batch, [ALL], 0))
    free = trainer.logprobs(replace(micro_batch, engine_routes_SW=None))
    old = trainer.logprobs(micro_batch)
    spy = mock.patch.object(rl_trainer, "packed_loss", wraps=rl_trainer.packed_loss)
    with spy as training, trainer.loss_fn.watching() as trained:
        trainer.forward_backward(micro_batch)
    torch.testing.assert_close(training.call_args.args[3][0, :, REFERENCE_LOGPROB], free)
    torch.testing.assert_close(torch.cat(trained).flatten(), old)
    assert not torch.allclose(old, free, atol=1e-2)


@pytest.mark.extended
@pytest.mark.timeout(400)
def test_compiled_layers_replay_with_the_graph_of_the_warm_up(run, tmp_path):
    torch.compiler.reset()
    counters.clear()
    trainer, batch, _ = loaded(
        run,
        make_moe(tmp_path / "model", like_the_hub=False),
        training__mixed_precision_param="bfloat16",
        compile__enable=True,
        compile__backend="aot_eager",
        compile__components='["model"]',
    )
    assert counters["stats"]["unique_graphs"] == 1
    with torch.compiler.set_stance("fail_on_recompile"):
        found, free = train(trainer, batch), train(trainer, BATCH)
    with torch.compiler.set_stance("force_eager"):
        expected = train(trainer, batch)
    assert found.dist(expected) < 0.02 * expected.norm() < free.dist(expected) / 3
