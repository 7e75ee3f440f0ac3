"""A loss and an advantage function from a user's file."""

import numpy as np
import pytest
import torch
from start_rules import check

from torchtitan_rl_ft.config.errors import ConfigError
from torchtitan_rl_ft.config.resolve import resolve
from torchtitan_rl_ft.journal.samples import Sample
from torchtitan_rl_ft.rollout.advantages import OwnAdvantages
from torchtitan_rl_ft.rollout.sealing import AcceptedGroup, group_arrays, seal
from torchtitan_rl_ft.trainer.losses.micro_batch import (
    ADVANTAGE,
    CHANNELS,
    INFERENCE_LOGPROB,
    WEIGHT,
)
from torchtitan_rl_ft.trainer.losses.policy_loss import PolicyLoss


@pytest.fixture
def spec_of(tmp_path):
    def write(function):
        (tmp_path / "mine.py").write_text(f"f = lambda {function}\n")
        return f"{tmp_path}/mine.py:f"

    return write


def test_an_own_loss_gets_its_options_and_the_trainers_weights(spec_of):
    spec = spec_of("t, scale: -scale * t.ratio.detach() * t.advantage * t.logprob")
    torch.manual_seed(0)
    logits, labels = torch.randn(1, 4, 7, requires_grad=True), torch.zeros(1, 4, CHANNELS)
    labels[..., ADVANTAGE], labels[..., INFERENCE_LOGPROB] = torch.randn(4), -2.0
    labels[..., WEIGHT] = torch.tensor([0.5, 0.25, 0.25, 0.0])
    own, tis = (
        torch.autograd.grad(PolicyLoss.Config(**keys).build()(logits, labels)[0], logits)[0]
        for keys in ({"function": f"{spec}?scale=3"}, {"kind": "tis"})
    )
    assert tis.any()
    torch.testing.assert_close(own, 3 * tis)


@pytest.mark.parametrize(
    ("function", "words"),
    [
        ("t: (t.ratio * t.advantage).mean()", "do not sum"),
        ("t: None", "one loss for each token"),
        ("t: t.ratio.detach()", "no gradient"),
        ("t: t.ratio / t.advantage", "must be finite"),
        ("t: t.ratio * (t.advantage - t.advantage.mean())", "each token by itself"),
        ("t: t.log_prob", r"log_prob.*mine.py:1"),
        ("old, new: new", "missing 1 required"),
    ],
)
def test_a_wrong_loss_is_refused(spec_of, function, words):
    with pytest.raises(ConfigError, match=f"rl.loss_function.*{words}"):
        PolicyLoss.Config(function=spec_of(function)).build()


def test_own_advantages_see_the_judged_samples(spec_of):
    own = OwnAdvantages(spec_of("r, truncated, lengths: r.sum() + 10 * lengths - truncated"), 3)
    ends = enumerate(["stop", "stop", "length"], 1)
    samples = [Sample([5] * n, [-1.0] * n, [1] * n, end) for n, end in ends]
    group = AcceptedGroup(0, group_arrays([[1, 2]] * 3, samples, [1, np.nan, 2]), 1, 1)
    batch = seal([group], version=1, age_of=lambda _: 0, advantage_norm=own, loss_norm="token")
    assert [part.tolist() for part in batch.parts("advantages")] == [[13, 0, 32]]


@pytest.mark.filterwarnings("ignore:invalid value")
@pytest.mark.parametrize(
    ("function", "words"),
    [
        ("r: r.mean()", "one finite number for each"),
        ("r: r / r.std()", r"\[0.0, 0.0\] gave \[nan, nan\]"),
        ("r: r[5]", "IndexError.*mine.py:1"),
    ],
)
def test_wrong_advantages_are_refused(spec_of, function, words):
    with pytest.raises(ConfigError, match=f"rl.advantage_function.*{words}"):
        OwnAdvantages(spec_of(function), 2)


@pytest.mark.parametrize(
    ("key", "replaced"), [("loss", "--rl.loss=tis"), ("advantage", "--rl.advantage_norm=rloo")]
)
def test_check_names_a_replaced_key_and_a_missing_file(spec_of, key, replaced):
    def report(spec):
        return check(
            resolve(["--job.config_file=rl_ft.toml", f"--rl.{key}_function={spec}", replaced])
        )

    (unused,) = [w for w in report(spec_of("x: x")).warnings if "has no effect" in w]
    assert f"{replaced[2:].partition('=')[0]} = " in unused
    assert "gone.py does not exist" in report("gone.py:f").problems[0]
