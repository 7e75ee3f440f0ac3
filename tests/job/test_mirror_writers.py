"""Two jobs that name one mirror."""

import asyncio
import os
import shutil
import threading
from pathlib import Path
from unittest import mock

import mirror_scene
import pytest
from mirror_scene import END, content, tip
from upgrade.releases import FOURTH
from waiting import wait_for

from torchtitan_rl_ft.base.events.log import EventList
from torchtitan_rl_ft.config.errors import ConfigError
from torchtitan_rl_ft.job.mirror import claim
from torchtitan_rl_ft.job.mirror.background import BackgroundMirror
from torchtitan_rl_ft.job.mirror.manifest import (
    WRITER,
    Ending,
)
from torchtitan_rl_ft.job.mirror.store import MirrorError, MirrorRefused
from torchtitan_rl_ft.supervisor.outcome import JobOutcome

pytestmark = pytest.mark.timeout(240)

scene, release = mirror_scene.scene, mirror_scene.release


@pytest.fixture
def far(scene, monkeypatch):
    """The uploader of a job on another host."""
    monkeypatch.setattr(claim, "RENEW_S", 0.05)
    with mock.patch("socket.gethostname", return_value="far"):
        return scene.uploader()


def test_an_edited_plug_in_is_another_experiment(scene):
    with open("game.py", "a") as file:
        file.write("import neighbour\n")
    Path("neighbour.py").write_text("SIGN = 1")
    running = scene.uploader()
    Path("neighbour.py").write_text("SIGN = -1")
    running.update(END)
    with pytest.raises(
        ConfigError, match=r"environment.factory \(.*neighbour.py.*rl.reward.* download"
    ):
        scene.start("second")
    scene.command("download", scene.url, "second")
    assert scene.upload(scene.start("second").name).held.folder.endswith("second")


@pytest.mark.parametrize("release", [FOURTH], ids=str)
def test_another_teacher_is_another_experiment(scene):
    def use(model):
        groups = scene.job.get("rollout.groups")
        scene.change(
            {"rollout.groups": [g | {"model": model} if "model" in g else g for g in groups]}
        )

    use("/models/teacher")
    scene.upload()
    use("/elsewhere/teacher")
    scene.start("same")
    use("/models/larger")
    with pytest.raises(ConfigError, match=r"which differs in rollout.groups \(teacher\): "):
        scene.start("second")


def test_a_changed_job_at_the_same_path_gives_way_to_a_living_one(scene, far, monkeypatch):
    far.update()
    shutil.rmtree(scene.run)
    scene.change({"optimizer.lr": 0.5})
    with mock.patch.object(far.claim, "release"), far.claim.kept():  # it is killed in the end
        with pytest.raises(ConfigError, match="on far, which differs in optimizer.lr"):
            scene.start("run")
        assert not (scene.run / "journal").exists()
    monkeypatch.setattr(claim, "WATCH_S", 0.1)
    assert tip(scene.start("run")) == 5
    changed = scene.uploader()
    with pytest.raises(MirrorError, match="If it has ended, uploads continue") as waits:
        changed.update(END)
    assert not isinstance(waits.value, MirrorRefused)
    monkeypatch.setattr(claim, "EXPIRY_S", 0)
    scene.save_step_5()
    changed.update(END)
    assert "checkpoints: 4 to 5" in scene.command("download", scene.url, "first", "--step", 4)


@pytest.mark.parametrize("difference", ["optimizer.lr", "a rollback"])
def test_a_job_in_a_downloaded_folder_gives_way_to_a_living_one(scene, monkeypatch, difference):
    monkeypatch.setattr(claim, "RENEW_S", 0.05)
    scene.change({"recovery.keep_every_nth_checkpoint": 1})
    scene.save_step_5()
    with mock.patch("socket.gethostname", return_value="far"):
        far = scene.uploader()
    far.update()
    earlier = ["--step", 4] if difference == "a rollback" else []
    scene.command("download", scene.url, "second", *earlier)
    scene.change({} if earlier else {difference: 0.5})
    with far.claim.kept(), pytest.raises(ConfigError, match=f"which differs in {difference}"):
        scene.start("second")
    assert scene.upload(scene.start("second").name).held.folder.endswith("second")


def test_an_unchanged_job_takes_over_at_once_and_its_claim_expires(scene, far, monkeypatch):
    far.update()
    with mock.patch("socket.gethostname", return_value="new"):
        second = scene.uploader(scene.start("other").name)
    second.update(END)
    for error in ("If it has ended", "end one of the two"):
        second.claim.renew()
        os.utime(scene.files / WRITER, (0, 0))  # its clock is far behind
        with pytest.raises(MirrorError, match=error):
            far.update(END)
    monkeypatch.setattr(claim, "EXPIRY_S", 0)
    far.update(END)
    assert scene.held().folder == str(scene.run)


def test_an_empty_mirror_belongs_to_its_job_until_that_is_killed(scene):
    if (pid := os.fork()) == 0:
        try:
            Path("first").mkdir()
            scene.uploader("first").update()
            threading.Event().wait()
        finally:
            os._exit(1)
    try:
        wait_for((scene.files / WRITER).exists, timeout_s=60)
        with pytest.raises(ConfigError, match="is running in .*first on"):
            scene.start("second")
    finally:
        os.kill(pid, 9)
        os.waitpid(pid, 0)
    scene.change({"optimizer.lr": 0.5})
    scene.start("second")
    assert scene.upload().held.step == 4


def test_an_interrupted_job_releases_its_claim(scene):
    mirror = BackgroundMirror(scene.job, EventList(), "")
    wait_for((scene.files / WRITER).exists, timeout_s=60)
    asyncio.run(mirror.finish(JobOutcome(130, "interrupted"), None))
    mirror._thread.join()
    wait_for(lambda: not (scene.files / WRITER).exists())


def test_a_download_is_not_rolled_back_under_a_living_job(scene, far):
    with far.claim.kept():
        far.update()
        scene.command("download", scene.url, "look")
        assert "--into" in scene.command("rollback", "look", "--to-step", 0, code=2)
    assert tip(Path("look")) == scene.held().tip == 5


def test_a_final_export_stays_until_a_rollback_discards_its_step(scene):
    first, best = scene.export("export", 4), content(scene.run / "export_best")
    scene.upload()
    for _ in range(2):
        better = scene.export("export_best", 5)
        scene.uploader().update(Ending("preempted", 75))
    second = scene.export("export", 5)
    scene.upload()
    assert scene.exports("export") == [first, second]
    assert scene.exports("export_best") == [best, better]
    scene.command("rollback", "run", "--to-step", 4)
    assert (scene.exports("export"), scene.exports("export_best")) == ([first], [best])
