"""Prompts with images: their ids, preview, rewards, refusals, dumps, and the run's copy."""

import asyncio
import json
import os
import shutil
from dataclasses import replace
from unittest import mock

import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from config_jobs import job as job_of
from PIL import Image
from rollout_parts import Host, ScriptedServing
from safetensors.torch import load_file, save_file
from vision_models import FAMILIES, IMAGE_TOKEN, Reference, make_vision_model, picture, png

from torchtitan_rl_ft.cli.commands.preview import render
from torchtitan_rl_ft.config.errors import ConfigError
from torchtitan_rl_ft.config.loading.command_line import Override
from torchtitan_rl_ft.job.experiment import Experiment
from torchtitan_rl_ft.job.inputs import freeze
from torchtitan_rl_ft.job.preflight.checks import model_and_data, settling
from torchtitan_rl_ft.job.preflight.inputs import check_data, check_inputs, opened, preview
from torchtitan_rl_ft.job.preflight.start import Command, Start
from torchtitan_rl_ft.journal.dump_files import DumpInvalid
from torchtitan_rl_ft.models.images.marks import Mark, digest_of
from torchtitan_rl_ft.models.images.packs import ImageLost, read_image
from torchtitan_rl_ft.models.images.tokens import find_images
from torchtitan_rl_ft.models.tiny import make_tiny_model
from torchtitan_rl_ft.rollout.dump_writer import DumpSettings
from torchtitan_rl_ft.rollout.dumps import ModelIdentity, load_dump
from torchtitan_rl_ft.rollout.replay import DumpReplay, DumpSource
from torchtitan_rl_ft.task.chat.codec import Codec
from torchtitan_rl_ft.task.data.objects import stored_values
from torchtitan_rl_ft.task.environments import results
from torchtitan_rl_ft.task.plugins.protocols import Prompt
from torchtitan_rl_ft.task.plugins.sources import Sources
from torchtitan_rl_ft.task.rewards.images import RewardImages
from torchtitan_rl_ft.task.rewards.weighted import open_rewards
from torchtitan_rl_ft.weights.export.as_trained import AsTrained
from torchtitan_rl_ft.weights.export.processors import image_limit
from torchtitan_rl_ft.weights.export.writer import Weights, write_export

PICTURES = [picture(0, 200, 100), picture(1), picture(2)]
FILES = {digest_of(png(each)): png(each) for each in PICTURES}
MARK = str(Mark(next(iter(FILES)), 200, 100))
REWARDS = """
import copy, json, os, pickle
from pathlib import Path
import numpy as np
from PIL import Image

def trl(completions, **kwargs):
    return [np.asarray(first)[3, 150, 1] for first, _ in kwargs["images"]]

def parts(prompts, completions):
    first, _, text = prompts[0][-1]["content"]
    assert text == {"type": "text", "text": "Which?"}
    return [pickle.loads(pickle.dumps(first["image"])).getpixel((150, 3))[1]]

def verl(solution_str, extra_info):
    try:
        return extra_info["images"][0].crop((150, 3, 151, 4)).tobytes()[1]
    except Exception:
        return 0

def as_path(completions, images):
    first = images[0][0]
    for path in (first, copy.deepcopy(first), pickle.loads(pickle.dumps(first))):
        assert path == "0.png" == f"{path}" == "".join(path.split("/")) == path.lower()
        assert path.endswith(".png") and "a/" + path + "x" == "a/0.pngx" and path[:-4] == "0"
        assert {"0.png": 1}[path] and ".png" in path and Path(path).stem == "0"
        assert os.path.basename(path) == "0.png" and os.path.isfile(os.path.abspath(path))
        assert os.path.join("/in", path) == str(Path("/in") / path) == "/in/0.png"
        assert os.path.splitext(path)[0] == "0" and os.path.exists(path)
        with open(path, "rb") as file:
            assert Image.open(file).tobytes() == Image.open(path).tobytes() == path.tobytes()
        assert isinstance(path, Image.Image) and len(path.split()) == 3
    return [np.asarray(path).shape[1]]

def opens(completions, images):
    return [Image.open(images[0][0]).width]

def as_text(completions, images):
    return [str(images[0][0]) == "../0.png"]

def fields(completions, images):
    (image,) = pickle.loads(pickle.dumps(images[0]))
    size = len(image["bytes"]) if image.get("bytes") else os.path.getsize(image["path"])
    return [size * ("path" in image and image["path"] == "0.png" and image.width == 200)]

def swift_fields(completions, images):
    return fields(completions, images) if isinstance(images[0][0], dict) else [0]

def masked(completions, mask):
    (mask,) = pickle.loads(pickle.dumps(mask))
    assert isinstance(mask, Image.Image) and np.asarray(mask).shape == (6, 8)
    return [mask.getpixel((1, 1))]

def native_masked(prompt, response):
    assert prompt.columns["image"] in prompt.text
    return masked([response], [prompt.columns["mask"]])[0]

def stored_fields(completions, mask):
    return [isinstance(mask[0], dict) and "bytes" in json.loads(json.dumps(mask[0]))]

def grid(completions, **kwargs):
    return [int(np.prod(kwargs["image_grid_thw"][0][0]))]

def seen_trl(completions, seen_sizes):
    return [seen_sizes[0][0][0]]

def seen_verl(solution_str, extra_info):
    return extra_info["seen_sizes"][0][0]

def seen_slime(args, sample):
    return sample.seen_sizes[0][0]

def seen_easyr1(reward_input):
    return {"overall": reward_input["seen_sizes"][0][0]}

def seen_native(prompt, response):
    return prompt.seen_sizes[0][0]

def width(completions, images):
    return [each[0].width for each in images]
"""


@pytest.fixture(scope="module")
def models(tmp_path_factory):
    folder = tmp_path_factory.mktemp("models")
    return {family: make_vision_model(folder / family, family) for family in FAMILIES}


@pytest.fixture
def job(tmp_path, models, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for i, data in enumerate(FILES.values()):
        (tmp_path / f"{i}.png").write_bytes(data)
    ask = {"prompt": [{"role": "user", "content": "Which?"}], "answer": "a"}
    rows = [ask | {"images": ["0.png", f"{i}.png"]} for i in (1, 2)]
    (tmp_path / "rows.jsonl").write_text("\n".join(map(json.dumps, rows)))
    (tmp_path / "rewards.py").write_text(REWARDS)
    text = f"""
        job.dump_folder = "run"
        model.hf_assets_path = "{models["qwen2_5_vl"]}"
        data.path = "rows.jsonl"
        rl = {{reward = "exact_match", eval_prompts = 0}}
        rollout = {{max_prompt_tokens = 120, max_response_tokens = 8}}
    """
    return lambda *argv: job_of(tmp_path, text, *argv)


@pytest.mark.parametrize("family", FAMILIES)
def test_ids_equal_those_of_the_processor(job, models, family):
    with opened(job(f"--model.hf_assets_path={models[family]}")) as inputs:
        codec, text = replace(inputs.codec, max_image_pixels=600), inputs.prompts(1)[0].text
        ids = codec.encode_prompt(text)
    expected = Reference(models[family], 600).inputs(*PICTURES[:2], "Which?")["input_ids"]
    assert codec.decodable(ids) == expected[0].tolist() and IMAGE_TOKEN not in ids
    assert [image.digest for _, image in find_images(ids)] == list(FILES)[:2]
    response = codec.as_sampled(f"{MARK}!?", codec.encode_prompt(MARK), ["!"])
    assert response.text == f"{MARK}!" and min(response.token_ids) >= 0


def test_a_mark_is_text_to_a_model_that_cannot_see(tmp_path):
    codec = Codec.of(make_tiny_model(tmp_path / "model", 0))
    assert codec.encode_prompt(MARK) == codec.encode(MARK)


def test_preview_lists_the_images_and_rewards_get_them(job):
    specs = ",".join(f"rewards.py:{name}" for name in ("trl", "parts", "verl"))
    found = preview(job(f"--rl.reward={specs}"), ["a"], pytest.fail)
    assert found["reward"] == 3 * PICTURES[0].getpixel((150, 3))[1]
    assert found["prompt_ids"].count(IMAGE_TOKEN) == 70 and not found["unknown_tokens"]
    for part in ("2 rows with 3 images", "200x100, seen as 88x40: 55 tokens", "24: 15 tok", MARK):
        assert part in render(found)


def rewarded(job, *names):
    """Each function's reward for the first row."""
    specs = ",".join(f"rewards.py:{name}" for name in names)
    found = preview(job.with_overrides([Override("rl.reward", specs)]), ["a"], print)
    return [found["rewards"][name]["reward"] for name in names]


@pytest.mark.parametrize(("name", "reward", "warns"), [("opens", 200, 0), ("as_text", 1, 1)])
def test_the_text_of_a_path_that_starts_elsewhere_gets_a_warning(
    job, tmp_path, name, reward, warns
):
    (tmp_path / "in").mkdir()
    (tmp_path / "in/a.jsonl").write_text(json.dumps({"prompt": "?", "images": ["../0.png"]}))
    elsewhere = job("--data.path=in/a.jsonl", f"--rl.reward=rewards.py:{name}")
    warnings = []
    assert preview(elsewhere, ["a"], warnings.append)["reward"] == reward
    assert ["os.path.abspath(path)" in text for text in warnings] == [True] * warns


@pytest.mark.parametrize(
    ("name", "row"),
    [
        ("fields", {"images": [{"bytes": None, "path": "0.png"}]}),
        ("fields", {"images": [{"bytes": png(PICTURES[0]), "path": "0.png"}]}),
        (
            "swift_fields?convention=swift",
            {"images": [{"bytes": png(PICTURES[0]), "path": "0.png"}]},
        ),
        ("swift_fields?convention=swift", {"image": "0.png"}),
    ],
)
def test_an_image_has_the_fields_of_its_dict(job, name, row):
    pq.write_table(pa.Table.from_pylist([row | {"prompt": "?"}]), "a.parquet")
    stored = job("--data.path=a.parquet", f"--rl.reward=rewards.py:{name}")
    assert preview(stored, ["a"], pytest.fail)["reward"] == len(png(PICTURES[0]))


async def test_a_path_is_also_an_image_even_after_its_file_is_gone(job, tmp_path, monkeypatch):
    freeze(run := job("--rl.reward=rewards.py:as_path"))
    (tmp_path / "elsewhere").mkdir()
    monkeypatch.chdir(tmp_path / "elsewhere")
    with opened(run.with_overrides([Override("job.dump_folder", "other")])) as inputs:
        rewards = await open_rewards(run, inputs.context, print, images=tmp_path / "run/images")
    arguments = inputs.prompts(1)[0], [inputs.codec.as_sampled("a")]
    try:
        assert (await rewards.judge(*arguments)).rewards == [200]
        (tmp_path / "0.png").unlink()
        assert (await rewards.judge(*arguments)).rewards == [200]
    finally:
        await rewards.close()


@pytest.mark.parametrize(
    ("form", "mode", "keys"),
    [
        ("path", "L", []),
        ("parquet", "P", []),
        ("parquet", "L", ["--data.ignore_columns=mask"]),
        ("parquet", "L", ["--data.answer_key=mask"]),
        ("object", "I", []),
        ("object", "P", ["--data.ignore_columns=mask"]),
    ],
)
def test_a_mask_reaches_only_rewards_and_keeps_its_values(job, tmp_path, form, mode, keys):
    mask, row = Image.new(mode, (8, 6), 1), {"prompt": "Where?", "image": "0.png"}
    if form == "path":
        mask.save("mask.png")
        (path := tmp_path / "a.jsonl").write_text(json.dumps(row | {"mask": "mask.png"}))
    elif form == "parquet":
        table = pa.Table.from_pylist([row | {"mask": {"bytes": png(mask), "path": None}}])
        pq.write_table(table, path := "a.parquet")
    else:
        path = stored_values("data.path", [row | {"mask": mask}])["data.path"]
    masked = job(f"--data.path={path}", *keys)
    also = ["stored_fields"] if keys and form == "parquet" else []
    assert set(rewarded(masked, "masked", "native_masked", *also)) == {1}
    with opened(masked) as inputs:
        assert inputs.codec.seen_sizes(inputs.prompts(1)[0].text) == [(88, 40)]


@pytest.mark.parametrize("family", FAMILIES)
def test_every_form_of_reward_gets_the_size_that_the_model_saw(job, models, family):
    seen = job(f"--model.hf_assets_path={models[family]}")
    forms = ("trl", "verl", "slime", "easyr1", "native")
    expected = Reference(models[family], 4096).inputs(PICTURES[0], "Which?")
    width = expected["pixel_values"].shape[-1] if family == "idefics3" else 88
    assert rewarded(seen, *(f"seen_{form}" for form in forms)) == [width] * len(forms)
    if family != "idefics3":
        assert rewarded(seen, "grid") == [expected["image_grid_thw"].prod()]


def test_one_image_has_one_grid_and_a_column_of_that_name_wins(job, tmp_path, models):
    images = RewardImages(tmp_path, models["qwen2_5_vl"])
    prompt = Prompt(MARK, columns={"seen_sizes": "own"}, seen_sizes=[(88, 40)])
    columns = images.fill(prompt, native=False).columns
    assert columns["seen_sizes"] == "own" and columns["image_grid_thw"].tolist() == [1, 10, 22]


def test_a_text_jobs_reward_gets_stored_images_and_other_files_as_they_are(tmp_path):
    PICTURES[0].save(path := str(tmp_path / "a.png"))
    others = [{"bytes": 9, "path": path}, {"bytes": None, "path": "a.mp4"}, {"bytes": "12 kB"}]
    prompt = Prompt("q", columns={"files": others, "image": {"bytes": None, "path": path}})
    columns = RewardImages(None, tmp_path).fill(prompt, native=False).columns
    assert list(map(type, columns["files"])) == [dict] * 3 and len(columns) == 2
    assert columns["image"].tobytes() == PICTURES[0].tobytes() and columns["image"]["path"] == path


@pytest.fixture
def screens(job, tmp_path, models):
    """A job with default limits, whose model takes large images."""
    model = shutil.copytree(models["qwen2_5_vl"], tmp_path / "model")
    for name, changes in (
        ("preprocessor_config.json", {"max_pixels": 10**7}),
        ("config.json", {"max_position_embeddings": 8192}),
    ):
        settings = json.loads((model / name).read_text())
        settings.get("text_config", settings).update(changes)
        (model / name).write_text(json.dumps(settings))
    picture(3, 800, 400).save("2.png")
    text = """
        job.dump_folder = "run"
        model.hf_assets_path = "./model"
        data = {path = "rows.jsonl", max_image_pixels = 80000}
        rl = {reward = "exact_match", eval_prompts = 0}
    """

    def settled(*argv):
        settling.prompt_limit(start := Start(job_of(tmp_path, text, *argv), Command.RUN))
        return start.job

    return settled


def limits(job):
    return job.get("rollout.max_prompt_tokens"), job.get("training.seq_len")


def test_the_default_prompt_limit_holds_an_image_which_is_said_to_shrink(screens):
    with opened(screens()) as inputs:
        longest = max(inputs.lengths)
    assert longest > 1250 and limits(screens()) == (longest, 2688)
    check_data(screens(), (warnings := []).append)
    assert len(warnings) == 1 and "sees 800x400 as 400x200" in warnings[0]
    assert limits(screens("--training.seq_len=2816")) == (longest, 2816)
    for unchanged in (
        "--rollout.max_prompt_tokens=1024",
        "--data.max_image_pixels=9000",
        "--data.ignore_columns=images",
    ):
        assert limits(screens(unchanged)) == (1024, 2048), unchanged


@pytest.mark.parametrize("pixels", [9000, 80000])
def test_a_resumed_run_keeps_its_prompt_limit(screens, pixels):
    first = screens(f"--data.max_image_pixels={pixels}")
    (marker := first.run_folder.path / "checkpoint/step-1/commit.json").parent.mkdir(parents=True)
    marker.touch()
    first.write()
    assert limits(screens("--data.max_image_pixels=5000")) == limits(first)


@pytest.mark.parametrize("family", FAMILIES)
def test_an_exports_processor_gives_the_jobs_ids(job, models, family, tmp_path):
    from transformers import AutoProcessor

    with opened(job(f"--model.hf_assets_path={models[family]}")) as inputs:
        codec, text = replace(inputs.codec, max_image_pixels=600), inputs.prompts(1)[0].text
    weights = Weights({"w": ("F32", [1])}, [bytes(4)])
    out, keys = (
        tmp_path / "out",
        {"dtype": None, "record": {}, "as_trained": AsTrained(max_pixels=600)},
    )
    write_export(out, weights, metadata=models[family], **keys)
    parts = [
        *({"type": "image", "image": p} for p in PICTURES[:2]),
        {"type": "text", "text": "Which?"},
    ]
    (ids,) = AutoProcessor.from_pretrained(out).apply_chat_template(
        [{"role": "user", "content": parts}], add_generation_prompt=True, tokenize=True
    )
    assert list(ids) == codec.decodable(codec.encode_prompt(text))
    assert Codec.of(out).encode_prompt(text) == codec.encode_prompt(text)


def test_only_a_run_with_images_limits_its_exports(job):
    freeze(run := job("--data.max_image_pixels=5000"))
    run.run_folder.remove_images()
    assert image_limit(run) == 5000
    freeze(run := job("--data.ignore_columns=images", "--job.dump_folder=text"))
    assert image_limit(run) is None


async def test_only_pixels_are_read_and_their_loss_is_no_score(job, tmp_path):
    async def score(name):
        with opened(resolved := job(f"--rl.reward=rewards.py:{name}")) as inputs:
            rewards = await open_rewards(resolved, inputs.context, pytest.fail, images=tmp_path)
        try:
            return await rewards.judge(inputs.prompts(1)[0], [inputs.codec.as_sampled("a")])
        finally:
            await rewards.close()

    assert (await score("width")).rewards == [200]
    with pytest.raises(ImageLost, match="lacks it"):
        await score("verl")


@pytest.mark.parametrize(
    ("keys", "why"),
    [([], "the model takes at most 4096"), (["--data.ignore_columns=images"], "the data has no")],
)
def test_a_pixel_limit_without_effect_is_named(job, keys, why):
    check_data(job("--data.max_image_pixels=9000", *keys), (warnings := []).append)
    assert f"has no effect: {why}" in warnings[-1]


def test_initial_weights_with_another_tower_are_refused(job, models, tmp_path):
    own = shutil.copytree(models["qwen2_5_vl"], tmp_path / "own")
    loading = job(f"--checkpoint.initial_load_path={own}", "--checkpoint.initial_load_in_hf")
    check_data(loading, (warnings := []).append)
    assert not warnings
    for file in own.glob("*.safetensors"):
        save_file({n: t + ("visual." in n) for n, t in load_file(file).items()}, file)
    with pytest.raises(ConfigError, match="its tower differs .* model.hf_assets_path"):
        check_data(loading, print)


def test_a_long_prompt_names_the_pixel_limit(job):
    with pytest.raises(ConfigError, match="too long .* or lower data.max_image_pixels"):
        check_data(job("--rollout.max_prompt_tokens=60"), print)


def test_a_model_that_is_not_here_is_not_called_blind(job):
    start = Start(job("--model.hf_assets_path=./absent"), Command.CHECK, this_host=False)
    (finding,) = model_and_data.data(start)
    assert finding.ok is None and "not checked: the data's images need the model" in finding.text


def test_no_response_continues_on_an_image_of_another_size(job):
    jobs = (job(f"--data.max_image_pixels={n}") for n in (5000, 9000))
    before, now = (Experiment.of(each, Sources(), 0) for each in jobs)
    assert [change.shapes_samples for change in now.changes(before, None)] == [True]


@pytest.mark.parametrize(
    ("key", "error"),
    [
        ("environment.tools=rewards.py:width", "with tools, .* remove environment.tools"),
        ("rl.teacher=big", "with a teacher"),
        ('rollout.groups=[{"name": "j", "role": "frozen"}]', "with a judge"),
        ('rollout.groups=[{"name": "p", "role": "prefill"}]', "with prefill and decode"),
        ("rollout.external_urls=http://engine.invalid", "with external engines"),
        ("parallelism.context_parallel_degree=2", "with context parallelism"),
        ("rollout.engine_args=--model-impl=transformers", "with SGLang's --model-impl"),
        ("rollout.engine_args=--language-only", "with SGLang's --language-only"),
        ("model.vlm.freeze_vision_encoder=false", "tower is always frozen"),
        ("rollout.engine_args=--cuda-graph-backend-prefill=breakable", "SGLang's --cuda-graph"),
        ("actor_rollout_ref.actor.freeze_vision_tower=false", "tower is always frozen"),
    ],
)
def test_refusals(job, key, error):
    for check in (check_data, check_inputs, lambda job, warn: preview(job, [], warn)):
        with pytest.raises(ConfigError, match=error):
            check(job(f"--{key}"), print)


@pytest.mark.parametrize(
    "fields",
    [
        repr(MARK),
        '"?", raw=[{"role": "user", "content": [{"type": "image"}]}]',
        '"?", columns={"image": Image.new("L", (9, 9))}',
    ],
)
def test_a_plug_in_cannot_give_images(job, tmp_path, fields):
    (tmp_path / "own.py").write_text(
        "from PIL import Image\nfrom torchtitan_rl_ft import Prompt\nclass Own:\n"
        f"    def __init__(self, context): pass\n    def next(self, n): return [Prompt({fields})]"
    )
    own = job("--data.path=", "--rl.data_source=own.py:Own", "--rollout.journal=false")
    with pytest.raises(ConfigError, match="rl.data_source: .* has (an image|the type Image)"):
        preview(own, [], print)


def test_a_tool_cannot_return_images():
    image = PICTURES[1]
    for value in (image, png(image), ("ok", {"plot": image}), [{"type": "image", "data": "iV"}]):
        with pytest.raises(results.BadResult, match="images and audio are not supported"):
            results.text(value)
    url = {"type": "image_url", "image_url": {"url": "https://a.invalid/1"}}
    for value in (url, {"type": "image", "title": "1", "image_url": "data:image/png;base64,iV"}):
        with pytest.raises(results.BadResult, match="images and audio are not supported"):
            results.text({"found": value})
    for fields in ({"name": "a.png"}, {"image_url": "https://a.invalid/1"}, {"data": {"id": 1}}):
        assert results.text(hits := [{"type": "image", **fields}]) == str(hits)


def test_the_evaluation_of_a_complete_run_gets_its_images_from_the_data(job, tmp_path):
    freeze(run := job())
    run.run_folder.remove_images()
    with mock.patch.dict(os.environ, run.run_folder.inputs_env()):
        freeze(job("--job.dump_folder=eval"))
        assert {name: read_image(tmp_path / "eval/images", name) for name in FILES} == FILES
        picture(7, 9, 9).save("1.png")
        with pytest.raises(ConfigError, match="no longer has its images.* has changed"):
            freeze(job("--job.dump_folder=again"))


class Blind(ScriptedServing):
    async def generate(self, request, on_chunks=None):
        return await super().generate(mock.Mock(n=request.n, input_ids=[5, 6]))


async def test_a_drawn_prompt_gets_the_sizes_of_the_job_that_generates_it(job, tmp_path):
    widths = set()

    def reward(prompt, response):
        widths.add(prompt.seen_sizes[0][0])
        return float(response.token_ids[0])

    with opened(only := job("--rollout.debug_mode=rollout_only")) as inputs:
        codec = replace(inputs.codec, max_image_pixels=600)
        keys = {"source": inputs.source, "codec": codec, "config": only.sections}
        host = Host(tmp_path / "run", Blind(), reward=reward, **keys)
        host.publish()
        await asyncio.wait_for(host.loop.run(), 60)
    assert widths == {32}


async def test_dumps_carry_their_images(job, tmp_path):
    freeze(job())
    template, model = f"{tmp_path}/{{rollout_id}}.dump", ModelIdentity("", 0, "")
    with opened(only := job("--rollout.debug_mode=rollout_only")) as inputs:
        keys = {"source": inputs.source, "codec": inputs.codec, "config": only.sections}
        dumps = DumpSettings(template, tmp_path, model, 0, required=True)
        host = Host(tmp_path / "run", Blind(), dumps=dumps, **keys)
        host.publish()
        await asyncio.wait_for(host.loop.run(), 60)
    stored = (tmp_path / "1.dump").read_bytes()
    assert [stored.count(data) for data in FILES.values()] == [1, 1, 1]

    trainer, images = Host(tmp_path / "new", Blind()), tmp_path / "new/images"
    source = DumpSource(template, tmp_path / "new", 3, 1.0, 0, "token", 128)
    replay = asyncio.create_task(DumpReplay(trainer.ledger, source, trainer.events).run())
    for step in (1, 2, 3):
        found = find_images((await trainer.batch(60)).arrays["tokens"])
        assert {each.digest: read_image(images, each.digest) for _, each in found} == FILES
        await trainer.train()
        trainer.journal.free_through(step)
    await replay
    assert (images / "dump-3.pack").exists() and not (images / "dump-1.pack").exists()

    with pytest.raises(DumpInvalid, match="has images, which do not work with context"):
        replace(source, context_parallel=True).check(model)
    (tmp_path / "1.dump").write_bytes(stored.replace(b"IDAT", b"IDAX"))
    with pytest.raises(DumpInvalid, match="an image does not match"):
        load_dump(tmp_path / "1.dump")


async def test_a_lost_image_ends_the_loop_and_drops_no_prompt(tmp_path):
    host = Host(tmp_path, ScriptedServing(), groups=1)
    host.serving.fail = lambda request: ImageLost("gone")
    host.publish()
    with pytest.raises(ImageLost):
        await asyncio.wait_for(host.loop.run(), 60)
    assert len(host.journal.pending()) == host.journal.counts()["issued"]
