"""Routing replay in real trainers of one rank, against transformers with forced routes."""

from unittest import mock

import numpy as np
import pytest
import torch
from built_trainers import Run
from family_gradients import BATCH, BRANCHES, ROW
from moe_models import make_moe
from reference_replay import ReplayReference, router_distance
from reference_trainer import UpdatesReference
from torch._dynamo.utils import counters
from wrapped_models import make_wrapped, released_class

from torchtitan_rl_ft.models.routing import FREE
from torchtitan_rl_ft.trainer import rl_trainer
from torchtitan_rl_ft.trainer.context_parallel.part import ContextPart
from torchtitan_rl_ft.trainer.losses.micro_batch import REFERENCE_LOGPROB
from torchtitan_rl_ft.trainer.losses.packing import Branch, pack
from torchtitan_rl_ft.trainer.model import trained_parameters
from torchtitan_rl_ft.trainer.replica.shards import local_shard
from torchtitan_rl_ft.trainer.routing_replay import Replay, Routes

pytestmark = pytest.mark.filterwarnings("ignore:In CPU autocast")

WRAPPED = ("qwen3_5_moe_text", "glm4_moe", "glm4_moe_lite", "deepseek_v3", "gemma4-moe")


@pytest.fixture
def run(tmp_path):
    model = make_moe(tmp_path / "moe", like_the_hub=False)
    with Run(tmp_path / "run") as run:
        yield run.set(
            model__hf_assets_path=model,
            rl__updates_per_batch=2,
            rl__routing_replay=True,
            training__max_norm=100,
        )


def assert_replayed(run):
    assert router_distance(run.published(), run.reference(ReplayReference).train()) < 2e-5
    assert router_distance(run.published(), run.reference(UpdatesReference).train()) > 1e-3


def slow(*values):
    return pytest.param(*values, marks=pytest.mark.extended)


@pytest.mark.parametrize("checkpointing", ["selective", slow("full"), slow("none")])
def test_the_weights_are_those_of_forced_routes_and_a_free_kl_reference(run, checkpointing):
    run.set(activation_checkpoint__mode=checkpointing, rl__kl_coef=0.5).serve().build().train()
    assert_replayed(run)


@pytest.mark.extended
@pytest.mark.parametrize("checkpointing", ["selective", "full"])
@pytest.mark.parametrize("variant", WRAPPED)
def test_the_wrapped_families_replay_too(run, tmp_path, variant, checkpointing):
    def load_model(_):
        model = released_class(folder)
        model.get_input_embeddings().padding_idx = None
        return model

    run.set(model__hf_assets_path=(folder := make_wrapped(tmp_path / variant, variant)))
    run.set(activation_checkpoint__mode=checkpointing).serve().build().train()
    with mock.patch.object(UpdatesReference, "load_model", load_model):
        assert_replayed(run)


@pytest.mark.extended
def test_without_the_key_each_update_routes_by_itself(run):
    run.set(rl__routing_replay=False).serve().build().train()
    assert router_distance(run.published(), run.reference(UpdatesReference).train()) < 2e-5


def test_rows_may_shrink_between_recording_and_replay(run):
    trainer, replayed = run.serve().build(), []
    forward_backward = trainer.forward_backward

    def fail(*_):
        raise torch.OutOfMemoryError("CUDA out of memory")

    def short_of_memory(row):
        if row.routes_TNK is not None:
            replayed.append(len(row.samples))
            if len(replayed) == 1:
                with trainer.model_parts[0].norm.register_forward_hook(fail):
                    forward_backward(row)
        return forward_backward(row)

    trainer.forward_backward = short_of_memory
    trainer.train()
    assert replayed[0] == 4 > max(replayed[1:])
    assert_replayed(run)


@pytest.mark.parametrize(
    "keys",
    [{"rl__updates_per_batch": 1, "rl__routes_from": "trainer"}, {"model__hf_assets_path": None}],
)
def test_a_job_with_nothing_to_replay_keeps_its_model(run, keys):
    assert run.set(**{k: v or run.model for k, v in keys.items()}).build().replay is None


def loaded(run, **keys):
    trainer = run.set(training__seq_len=256, **keys).build()
    trainer.load_initial()
    return trainer


def recorded(trainer, *rows):
    routes = Routes(trainer.replay.positions)
    for row in rows:
        trainer.logprobs(row)
        routes.record(row, trainer.replay.routers.take())
    return routes


def gradient(trainer, rows):
    trainer.discard()
    for row in rows:
        trainer.forward_backward(row)
    return torch.cat([local_shard(p.grad).flatten() for p in trained_parameters(trainer)])


@torch.no_grad()
def change_routes(trainer):
    torch.manual_seed(1)
    for parameter in trained_parameters(trainer):
        local_shard(parameter).add_(torch.randn(parameter.shape), alpha=0.05)


def rows_of_one_sample():
    return [pack(BATCH, [Branch(sample, 0)], 168) for sample, _ in BRANCHES]


def test_shared_prefixes_do_not_change_the_gradient(run):
    trainer, apart = loaded(run), rows_of_one_sample()
    from_tree, from_apart = recorded(trainer, ROW), recorded(trainer, *apart)
    change_routes(trainer)
    expected = gradient(trainer, map(from_apart.added_to, apart))
    for routes, rows in ((from_tree, [ROW]), (from_tree, apart), (from_apart, [ROW])):
        assert gradient(trainer, map(routes.added_to, rows)).dist(expected) < 1e-5 * expected.norm()
    assert gradient(trainer, [ROW]).dist(expected) > 0.05 * expected.norm()


def test_the_base_under_lora_routes_by_itself(run):
    trainer = loaded(run, lora__rank=2, rl__kl_coef=0.5)
    base = trainer.logprobs(ROW)
    change_routes(trainer)
    row = recorded(trainer, ROW).added_to(pack(BATCH, BRANCHES, 256))
    assert (row.routes_TNK[: ROW.n_tokens] != FREE).all()
    with mock.patch.object(rl_trainer, "packed_loss", wraps=rl_trainer.packed_loss) as training:
        trainer.forward_backward(row)
    torch.testing.assert_close(training.call_args.args[3][0, :, REFERENCE_LOGPROB], base)
    assert not torch.allclose(trainer.logprobs(ROW), base, atol=1e-2)


@pytest.mark.extended
@pytest.mark.timeout(400)
@pytest.mark.parametrize(
    ("variant", "checkpointing"),
    [
        ("", "selective"),
        ("", "full"),
        ("qwen3_5_moe_text", "full"),
        ("glm4_moe_lite", "selective"),
        ("gemma4-moe", "none"),
    ],
)
def test_compiled_layers_replay_with_the_graphs_of_the_warm_up(
    run, tmp_path, variant, checkpointing
):
    if variant:
        run.set(model__hf_assets_path=make_wrapped(tmp_path / variant, variant))
    torch.compiler.reset()
    counters.clear()
    trainer = loaded(
        run,
        activation_checkpoint__mode=checkpointing,
        training__mixed_precision_param="bfloat16",
        compile__enable=True,
        compile__backend="aot_eager",
        compile__components='["model"]',
    )
    assert counters["stats"]["unique_graphs"] == 2 or variant  # they have several kinds of layer
    with torch.compiler.set_stance("fail_on_recompile"):
        routes = recorded(trainer, *rows_of_one_sample())
        change_routes(trainer)
        rows = [routes.added_to(row) for row in (ROW, pack(BATCH, [], 16))]
        found, free = gradient(trainer, rows), gradient(trainer, [ROW])
    with torch.compiler.set_stance("force_eager"):
        expected = gradient(trainer, rows)
    assert found.dist(expected) < 0.02 * expected.norm() < free.dist(expected) / 3


def test_each_rank_keeps_only_the_routes_of_its_own_tokens():
    """Context-parallel ranks take turns, and tensor-parallel ranks halve what they get."""
    expected = [range(0, 128, 2), range(128, 256, 2), range(1, 129, 2), range(129, 257, 2)]
    for rank, positions in enumerate(expected):
        routes = Routes(Replay(None, ContextPart(rank // 2, 2), rank % 2, 2).positions)
        own = torch.tensor(positions)[:, None, None]
        routes.record(ROW, own.byte())
        assert torch.equal(routes.added_to(ROW).routes_TNK, own.where(own < ROW.n_tokens, FREE))
        kept = {id(array): array for array, _ in routes._samples.values()}
        assert [(array.dtype, array.nbytes) for array in kept.values()] == [(np.uint8, 64)]
