"""Real engines report the distribution that they sampled from, also if it is flat and wide."""

import json
from types import SimpleNamespace

import httpx
import pytest
import torch
from made_up_choices import allowed_by
from policies import tiny_model
from serving_role import serving_role
from transformers import AutoModelForCausalLM

from torchtitan_rl_ft.models.platform import sglang_choices
from torchtitan_rl_ft.models.token_records.choices import LikeliestTokens, TruncatedSet
from torchtitan_rl_ft.serving.engines.streaming import EventSplitter, decode_event

pytestmark = [pytest.mark.extended, pytest.mark.timeout(400)]

PROMPT, VOCABULARY, TOKENS = [3, 4, 5, 6], 512, 9
ROWS = "output_sampling_mask_logprobs"


@pytest.fixture(scope="module")
def role(tmp_path_factory):
    """SGLang alone would abort a request as soon as a set has more than 100 tokens."""
    folder = tiny_model(tmp_path_factory.mktemp("run") / "wide")
    model = AutoModelForCausalLM.from_pretrained(folder)
    torch.manual_seed(0)
    model.resize_token_embeddings(VOCABULARY, mean_resizing=False)
    model.save_pretrained(folder)
    keys = {"engines": 1, "stream_interval_tokens": 4}
    limit = ["--sampling-mask-max-tokens=100"]
    with serving_role(folder.parent, model=folder, engine_args=limit, **keys) as role:
        role.until_started()
        role.policy = model
        yield role


def streamed(role, kind, prefix=(), **sampling):
    """The tokens of one sample, and the row of each."""
    sampling |= {"max_new_tokens": TOKENS - len(prefix), "ignore_eos": True, "sampling_seed": 5}
    body = {"input_ids": [*PROMPT, *prefix], "sampling_params": sampling, "stream": True}
    url = role.engines()[0]["url"] + "/generate"
    answer = httpx.post(url, json=body | kind.request_fields(None), headers=role.key, timeout=100)
    tokens, rows = [], []
    for event in EventSplitter().feed(answer.content)[:-1]:
        assert all(isinstance(row, str) for row in json.loads(event)["meta_info"][ROWS])
        message = decode_event(event)
        records = kind.parse(message["meta_info"], message["output_ids"])
        tokens += message["output_ids"]
        rows += [records.between(i, i + 1).values for i in range(len(records))]
    assert len(tokens) == TOKENS - len(prefix)
    return tokens, rows


@pytest.mark.parametrize(
    ("temperature", "truncation", "draws"),
    [
        (0.7, {"top_k": 5}, 0),
        (1.0, {"top_k": 64, "top_p": 0.05}, 0),
        (1.0, {"top_k": 200}, 32),
        (2.0, {"top_p": 0.9}, 32),
        (0.7, {}, 0),
    ],
)
def test_the_choices_are_those_of_the_model(role, temperature, truncation, draws):
    kind = TruncatedSet() if truncation else LikeliestTokens()
    tokens, rows = streamed(role, kind, temperature=temperature, **truncation)
    logits = role.policy(torch.tensor([PROMPT + tokens])).logits[0, len(PROMPT) - 1 : -1].detach()
    for token, row, p in zip(tokens, rows, (logits / temperature).softmax(-1), strict=True):
        q = p * allowed_by(p, **truncation)
        ids = [max(i, -1 - i) for i in row["id"].tolist()]
        assert ids[0] == token and (row["id"] < 0).sum() == draws
        assert row["logprob"] == pytest.approx((q / q.sum()).log()[ids].numpy(), abs=1e-4)
        listed = int(q.count_nonzero()) if truncation and not draws else 32
        assert set(ids[1 : len(ids) - draws]) == set(q.topk(listed).indices.tolist())


def test_a_continued_sample_has_the_same_draws(role):
    tokens, rows = streamed(role, TruncatedSet(), top_p=0.9)
    _, later = streamed(role, TruncatedSet(), tokens[:3], top_p=0.9)
    assert [row.tolist() for row in later] == [row.tolist() for row in rows[3:]]


def test_a_logprob_that_is_not_finite_aborts_no_request(monkeypatch):
    """Serving replaces an engine that reports one, but not an engine that only aborts requests."""
    from sglang.srt.layers.sampler import Sampler, SamplingMaskStatus

    monkeypatch.setattr(sglang_choices, "patch", monkeypatch.setattr)
    monkeypatch.setattr(torch.distributed, "is_initialized", lambda: False)
    sglang_choices._thin_large_sets()
    sampler = Sampler.__new__(Sampler)
    torch.nn.Module.__init__(sampler)
    sampler.sampling_mask_max_tokens = 100
    probs = torch.full((3, VOCABULARY), 1 / VOCABULARY)
    probs[2] = torch.nan
    info = SimpleNamespace(sampling_mask_batch_indices=torch.tensor([1, 2]), sampling_seeds=None)
    tokens, capture = sampler._sample_from_probs(probs, info, torch.arange(3), True)
    output = sampler._build_sampling_mask_output(tokens, capture, torch.arange(2))
    assert output.statuses.tolist() == [SamplingMaskStatus.OK] * 2
    assert output.selected_logprobs.isnan().tolist() == [False, True]
