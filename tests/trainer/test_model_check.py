"""The comparison of packed, separate and sampled log-probs before the first step."""

import dataclasses
from unittest.mock import Mock

import numpy as np
import pytest
import torch
from packed_batches import model_in
from sealed_batches import sealed

from torchtitan_rl_ft.config.sections import RolloutSection
from torchtitan_rl_ft.journal.specimens import Origins, Span, Specimen
from torchtitan_rl_ft.trainer.guards.engine_witness import score
from torchtitan_rl_ft.trainer.guards.logprob_watch import LogprobWatch
from torchtitan_rl_ft.trainer.losses.batching import MicroBatcher
from torchtitan_rl_ft.trainer.losses.packed_loss import packed_loss
from torchtitan_rl_ft.trainer.model_check import ModelCheck, engine_precision

PACKED, ENGINES = "a micro-batch and its separate samples", "the trainer and the engines"


@pytest.fixture(scope="module")
def model(tmp_path_factory):
    return model_in(tmp_path_factory.mktemp("check")).requires_grad_(False)


def sampled(model, lengths=(3, 3, 3, 3, 40, 3, 1), prompt=8, temperature=1.0, window=None):
    """Samples with the log-probs of an engine that sees `window` tokens."""
    rng, samples = np.random.default_rng(0), []
    for length in lengths:
        ids = torch.from_numpy(rng.integers(3, 16, prompt + length))
        logprobs = [
            (model(ids[None, :i][:, -(window or i) :])[0, -1] / temperature).log_softmax(0)[ids[i]]
            for i in range(prompt, len(ids))
        ]
        samples.append((ids[:prompt].tolist(), ids[prompt:].tolist(), 0.0, logprobs))
    return sealed(samples)


def check_of(model, damage=lambda row: {}, **settings):
    def forward(row, recorder):
        assert row.input_BS.numel() <= 48
        packed_loss(model, recorder, dataclasses.replace(row, **damage(row)), row.labels_BAC)

    batcher = MicroBatcher(full_samples=1, seq_len=48)
    return ModelCheck(forward=forward, batcher=batcher, precision="float32", **settings)


@pytest.mark.parametrize("shape", [{}, {"lengths": [1], "prompt": 1}])
@pytest.mark.parametrize("temperature", [1.0, 0.3])
def test_a_right_model_passes(model, shape, temperature):
    batch = sampled(model, temperature=temperature, **shape)
    assert check_of(model, temperature=temperature).problem(batch, "float32") is None


@pytest.mark.parametrize(
    "damage",
    [
        lambda row: {"ends_S": torch.full_like(row.ends_S, len(row.ends_S))},
        lambda row: {"positions_BS": torch.arange(len(row.ends_S))[None]},
    ],
    ids=["mask", "positions"],
)
def test_a_model_that_ignores_packing_is_refused_although_samples_fill_their_rows(model, damage):
    assert PACKED in check_of(model, damage).problem(sampled(model, [40]), None)


def test_an_engine_that_differs_only_in_the_longest_sample_is_refused(model):
    batch = sampled(model, window=16)
    assert ENGINES in check_of(model).problem(batch, "float32")
    assert check_of(model).problem(batch, None) is None
    assert check_of(model, tolerance=10).problem(batch, "float32") is None


@pytest.mark.parametrize(
    ("gap", "engines", "refused"),
    [(0.04, "float32", True), (0.04, "bfloat16", False), (0.4, "bfloat16", True)],
)
def test_the_coarser_dtype_sets_the_limit(model, gap, engines, refused):
    batch = sampled(model, [4, 4])
    batch.arrays["logprobs"] -= gap
    assert bool(check_of(model).problem(batch, engines)) == refused


@pytest.mark.parametrize(
    ("sources", "wrong_tokens", "excused", "blamed"),
    [("ab", 4, 0.0, True), ("ab", 24, 0.0, False), ("aa", 24, 0.0, True), ("aa", 24, None, False)],
)
def test_one_wrong_engine_does_not_refuse_the_model(model, sources, wrong_tokens, excused, blamed):
    batch = sampled(model, [4, 4])
    batch.arrays["logprobs"][-wrong_tokens:] -= 1
    batch.arrays["group_ids"][:] = 7
    origins = Origins([Span(7, i, 8, 12, s, 1) for i, s in enumerate(sources)], [1], excused)
    assert check_of(model).may_blame_an_engine(batch, "float32", origins) == blamed


def test_specimens_get_a_gap_for_each_token_unless_they_are_too_long(model):
    arrays = sampled(model, [3], temperature=0.5).arrays
    logprobs = (arrays["logprobs"][-3:] - [0, 1, 0]).tolist()
    specimens = [Specimen("a", ids, logprobs, 0.5) for ids in ([3] * 50, arrays["tokens"].tolist())]
    gaps = score(check_of(model, temperature=0.5), specimens)
    assert gaps == [[], pytest.approx([0, 1, 0], abs=1e-4)]


def test_tokens_without_weight_do_not_count(model):
    batch = sampled(model, [4, 4])
    batch.arrays["logprobs"][-1], batch.arrays["weights"][-1] = -100, 0
    assert check_of(model).problem(batch, "float32") is None
    batch.arrays["weights"][:] = 0
    assert check_of(model).problem(batch, "float32") is None


@pytest.mark.parametrize(
    ("args", "dtype", "expected"),
    [
        ([], "float32", "float32"),
        ([], None, "bfloat16"),
        (["--kv-cache-dtype=fp8_e5m2"], "bfloat16", "quantized"),
    ],
)
def test_the_precision_of_engines(args, dtype, expected):
    assert engine_precision(RolloutSection(engine_args=args), dtype) == expected


def warnings_of(differences):
    watch = LogprobWatch(1.0, events := Mock())
    for difference in differences:
        watch.observe(5, difference)
    return events.method_calls


def test_old_samples_get_a_warning_only_if_the_difference_lasts():
    assert not warnings_of([*[1.3] * 9, 0.9, *[1.3] * 9, float("nan")] * 3)
    assert len(warnings_of([1.3] * 10)) == len(warnings_of([1.3] * 100)) == 1
