"""Routing replay in the independent trainer, for transformers' Qwen3-MoE."""

import contextlib

import torch
from reference_trainer import UpdatesReference


def routers(model):
    return [layer.mlp.gate for layer in model.model.layers]


def router_distance(found, expected):
    """Between two state dicts. Any wrong gradient reaches the routers in the next step."""
    names = [name for name in expected if name.endswith("mlp.gate.weight")]
    return max(float((found[name] - expected[name]).abs().max()) for name in names)


class ReplayReference(UpdatesReference):
    """The trained model uses the experts that the policy of the last step chooses."""

    def every_logprob(self, model, batch):
        with contextlib.ExitStack() as hooks:
            if model is self.model:
                for router, experts in zip(routers(model), self.old_routes(batch), strict=True):
                    hooks.enter_context(router.register_forward_hook(_forcing(experts)))
            return super().every_logprob(model, batch)

    @torch.no_grad()
    def old_routes(self, batch):
        routes = []
        with contextlib.ExitStack() as hooks:
            for router in routers(self.policies[-1]):
                hooks.enter_context(router.register_forward_hook(lambda *c: routes.append(c[2][2])))
            super().every_logprob(self.policies[-1], batch)
        return routes


def _forcing(experts):
    """With `norm_topk_prob`, the weights are a softmax over the chosen experts' logits."""
    return lambda _, args, output: (output[0], output[0].gather(1, experts).softmax(1), experts)
