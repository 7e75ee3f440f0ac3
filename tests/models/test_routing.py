"""transformers' routers, with their choice recorded and replaced."""

import copy
import importlib
from types import SimpleNamespace

import pytest
import torch
from reference_replay import forced

from torchtitan_rl_ft.models.architecture import Experts
from torchtitan_rl_ft.models.hf_config import ModelConfigError
from torchtitan_rl_ft.models.routing import FREE, Routers

TOKENS, WIDTH, COUNT, ACTIVE = 40, 16, 8, 2

# With two active experts, a router also takes the best two of each group, and the best two groups.
FAMILIES = {
    "qwen3_5_moe": ("Qwen3_5MoeTopKRouter", {}),
    "glm4_moe": ("Glm4MoeTopkRouter", {"n_group": 1, "topk_group": 1}),
    "glm4_moe_lite": ("Glm4MoeLiteTopkRouter", {"norm_topk_prob": False}),
    "deepseek_v3": ("DeepseekV3TopkRouter", {}),
    "gemma4": ("Gemma4TextRouter", {}),
}


def router_of(family, count=COUNT):
    name, changes = FAMILIES[family]
    fields = {
        "hidden_size": WIDTH,
        "rms_norm_eps": 1e-6,
        **dict.fromkeys(("num_experts", "num_local_experts"), count),
        **dict.fromkeys(("num_experts_per_tok", "top_k_experts"), ACTIVE),
        **{"n_group": 4, "topk_group": 2, "norm_topk_prob": True, "routed_scaling_factor": 2.5},
    }
    module = importlib.import_module(f"transformers.models.{family}.modeling_{family}")
    router = getattr(module, name)(SimpleNamespace(**fields | changes))
    torch.manual_seed(0)
    for tensor in router.state_dict().values():
        tensor.normal_(std=0.5)
    return router


def attached(router, count=COUNT):
    return Routers(router, Experts(count=count, active=ACTIVE, normalized=True))


def with_gradients(router, weights):
    loss = (weights * torch.arange(ACTIVE)).sum()
    return weights, torch.autograd.grad(loss, list(router.parameters()))


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
@pytest.mark.parametrize("family", FAMILIES)
def test_replaying_its_own_choice_changes_no_bit(family, dtype):
    plain, x = router_of(family).to(dtype), torch.randn(TOKENS, WIDTH, dtype=dtype)
    routers, (_, weights, ids) = attached(router := copy.deepcopy(plain)), plain(x)
    with torch.no_grad():
        router(x)
    chosen, expected = routers.take(), with_gradients(plain, weights)
    assert chosen.dtype == torch.uint8 and torch.equal(chosen[:, 0].long(), ids)
    for routes in (chosen.short(), routers.free(TOKENS, x.device)):
        with routers.replaying(routes):
            found = with_gradients(router, router(x)[1])
        torch.testing.assert_close(found, expected, rtol=0, atol=0)


@pytest.mark.parametrize("family", FAMILIES)
def test_other_experts_get_the_weights_and_gradients_of_the_present_router(family):
    router, x = router_of(family), torch.randn(TOKENS, WIDTH)
    _, _, own = output = router(x)
    wanted = torch.cat([(own[:-5] + 3) % COUNT, own[-5:]])
    expected = with_gradients(router, forced(wanted, router, x, output)[1])
    routes = wanted[:, None].short()
    routes[-5:] = FREE
    with attached(router).replaying(routes):
        _, weights, ids = router(x)
        with torch.no_grad():
            assert torch.equal(router(x)[2], wanted)
    assert torch.equal(ids, wanted)
    torch.testing.assert_close(with_gradients(router, weights), expected)


@pytest.mark.parametrize(("count", "dtype"), [(256, torch.uint8), (384, torch.int16)])
def test_the_smallest_dtype_holds_the_last_expert(count, dtype):
    routers = attached(router := router_of("qwen3_5_moe", count), count)
    with torch.no_grad():
        router.weight[-1] = 2
        router(torch.ones(1, WIDTH))
    chosen = routers.take()
    assert chosen.dtype == dtype and chosen[0, 0, 0].item() == count - 1


def test_only_the_zeros_of_unknown_routes_leave_the_choice_to_the_router():
    routers = attached(router_of("qwen3_5_moe", 256), 256)
    rows = torch.tensor([[0, 255], [0, 0], [3, 4]], dtype=torch.uint8)
    assert routers.from_engine(rows).tolist() == [[[0, 255]], [[FREE, FREE]], [[3, 4]]]


@pytest.mark.parametrize(
    "choose",
    [
        lambda x: [x.argsort()[:, :ACTIVE]],
        lambda x: [torch.topk(x, ACTIVE).indices.flip(1)],
        lambda x: [torch.topk(x, ACTIVE).indices, torch.topk(-x, ACTIVE).indices],
    ],
    ids=["no topk", "changed afterwards", "two choices"],
)
def test_a_router_of_an_unknown_kind_is_refused(choose):
    router = type("OddRouter", (torch.nn.Module,), {"forward": lambda _, x: choose(x)})()
    attached(router)
    with pytest.raises(
        ModelConfigError, match="does not support OddRouter.*routing_replay = false"
    ):
        router(torch.randn(TOKENS, COUNT))


def test_a_model_without_a_known_router_is_refused():
    with pytest.raises(ModelConfigError, match="finds no router"):
        attached(torch.nn.Linear(WIDTH, COUNT))
