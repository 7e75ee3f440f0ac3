"""`torchtitan download`, lasting checkpoints, and a mirror that has lost an object."""

import shutil
from pathlib import Path
from unittest import mock

import mirror_scene
import pytest
from mirror_scene import both_stores, content, killed_at, objects, state, tip
from upgrade.releases import RELEASES

from torchtitan_rl_ft.config.resolve import Resolved
from torchtitan_rl_ft.job.mirror.manifest import Manifests, block_name
from torchtitan_rl_ft.job.mirror.store import Store
from torchtitan_rl_ft.journal.audit import audit

pytestmark = pytest.mark.timeout(240)

scene, release = mirror_scene.scene, mirror_scene.release


def lose(scene, name):
    (scene.files / block_name(scene.held().files[name].blocks[0])).unlink()


@pytest.fixture
def lasting(scene):
    """The files of checkpoint 4. The mirror has them and step 5, and the disk is lost."""
    scene.change({"recovery.keep_every_nth_checkpoint": 1})
    scene.job.write()
    scene.save_step_5()  # before step 4 was uploaded
    scene.export("export", 5)
    scene.upload()
    expected = content(scene.run, "checkpoint/step-4-*/*") | {"checkpoint/.downloaded": b""}
    shutil.rmtree(scene.run)
    return expected


@pytest.mark.parametrize("release", RELEASES, ids=str)
def test_a_download_needs_no_job_and_writes_only_its_folder(scene, tmp_path):
    expected = state(scene.run)
    scene.change({"checkpoint.folder": str((scene.run / "checkpoint").rename(tmp_path / "disk"))})
    scene.job.write()
    scene.upload()
    for folder in (scene.run, "disk"):
        shutil.rmtree(folder)
    Path("job.toml").unlink()
    before = content(moved := scene.files.rename("moved"))
    with killed_at(12, Store, "_start"):
        scene.command("download", moved, "new")
    scene.command("download", moved, "new")
    assert state(Path("new")) == expected and content(moved) == before
    assert not Path("disk").exists() and not scene.run.exists()
    assert "complete" in scene.command("status", "new")
    scene.command("rollback", "new", "--to-step", 4)
    assert Manifests(Store(str(moved.absolute()))).newest.tip == 4


def write_responses(scene, *steps):
    (folder := scene.run / "responses").mkdir(exist_ok=True)
    for step in steps:
        (folder / f"step-{step}.jsonl").write_text(f'{{"step": {step}, "response": "{steps}"}}\n')


def test_responses_are_sent_once_and_follow_the_folder(scene):
    write_responses(scene, 1, 2, 3, 5, 6)  # the journal ends with step 5
    uploader = scene.upload()
    thinned = block_name(scene.held().files["responses/step-3.jsonl"].blocks[0])
    (scene.run / "responses/step-3.jsonl").unlink()
    write_responses(scene, 4)
    with mock.patch.object(Store, "_write", autospec=True, side_effect=Store._write) as write:
        uploader.update(mirror_scene.END)
    sent = [call.args[2] for call in write.call_args_list if b'"response": "(' in call.args[2]]
    assert sent == [(scene.run / "responses/step-4.jsonl").read_bytes()]
    assert not (scene.files / thinned).exists()
    expected = content(scene.run, "responses/step-[1-5].jsonl")
    assert content(scene.start("second"), "responses/step-*") == expected
    scene.command("rollback", scene.run, "--to-step", 4)
    assert content(scene.start("third"), "responses/*") == content(scene.run, "responses/*")
    assert "responses/step-5.jsonl" not in scene.held().files


def test_responses_that_vanish_or_are_lost_stop_nothing(scene):
    write_responses(scene, 1, 2, 3)
    thin_out = lambda step: (scene.run / "responses/step-3.jsonl").unlink()  # noqa: E731
    scene.uploader().update(mirror_scene.END, begins=thin_out)
    lose(scene, "responses/step-2.jsonl")
    assert "continues without that file" in scene.command("download", scene.url, "new")
    assert set(content(Path("new"), "responses/*")) == {"responses/step-1.jsonl"}


def test_an_earlier_step_has_no_later_responses(scene):
    scene.change({"recovery.keep_every_nth_checkpoint": 1})
    write_responses(scene, 4, 5)
    scene.save_step_5()
    scene.upload()
    scene.command("download", scene.url, "new", "--step", 4)
    assert set(content(Path("new"), "responses/*")) == {"responses/step-4.jsonl"}


def test_bad_input_gets_one_error_and_changes_nothing(scene, lasting):
    before = set(Path().rglob("*"))
    for *words, message in [
        ("absent", "new", "holds no run"),
        ("absent/run", "new", "does not exist"),
        ("", "new", "MIRROR is empty"),
        ("s3:/bucket", "new", "mistyped URL"),
        (scene.url, "model", "is not empty"),
        (scene.url, ".", "is not empty"),
        (scene.url, "job.toml/new", "is not a directory"),
        (scene.url, "new", "--step", 3, "no checkpoint of step 3. Possible steps: 4 to 5"),
        (scene.url, "new", "--optimizer.lr", 1, "takes no --section.key"),
    ]:
        (line,) = scene.command("download", *words, code=2).splitlines()
        assert message in line
    assert set(Path().rglob("*")) == before


def test_a_download_follows_a_job_that_replaces_the_upload(scene):
    scene.upload()
    scene.save_step_5()
    uploads = map(scene.upload, ["run"])
    with mock.patch("torchtitan_rl_ft.job.mirror.download.say", lambda _: list(uploads)):
        assert "checkpoint of step 5" in scene.command("download", scene.url, "new")


@pytest.mark.extended
@both_stores
def test_a_rollback_fetches_a_lasting_checkpoint(scene, lasting):
    scene.change({"recovery.keep_every_nth_checkpoint": 0})
    scene.upload(scene.start("second").name)
    run = scene.start("third")
    assert "Possible steps: 0, 4 to 5" in scene.command("rollback", run, "--to-step", 3, code=2)
    assert "from the mirror" in scene.command("rollback", run, "--to-step", 4, "--dry-run")
    scene.command("rollback", run, "--to-step", 4, "--into", "copy")
    assert not list(run.glob("checkpoint/step-4-*"))
    scene.command("rollback", run, "--to-step", 4)
    for folder in (run, Path("copy"), scene.start("fourth")):
        assert content(folder, "checkpoint/**/*") == lasting and tip(folder) == 4
    scene.command("rollback", run, "--to-step", 0)
    assert set(content(scene.files)) == {
        *Manifests(Store(scene.url)).names,
        *objects(scene.held()),
    }


def test_an_earlier_step_does_not_need_the_newest_checkpoint(scene, lasting):
    lose(scene, name := next(name for name in scene.held().files if name.endswith(".distcp")))
    said = scene.command("download", scene.url, "new", code=2)
    assert f"{name} is missing" in said and "a lasting checkpoint (4)" in said
    scene.command("download", scene.url, "new", "--step", 4)
    assert Resolved.read("new").get("checkpoint.mirror") == "" and scene.held().step == 5
    assert content(run := scene.start("new"), "checkpoint/**/*") == lasting and tip(run) == 4
    assert not (run / "export").exists() and audit(run / "journal").ok
    assert scene.upload("new").held.step == 4 and len(scene.exports("export")) == 1


def test_a_lasting_checkpoint_goes_with_its_manifest(scene, lasting):
    next(scene.files.glob("lasting-step-4-*")).unlink()
    held = scene.upload(scene.start("new").name).held
    assert set(content(scene.files, "*/*")) == set(objects(held))


@pytest.mark.parametrize(
    "name",
    [
        "transcripts.jsonl",
        "metrics.jsonl",
        "events.jsonl",
        "events.recent/1.jsonl",
        "eval.json",
        "memory/trainers.json",
    ],
)
def test_a_run_continues_without_a_file_that_training_does_not_need(scene, name):
    (scene.run / "memory").mkdir()
    (scene.run / "memory/trainers.json").write_text("{}")
    scene.upload()
    lose(scene, name)
    assert f"{name} is missing, so the run continues" in scene.command("download", scene.url, "new")
    assert tip(Path("new")) == 5 and not Path("new", name).exists()
    scene.command("status", "new")
    scene.command("rollback", "new", "--to-step", 4)
