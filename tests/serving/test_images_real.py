"""Real engines of each family take prompts with images, and compute what transformers does."""

import base64
import gzip
import json
import os
import signal
import sys
import uuid
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import aiohttp
import httpx
import pytest
import safetensors.torch
from policies import write_policy
from safetensors.numpy import load_file, save_file
from serving_role import FAKES, serving_role
from vision_models import FAMILIES, IMAGE_TOKEN, Reference, make_vision_model, picture, png
from wrapped_models import CONFIGS

from torchtitan_rl_ft.models.images.marks import Mark, digest_of
from torchtitan_rl_ft.models.images.packs import PackWriter
from torchtitan_rl_ft.models.vision import vision_of
from torchtitan_rl_ft.serving.engines.client import EngineClient
from torchtitan_rl_ft.weights.installer import Installer, InstallFailed
from torchtitan_rl_ft.weights.proof import ChecksumHistory, EngineLayout, make_proofs

pytestmark = [pytest.mark.extended, pytest.mark.timeout(400)]

A, B, C, D, E = PICTURES = [picture(0), picture(1, 30, 70), *map(picture, (2, 3, 4))]
QUESTION = ("Is ", A, " like ", B, "?")
ARGUMENTS = ["--chunked-prefill-size=16"]  # which splits images


class Scene:
    def __init__(self, role, family):
        self.role, self.family, self.reference, self.step = role, family, Reference(role.model), 0
        tensors = load_file(role.model / "model.safetensors")
        self.tower = {n: t for n, t in tensors.items() if "vis" in n or "connector" in n}

    def publish(self, **policy):
        self.step += 1
        version = self.role.publish(self.step, **policy)["version"]
        limit_s = 300 if self.step == 1 else 120  # the first includes the engine's start
        self.role.until_served(version, limit_s)

    def ids(self, *parts, max_pixels=10**6):
        ids = Reference(self.role.model, max_pixels).inputs(*parts).input_ids[0].tolist()
        for image in (part for part in parts if not isinstance(part, str)):
            mark, start = Mark(digest_of(png(image)), *image.size), ids.index(IMAGE_TOKEN)
            tokens = vision_of(self.role.model).tokens(mark, max_pixels)
            ids[start : start + tokens.length] = tokens.ids()
        return ids

    def sample(self, ids, n=1, tokens=12, **fields):
        """The tokens and log-probs of the first sample."""
        sampling = {"max_new_tokens": tokens, "ignore_eos": True}
        fields = {"input_ids": ids, "n": n, "seeds": [*range(n)], "sampling": sampling} | fields
        first = self.role.generate(uuid.uuid4().hex, **fields)[0]
        return first["output_ids"], first.get("input_logprobs", first["logprobs"])

    def expected(self, parts, tokens, skip=0):
        return pytest.approx(self.reference.logprobs(parts, tokens).tolist()[skip:], abs=1e-4)

    def post(self, route, **body):
        url = f"{self.role.engines()[0]['url']}/{route}"
        key = {"Authorization": f"Bearer {self.role.admin_key(0)}"}
        return httpx.post(url, json=body, headers=key, timeout=120)


def in_one_file(model):
    """In float32, as `write_policy` needs it."""
    tensors = {}
    for shard in [*model.glob("*.safetensors")]:
        tensors |= {n: t.float().numpy() for n, t in safetensors.torch.load_file(shard).items()}
        shard.unlink()
    (model / "model.safetensors.index.json").unlink()
    save_file(tensors, model / "model.safetensors", {"format": "pt"})
    return model


@pytest.fixture(scope="module", params=[*FAMILIES, "spawned_ranks"])
def scene(request, tmp_path_factory):
    run, family = tmp_path_factory.mktemp("images"), request.param
    keys = {"engines": 1, "engine_args": ARGUMENTS, "placement": "colocated"}
    if family == "spawned_ranks":
        family, program = "idefics3", run / "python"
        program.write_text(f'#!/bin/sh\nexec {sys.executable} {FAKES}/spawning_engine.py "$@"\n')
        program.chmod(0o755)
        keys |= {"engine_python": str(program), "engine_args": [*ARGUMENTS, "--tp-size=2"]}
    tower = CONFIGS[family]["vision_config"]
    if family == "qwen2_5_vl":  # SGLang pads this width, as it does that of the released models
        tower = tower | {"intermediate_size": 60}
    model = in_one_file(make_vision_model(run / "vlm", family, vision_config=tower))
    with serving_role(run, model=model, **keys) as role:
        role.folder.images.mkdir()
        with open(role.folder.images / "all.pack", "wb") as file:
            pack = PackWriter(file)
            for image in PICTURES:
                pack.add(png(image))
            pack.finish()
        (scene := Scene(role, family)).publish()
        yield scene


def held(tokens, logprobs):
    return [{"output_ids": tokens, "logprobs": logprobs, "versions": [1] * len(tokens)}]


def test_logprobs_are_those_of_transformers_for_each_image_and_grid(scene):
    other = ("Is ", C, " like ", B, "?")
    for parts, wrong in (QUESTION, other), (other, QUESTION):
        tokens, logprobs = scene.sample(ids := scene.ids(*parts), n=3, seeds=None)
        assert logprobs == scene.expected(parts, tokens)
        assert logprobs != scene.expected(wrong, tokens)
        scored = scene.sample(ids + tokens, tokens=1, score_from=len(ids))[1]
        assert scored == scene.expected(parts, tokens)
    tokens, logprobs = scene.sample(scene.ids(*QUESTION, max_pixels=24 * 24))
    small = Reference(scene.role.model, 24 * 24).logprobs(QUESTION, tokens)
    assert logprobs == pytest.approx(small.tolist(), abs=1e-4)


@pytest.mark.parametrize("parts", [QUESTION, ("No picture",)])
def test_a_response_continues_whatever_it_contains(scene, parts):
    spelled = scene.reference.processor.tokenizer.convert_tokens_to_ids([*"<image><|image_pad|>ÿ"])
    begun = [3, IMAGE_TOKEN, 4, 3, 6, 4, *spelled, IMAGE_TOKEN, 3]
    partial = held(begun, [0.0] * len(begun))
    tokens, logprobs = scene.sample(scene.ids(*parts), tokens=len(begun) + 5, held=partial)
    assert tokens[:-5] == begun and logprobs[-5:] == scene.expected(parts, tokens, len(begun))


def test_the_tower_encodes_an_image_once_for_its_group(scene, tmp_path):
    scene.post("start_profile", output_dir=str(tmp_path), with_stack=False).raise_for_status()
    scene.sample(scene.ids(D, E, D), n=4, tokens=1)
    scene.post("stop_profile").raise_for_status()
    trace = min(tmp_path.glob("*.gz"))
    events = json.loads(gzip.decompress(trace.read_bytes()))["traceEvents"]
    assert sum(event.get("name") == "vision_tower" for event in events) == 2


def test_a_sample_is_the_same_in_any_batch_and_after_any_interruption(scene):
    ids, role = scene.ids(*QUESTION), scene.role
    alone = tokens, logprobs = scene.sample(ids, tokens=100)
    role.client.post("/v1/release", {"timeout_s": 60}, deadline_s=70)
    scene.publish()
    assert scene.sample(ids, tokens=100, held=held(tokens[:7], logprobs[:7])) == alone
    with ThreadPoolExecutor() as threads:
        prompts = ids, scene.ids(C, D), [9, 10]
        running = [threads.submit(scene.sample, each, 3, 100) for each in prompts]
        for _ in range(4):
            drawn = role.status()["drawn_tokens"]
            role.until(lambda n=drawn: role.status()["drawn_tokens"] > n or running[0].done())
            scene.publish()  # which retracts them
        assert [each.result() for each in running][0] == alone
    assert not role.events("move")


def test_another_engine_finishes_the_samples_of_a_killed_one(scene):
    ids, role = scene.ids(*QUESTION), scene.role
    undisturbed, drawn = scene.sample(ids, tokens=150), role.status()["drawn_tokens"]
    with ThreadPoolExecutor() as threads:
        running = threads.submit(scene.sample, ids, 8, 150, timeout_s=300)
        role.until(lambda: role.status()["drawn_tokens"] > drawn)
        os.kill(role.engines()[0]["pid"], signal.SIGKILL)
        assert running.result() == undisturbed
    assert role.status()["continued_tokens"]


def test_features_do_not_outlive_their_tower(scene):
    before = scene.sample(ids := scene.ids(*QUESTION))
    scene.publish(change={name: -tensor for name, tensor in scene.tower.items()})
    assert scene.sample(ids) != before
    scene.publish()
    assert scene.sample(ids) == before


def test_other_clients_get_sglangs_processor_or_a_refusal(scene):
    ids = scene.reference.inputs(A).input_ids[0].tolist()
    short = [b for a, b in zip([0, *ids], ids, strict=False) if not a == b == IMAGE_TOKEN]
    file = "data:image/png;base64," + base64.b64encode(png(A)).decode()
    if scene.family == "qwen2_5_vl":
        pytest.skip("SGLang's own path needs patches of 14 pixels")
    body = {"sampling_params": {"max_new_tokens": 3}, "return_logprob": True}
    answer = scene.post("generate", input_ids=short, image_data=[file], **body)
    if scene.family == "idefics3":
        assert answer.status_code == 400 and "only from the serving role" in answer.text
    else:
        logprobs, tokens, _ = zip(*answer.json()["meta_info"]["output_token_logprobs"], strict=True)
        assert list(logprobs) == scene.expected([A], tokens)


async def test_a_blank_or_wrong_tower_fails_the_proof(scene, tmp_path):
    """It comes last, because it installs behind serving's back."""
    role, history, layout = scene.role, ChecksumHistory(), EngineLayout("float32", 1, on_cpu=True)
    path, _ = write_policy(tmp_path, role.model, 1)
    whole, tower = load_file(path / "model.safetensors"), scene.tower
    proofs = [make_proofs(path, [layout])[1][layout] for _ in range(4)]  # none has a witness

    async def at_hand(*_):
        return path

    async def install(tensors):
        save_file(tensors, path / "model.safetensors")
        await engine.release_memory(60)
        installer = Installer(SimpleNamespace(fetch=at_hand, verify=at_hand), "retract", 60)
        await installer.install(engine, SimpleNamespace(number=99), proofs.pop(), None, history)

    async with aiohttp.ClientSession() as http:
        keys = {"admin_key": role.admin_key(0), "api_key": role.api_key}
        engine = EngineClient(http, role.engines()[0]["url"], "engine", **keys)
        await engine.pause("retract", 60)
        await install(whole)
        await engine.pause("retract", 60)
        with pytest.raises(InstallFailed, match=r"visual\..* was not loaded"):
            await install({name: whole[name] for name in whole.keys() - tower.keys()})
        with pytest.raises(InstallFailed, match=r"visual\..* has changed"):
            await install(whole | {min(tower): whole[min(tower)] + 1})
        await install(whole)
