"""Streamed windows, compared with torchft's DiLoCo and with the sum of the inner updates."""

import copy
from concurrent.futures import ThreadPoolExecutor
from unittest.mock import Mock

import pytest
import torch
from threaded_groups import BATCH, SYNC_STEPS, Meeting, Trainer, assert_equal, heal, together
from torch.nn.utils import parameters_to_vector
from torchft.local_sgd import DiLoCo

TWO_FRAGMENTS = {"module_fqns_per_model_fragment": [["0"], ["1"]]}
QUANTIZATIONS = [{}, {"should_quantize": True}, {"should_quantize": True, "quantize_bits": 4}]
STREAMED = {**TWO_FRAGMENTS, "fragment_sync_delay": 1, "fragment_update_alpha": 0.5}
MEAN = {"outer_lr": 1.0, "outer_momentum": 0.0}
FIRST, LAST = 0, -1  # an element of each fragment


def vector(model):
    return parameters_to_vector(model.parameters()).detach()


class Descent:
    """Inner steps of SGD on `gradient(parameter)`. Records the parameters before each step."""

    def __init__(self, model, gradient):
        self.model, self.gradient, self.path = model, gradient, []
        self.sgd = torch.optim.SGD(model.parameters(), lr=1.0)

    def __call__(self):
        self.path.append(vector(self.model))
        for p in self.model.parameters():
            p.grad = self.gradient(p.detach())
        self.sgd.step()


def ours(gradients, windows, **keys):
    trainers = [Trainer("diloco", **keys) for _ in gradients]
    descents = [Descent(t.model, g) for t, g in zip(trainers, gradients, strict=True)]
    for trainer, descent in zip(trainers, descents, strict=True):
        trainer.window._inner_update = descent
    for step in range(windows):
        assert all(r.committed for r in together(*trainers, step=step))
    return descents


def torchfts(gradients, windows, fragments, outer_lr, outer_momentum, **keys):
    meeting = Meeting(len(gradients))
    descents = [Descent(Trainer().model, gradient) for gradient in gradients]

    def one(rank):
        def allreduce(tensor, should_quantize):
            tensor.copy_(meeting.gather(rank, tensor).mean(dim=0))
            return Mock()

        manager = Mock(_use_async_quorum=False, allreduce=allreduce)
        manager.current_step = lambda: manager.should_commit.call_count
        descent = descents[rank]
        parts = list(descent.model) if fragments == 2 else [descent.model]
        outer = [
            torch.optim.SGD(m.parameters(), outer_lr, outer_momentum, nesterov=outer_momentum > 0)
            for m in parts
        ]
        with DiLoCo(manager, parts, descent.sgd, outer, SYNC_STEPS, **keys):
            for _ in range(windows * SYNC_STEPS):
                descent()

    with ThreadPoolExecutor(len(gradients)) as pool:
        list(pool.map(one, range(len(gradients))))
    return descents


@pytest.mark.parametrize("alpha", [0.25, 1.0])
@pytest.mark.parametrize(
    ("fragments", "windows", "outer"),
    [(1, 3, MEAN), (2, 1, {"outer_lr": 0.7, "outer_momentum": 0.9})],
)
def test_local_parameters_follow_those_of_torchft(alpha, fragments, windows, outer):
    gradients = [lambda p: 0.1 * (p - 1), lambda p: 0.3 * (p + 2)]
    keys = {**outer, "fragment_update_alpha": alpha}
    found = ours(gradients, windows, **keys, **(TWO_FRAGMENTS if fragments == 2 else {}))
    expected = torchfts(gradients, windows, fragments, **keys)
    torch.testing.assert_close([d.path for d in found], [d.path for d in expected])


def test_torchft_drops_the_inner_steps_of_the_delay_and_a_window_keeps_them():
    base, keys = vector(Trainer().model), {**MEAN, "fragment_sync_delay": 1}
    (theirs,) = torchfts([torch.ones_like], 2, 1, **keys)
    (own,) = ours([torch.ones_like], 2, **keys)
    torch.testing.assert_close(vector(theirs.model), base - 6)
    torch.testing.assert_close(vector(own.model), base - 8)


def test_each_fragment_is_merged_one_delay_after_its_turn():
    keys = {**STREAMED, **MEAN, "fragment_update_alpha": 0.25}
    moving, resting = ours([torch.ones_like, torch.zeros_like], 2, **keys)
    gap = torch.stack(resting.path) - torch.stack(moving.path)
    # The gap grows by 1 per step. A merge removes 3/4 of the gap at the time of sending.
    first = [0, 1, 2, 3 - 1.5, 2.5 / 4, 1.625, 2.625, 3.625 - 0.75 * 2.625]
    assert gap[:, FIRST].tolist() == pytest.approx(first, abs=1e-5)
    assert gap[:, LAST].tolist() == pytest.approx([0, 1, 2, 3, 4, 5 - 3, 3, 4], abs=1e-5)


@pytest.mark.extended
@pytest.mark.parametrize("groups", [1, 3, 9])  # 9: fewer samples than inner steps
@pytest.mark.parametrize(
    "keys",
    [STREAMED, {"fragment_sync_delay": 3}, {"num_fragments": 2, "fragment_update_alpha": 1.0}],
)
def test_a_commit_holds_every_inner_update_once_in_every_fragment(groups, keys):
    """With gradients that do not depend on the parameters, streaming must change no commit."""
    gradients = [lambda p, g=g: torch.full_like(p, 0.01 * (g + 1)) for g in range(groups)]
    streamed, plain = ours(gradients, 3, **keys), ours(gradients, 3)
    assert all(torch.equal(vector(d.model), vector(streamed[0].model)) for d in streamed)
    torch.testing.assert_close(vector(streamed[0].model), vector(plain[0].model))


@pytest.mark.parametrize("quantize", QUANTIZATIONS, ids=["exact", "8 bits", "4 bits"])
@pytest.mark.parametrize("kill_at", range(1, SYNC_STEPS + 1))
def test_a_lost_group_leaves_no_trace_in_the_retried_window(kill_at, quantize):
    a, b, joiner = (Trainer("diloco", **quantize, **STREAMED) for _ in range(3))
    together(a, b)
    undisturbed = [Trainer("diloco", **quantize, **TWO_FRAGMENTS) for _ in range(2)]
    for trainer in undisturbed:
        heal(trainer, a)
    b.kill_at = kill_at
    assert not together(a, b, step=1)[0].committed
    heal(joiner, a)
    result, _ = together(a, joiner, step=1, healed=(joiner,))
    assert result.committed and result.outcome.stats[0] == BATCH.arrays["loss_mask"].sum()
    together(*undisturbed, step=1)
    for trainer in (a, joiner):
        assert_equal(trainer.parameters(), undisturbed[0].parameters())
        assert_equal(trainer.outer.tensors(), undisturbed[0].outer.tensors())


def test_repeated_refusals_discard_the_work_only_once():
    a, b = Trainer(**STREAMED), Trainer(**STREAMED)
    a.group.should_commit = b.group.should_commit = lambda local: False
    for steps in (SYNC_STEPS, SYNC_STEPS, 0):
        together(a, b)
        assert len(a.steps_done) == len(b.steps_done) == steps


def test_a_healed_group_starts_from_the_base_while_its_donor_keeps_its_offset():
    a, b = Trainer(**STREAMED), Trainer(**STREAMED)
    together(a, b)
    base = a.parameters()["0.weight"]
    heal(b, a)
    together(a, b, step=1, healed=(b,))
    assert torch.equal(b.steps_done[0], base) and not torch.equal(a.steps_done[0], base)


@pytest.mark.parametrize("quantize", QUANTIZATIONS, ids=["exact", "8 bits", "4 bits"])
def test_an_overflow_does_not_spread_through_a_fragment(quantize):
    a, b = (Trainer(**quantize, **STREAMED) for _ in range(2))
    b.window._inner_update = Descent(b.model, lambda p: p * float("inf"))
    assert all(r.numeric and not r.committed for r in together(a, b, step=4))
    assert a.group.steps_set == [] and b.group.steps_set == [0]
    heal(b, a)
    assert all(r.committed for r in together(a, b, step=4, healed=(b,)))
    assert vector(a.model).isfinite().all()


def test_the_preview_equals_the_outer_step():
    trainer = Trainer("diloco")
    together(trainer)  # fills the momentum
    p = trainer.model[0].weight
    p.grad = torch.randn_like(p)
    momentum = copy.deepcopy(trainer.outer.tensors())
    expected = p + trainer.outer.preview(p, p.grad)
    assert_equal(trainer.outer.tensors(), momentum)
    trainer.outer.step()
    torch.testing.assert_close(p, expected)
