"""Real engines report each token's experts with the token, whatever happens to its request."""

import uuid
from concurrent.futures import ThreadPoolExecutor

import pytest
import torch
from hf_models import transformers_model
from moe_models import make_moe
from reference_replay import own_routes
from serving_role import serving_role

from torchtitan_rl_ft.models.token_records.routes import EngineRoutes

pytestmark = [pytest.mark.extended, pytest.mark.timeout(400)]

KIND = EngineRoutes(layers=2, dense_layers=0, active=3, count=12)
# So small that prompts are prefilled in chunks, and that requests are retracted.
SMALL = ["--chunked-prefill-size=16", "--max-total-tokens=400"]
PAIR = ["--disaggregation-transfer-backend=nixl", "--num-reserved-decode-tokens=1"]
GROUPS = {
    "regular": [{"name": "regular"}],
    "pair": [{"name": role, "role": role, "engine_args": PAIR} for role in ("prefill", "decode")],
}
PROMPT = [3 + i % 7 for i in range(40)]


@pytest.fixture(scope="module", params=GROUPS)
def role(request, tmp_path_factory):
    if request.param == "pair":
        pytest.importorskip("nixl_cu13", reason="the KV transfer needs the extra ucx")
    run = tmp_path_factory.mktemp(request.param)
    model = make_moe(run / "experts", like_the_hub=False)
    options = {"groups": GROUPS[request.param], "engine_args": SMALL, "stream_interval_tokens": 4}
    with serving_role(run, model=model, **options) as role:
        role.until(lambda: role.started() or role.events("exit"), 300)
        assert role.events("exit") == []
        role.publish(0)
        yield role


def generate(role, seed, tokens, **fields):
    sampling = {"max_new_tokens": tokens, "ignore_eos": True}
    fields |= {"input_ids": PROMPT, "n": 2, "seeds": [seed, seed + 1000], "sampling": sampling}
    return role.generate_with_routes(uuid.uuid4().hex, KIND, **fields)


def assert_true_routes(role, samples, records_from=1):
    inputs = torch.tensor([PROMPT + list(sample.output_ids) for sample in samples])[:, :-1]
    expected = own_routes(transformers_model(role.model), inputs)[:, records_from - 1 :]
    found = [sample.records.tracks[KIND.key].joined().values.tolist() for sample in samples]
    assert found == expected.flatten(1).tolist()


@pytest.mark.parametrize(("tokens", "records_from"), [(1, 1), (11, 1), (11, 25), (2, len(PROMPT))])
def test_the_routes_begin_where_the_caller_lacks_them(role, tokens, records_from):
    samples = generate(role, tokens, tokens, records_from=records_from)
    assert_true_routes(role, samples, records_from)


def test_routes_stay_true_through_retractions_and_installs(role):
    """All versions have the same weights, so the routes are known."""
    chunks = []
    with ThreadPoolExecutor(3) as threads:
        asked = [threads.submit(generate, role, s, 70, on_chunk=chunks.append) for s in range(3)]
        for step in range(1, 4):  # each install must find samples that have tokens
            role.until(lambda: chunks or all(r.done() for r in asked))
            role.publish(step)
            chunks.clear()
        samples = [sample for request in asked for sample in request.result()]
    assert any(len(set(sample.versions)) > 1 for sample in samples)
    assert_true_routes(role, samples)
    assert role.events("fault") == role.events("exit") == []
