"""Packed rows give the log-probs and gradients of rows that hold one sample each."""

import contextlib
import dataclasses
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st
from packed_batches import BATCH, model_in, packed
from padded_rows import micro_batches
from sealed_batches import sealed
from torch.nn.attention.flex_attention import create_block_mask
from torchtitan.config import TrainingConfig
from torchtitan.models.common.attention import FlexAttention

from torchtitan_rl_ft.config.planning.trainer_options import CPU_CHUNK_TOKENS
from torchtitan_rl_ft.journal.views import prefix_views
from torchtitan_rl_ft.models.platform import torchtitan_cpu
from torchtitan_rl_ft.models.platform.packed_attention import QUERY_BLOCK, attends, packed_mask
from torchtitan_rl_ft.models.tiny import make_tiny_model
from torchtitan_rl_ft.trainer.losses.batching import MicroBatcher
from torchtitan_rl_ft.trainer.losses.micro_batch import REFERENCE_LOGPROB
from torchtitan_rl_ft.trainer.losses.packed_loss import packed_loss
from torchtitan_rl_ft.trainer.losses.packing import pack
from torchtitan_rl_ft.trainer.losses.policy_loss import PolicyLoss
from torchtitan_rl_ft.trainer.losses.recorder import Recorder
from torchtitan_rl_ft.trainer.losses.reference import ReferencePolicy, build_reference
from torchtitan_rl_ft.trainer.model_spec import build_model_spec

(PADDED,) = micro_batches(BATCH, np.arange(32), rows=32, length=48, count=1)
words = st.lists(st.integers(0, 2), max_size=5)
batches = st.lists(st.tuples(words, words), max_size=12).map(
    lambda pairs: sealed([([1, *p], a, 1.0, [-1.0] * len(a)) for p, a in [*pairs, ([], [2])]])
)


def distinct_tokens(batch, samples):
    """The size of the samples' prefix tree."""
    rows = np.split(batch.arrays["tokens"], batch.arrays["sample_offsets"][1:])
    return len({rows[i][: n + 1].tobytes() for i in samples for n in range(len(rows[i]))})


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
    whole = distinct_tokens(batch, range(batch.n_samples))
    # One sample for the cut, and one for the prefix that the view's first sample shared.
    assert all(distinct_tokens(batch, v) <= whole / shards + 2 * lengths.max() for v in views)


def test_views_count_a_shared_prompt_once():
    """Halves with equally many tokens would have 50 and 120 to compute."""
    groups = enumerate([1, 1, 1, 12])  # the length of each group's answers
    batch = sealed([([g] * 10, [5 + i] * n, 1.0, [-1.0] * n) for g, n in groups for i in range(8)])
    views = prefix_views(batch, np.arange(32), 2)
    assert [distinct_tokens(batch, view) for view in views] == [76, 94]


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
    for row in [*packed(BATCH, capacity, fixed), pack(BATCH, [], 8)]:
        packed_loss(model, loss, row, row.labels_BAC).backward()
        row.scatter(BATCH, loss.take_logprobs(), found)
    assert (take_gradient(model) - gradient).norm() < 1e-5 * gradient.norm()
    np.testing.assert_allclose(found, expected, atol=1e-5)
    np.testing.assert_allclose(loss.take_stats(), stats, rtol=1e-5)


def test_logits_are_computed_for_answer_tokens_only_and_in_chunks(tmp_path):
    model, sizes = model_in(tmp_path), []
    model.lm_head.register_forward_hook(lambda module, args, out: sizes.append(out.shape[1]))
    (row,) = packed(BATCH, 1024)
    packed_loss(model, PolicyLoss.Config().build(), row, row.labels_BAC)
    assert len(sizes) == 2 and max(sizes) <= CPU_CHUNK_TOKENS
    assert sum(sizes) - int(BATCH.arrays["loss_mask"].sum()) in (0, 1)


@pytest.mark.parametrize("flex", [False, True], ids=["sdpa", "flex"])
@pytest.mark.filterwarnings("ignore:flex_attention called without torch.compile")
def test_reference_logprobs_are_tempered_with_each_attention(tmp_path, flex):
    logprobs = (model_in(tmp_path)(PADDED.input_BS).detach() / 0.6).log_softmax(-1)
    targets = PADDED.labels_BSC[..., :1].long().clamp(min=0)
    expected = np.zeros(BATCH.n_tokens)
    PADDED.scatter(BATCH, logprobs.gather(-1, targets)[..., 0], expected)
    reference = ReferencePolicy(
        model_in(tmp_path, flex=flex), contextlib.nullcontext, Recorder(0.6)
    )
    (row,) = packed(BATCH, 1024)
    assert row.input_BS.numel() > 2 * QUERY_BLOCK
    found = np.zeros(BATCH.n_tokens)
    with torch.compiler.set_stance("force_eager"):
        reference.fill(row, row.labels_BAC)
    row.scatter(BATCH, row.labels_BAC[..., REFERENCE_LOGPROB], found)
    np.testing.assert_allclose(found, expected * BATCH.arrays["loss_mask"], atol=1e-5)


@pytest.mark.filterwarnings("ignore:flex_attention called without torch.compile")
def test_the_policy_has_the_same_loss_with_each_attention(tmp_path):
    batcher, found = MicroBatcher(full_samples=1, seq_len=300, multiple=128, shortest=256), []
    for flex in (False, True):
        model, loss = model_in(tmp_path, flex=flex), PolicyLoss.Config(record=True).build()
        with torch.no_grad(), torch.compiler.set_stance("force_eager"):
            rows = batcher.split(BATCH, [np.arange(32)], 0)
            total = sum(packed_loss(model, loss, row, row.labels_BAC) for row in rows)
        found.append((total, loss.take_stats().float(), [*loss._logprobs]))
    torch.testing.assert_close(*found)


@given(batches, st.sampled_from([2, 4, (2, 8), (8, 2)]), st.integers(10, 80))
def test_the_block_mask_is_the_one_that_torch_derives(batch, block, capacity):
    """Eager FlexAttention ignores the lists of blocks, and compiled kernels rely on them."""
    ends = packed(batch, capacity)[0].ends_S
    found = packed_mask(FlexAttention.Config(block_size=block), ends)
    expected = create_block_mask(found.mask_mod, 1, None, len(ends), len(ends), "cpu", block)
    assert (found.BLOCK_SIZE, found.seq_lengths) == (expected.BLOCK_SIZE, expected.seq_lengths)
    for name in ("kv", "full_kv", "q", "full_q"):
        for part in (f"{name}_num_blocks", f"{name}_indices"):
            torch.testing.assert_close(getattr(found, part), getattr(expected, part))
            assert getattr(found, part).is_contiguous()


def test_kernels_without_bounds_checks_get_only_whole_blocks(monkeypatch):
    monkeypatch.setattr(torchtitan_cpu, "needed", lambda: False)
    config = torchtitan_cpu.attention_config()
    assert config.kernel_options == {"IS_DIVISIBLE": True}
    assert packed_mask(config, torch.full([256], 256)).seq_lengths == (256, 256)
    with pytest.raises(ValueError, match="200 tokens must be padded to a multiple of 128"):
        packed_mask(config, torch.full([200], 200))


@given(batches, st.integers(1, 4), st.integers(10, 30), st.integers(1, 2))
def test_ranks_get_their_own_samples_in_equally_many_rows(batch, ranks, seq_len, rows):
    views = prefix_views(batch, np.arange(batch.n_samples), ranks)
    batcher = MicroBatcher(full_samples=rows, seq_len=seq_len, multiple=4)
    found = [list(batcher.split(batch, views, rank)) for rank in range(ranks)]
    assert len(set(map(len, found))) == 1
    for view, own in zip(views, found, strict=True):
        assert sorted(np.concatenate([row.samples for row in own])) == sorted(view)
        assert all(r.n_tokens <= rows * seq_len and len(r.ends_S) % 4 == 0 for r in own)


@pytest.mark.parametrize(
    ("settings", "sizes"),
    [({}, [400, 400, 200]), ({"limit": 255}, [250] * 4), ({"fill": False}, [100] * 10)],
)
def test_short_samples_fill_the_planned_row(settings, sizes):
    batch = sealed([([i], [3] * 10, 1.0, [-1.0] * 10) for i in range(100)])
    rows = MicroBatcher(full_samples=4, seq_len=100, **settings).split(batch, [np.arange(100)], 0)
    assert [row.n_tokens for row in rows] == sizes


def test_equal_answers_do_not_exceed_the_planned_row():
    batch = sealed([([1], [3] * 10, 1.0, [-1.0] * 10)] * 100)
    rows = MicroBatcher(full_samples=4, seq_len=100).split(batch, [np.arange(100)], 0)
    assert [len(row.tokens_A) for row in rows] == [400, 400, 200]


@pytest.mark.parametrize("mean", [30, 120, 360])
def test_ranks_in_lockstep_compute_little_more_than_the_real_tokens(mean):
    rng = np.random.default_rng(0)
    lengths = rng.lognormal(np.log(mean) - 0.5, 1.0, 256).clip(1, 512).astype(int)
    batch = sealed([(rng.integers(9999, size=12), [3] * n, 1.0, [-1.0] * n) for n in lengths])
    views, batcher = (
        prefix_views(batch, np.arange(256), 8),
        MicroBatcher(full_samples=1, seq_len=576),
    )
    sizes = [[len(row.ends_S) for row in batcher.split(batch, views, rank)] for rank in range(8)]
    assert 8 * np.max(sizes, axis=0).sum() <= 1.1 * (batch.lengths() - 1).sum()


def test_every_tensor_follows_the_device_of_the_labels(tmp_path):
    """The meta device stands for a GPU, and refuses to mix with tensors on the CPU."""
    model, seen = model_in(tmp_path, flex=True).to("meta"), []

    def attention(q, k, v, *, attention_masks, **options):
        seen.extend(t for t in attention_masks.as_tuple() if isinstance(t, torch.Tensor))
        return q + k.sum() + v.sum()

    for layer in model.layers.values():
        layer.attention.inner_attention.forward = attention
    model.register_forward_pre_hook(
        lambda _, args, named: seen.extend([args[0], named["positions"]]), with_kwargs=True
    )
    (row,) = packed(BATCH, 1024)
    labels, loss = row.labels_BAC.to("meta"), PolicyLoss.Config(kl_coef=0.1).build()
    packed_loss(model, loss, row, labels).backward()
    ReferencePolicy(model, contextlib.nullcontext, Recorder()).fill(row, labels)
    assert len(seen) > 16 and all(t.is_meta for t in [*seen, loss.take_stats()])


@pytest.mark.parametrize("offload", [False, True])
def test_an_offloaded_reference_has_parameters_on_the_host_and_buffers_on_the_device(
    tmp_path, offload
):
    spec = build_model_spec("qwen3", "tiny", str(make_tiny_model(tmp_path / "model", 0)))
    config = SimpleNamespace(
        model_spec=dataclasses.replace(spec, parallelize_fn=lambda model, **_: model),
        training=TrainingConfig(enable_cpu_offload=offload, dtype="bfloat16"),
        **dict.fromkeys(["parallelism", "compile", "dump_folder"]),
    )
    model = build_reference(config, spec.model, None, torch.device("meta"))
    found = {(p.device.type, p.dtype) for p in model.parameters()}
    assert found == {("cpu" if offload else "meta", torch.bfloat16)}
    assert {b.device.type for b in model.buffers()} == {"meta"}
