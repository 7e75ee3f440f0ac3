"""The pages show a sample's pictures, also when the run's images are gone."""

import asyncio
import base64
import io
import json
import shutil
from dataclasses import replace

import browser
import msgspec
import numpy as np
import pytest
from PIL import Image
from rollout_parts import CODEC, Host, Running, ScriptedServing, SortDigits, context
from shown_responses import HOSTILE, SHOWN, keep, saved_data
from told_run import ToldRun

from torchtitan_rl_ft import cli
from torchtitan_rl_ft.base.events.follower import RunFollower
from torchtitan_rl_ft.base.events.log import EventList
from torchtitan_rl_ft.base.events.model import JobRecord, RunModel
from torchtitan_rl_ft.base.run_folder import RunFolder
from torchtitan_rl_ft.models.images.marks import Mark, marks_in
from torchtitan_rl_ft.models.images.packs import PackWriter
from torchtitan_rl_ft.models.images.tokens import ImageTokens
from torchtitan_rl_ft.reports.responses import read_responses, step_file
from torchtitan_rl_ft.reports.status_file import saved_page
from torchtitan_rl_ft.reports.thumbnails import MAX_CHARS, thumbnails
from torchtitan_rl_ft.reports.wandb_sink import WandbSink
from torchtitan_rl_ft.rollout.response_files import ResponseFiles
from torchtitan_rl_ft.task.chat.codec import Codec

LOST = str(Mark("0" * 21, 8, 8))


@pytest.fixture
def run(tmp_path):
    return RunFolder(tmp_path)


def store(run, images):
    run.images.mkdir()
    with open(run.images / "data.pack", "wb") as file:
        pack, marks = PackWriter(file), []
        for image in images:
            image.save(out := io.BytesIO(), "PNG")
            marks.append(str(Mark(pack.add(out.getvalue()), *image.size)))
        pack.finish()
    return marks


def opened(thumbnail):
    return Image.open(io.BytesIO(base64.b64decode(thumbnail)))


class Seeing(Codec):
    def encode_prompt(self, text):
        return self.encode(text[:3]) + ImageTokens(marks_in(text)[0].digest, 2, 2).ids()


class Serving(ScriptedServing):
    async def generate(self, request, on_chunks=None):
        text = msgspec.structs.replace(request, input_ids=request.input_ids[:3])
        return await super().generate(text, on_chunks)


async def train(run, padding=""):
    """A prompt's picture is as red as its first digit is high."""
    marks = store(run, [Image.new("RGB", (640, 480), (25 * i, 99, 0)) for i in range(10)])

    def pictured(prompts):
        return [replace(p, text=padding.join([p.text, marks[int(p.text[0])], ""])) for p in prompts]

    class Source(SortDigits):
        def next(self, n):
            return pictured(super().next(n))

        def held_out(self, n):
            return pictured(super().held_out(n))

    keys = {"source": Source(context()), "eval_prompts": 3, "eval_interval": 1, "steps": 200}
    codec = Seeing(CODEC.tokenizer, CODEC.end_ids, CODEC.hidden_ids)
    host = Host(run.path, Serving(), codec=codec, **keys)
    async with Running(host):
        host.publish()
        await asyncio.sleep(0)
        await host.train()
    assert not host.kinds("warn")
    shutil.rmtree(run.images)


def save(run):
    ToldRun(run).write()
    follower = RunFollower(run, RunModel(JobRecord(2, 2, 2, 30.0, 2.0)))
    follower.poll()
    (path := run.path / "report.html").write_bytes(saved_page(follower, "complete"))
    return path


@pytest.mark.parametrize("padding", [0, 140_000])
async def test_each_shown_sample_has_its_own_picture(run, padding, capsys):
    await train(run, "." * padding)
    data = saved_data(save(run))
    (step,), answers = data["responses"], data["api/evaluation"]["answers"]
    assert len(answers) == 3 and step["best"] and step["worst"]
    for each in (*step["best"], *step["worst"], *answers):
        (image,) = map(opened, each["thumbnails"].values())
        assert image.size == (320, 240)
        assert image.getpixel((9, 9)) == pytest.approx((25 * int(each["prompt"][0]), 99, 0), abs=4)
    lines = step_file(run, 1).read_text().splitlines()
    assert ["thumbnails" in line for line in lines] == [i < 10 for i in range(len(lines))]
    assert bool(marks_in(json.loads(lines[0])["prompt"])) == (not padding)
    for options in ([], ["--json"], ["--json", "--eval"]):
        assert cli.main(["samples", str(run.path), *options]) == 0
        assert "/9j/" not in capsys.readouterr().out  # the start of every JPEG file


def test_thumbnails_are_bounded_and_a_lost_image_has_none(run):
    noise = np.random.default_rng(0).integers(0, 256, (20, 240, 320, 3), "u1")
    strip, *marks = store(run, [Image.new("P", (9000, 1)), *map(Image.fromarray, noise)])
    for count in (1, 2, 20):
        found = thumbnails(run.images, "".join(2 * marks[:count]))
        assert list(found) == marks[: min(count, 16)] and sum(map(len, found.values())) <= MAX_CHARS
    (only,) = thumbnails(run.images, LOST + marks[0] + strip, 2000).values()
    assert opened(only).size == (640, 1)
    assert thumbnails(run.path / "absent", strip) == {}


@pytest.mark.parametrize("fields", [{}, {"thumbnails": {LOST: "abcd"}}])
def test_a_line_that_needs_escapes_has_the_field_only_with_pictures(run, fields):
    keep(run, 1, "", count=1, **fields)
    (response,) = read_responses(step_file(run, 1))
    response.response = HOSTILE
    ResponseFiles(run, 1).write_step(1, [response])
    assert json.loads(step_file(run, 1).read_text()).get("thumbnails") == fields.get("thumbnails")


@pytest.mark.extended
def test_the_table_of_a_real_offline_wandb_run_has_them(run, monkeypatch):
    monkeypatch.setenv("WANDB_MODE", "offline")
    monkeypatch.setenv("WANDB_ERROR_REPORTING", "false")
    monkeypatch.setenv("WANDB_DATA_DIR", str(run.path))
    marks = store(run, [Image.new("RGB", (64, 48), colour) for colour in ("red", "blue")])
    keep(run, 1, "", count=3)
    lines = list(read_responses(step_file(run, 1)))
    for i in (1, 2):
        lines[i].thumbnails = thumbnails(run.images, "".join(marks[:i]))
    ResponseFiles(run, 1).write_step(1, lines)
    sink = WandbSink(run, {}, "id", events := EventList(), True)
    sink.begin(1, 0, list, False)
    sink.write(1, {"reward": 1})
    sink.close()
    assert [event["kind"] for event in events.events] == ["note"]
    table = json.loads(next(run.path.rglob("responses*.table.json")).read_text())
    assert [len(row[table["columns"].index("images")]) for row in table["data"]] == [2, 1, 0]


@pytest.mark.extended
@pytest.mark.timeout(180)
@pytest.mark.skipif(browser.PROGRAM is None, reason="no chromium: apt-get install chromium")
async def test_a_browser_shows_them_and_all_else_stays_text(run):
    await train(run)
    pictures = next(read_responses(step_file(run, 1))).thumbnails
    (mark,) = pictures
    keep(run, 2, mark, prompt=HOSTILE + mark + LOST, thumbnails=pictures)
    with browser.chromium(run.path / "log") as devtools:
        async with browser.tab(devtools, save(run).as_uri()) as tab:
            await tab.wait("[...document.images].filter((i) => i.naturalWidth == 320).length == 5")
            texts = "[...document.querySelectorAll('#responses .text')].map((e) => e.textContent)"
            assert await tab.run(texts) == 2 * [f"{SHOWN}[image 1]{LOST}", mark]
            assert await tab.run("document.images.length") == 5
            await tab.picture(run.path / "page.png")
            await tab.look(400, 900)
            await tab.wait("document.documentElement.scrollWidth <= 400")
            assert not tab.problems
