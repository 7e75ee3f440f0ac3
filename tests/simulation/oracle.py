"""Plain training in float64, with no code of the package: what each version's state must be."""

from dataclasses import dataclass, field, replace

import numpy as np
import torch

from simulation.bigram import initial_weights

TOLERANCE = 3e-4  # about 1 % of one update


def flat(tensors):
    return torch.cat([tensor.detach().double().flatten() for tensor in tensors])


def logprobs(weights, tokens):
    """Of each token, given the one before it."""
    embedding, head, bias = weights.split([128, 128, 16])
    table = (embedding.view(16, 8) @ head.view(16, 8).T + bias).log_softmax(1)
    tokens = torch.tensor(tokens).long()
    return table[tokens.roll(1), tokens]


@dataclass(frozen=True)
class State:
    weights: torch.Tensor
    mean: torch.Tensor  # AdamW's two moments
    square: torch.Tensor
    momentum: torch.Tensor  # of the outer optimizer
    updates: int = 0
    metrics: dict = field(default_factory=dict)


@dataclass(frozen=True)
class InnerStep:
    previous: int  # the number of the inner step that the optimizer took before; 0 if none
    window: tuple  # the base's version, and the batch's id
    samples: list


class Oracle:
    def __init__(self, scenario):
        self.scenario, self.config = scenario, scenario.config()
        self.batches, self.commits, self.inner_steps = {}, {}, [None]
        weights = flat(initial_weights().values())
        first = State(weights, *torch.zeros(3, len(weights), dtype=torch.float64))
        self._states = {"genesis": first, 0: first}  # by history id, or number of an inner step

    def require(self, what, version, **found):
        expected = self.state(version.history_id)
        for name, values in found.items():
            error = float((values - getattr(expected, name)).abs().max())
            assert error < TOLERANCE, f"{what} step {version.step}, with {name} off by {error:.2g}"

    def state(self, token):
        if token not in self._states:
            record, last_inner_steps = self.commits[token]
            before, batch = self.state(record.prev_token), self.batches[record.batch_id]
            if self.scenario.semi_sync:
                self._states[token] = self._window(before, record, last_inner_steps)
            else:
                self._states[token] = self._step(before, batch, record.step)
        return self._states[token]

    def _step(self, state, batch, step):
        old = logprobs(state.weights, batch["tokens"]) if self.scenario.updates > 1 else None
        loss, norms = 0.0, []
        for groups in np.array_split(np.unique(batch["group_ids"]), self.scenario.updates):
            samples = np.flatnonzero(np.isin(batch["group_ids"], groups))
            state = self._update(state, batch, samples, step, old)
            loss += state.metrics["loss"]
            norms.append(state.metrics["grad_norm"])
        return replace(state, metrics=state.metrics | {"loss": loss, "grad_norm": max(norms)})

    def _window(self, base, record, last_inner_steps):
        """DiLoCo. Only the assignment of samples to inner steps comes from the job."""
        count = len(self.batches[record.batch_id]["advantages"])
        window, trained, change = (record.prev_token, record.step, record.batch_id), [], 0
        for last in last_inner_steps:
            samples, number = [], last
            while number and self.inner_steps[number].window == window:
                samples += self.inner_steps[number].samples
                number = self.inner_steps[number].previous
            if samples:
                change += len(samples) / count * (base.weights - self._inner(last).weights)
            trained += samples
        assert sorted(trained) == [*range(count)], f"step {record.step} trained {sorted(trained)}"
        if self.scenario.semi_sync == "local_sgd":
            return replace(base, weights=base.weights - change)
        keys = self.config.fault_tolerance
        momentum = keys.outer_momentum * base.momentum + change
        weights = base.weights - keys.outer_lr * (change + keys.outer_momentum * momentum)
        return replace(base, weights=weights, momentum=momentum)

    def _inner(self, number):
        if number not in self._states:
            inner = self.inner_steps[number]
            (token, step, batch_id), state = inner.window, self._inner(inner.previous)
            if not inner.previous or self.inner_steps[inner.previous].window != inner.window:
                state = replace(state, weights=self.state(token).weights)
            self._states[number] = self._update(state, self.batches[batch_id], inner.samples, step)
        return self._states[number]

    @torch.enable_grad()
    def _update(self, state, batch, samples, step, old=None):
        """CISPO's gradient, clipping and AdamW."""
        owners = np.repeat(np.arange(len(batch["advantages"])), np.diff(batch["sample_offsets"]))
        share = torch.tensor(batch["weights"] * np.isin(owners, samples)).double()
        weights, engine = state.weights.clone().requires_grad_(), torch.tensor(batch["logprobs"])
        own = logprobs(weights, batch["tokens"])
        ratio = (own.detach() - (engine if old is None else old)).exp().clamp(0.8, 1.2)
        if old is not None:
            ratio *= (old - engine).exp().clamp(max=2)
        loss = -(share * ratio * torch.tensor(batch["advantages"][owners]) * own).sum()
        (gradient,) = torch.autograd.grad(loss / share.sum(), weights)
        norm = float(gradient.norm())
        gradient *= min(1, self.config.training.max_norm / (norm + 1e-6))

        adamw, n = self.scenario.adamw, state.updates + 1
        lr, (b1, b2) = adamw["lr"] * self.scenario.rate(step - 1), adamw["betas"]
        mean, square = state.mean.lerp(gradient, 1 - b1), state.square.lerp(gradient**2, 1 - b2)
        change = mean / (1 - b1**n) / ((square / (1 - b2**n)).sqrt() + adamw["eps"])
        weights = state.weights * (1 - lr * adamw["weight_decay"]) - lr * change
        metrics = {"loss": loss.item(), "grad_norm": norm, "lr": lr}
        return State(weights, mean, square, state.momentum, n, metrics)
