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

# Runs a release's script up to its job, and prints what a resume finds changed.
FIND_CHANGES = """
import json, os, runpy, sys
from torchtitan_rl_ft.base.files import atomic_folder
from torchtitan_rl_ft.cli import dispatch
from torchtitan_rl_ft.cli.api import job_process
from torchtitan_rl_ft.job import experiment, resuming, user_code
from torchtitan_rl_ft.task.plugins import objects

def find_changes(file, values, modules, folder, *_):
    os.environ.update(job_process._environment([], False), **{objects.SCRIPT_ENV: folder})
    job = dispatch.job_of(file, values)
    run, past = job.run_folder, experiment.history(resuming.earlier_job(job))[-1]
    for number in (2, 3):  # the second job has only the first one's note
        code, earlier = user_code.read(job), run.latest_inputs()
        changes = experiment.Experiment.starting(job, code, 4).changes(past, earlier)
        found.append(sorted({change.code for change in changes if change.code}))
        if found[-1]:
            break
        with atomic_folder(run.inputs / f"job-{number}") as folder:
            objects.keep(folder), user_code.keep(job, code, folder, earlier)
        assert user_code.stored(run.latest_inputs()).settings == user_code.stored(earlier).settings
    raise SystemExit

job_process.run_to_end, found, before = find_changes, [], dict(os.environ)
script = open("train.py").read()
for old, new in json.loads(sys.argv.pop()):
    os.environ.clear(), os.environ.update(before), sys.modules.pop("grading", None)
    open("train.py", "w").write(script.replace(old, new))
    try:
        runpy.run_path("train.py", run_name="__main__")
    except SystemExit:
        pass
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


def test_only_an_edit_of_the_script_counts_as_a_change(killed):
    """Two of the runs are of Python 3.11."""
    edits = [("WEIGHT = 0.5", "WEIGHT = 0.25"), ("each.width /", "each.height /")]
    edits.append(("import json", "import json  # a comment\n\nUNUSED = 1"))
    command = [sys.executable, "-c", FIND_CHANGES, json.dumps(edits)]
    found = json.loads(subprocess.check_output(command, env=killed.env, cwd=killed.path))
    assert found == [["__main__:colour"], ["__main__:Width"], [], []]


@pytest.mark.parametrize("step", [2, 4])
def test_a_lasting_checkpoint_is_downloaded(killed, step):
    killed.output("download", "mirror", "new", "--step", step)
    folders = (killed.path / run / "checkpoint" for run in ("new", "run"))
    (downloaded,), (saved,) = (folder.glob(f"step-{step}-*") for folder in folders)
    assert content(downloaded) == content(saved)
    ledger = killed.json("report", "new", "--ledger")
    assert ledger["ok"] and ledger["tip"]["step"] == step
