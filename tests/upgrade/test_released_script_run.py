"""What the scripts' runs stored still opens. test_released_job.py resumes those runs."""

import base64
import io
import json
import subprocess
import sys

import pytest
from PIL import Image
from shown_responses import saved_data

from torchtitan_rl_ft.base.run_folder import INPUTS_ENV
from torchtitan_rl_ft.models.images.packs import read_image
from torchtitan_rl_ft.models.images.tokens import find_images
from torchtitan_rl_ft.rollout.dumps import load_dump
from torchtitan_rl_ft.task.data import snapshot
from torchtitan_rl_ft.task.plugins.sources import Sources

from .harness import read_lines
from .in_process import InProcessWorkspace
from .releases import FIFTH, SEVENTH, SIXTH
from .script_run import assert_rewards_are_the_scripts, row_of, scores

CALL_THE_OBJECTS = """
import json, types, numpy
from PIL import Image
from torchtitan_rl_ft.task.plugins.objects import find

row = {name: [Image.open(f"pictures/{name}-3.png")] for name in ("image", "mask")}
row |= {"completions": ["a"], "completion_ids": [[5]], "answer": ["37"]}
found = {name: find("a test", name)(**row)[0] for name in ("colour", "Width")}
found["lambda"] = find("a test", "lambda")(numpy.array([2.0, 5.0])).tolist()
found["loss"] = find("a test", "loss")(types.SimpleNamespace(ratio=2, advantage=3))
print(json.dumps(found))
"""
SEEN = {FIFTH: ("image", "mask"), SIXTH: ("image",), SEVENTH: ("image",)}
"""The columns whose images the model sees."""


@pytest.fixture(params=[FIFTH, SIXTH, SEVENTH], ids=str)
def killed(request, tmp_path):
    return InProcessWorkspace(tmp_path, request.param).restore()


def dumps(killed):
    return [load_dump(killed.run / f"rollouts/{step}.safetensors") for step in range(1, 6)]


def content(folder):
    return {file.name: file.read_bytes() for file in folder.iterdir() if file.suffix != ".lock"}


def test_image_tokens_lead_to_the_files_in_the_pack_and_in_the_dumps(killed):
    for dump in dumps(killed):
        for sample in dump.samples():
            row = row_of(sample.prompt["text"])
            images = [image for _, image in find_images(sample.prompt_ids)]
            for name, image in zip(SEEN[killed.release], images, strict=True):
                file = (killed.path / f"pictures/{name}-{row}.png").read_bytes()
                assert read_image(killed.run / "images", image.digest) == file
                assert dump.images[image.digest] == file
                assert (image.rows, image.columns) == (3, round((16 + row) / 8))


def test_responses_are_those_of_the_batches(killed):
    for step, dump in enumerate(dumps(killed), 1):
        assert_rewards_are_the_scripts(killed.release, dump)
        shown = killed.json("samples", "run", "--step", step)
        shown.sort(key=lambda each: (each["group"], each["sample"]))
        samples = sorted(dump.samples(), key=lambda each: (each.group_id, each.episode))
        for record, sample in zip(shown, samples, strict=True):
            text = sample.prompt["text"]
            assert (record["prompt"], record["reward"]) == (text, sample.reward)
            assert record["rewards"] == scores(killed.release, row_of(text), sample.output_ids[0])


def test_the_saved_page_has_every_step_with_its_thumbnails(killed):
    killed.output("report", "run", "--html")
    steps = saved_data(killed.run / "report.html")["responses"]
    assert [each["step"] for each in steps] == [1, 2, 3, 4, 5]
    stored = read_lines(killed.run / "responses/step-5.jsonl")
    best = max(stored, key=lambda record: record["reward"])
    assert len(best["thumbnails"]) == len(SEEN[killed.release])
    for thumbnail in best["thumbnails"].values():
        assert Image.open(io.BytesIO(base64.b64decode(thumbnail))).height == 24
        assert thumbnail in json.dumps(steps[-1])


def test_the_kept_code_and_rows(killed, monkeypatch):
    inputs, module = killed.run / "inputs/job-1", killed.path / "grading.py"
    assert Sources.load(inputs).files == {str(module): module.read_bytes()}
    monkeypatch.setenv(INPUTS_ENV, str(inputs))  # as in a role of that job
    (store,) = inputs.glob("data/*.rows")
    data = snapshot.load(inputs, store.stem)
    rows = read_lines(killed.path / "rows.jsonl")
    assert [data[i].answer for i in range(len(data))] == [row["answer"] for row in rows]


@pytest.mark.parametrize("killed", [FIFTH], indirect=True, ids=str)
def test_the_stored_objects_compute_what_the_script_did(killed):
    if not killed.has_usable_objects():
        pytest.skip("the script's objects need its minor version of Python")
    (killed.path / "train.py").unlink()
    env = killed.env | {INPUTS_ENV: str(killed.run / "inputs/job-1")}
    command = [sys.executable, "-c", CALL_THE_OBJECTS]
    found = json.loads(subprocess.check_output(command, env=env, cwd=killed.path))
    assert found == scores(FIFTH, row=3, first_token=5) | {"lambda": [0, 3], "loss": -6}


@pytest.mark.parametrize("step", [2, 4])
def test_a_lasting_checkpoint_is_downloaded(killed, step):
    killed.output("download", "mirror", "new", "--step", step)
    folders = (killed.path / run / "checkpoint" for run in ("new", "run"))
    (downloaded,), (saved,) = (folder.glob(f"step-{step}-*") for folder in folders)
    assert content(downloaded) == content(saved)
    ledger = killed.json("report", "new", "--ledger")
    assert ledger["ok"] and ledger["tip"]["step"] == step
