"""A sample that moves between real engines keeps its tokens, and leaves nothing behind."""

import uuid

import pytest
from serving_role import FAKES, serving_role
from test_images_real import in_one_file
from vision_models import make_vision_model, picture, png

from torchtitan_rl_ft.models.images.marks import Mark, digest_of
from torchtitan_rl_ft.models.images.packs import PackWriter
from torchtitan_rl_ft.models.tiny import ALPHABET
from torchtitan_rl_ft.models.vision import vision_of

pytestmark = [pytest.mark.extended, pytest.mark.timeout(300)]

PROMPT = [3 + i % 7 for i in range(40)]
"""Too long to be split. So all samples begin on one engine, and some move to the idle one."""

SAMPLES = 6
TOKENS = 450
"""With the prompt, this nearly fills the tiny model's 512 positions. Serving looks for moves every
`dispatch.REBALANCE_S`, and moves a sample only while enough tokens remain. On a fast CPU, a sample
of 200 tokens can pass that point between two looks."""

SAMPLING = {"max_new_tokens": TOKENS, "ignore_eos": True}


def ask(role, sampling=SAMPLING, seeds=range(SAMPLES), ids=PROMPT, **fields):
    fields = {"input_ids": ids, "n": len(seeds), "seeds": list(seeds), **fields}
    return role.generate(uuid.uuid4().hex, sampling=sampling, **fields)


def requests_on(role):
    loads = (role.ask_engine(e, "/v1/loads")["loads"][0] for e in role.engines())
    return sum(load["num_running_reqs"] + load["num_waiting_reqs"] for load in loads)


def with_moves(role, **request):
    """Use this once for each role. On a busy machine, serving may find one of two working engines
    slower, and then moves nothing to it for some steps."""
    before = role.status()
    samples = ask(role, **request)
    after = role.status()
    for counter in "moved_samples", "reprefilled_tokens", "idle_engine_s":
        assert after[counter] > before[counter], counter
    assert after["wasted_tokens"] == after["in_flight"] == 0
    # Streams are read to their end, so this would count what an old engine went on to generate.
    drawn = after["drawn_tokens"] - before["drawn_tokens"]
    assert drawn == sum(len(sample["output_ids"]) for sample in samples)
    role.until(lambda: requests_on(role) == 0)
    assert role.events("move") == role.events("fault") == []
    return samples


def assert_unchanged(role, samples, **request):
    """Compare with samples that cannot move: all on the only engine, or else one at a time."""
    before, seeds = role.status()["moved_samples"], range(len(samples))
    batches = [seeds] if len(role.engines()) == 1 else [[seed] for seed in seeds]
    unmoved = [sample for batch in batches for sample in ask(role, seeds=batch, **request)]
    for sample, expected in zip(samples, unmoved, strict=True):
        assert sample["output_ids"] == expected["output_ids"]
        assert sample["logprobs"] == pytest.approx(expected["logprobs"], abs=1e-4)
    assert role.status()["moved_samples"] == before


def keep_one_engine(role):
    role.client.post("/v1/scale", {"engines": 1}, deadline_s=30)
    role.until(lambda: len(role.engines()) == 1)


def start(role):
    role.until_started(200)
    role.publish(0)


def test_text(tmp_path):
    with serving_role(tmp_path) as role:
        start(role)
        whole = with_moves(role)
        first, second = (role.client.post("/v1/usage", {}, deadline_s=10) for _ in range(2))
        assert first["moved_samples"] == role.status()["moved_samples"]
        assert not any(second.values())
        keep_one_engine(role)
        assert role.client.post("/v1/usage", {}, deadline_s=10)["added_ranks"] == -1
        assert_unchanged(role, whole)


def test_stop_strings(tmp_path):
    with serving_role(tmp_path, engines=1) as role:
        start(role)
        whole = ask(role)
        role.client.post("/v1/scale", {"engines": 2}, deadline_s=30)
        role.until(lambda: role.states() == ["serving"] * 2)
        ends = [s["output_ids"][:-20] for s in whole]
        stop = ["".join(ALPHABET[i] for i in ids[-10:]) for ids in ends]
        stopped = with_moves(role, sampling=SAMPLING | {"stop": stop})
        assert [s["output_ids"] for s in stopped] == ends
        assert {s["finish_reason"] for s in stopped} == {"stop"}


def test_a_prompt_with_an_image(tmp_path):
    model, image = in_one_file(make_vision_model(tmp_path / "vlm", "idefics3")), picture(0)
    tokens = vision_of(model).tokens(Mark(digest_of(png(image)), *image.size), 10**6)
    request = {"ids": [20, *tokens.ids(), 21]}
    with serving_role(tmp_path, model=model) as role:
        role.folder.images.mkdir()
        with open(role.folder.images / "all.pack", "wb") as file:
            pack = PackWriter(file)
            pack.add(png(image))
            pack.finish()
        start(role)
        samples = with_moves(role, **request)
        keep_one_engine(role)
        assert_unchanged(role, samples, **request)


def test_from_a_prefill_and_decode_pair(tmp_path):
    pytest.importorskip("nixl_cu13", reason="the KV transfer needs the extra ucx")
    keys = {"engines": 2, "engine_args": ["--disaggregation-transfer-backend=nixl"]}
    groups = [{"name": name, "role": name, **keys} for name in ("prefill", "decode")]
    with serving_role(tmp_path, groups=groups) as role:
        start(role)
        assert_unchanged(role, with_moves(role))


UNSEEDED = f"""import runpy
from torchtitan_rl_ft.serving.engines.launch import SGLangCommands
SGLangCommands.seeded = lambda self, group: False
runpy.run_path("{FAKES}/serving_host.py", run_name="__main__")
"""


def test_samples_that_the_engine_forks_from_one_request(tmp_path, monkeypatch):
    """As on GPUs, serving sends `n` and no seeds. A CPU's engine then uses one fixed seed."""
    (tmp_path / "serving_host.py").write_text(UNSEEDED)
    monkeypatch.setattr("serving_role.FAKES", tmp_path)
    with serving_role(tmp_path) as role:
        start(role)
        samples = with_moves(role)
        assert len({tuple(sample["output_ids"]) for sample in samples}) == 1
        assert_unchanged(role, samples[:1])
