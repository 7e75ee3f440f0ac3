"""A real engine computes every family as transformers does, before and after a weight update.

Checksums cannot show this: an engine may compute with values that it derived from earlier weights.
"""

import shutil
import sys

import hf_models
import httpx
import pytest
import serving_role
import torch
from fine_tunes import save_again
from model_configs import problems
from moe_models import make_moe
from reference_replay import own_routes
from safetensors.torch import load_file, save_file
from wrapped_models import CONFIGS, GEMMA4_EXPERTS, make_wrapped, released_class

from torchtitan_rl_ft.models.conversion import Conversion
from torchtitan_rl_ft.models.families import SUPPORTED, read_architecture
from torchtitan_rl_ft.models.token_records.routes import EngineRoutes

PROMPT = [3 + i * i % 13 for i in range(70)]
COLOCATED = ("gemma4-moe", "glm4_moe_lite", "qwen2_5_vl", "qwen3_5_moe")
"""These engines also free their weights before an update. They cannot start warm, so they are
slower, and import only the modules of their own model."""


def released(folder, variant):
    if variant == "qwen3_moe":
        return make_moe(folder)
    return (make_wrapped if variant in CONFIGS else hf_models.make_model)(folder, variant)


def after_a_save(folder, variant):
    source = make_wrapped(folder / "released", variant)
    conversion = Conversion.of(save_again(source, folder / "saved", "rebuilt"))
    if not conversion.needed:
        return conversion.source
    conversion.write(folder / "converted")
    return folder / "converted"


MODEL_TYPES = {name: x["model_type"] for name, x in (CONFIGS | hf_models.VARIANTS).items()}
MODEL_TYPES["qwen3_moe"] = "qwen3_moe"
CASES = [(name, released) for name in MODEL_TYPES]
SAVED = ("gemma3", "gemma4-moe", "glm4_moe", "ministral", "qwen3_5_moe_text")
CASES += [(name, after_a_save) for name in SAVED]


def version_of(model, folder, noise):
    """`model` in one float32 file, with `noise` on every tensor."""
    shutil.copytree(model, folder, ignore=shutil.ignore_patterns("*.safetensors*"))
    torch.manual_seed(1)
    tensors = {}
    for shard in sorted(model.glob("*.safetensors")):
        tensors |= {n: t + noise * torch.randn(t.shape) for n, t in load_file(shard).items()}
    save_file(tensors, folder / "model.safetensors", {"format": "pt"})
    return folder


def install(role, step, model):
    role.model = model
    assert role.publish(step)["installed"] == [0]


def generate(role, name, prompt, tokens, seeds, **sampling):
    sampling |= {"max_new_tokens": tokens, "ignore_eos": True}
    return role.generate(name, input_ids=prompt, n=len(seeds), seeds=seeds, sampling=sampling)


def checksums(role):
    headers = {"Authorization": f"Bearer {role.admin_key(0)}"}
    with httpx.Client(headers=headers, trust_env=False, timeout=60) as http:
        answer = http.post(
            f"{role.engines()[0]['url']}/weights_checker", json={"action": "checksum"}
        )
    return answer.raise_for_status().json()["ranks"][0]["checksums"]


def assert_equal_to_transformers(samples, model):
    tokens = torch.tensor([PROMPT + sample["output_ids"] for sample in samples])
    logprobs = released_class(model)(tokens[:, :-1]).logits.log_softmax(-1)
    expected = logprobs.gather(-1, tokens[:, 1:, None])[:, len(PROMPT) - 1 :, 0]
    served = torch.tensor([sample["logprobs"] for sample in samples])
    torch.testing.assert_close(served, expected, rtol=0, atol=1e-4)


def assert_routes_of_transformers(role, name, model):
    """For a prompt that is prefilled in chunks or found in the cache, and for decoded tokens."""
    if (found := read_architecture(model)).experts is None:
        return
    kind = EngineRoutes.of(found.layers, found.experts)
    sampling = {"max_new_tokens": 10, "ignore_eos": True}
    request = {"input_ids": PROMPT[::-1], "n": 2, "seeds": [1, 2], "sampling": sampling}
    for sample in role.generate_with_routes(name, kind, **request):
        inputs = torch.tensor([PROMPT[::-1] + list(sample.output_ids)])[:, :-1]
        expected = own_routes(released_class(model), inputs)
        assert sample.records.tracks[kind.key].joined().values.tolist() == expected.ravel().tolist()


def test_every_supported_family_has_a_case():
    assert set(MODEL_TYPES.values()) == set(SUPPORTED)


@pytest.mark.extended
def test_external_engines_are_refused_where_they_would_keep_old_weights(tmp_path):
    flag = '--rollout.external_urls=["http://127.0.0.1:30000"]'
    assert problems(make_wrapped(tmp_path / "dense", "gemma4"), flag) == []
    assert problems(folder := make_wrapped(tmp_path / "experts", "gemma4-moe")) == []
    (problem,) = problems(folder, flag)
    assert "router scale" in problem and "rollout.external_urls" in problem


@pytest.mark.extended
@pytest.mark.timeout(300)
@pytest.mark.parametrize(("variant", "make"), CASES)
def test_an_engine_equals_transformers_whatever_its_batch_and_earlier_weights(
    tmp_path, variant, make
):
    model = make(tmp_path / "initial", variant)
    first, trained = (version_of(model, tmp_path / f"noise-{x}", x) for x in (0.0, 0.05))
    options = {"max_restarts": 0, "engine_args": ["--chunked-prefill-size=48"]}
    if colocated := variant in COLOCATED and make is released:
        options["placement"] = "colocated"
    with serving_role.serving_role(tmp_path, model=model, engines=1, **options) as role:
        role.until_started(200)
        assert not role.events("fault"), role.log()
        install(role, 0, first)
        unused = checksums(role)
        before = generate(role, "before", PROMPT, 8, [1, 2, 3])

        install(role, 1, trained)
        after = generate(role, "after", PROMPT, 20, [1, 2, 3])
        start = PROMPT + after[-1]["output_ids"][:9]
        [continued] = generate(role, "continued", start, 11, [3])
        whole = generate(role, "whole", PROMPT, 20, [1, 2, 3], top_k=1)[-1]
        [greedy] = generate(role, "greedy", PROMPT + whole["output_ids"][:9], 11, [4], top_k=1)
        assert_routes_of_transformers(role, "routes", trained)

        if colocated:
            answer = role.client.post("/v1/release", {"timeout_s": 60}, deadline_s=70)
            assert answer["released"] == [0]
        install(role, 2, first)
        again = generate(role, "again", PROMPT, 8, [1, 2, 3])
        assert_routes_of_transformers(role, "routes-again", first)
        assert checksums(role) == unused  # or a new engine would fail the witness proof
    assert_equal_to_transformers(before, first)
    assert_equal_to_transformers(after, trained)
    assert greedy["logprobs"] == whole["logprobs"][9:] and any(greedy["logprobs"])
    for key in ("output_ids", "logprobs"):
        assert continued[key] == after[-1][key][9:]
        assert [sample[key] for sample in again] == [sample[key] for sample in before]


@pytest.mark.extended
@pytest.mark.timeout(300)
def test_a_scheduler_that_is_spawned_as_on_a_gpu_refolds_gemmas_router(tmp_path):
    """The scheduler also reads the config itself."""
    model = make_wrapped(tmp_path / "initial", "gemma4_text", **GEMMA4_EXPERTS)
    program, engine = tmp_path / "python", serving_role.FAKES / "spawning_engine.py"
    program.write_text(f'#!/bin/sh\nexec {sys.executable} {engine} "$@"\n')
    program.chmod(0o755)
    options = {"engines": 1, "max_restarts": 0, "engine_python": str(program)}
    with serving_role.serving_role(tmp_path, model=model, **options) as role:
        role.until_started(200)
        for step, noise in enumerate((0.0, 0.05)):
            install(role, step, version := version_of(model, tmp_path / f"noise-{noise}", noise))
            assert_equal_to_transformers(generate(role, f"v{step}", PROMPT, 8, [1, 2]), version)
            assert_routes_of_transformers(role, f"routes-{step}", version)
