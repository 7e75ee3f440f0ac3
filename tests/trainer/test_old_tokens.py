"""The loss of a token whose probability has moved since the engine sampled it."""

import math

import pytest
import torch

from torchtitan_rl_ft.trainer.losses import micro_batch
from torchtitan_rl_ft.trainer.losses.objectives import OBJECTIVES
from torchtitan_rl_ft.trainer.losses.policy_loss import PolicyLoss, Stat

every_kind = pytest.mark.parametrize("kind", OBJECTIVES)
every_ratio = pytest.mark.parametrize("ratio", ["first update", "later update", "engine"])


def train(p, engine, advantage=0.0, reference=0.5, ratio="first update", compiled=False, **config):
    """The derivative of one token's loss by its log-prob, and the sums of `Stat`."""
    loss = PolicyLoss.Config(decoupled=ratio != "engine", **config).build()
    if compiled:
        loss.fn = torch.compile(loss.fn, backend="eager", fullgraph=True)
    logits = torch.tensor([[[p, 1 - p]]]).log().requires_grad_()
    labels = torch.zeros(1, 1, micro_batch.CHANNELS)
    labels[..., micro_batch.WEIGHT], labels[..., micro_batch.ADVANTAGE] = 1, advantage
    labels[..., micro_batch.INFERENCE_LOGPROB] = math.log(engine)
    labels[..., micro_batch.REFERENCE_LOGPROB] = math.log(reference)
    labels[..., micro_batch.OLD_LOGPROB] = math.log(engine) if ratio == "later update" else math.nan
    loss(logits, labels)[0].backward()
    return logits.grad[0, 0, 0].item() / (1 - p), loss.take_stats()


@every_kind
@every_ratio
@pytest.mark.parametrize(
    ("p", "engine", "limited"),
    [(1e-6, 0.5, 10), (1e-6, 0.01, 50), (0.1, 0.5, 5), (1e-3, 1e-3, 500), (0.01, 1e-44, 50)],
    ids=["ruled out", "rare and ruled out", "fallen a little", "rare and fresh", "risen"],
)
def test_age_does_not_inflate_the_kl_term(kind, ratio, p, engine, limited):
    slope, stats = train(p, engine, ratio=ratio, kind=kind, kl_coef=1.0)
    assert slope == pytest.approx(-limited * (1 - p / 0.5), rel=1e-4)
    assert 0 < stats[Stat.KL] < limited


def test_an_engines_rounding_does_not_reach_the_kl_term_on_policy():
    slopes = {train(0.01, e, kl_coef=1.0, on_policy=True)[0] for e in (0.01, 0.010001)}
    assert len(slopes) == 1


@every_kind
@every_ratio
@pytest.mark.parametrize("term", ["teacher_coef", "entropy_coef"])
@pytest.mark.parametrize(("p", "engine"), [(1e-12, 0.5), (0.9, 1e-44)])
def test_the_other_terms_grow_at_most_with_the_logprob(kind, ratio, term, p, engine):
    slope, _ = train(p, engine, ratio=ratio, kind=kind, **{term: 1.0})
    assert abs(slope) <= 2 - math.log(p)


@every_kind
@every_ratio
def test_the_region_masks_only_a_far_move_in_the_direction_of_the_advantage(kind, ratio):
    wide = {"clip_ratio_low": 0.99, "clip_ratio_high": 99, "ratio_cap": 100}
    masked = []
    for p, engine in (0.71, 0.5), (0.69, 0.5), (0.31, 0.5), (0.29, 0.5), (0.1, 0.01):
        for advantage in (-3.0, 0.0, 0.1):
            (plain, off), (slope, on) = (
                train(p, engine, advantage, ratio=ratio, kind=kind, trust_region=width, **wide)
                for width in (0.0, 0.2)
            )
            assert bool(plain) == bool(advantage) and not off[Stat.MASKED]
            assert slope == (0 if on[Stat.MASKED] else plain) and on[Stat.TOKENS] == 1
            masked += [(p, advantage)] * int(on[Stat.MASKED])
    assert masked == [(0.71, 0.1), (0.29, -3.0)]


@pytest.mark.parametrize("term", [{"kl_coef": 0.1}, {"entropy_coef": 0.1}])
def test_a_masked_token_keeps_its_other_terms(term):
    assert train(0.9, 0.5, 1.0, trust_region=0.2, **term)[0] == train(0.9, 0.5, **term)[0] != 0


def test_a_teacher_sets_the_direction():
    keys = {"teacher_coef": 1.0, "trust_region": 0.2}
    assert train(0.8, 0.5, reference=0.9, **keys)[0] == 0 < train(0.8, 0.5, **keys)[0]


def weighted_by_engine(t):
    logprob, advantage, _, _, engine_logprob = t
    return -engine_logprob.exp() * advantage * logprob


@pytest.mark.parametrize("compiled", [False, True])
def test_an_own_loss_gets_the_engines_logprob_and_the_region(compiled):
    keys = {"function": f"{__file__}:weighted_by_engine", "trust_region": 0.2, "compiled": compiled}
    assert train(0.4, 0.3, 1.0, ratio="later update", **keys)[0] == pytest.approx(-0.3)
    assert train(0.6, 0.3, 1.0, ratio="later update", **keys)[0] == 0
