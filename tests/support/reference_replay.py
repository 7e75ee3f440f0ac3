"""Routing replay in the independent trainer, with each kind of router's weights written out."""

import contextlib
import functools

import torch
from reference_trainer import UpdatesReference


def forced(experts, router, inputs, output):
    """A forward hook that gives one of transformers' routers these `experts` [T, K]."""
    chosen = output[0].gather(1, experts)
    if hasattr(router, "per_expert_scale"):  # Gemma 4 returns probabilities, the others logits
        weights = chosen.log().softmax(1) * router.per_expert_scale[experts]
    elif hasattr(router, "routed_scaling_factor"):
        total = chosen.sigmoid().sum(1, keepdim=True) if router.norm_topk_prob else 1
        weights = router.routed_scaling_factor * chosen.sigmoid() / total
    else:
        weights = chosen.softmax(1)
    return output[0], weights, experts


def routers(model):
    return [m for name, m in model.named_modules() if name.endswith(("mlp.gate", ".router"))]


def router_distance(found, expected):
    """Between two state dicts. Any wrong gradient reaches the routers in the next step."""
    names = [name for name in expected if name.endswith(("mlp.gate.weight", "router.proj.weight"))]
    return max(float((found[name] - expected[name]).abs().max()) for name in names)


@contextlib.contextmanager
def forcing(model, routes):
    """Give each router of `model` its experts [T, K] in `routes`."""
    with contextlib.ExitStack() as hooks:
        for router, experts in zip(routers(model), routes, strict=True):
            hooks.enter_context(router.register_forward_hook(functools.partial(forced, experts)))
        yield


@torch.no_grad()
def own_routes(model, tokens):
    """The experts [samples, T, layers, K] that `model` chooses for `tokens`, in ascending order."""
    found = []
    with contextlib.ExitStack() as hooks:
        for router in routers(model):
            hooks.enter_context(router.register_forward_hook(lambda *c: found.append(c[2][2])))
        model(tokens, use_cache=False)
    return torch.stack(found, 1).sort().values.unflatten(0, tokens.shape)


class ReplayReference(UpdatesReference):
    """The trained model and the old policy use the batch's routes, or else the experts that the
    policy of the last step chooses. The KL reference chooses its own."""

    def replaying(self, model, batch):
        routes = batch.routes
        if routes is None:
            routes = own_routes(self.policies[-1], batch.tokens[:, :-1])
        return forcing(model, routes.flatten(0, 1).unbind(1))

    def every_logprob(self, model, batch):
        with self.replaying(model, batch) if model is self.model else contextlib.nullcontext():
            return super().every_logprob(model, batch)

    def old_logprobs(self, logprobs, batch):
        with self.replaying(self.policies[-1], batch):
            return super().old_logprobs(logprobs, batch)
