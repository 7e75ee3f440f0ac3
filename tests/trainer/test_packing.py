"""Packed rows give the log-probs and gradients of rows that hold one sample each."""

import contextlib

import numpy as np
import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st
from test_policy_loss import sealed
from torchtitan.models.common.attention import FlexAttention

from torchtitan_rl_ft.journal.views import prefix_views
from torchtitan_rl_ft.models.tiny import TinySpec, make_tiny_model
from torchtitan_rl_ft.platform.packed_attention import QUERY_BLOCK, attends
from torchtitan_rl_ft.trainer.losses.packed_loss import CPU_CHUNK_TOKENS, packed_loss
from torchtitan_rl_ft.trainer.losses.packing import pack, plan_rows
from torchtitan_rl_ft.trainer.losses.policy_loss import PolicyLoss
from torchtitan_rl_ft.trainer.losses.reference import ReferencePolicy
from torchtitan_rl_ft.trainer.losses.rows import REFERENCE_LOGPROB, micro_batches
from torchtitan_rl_ft.trainer.model_spec import build_model_spec


def grouped_batch():
    """Four prompts behind one system prompt, with eight answers each."""
    rng = np.random.default_rng(0)
    samples = []
    for group in range(4):
        prompt = [1, 2, 3, 4 + group, *rng.integers(3, 16, 20)]
        for length in rng.integers(0, 24, 8):
            samples.append((prompt, rng.integers(3, 6, length), rng.normal(), [-2.8] * length))
    return sealed(samples)


BATCH = grouped_batch()
(PADDED,) = micro_batches(BATCH, np.arange(32), rows=32, length=48, count=1)
words = st.lists(st.integers(0, 2), max_size=5)
batches = st.lists(st.tuples(words, words), max_size=12).map(
    lambda pairs: sealed([([1, *p], a, 1.0, [-1.0] * len(a)) for p, a in [*pairs, ([], [2])]])
)


def packed(batch, capacity, fixed=False):
    (samples,) = prefix_views(batch, np.arange(batch.n_samples), 1)
    return [pack(batch, row, capacity, fixed=fixed) for row in plan_rows(batch, samples, capacity)]


def model_in(folder, *, tied=False, flex=False):
    path = make_tiny_model(folder / "model", 0, TinySpec(tie_word_embeddings=tied))
    config = build_model_spec("qwen3", "tiny", str(path)).model
    if flex:
        for layer in config.layers:
            layer.attention.inner_attention = FlexAttention.Config()
    torch.manual_seed(0)
    model = config.build()
    model.init_states()
    return model


def take_gradient(model):
    gradient = torch.cat([p.grad.flatten() for p in model.parameters()])
    model.zero_grad()
    return gradient


@given(batches, st.integers(10, 40))
def test_each_answer_token_is_predicted_once_from_exactly_its_own_prefix(batch, capacity):
    tokens, offsets = batch.arrays["tokens"], batch.arrays["sample_offsets"]
    predicted = []
    for row in packed(batch, capacity):
        assert row.input_BS.numel() <= capacity
        for query, token in zip(row.predictors_A, row.tokens_A, strict=True):
            seen = attends(row.ends_S, query, torch.arange(len(row.ends_S)))
            start = offsets[offsets <= token].max()
            assert row.input_BS[0, seen].tolist() == tokens[start:token].tolist()
            assert row.positions_BS[0, seen].tolist() == list(range(token - start))
            predicted.append(token)
    assert sorted(predicted) == np.flatnonzero(batch.arrays["loss_mask"]).tolist()


@given(batches, st.integers(1, 9))
def test_views_cover_the_batch_and_are_balanced(batch, shards):
    views, lengths = prefix_views(batch, np.arange(batch.n_samples), shards), batch.lengths()
    assert len(views) == shards
    assert sorted(np.concatenate(views)) == list(range(batch.n_samples))
    assert all(abs(lengths[v].sum() - lengths.sum() / shards) <= lengths.max() for v in views)


@pytest.mark.parametrize("shards", [2, 3, 5])
def test_views_split_at_most_one_group_per_boundary(shards):
    views = prefix_views(BATCH, np.arange(32), shards)
    assert sum(len(set(v // 8)) for v in views) <= 4 + shards - 1


def test_shared_prefixes_are_stored_once():
    (row,) = packed(BATCH, 1024)
    assert row.positions_BS.flatten().bincount()[1:23].tolist() == [1, 1] + [4] * 20


@pytest.mark.parametrize("tied", [False, True])
@pytest.mark.parametrize(("capacity", "fixed"), [(1024, False), (48, False), (200, True)])
def test_packed_and_padded_rows_give_the_same_gradient(tmp_path, tied, capacity, fixed):
    model = model_in(tmp_path, tied=tied)
    loss = PolicyLoss.Config(temperature=0.7, record=True).build()
    expected, found = np.zeros(BATCH.n_tokens), np.zeros(BATCH.n_tokens)
    loss(model(PADDED.input_BS), PADDED.labels_BSC)[0].backward()
    PADDED.scatter(BATCH, loss.take_logprobs(), expected)
    gradient, stats = take_gradient(model), loss.take_stats()
    for row in [*packed(BATCH, capacity, fixed), pack(BATCH, [], capacity, fixed=fixed)]:
        packed_loss(model, loss, row, row.labels_BSC).backward()
        row.scatter(BATCH, loss.take_logprobs(), found)
    assert (take_gradient(model) - gradient).norm() < 1e-5 * gradient.norm()
    np.testing.assert_allclose(found, expected, atol=1e-5)
    np.testing.assert_allclose(loss.take_stats(), stats, rtol=1e-5)


def test_logits_are_computed_for_answer_tokens_only_and_in_chunks(tmp_path):
    model, sizes = model_in(tmp_path), []
    model.lm_head.register_forward_hook(lambda module, args, out: sizes.append(out.shape[1]))
    (row,) = packed(BATCH, 1024)
    packed_loss(model, PolicyLoss.Config().build(), row, row.labels_BSC)
    assert len(sizes) == 2 and max(sizes) <= CPU_CHUNK_TOKENS
    assert sum(sizes) - int(BATCH.arrays["loss_mask"].sum()) in (0, 1)


@pytest.mark.parametrize("flex", [False, True], ids=["sdpa", "flex"])
@pytest.mark.filterwarnings("ignore:flex_attention called without torch.compile")
def test_reference_logprobs_are_tempered_in_each_layout_and_attention(tmp_path, flex):
    logprobs = (model_in(tmp_path)(PADDED.input_BS).detach() / 0.6).log_softmax(-1)
    targets = PADDED.labels_BSC[..., :1].long().clamp(min=0)
    expected = np.zeros(BATCH.n_tokens)
    PADDED.scatter(BATCH, logprobs.gather(-1, targets)[..., 0], expected)
    reference = ReferencePolicy(model_in(tmp_path, flex=flex), contextlib.nullcontext, 0.6)
    (row,) = packed(BATCH, 1024)
    assert row.input_BS.numel() > 2 * QUERY_BLOCK
    for rows in (PADDED, row):
        found = np.zeros(BATCH.n_tokens)
        with torch.compiler.set_stance("force_eager"):
            rows.scatter(BATCH, reference.fill(rows)[..., REFERENCE_LOGPROB], found)
        np.testing.assert_allclose(found, expected * BATCH.arrays["loss_mask"], atol=1e-5)
