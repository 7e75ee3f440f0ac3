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


class ReplayReference(UpdatesReference):
    """The trained model uses the experts that the policy of the last step chooses."""

    def every_logprob(self, model, batch):
        with contextlib.ExitStack() as hooks:
            if model is self.model:
                for router, experts in zip(routers(model), self.old_routes(batch), strict=True):
                    hook = functools.partial(forced, experts)
                    hooks.enter_context(router.register_forward_hook(hook))
            return super().every_logprob(model, batch)

    @torch.no_grad()
    def old_routes(self, batch):
        routes = []
        with contextlib.ExitStack() as hooks:
            for router in routers(self.policies[-1]):
                hooks.enter_context(router.register_forward_hook(lambda *c: routes.append(c[2][2])))
            super().every_logprob(self.policies[-1], batch)
        return routes
