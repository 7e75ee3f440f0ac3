"""The gradient of packed rows with truncation, centering and the sample mask, against a float64
loss that loops over samples and tokens, and shares no code with the trainer."""

import copy
import math

import numpy as np
import pytest
import torch
from batches_with_records import with_records
from made_up_choices import allowed_by, with_choices
from sealed_batches import sealed
from torchtitan.config import CompileConfig

from torchtitan_rl_ft.models.token_records.choices import LikeliestTokens, TruncatedSet
from torchtitan_rl_ft.models.token_records.rows import Records
from torchtitan_rl_ft.trainer.losses import packed_loss as packed_loss_module
from torchtitan_rl_ft.trainer.losses.batching import MicroBatcher
from torchtitan_rl_ft.trainer.losses.logprobs import packed_logprobs
from torchtitan_rl_ft.trainer.losses.micro_batch import REFERENCE_LOGPROB, token_labels
from torchtitan_rl_ft.trainer.losses.packed_loss import packed_loss
from torchtitan_rl_ft.trainer.losses.policy_loss import PolicyLoss, Stat
from torchtitan_rl_ft.trainer.losses.warm_up import warm_up_micro_batches
from torchtitan_rl_ft.trainer.step.attempt import Update

VOCABULARY, DIM, TEMPERATURE, TOP_P = 50, 8, 0.7, 0.8


class Bigram(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.embedding = torch.nn.Embedding(VOCABULARY, DIM)
        self.lm_head = torch.nn.Linear(DIM, VOCABULARY)

    def moved(self, distance):
        other = copy.deepcopy(self)
        for parameter in other.parameters():
            parameter.data += distance * torch.randn_like(parameter)
        return other

    def after(self, token):
        """The log-probs of the next token, in float64."""
        weight, bias = self.lm_head.weight.double(), self.lm_head.bias.double()
        return ((weight @ self.embedding.weight[token].double() + bias) / TEMPERATURE).log_softmax(
            0
        )


@pytest.fixture(autouse=True)
def without_attention(monkeypatch):
    def hidden_states(model, row, device):
        return model.embedding(row.input_BS)

    monkeypatch.setattr(packed_loss_module, "_hidden_states", hidden_states)


class Scene:
    """Samples of an old engine, in a first or a `later` update."""

    def __init__(self, later=False, **keys):
        with torch.random.fork_rng():
            torch.manual_seed(0)
            self.model = Bigram()
            self.engine, self.reference = self.model.moved(0.12), self.model.moved(0.1)
            self.old = self.model.moved(0.04) if later else self.model
            defaults = {"decoupled": True, "truncated": True, "temperature": TEMPERATURE}
            self.config = PolicyLoss.Config(**defaults | keys)
            self.samples, weights = [], []
            for length in (1, 2, 3, 5, 8, 13) * 2:
                tokens, logprobs = [1, 2], []
                for _ in range(length):
                    weights.append(self.sampled(self.engine, tokens[-1]).detach().exp())
                    tokens.append(int(weights[-1].multinomial(1)))
                    logprobs.append(self.engine.after(tokens[-2])[tokens[-1]].item())
                self.samples.append((tokens[:2], tokens[2:], torch.randn(()).item(), logprobs))
        self.kind = TruncatedSet() if self.config.truncated else LikeliestTokens()
        self.batch = with_choices(sealed(self.samples), self.kind, torch.stack(weights))
        self.batcher = MicroBatcher(full_samples=2, seq_len=16, choices=self.kind)

    def sampled(self, model, token):
        """The log-probs of `model` among the tokens that the engine could sample."""
        allowed = allowed_by(self.engine.after(token).exp(), TOP_P if self.config.truncated else 1)
        return model.after(token).masked_fill(~allowed, -1e4).log_softmax(0)

    def found(self, loss=None):
        loss, views = loss or self.config.build(), [np.arange(len(self.samples))]
        for row in self.batcher.split(self.batch, views, 0):
            labels = row.labels_BAC
            if self.old is not self.model:
                old = np.zeros((self.batch.n_tokens, 2), np.float32)
                recorded = packed_logprobs(self.old, row, labels, loss.recorder, with_masses=True)
                row.scatter(self.batch, recorded, old)
                Update(old_logprobs=old).relabel(row)
            labels[..., REFERENCE_LOGPROB] = packed_logprobs(
                self.reference, row, labels, loss.recorder
            )
            packed_loss(self.model, loss, row, labels, chunk_tokens=7).backward()
        self.stats = loss.take_stats()
        return self.take_gradient()

    def expected(self):
        self.gap = self.masked = 0
        total = sum(self.sample_loss(p + r, advantage) for p, r, advantage, _ in self.samples)
        (total / sum(len(sample[1]) for sample in self.samples)).backward()
        return self.take_gradient()

    def take_gradient(self):
        gradient = torch.cat([p.grad.flatten() for p in self.model.parameters()])
        self.model.zero_grad()
        return gradient

    def sample_loss(self, tokens, advantage):
        config, pairs = self.config, list(zip(tokens[1:], tokens[2:], strict=False))
        now, old, engine = (
            torch.stack([self.sampled(model, a)[b] for a, b in pairs])
            for model in (self.model, self.old, self.engine)
        )
        old, engine = old.detach(), engine.detach()
        distance = abs((old - engine).mean())
        old = old if config.decoupled else engine
        ratio = (now - old).mean().exp() if config.kind == "gspo" else (now - old).exp()
        capped, clipped = ratio.clamp(max=2), ratio.clamp(0.8, 1.2)
        correction = (old - engine).exp().clamp(max=2)
        if config.function:
            losses = advantage * (now - engine) ** 2
        elif config.kind in ("tis", "cispo"):
            losses = -(capped if config.kind == "tis" else clipped).detach() * advantage * now
        else:
            losses = -torch.minimum(capped * advantage, clipped * advantage).expand(len(now))
        if config.kind == "gspo":  # each token's correction weighs that token's own gradient
            slope = torch.autograd.grad(losses.sum(), now, retain_graph=True)[0]
            losses = slope * now
        losses = correction * losses
        if config.score_centering:
            losses = losses + advantage * torch.stack([self.mean_score(a) for a, _ in pairs])
        if config.trust_region:
            change = math.copysign(1, advantage) * (now.exp() - engine.exp())
            losses = losses * (change <= config.trust_region)
        if config.max_sample_ratio and distance.exp() > config.max_sample_ratio:
            losses, self.masked = 0 * losses, self.masked + len(pairs)
        return losses.sum() + sum(self.whole_vocabulary_terms(a, b) for a, b in pairs)

    def mean_score(self, token):
        """Beyond its 32 likeliest tokens, the engine is taken to be proportional to the trainer."""
        logprobs = self.sampled(self.model, token)
        p, q = logprobs.detach().exp(), self.sampled(self.engine, token).detach().exp()
        if not self.config.truncated:
            rest = q.argsort(descending=True)[32:]
            q[rest] = q[rest].sum() * p[rest] / p[rest].sum()
        ratio = (p / q).nan_to_num()
        clips = self.config.kind == "cispo" and not self.config.decoupled
        return (q * (ratio.clamp(0.8, 1.2) if clips else ratio.clamp(max=2)) * logprobs).sum()

    def whole_vocabulary_terms(self, before, token):
        every = self.model.after(before)
        self.gap += abs(self.old.after(before) - self.engine.after(before))[token].item()
        to_reference = self.reference.after(before)[token].detach() - every[token]
        kl, entropy = to_reference.exp() - to_reference - 1, -(every.exp() * every).sum()
        return self.config.kl_coef * kl - self.config.entropy_coef * entropy


def squared_gap(tokens):
    return tokens.advantage * (tokens.logprob - tokens.engine_logprob) ** 2


WHOLE, CENTERED, MASKED = {"truncated": False}, {"score_centering": True}, {"max_sample_ratio": 1.2}
CASES = [
    *({"kind": kind, "later": True} for kind in ("grpo", "gspo", "tis", "cispo")),
    *({"kind": kind, "decoupled": False} for kind in ("grpo", "gspo")),
    {"kl_coef": 0.5, "entropy_coef": 0.3},
    {"trust_region": 0.02},
    {"function": f"{__file__}:squared_gap"},
    CENTERED,
    CENTERED | WHOLE,
    CENTERED | WHOLE | {"kind": "gspo"},
    CENTERED | WHOLE | {"kind": "cispo", "decoupled": False},
    MASKED | {"kl_coef": 0.5},
    MASKED | {"later": True, "kind": "gspo"},
    MASKED | CENTERED | WHOLE | {"kind": "tis", "decoupled": False},
]


@pytest.mark.parametrize("keys", CASES, ids=lambda keys: "-".join(keys))
def test_the_gradient_and_the_statistics(keys):
    scene = Scene(**keys)
    found, expected = scene.found(), scene.expected()
    assert (found - expected).norm() < 1e-5 * expected.norm()
    assert scene.stats[Stat.ABS_LOGPROB_DIFF].item() == pytest.approx(scene.gap, rel=1e-5)
    assert scene.stats[Stat.SAMPLE_MASKED] == scene.masked < scene.stats[Stat.TOKENS]
    assert bool(scene.masked) == ("max_sample_ratio" in keys)


@pytest.mark.extended
@pytest.mark.parametrize("keys", [MASKED | CENTERED, CENTERED | WHOLE])
def test_a_compiled_loss_is_one_graph_that_the_warm_up_compiles(keys):
    scene = Scene(**keys)
    torch.compiler.reset()
    loss = scene.config.build(compile_config=CompileConfig())
    loss.fn = torch.compile(loss.fn, backend="aot_eager", fullgraph=True, dynamic=True)
    (row,) = warm_up_micro_batches(scene.batcher, None)
    packed_loss(scene.model, loss, row, row.labels_BAC).backward()
    assert not scene.take_gradient().any()
    with torch.compiler.set_stance("fail_on_recompile"):
        found = scene.found(loss)
    expected = scene.expected()
    assert (found - expected).norm() < 1e-5 * expected.norm()


def test_records_of_other_tokens_are_an_error():
    scene, name = Scene(), TruncatedSet.name
    own = [scene.batch.sample_records(name, i) for i in range(scene.batch.n_samples)]
    shifted = [{name: Records(np.roll(r.lengths, -1), r.values)} for r in own]
    tokens = np.flatnonzero(scene.batch.arrays["loss_mask"])
    with pytest.raises(ValueError, match="do not belong to its tokens"):
        token_labels(with_records(scene.batch, shifted), tokens, scene.kind)
