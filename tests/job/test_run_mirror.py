"""`checkpoint.mirror`, on the killed runs of the releases, which have committed step 5 and saved
step 4. Every test has a real S3 server, or no URL that a client could be made for."""

import asyncio
import contextlib
import itertools
import json
import os
import shutil
import sqlite3
import threading
from pathlib import Path
from unittest import mock

import mirror_scene
import numpy as np
import pytest
from journal_cases import accept, make_batch
from mirror_scene import END, both_stores, content, flip, killed_at, objects, on_s3, state, tip
from run_events import typed
from s3_server import URL
from start_rules import check_inputs
from upgrade.releases import RELEASES
from waiting import until, wait_for

from torchtitan_rl_ft.base.events.log import EventList, EventLog, Kind, read_events
from torchtitan_rl_ft.base.events.model import JobRecord, Measured, RunModel
from torchtitan_rl_ft.base.events.types import decode
from torchtitan_rl_ft.base.run_folder import RunFolder
from torchtitan_rl_ft.config.errors import ConfigError
from torchtitan_rl_ft.config.resolve import Resolved, resolve
from torchtitan_rl_ft.job import run_lock
from torchtitan_rl_ft.job.mirror import store
from torchtitan_rl_ft.job.mirror.background import BackgroundMirror
from torchtitan_rl_ft.job.mirror.capture import JOURNAL
from torchtitan_rl_ft.job.mirror.manifest import BLOCK_BYTES, Ending, Manifests, digest
from torchtitan_rl_ft.job.mirror.restore import restore
from torchtitan_rl_ft.job.mirror.store import MirrorError, Store
from torchtitan_rl_ft.job.mirror.upload import Uploader
from torchtitan_rl_ft.job.resuming import Resume
from torchtitan_rl_ft.journal.audit import audit
from torchtitan_rl_ft.journal.batch_records import RECORD_KEYS, place_arrays
from torchtitan_rl_ft.journal.records import SealedBatch
from torchtitan_rl_ft.journal.samples import SampleChunk, encode
from torchtitan_rl_ft.journal.store import Journal, NewGroup
from torchtitan_rl_ft.journal.token_records import SampleRecords, Track
from torchtitan_rl_ft.models.files import has_weights
from torchtitan_rl_ft.models.hub import HubModel
from torchtitan_rl_ft.models.token_records.rows import Records
from torchtitan_rl_ft.reports.alerts.selection import AlertSelection
from torchtitan_rl_ft.reports.following import follower_of
from torchtitan_rl_ft.reports.health import HealthLimits, health
from torchtitan_rl_ft.reports.prometheus import exposition
from torchtitan_rl_ft.reports.redaction import Redactor
from torchtitan_rl_ft.reports.status_json import status_json
from torchtitan_rl_ft.rollout.episode_end import End
from torchtitan_rl_ft.serving.joining.ticket import JoinKey
from torchtitan_rl_ft.supervisor.outcome import JobOutcome
from torchtitan_rl_ft.task.rewards.scores import Score

pytestmark = pytest.mark.timeout(240)

scene, release = mirror_scene.scene, mirror_scene.release


@pytest.mark.parametrize("release", RELEASES, ids=str)
def test_a_released_run_comes_back_in_another_folder(scene):
    scene.upload()
    expected = state(scene.run)
    shutil.rmtree(scene.run)
    assert state(new := scene.start("elsewhere")) == expected and tip(new) == 5
    assert list(read_events(new / "events.jsonl"))[-1].data == {"exit_code": 0}


def test_the_records_of_tokens_come_back(scene):
    records = SampleRecords({"kind": Track.of(Records.fixed(np.arange(6).reshape(3, 2)))})
    with Journal.open(scene.run / "journal", events=EventList()) as journal:
        sealed, accepted, pending = journal.issue([NewGroup({})] * 3, journal.cursor())
        places = [journal.record_files.write(group, [records] * 2) for group in (sealed, accepted)]
        accept(journal, [sealed, accepted])
        batch = make_batch([sealed])
        batch = SealedBatch(0, batch.arrays | place_arrays(places[0]), {RECORD_KEYS: ["kind"]})
        batch_id = journal.seal(batch, [sealed]).batch_id
        journal.keep_partials({pending: [SampleChunk(0, 0, [1], [0.0], [1], None, records)]})
    scene.upload()
    shutil.rmtree(scene.run)
    with Journal.open(scene.start("elsewhere") / "journal", events=EventList()) as journal:
        assert journal.batch(batch_id).sample_records("kind", 1) == records.tracks["kind"].joined()
        assert journal.record_files.read(places[1]) == 2 * records.tobytes()
        assert [chunk.records for chunk in journal.partial(pending)] == [records]


@pytest.mark.extended
@both_stores
def test_only_changes_are_sent_and_only_our_files_are_removed(scene):
    theirs = ["notes.txt", "blocks/mine.block", "export/config.json", "manifest-1.json"]
    Store(scene.url).write_all((name, b"mine") for name in theirs)
    export = shutil.copytree(scene.run / "export_best", scene.run / "export")
    (export / "large").write_bytes(os.urandom(7 * BLOCK_BYTES))  # S3 takes it in parts
    (scene.run / "model_metadata/large").write_bytes(os.urandom(BLOCK_BYTES + 1))
    (scene.run / "model_metadata/empty").touch()
    assert scene.upload().sent_bytes > 8 * BLOCK_BYTES
    assert [content(f) for f in scene.files.glob("export-step-*")] == [content(export)]
    assert scene.upload().sent_bytes < 1e6
    assert state(new := scene.start("new")) == state(scene.run)
    assert content(new / "model_metadata") == content(scene.run / "model_metadata")
    scene.command("rollback", scene.run, "--to-step", 0)
    (manifest,) = Manifests(Store(scene.url)).names
    assert set(content(scene.files)) == {*theirs, manifest, *objects(scene.held())}
    assert tip(scene.start("at 0")) == 0 and not list(scene.files.glob("export*-step-4*/*"))


def test_a_frozen_hub_model_keeps_its_commit_and_checkpoints_may_go_to_another_disk(
    scene, tmp_path
):
    teacher = shutil.copytree("model", scene.run / "frozen_models/org--teacher")
    (teacher / "hub.json").write_text('{"name": "org/teacher", "revision": "main", "commit": "c0"}')
    scene.upload()
    scene.job = scene.job.with_choice("checkpoint.folder", str(tmp_path / "disk"), "test")
    copy = scene.start("new") / teacher.relative_to(scene.run)
    assert HubModel.installed_in(copy).commit == "c0" and not has_weights(copy)
    assert f"(checkpoint {tmp_path}/disk/step-4-" in Resume(Resolved.read("new")).position()


def test_the_job_may_change_its_files_during_an_upload(scene):
    expected = state(scene.run)
    with open(scene.run / "metrics.jsonl", "ab") as log:
        log.write(b'{"step": 6, "half of')

    def change(_):
        for name in ("checkpoint", "journal/batches", "export_best"):
            shutil.rmtree(scene.run / name)
        with open(scene.run / "metrics.jsonl", "ab") as log:
            log.write(b' a line": 1}\n')

    scene.uploader().update(begins=change)
    assert state(scene.start("new")) == expected


@pytest.mark.extended
@pytest.mark.parametrize("exclusive", [False, True], ids=["local disk", "network disk"])
def test_a_journal_is_copied_while_its_owner_writes(scene, exclusive):
    if (pid := os.fork()) == 0:
        try:
            journal = Journal.open(scene.run / "journal", events=EventList(), exclusive=exclusive)
            for number in itertools.count():
                journal.issue([NewGroup("x" * 500, f"new {number}")], number)
                Path("writing").touch()
                threading.Event().wait(0.005)
        finally:
            os._exit(1)
    try:
        wait_for(Path("writing").exists, timeout_s=60)
        scene.upload()
    finally:
        os.kill(pid, 9)
        assert os.waitpid(pid, 0)[1] == 9
    state(new := scene.start("new"))
    with contextlib.closing(sqlite3.connect(new / "journal/journal.sqlite")) as db:
        query = "SELECT count(*), (SELECT cursor + 1 FROM source) FROM groups WHERE key GLOB 'new*'"
        groups, drawn = db.execute(query).fetchone()
    assert groups == drawn > 0


@pytest.mark.extended
def test_an_upload_that_is_cut_anywhere_leaves_one_whole(scene):
    scene.upload()
    shutil.copytree(scene.files, "before")
    with mock.patch.object(Uploader, "update"):
        scene.command("rollback", scene.run, "--to-step", 4)
    tips = []
    while not tips or len(list(scene.files.glob("manifest-*"))) > 1 or tips[-1] == 5:
        shutil.rmtree(scene.files)
        shutil.copytree("before", scene.files)
        with killed_at(len(tips) + 1, Store, "_start"):
            scene.upload()
        state(new := scene.start(f"new-{len(tips)}"))
        tips.append(tip(new))
    assert tips == sorted(tips, reverse=True) and tips.count(5) > 5 and tips.count(4) > 1


@pytest.mark.parametrize("torn", ["manifest-*", "blocks/*"])
def test_a_damaged_upload_falls_back_and_is_never_taken_for_none(scene, torn):
    scene.upload()
    older = set(scene.files.glob(torn))
    with killed_at(1, Store, "remove"):
        scene.command("rollback", scene.run, "--to-step", 4)
    for path in set(scene.files.glob(torn)) - older:
        flip(path)
    assert tip(scene.start("new")) == 5
    for path in older:
        flip(path)
    with pytest.raises(ConfigError, match="holds no whole upload.* is damaged"):
        restore(scene.job_in("none"))
    assert not Path("none/journal").exists()


@pytest.mark.extended
def test_a_download_that_is_cut_anywhere_is_completed(scene):
    scene.upload()
    with killed_at(20, Store, "_start"):
        scene.start("new")
    with mock.patch.object(Store, "_read", autospec=True, side_effect=Store._read) as read:
        assert state(scene.start("new")) == state(scene.run)
    assert 2 < read.call_count < len(scene.held().files)
    for nth in itertools.count(1):
        with killed_at(nth, Path, "rename"):
            scene.start(f"new-{nth}")
            break
        assert state(scene.start(f"new-{nth}")) == state(scene.run)
    assert nth > 8


def test_a_damaged_checkpoint_does_not_replace_the_mirrors(scene):
    scene.upload()
    expected = state(scene.run)
    flip(*scene.run.glob("checkpoint/*/*.distcp"))
    with pytest.raises(MirrorError, match="is damaged, so the mirror keeps"):
        scene.upload()
    assert state(scene.start("new")) == expected


@pytest.mark.extended
@pytest.mark.parametrize(
    ("change", "message"),
    [
        ({"format": 3}, "has format 3"),
        *(
            ({"files": {name: {"size": 0, "blocks": []}}}, "not a file of a run folder")
            for name in ("../out", "TMP/out", "checkpoint/../../out", "", ".supervisor.lock")
        ),
        ({"files": {"a": {"size": 0, "blocks": [], "whole": "notes.txt"}}}, "of an export"),
        ({"files": {"a": {"size": 1, "blocks": []}}}, "do not match its size"),
    ],
)
def test_a_wrong_manifest_is_refused(scene, change, message, tmp_path):
    scene.upload()
    (path,) = scene.files.glob("manifest-*")
    data = json.dumps(json.loads(path.read_text()) | change).replace("TMP", str(tmp_path)).encode()
    path.rename(path.with_name(f"manifest-0000000001-{digest(data)}.json")).write_bytes(data)
    with pytest.raises(ConfigError, match=message):
        restore(scene.job_in("new"))
    assert not Path("new").exists() and not Path("out").exists()


def test_a_copy_is_another_run_and_a_moved_run_is_not(scene):
    scene.upload()
    before = content(scene.files)
    shutil.copytree(scene.run, "copy")
    for words in (["copy"], ["run", "--into", "into"]):
        assert "stays with the original" in scene.command("rollback", *words, "--to-step", 4)
    assert Resolved.read("into").get("checkpoint.mirror") == ""
    for folder, action in itertools.product(("copy", "into"), (scene.start, scene.upload)):
        with pytest.raises((ConfigError, MirrorError), match="holds another run"):
            action(folder)
    with run_lock.exclusive(RunFolder("run")), pytest.raises(ConfigError, match="is running in"):
        scene.start("beside")
    assert content(scene.files) == before
    scene.run.rename("moved")
    assert scene.upload("moved").held.folder.endswith("moved")


def test_an_outdated_folder_follows_the_mirror_and_keeps_its_files(scene):
    scene.upload()
    expected = state(scene.run)
    shutil.rmtree(scene.run / "checkpoint")
    assert state(scene.start("run")) == expected
    scene.command("rollback", scene.start("other"), "--to-step", 0)
    with pytest.raises(MirrorError, match="is further on"):
        scene.upload()
    assert tip(scene.start("run")) == 0 and tip(scene.run / "replaced-2") == 5
    assert [p.parent.name for p in scene.run.glob("checkpoint/**/step-*")] == ["replaced-2"]


def test_an_outdated_folder_removes_no_later_step_from_the_mirror(scene):
    held = scene.upload().held
    held.tip = 9  # another host has completed the run, without a last save
    Manifests(Store(scene.url)).add(held)
    with pytest.raises(MirrorError, match="is further on"):
        scene.upload()
    held.step = 8
    Manifests(Store(scene.url)).add(held)
    before = content(scene.files)
    assert "separately, to step 8" in scene.command("rollback", "run", "--to-step", 4, code=1)
    assert content(scene.files) == before


def test_a_run_continues_without_an_export_that_was_moved_away(scene, capsys):
    scene.upload()
    next(scene.files.glob("export_best-step-*/*.safetensors")).unlink()
    assert tip(new := scene.start("new")) == 5 and not (new / "export_best").exists()
    assert "without that export" in capsys.readouterr().err


def test_the_later_of_two_writers_wins_until_it_ends(scene):
    first = scene.upload()
    second = scene.uploader(scene.start("other").name)
    for begins in (lambda _: second.update(END), print):
        with pytest.raises(MirrorError, match="another job has taken over"):
            first.update(END, begins)
    assert state(scene.start("third")) == state(scene.run) and scene.held().folder.endswith("other")
    second.claim.release()
    first.update(END)
    assert scene.held().folder == str(scene.run)


@pytest.mark.extended
@on_s3
def test_a_rollback_reaches_a_store_that_was_down(scene):
    scene.upload()
    other = scene.start("other")
    scene.server.kill()
    for run in (scene.run, other):
        assert "repeat this command" in scene.command("rollback", run, "--to-step", 0, code=75)
    assert tip(scene.start("run")) == 0
    scene.server.start()
    assert tip(scene.start("run")) == 0 and scene.held().step == 4
    scene.uploader().update()
    assert tip(scene.start("new")) == 0
    with pytest.raises(ConfigError, match="gone on separately"):
        scene.start("other")


def test_the_key_of_the_ticket_reaches_neither_a_mirror_nor_a_copy(scene):
    key = JoinKey.at(RunFolder(scene.run).join_key)
    scene.upload()
    scene.command("rollback", "run", "--into", "into", "--to-step", 4)
    scene.command("download", scene.url, "downloaded")
    assert key.path.name not in scene.held().files
    for folder in (scene.files, Path("into"), Path("downloaded")):
        assert (files := content(folder))
        assert [name for name, data in files.items() if b"PRIVATE KEY" in data] == []
    assert key.path.read_bytes() == key.pem


def test_no_error_text_or_secret_is_uploaded(scene):
    cause = "reward failed: raised ValueError: PRIVATE (mine.py:3)"
    kept = "raised ValueError, at mine.py:3"
    secrets = {
        "rl.filter": "f.py:f?auth=PRIVATE",
        "rl.reward": ["r.py:f?weights=[1,2]&strict=true", 'r.py:g?headers={"a":"PRIVATE"}'],
        "environment.options": {"size": 3, "login": ["me", "PRIVATE"]},
    }
    scene.change({"observability.on_event": "post PRIVATE", **secrets})
    scene.job.write()
    log = EventLog(scene.run / "events.jsonl", run="run", role="rollout", name="rollout")
    with contextlib.closing(log):
        log.emit(Kind.EXIT, subject="engine-0", cause=cause, last_lines=["PRIVATE"])
        log.emit(Kind.MOVE, cause=cause)
        log.emit(Kind.UNSCORED, subject="rl.reward = 'f?x=PRIVATE'", prompt="PRIVATE")
    for name, line in {
        "events.jsonl": '{"wall_s":1,"kind":"exit","data":{"last_lines":["PRIVATE',
        "transcripts.jsonl": json.dumps({"error": cause, "dropped": cause}),
        "nodes.jsonl": '{"cause":"cut off PRIVATE',
        "eval/step-1.json": json.dumps({"error": cause, "answers": [{"failed": cause}]}, indent=1),
    }.items():
        with open(scene.run / name, "a") as file:
            print(line, file=file)
    ends = End("error", cause, scores={"f": Score(error=cause)})
    for run in ("run", "new"):  # the second has the same cause twice, once hidden
        with Journal.open(scene.start(run) / "journal", events=EventList()) as journal:
            dropped, ended = journal.issue([NewGroup("x", run), NewGroup("x", f"{run}-2")], None)
            journal.drop(dropped, cause)
        with contextlib.closing(sqlite3.connect(scene.run.parent / run / JOURNAL)) as db, db:
            for end in (ends, End("done", scores={secrets["rl.reward"][1]: Score(1.0)})):
                row = ended, end is not ends, encode(end)
                db.execute("INSERT INTO turns VALUES (NULL, ?, ?, 0, ?, NULL)", row)
        scene.upload(run)
        assert b"PRIVATE" not in b"".join(content(scene.files).values())
    state(last := scene.start("last"))
    causes = [
        event.cause for event in read_events(last / "events.jsonl") if event.kind is Kind.MOVE
    ]
    assert causes[-1] == kept
    with Journal.open(last / "journal", events=EventList()) as journal:
        (turn,) = journal.turns(ended)
    assert turn.record == encode(End("error", kept, scores={"f": Score(error=kept)}))
    assert audit(last / "journal").dropped["reward failed (other reasons)"] == 2
    assert {key: Resolved.read(last).get(key) for key in secrets} == secrets  # the job has them

    scene.command("download", scene.url, "copy")
    copy = Resolved.read("copy")
    assert copy.get("rl.reward")[0] == secrets["rl.reward"][0]
    assert copy.get("environment.options")["size"] == 3
    problems = str(check_inputs(copy).problems)  # also those of a preview
    assert [key for key in secrets if f"set --{key} again" not in problems] == []


@pytest.mark.parametrize("release", RELEASES[:3:2], ids=["first", "cut log"])
def test_a_download_reports_what_the_run_did(scene):
    def figures(run):
        follower = follower_of(Resolved.read(run))
        follower.poll()
        model = follower.model
        faults = [(r.role, r.parts, r.step, bool(r.down)) for r in model.faults.records]
        events = [decode(event) for event in read_events(run / "events.jsonl")]
        return model.step, faults, model.measure().ettr, [(e.kind, e.subject) for e in events]

    scene.uploader().update()
    assert figures(scene.start("new")) == figures(scene.run)


def test_hiding_keeps_json_valid(monkeypatch):
    monkeypatch.setenv("A_TOKEN", "12345678")
    monkeypatch.setenv("B_PASSWORD", 'pä"ss\\word')
    text = json.dumps({"12345678": 0.12345678, "a": ['x 12345678 pä"ss\\word']}).encode()
    hidden = Redactor().in_json(text)
    assert json.loads(hidden) == {"12345678": 0.12345678, "a": [f"x ******** {'*' * 17}"]}
    assert len(hidden) == len(text)


@pytest.mark.extended
@on_s3
@pytest.mark.parametrize(
    ("case", "code", "message"),
    [
        ("s3://absent/run", 2, "absent does not exist"),
        ("denied", 2, "access is denied"),
        ("down", 1, "Could not connect"),
        ("frozen", 1, "has not answered for 1 s"),
        ("no s3fs", 2, "pip install 'torchtitan_rl_ft[s3]'"),
        ("s4://bucket/run", 2, "Protocol not known"),
        ("unmounted/run", 2, "create or mount it"),
        ("job.toml", 2, "is a file"),
        ("new/mirror", 2, "name a folder outside"),
    ],
)
def test_an_unreadable_mirror_is_not_an_empty_one(scene, monkeypatch, case, code, message):
    if case == "denied":
        monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "another-made-up-secret")
    elif case == "down":
        scene.server.kill()
    elif case == "frozen":
        scene.server.freeze()
        monkeypatch.setattr(store, "ANSWER_TIMEOUT_S", 1)
    elif case == "no s3fs":
        monkeypatch.setattr("fsspec.get_filesystem_class", mock.Mock(side_effect=ImportError))
    url = case if set(case) & set("/.") else URL
    words = "rl_ft_debug.toml", "--job.dump_folder", "new", "--checkpoint.mirror", url
    try:
        said = scene.command("run", *words, code=code)
    finally:
        scene.server.thaw()
        mirror_scene.wait_for_requests()
    assert message in said and "made-up" not in said and not Path("new").exists()


def test_a_second_experiment_does_not_continue_the_first(scene):
    change = scene.change
    change({"rl.reward": "/home/a/task.py:score"})
    scene.upload()
    change({"rl.reward": "/b/task.py:score", "training.steps": 99, "rl.reward_timeout_s": 7.0})
    assert tip(scene.start("same")) == 5
    change({"rl.reward": "/b/task.py:other", "optimizer.lr": 0.5})
    with pytest.raises(ConfigError, match="which differs in optimizer.lr, rl.reward: name another"):
        scene.start("second")
    shutil.rmtree(scene.run)
    assert tip(scene.start("run")) == 5


def test_another_job_on_an_empty_machine_is_refused(scene):
    scene.upload()
    before = content(scene.files)
    words = "rl_ft_debug.toml", "--job.dump_folder", "new", "--checkpoint.mirror", scene.url
    said = scene.command("run", *words, "--recovery.no-auto_continue_train", code=2)
    assert "holds a run at step 4" in said
    assert "which differs in" in scene.command("run", *words, code=2) and not Path("new").exists()
    shutil.rmtree(scene.run)
    said = scene.command("run", *("run" if word == "new" else word for word in words), code=2)
    assert "needs another checkpoint.mirror" in said
    scene.uploader().update(Ending("a role refuses it", 2))
    assert content(scene.files) == before


@pytest.mark.parametrize(
    "value",
    [
        *("s3://id:se/cret@bucket/run", "az://c/run?sig=cret", "cache::s3://a:cret@b", "s3://"),
        *("s3:/bucket/run", "s3:bucket", "https://host/bucket", "memory://run"),
    ],
)
def test_a_wrong_value_is_refused_without_being_shown(value):
    with pytest.raises(ConfigError, match=r"checkpoint.mirror \(command line\)") as refused:
        resolve(["--checkpoint.mirror", value])
    assert "cret" not in str(refused.value)


@pytest.mark.extended
@on_s3
@pytest.mark.parametrize("returns", [True, False])
def test_the_end_waits_for_a_store_that_is_down(scene, returns):
    scene.server.kill()
    mirror = BackgroundMirror(scene.job, log := EventList(), "")

    async def wait(done, limit_s):
        await until(lambda: any(e["phase"] == "fail" for e in log.events), 60)
        if returns:
            scene.server.start()
            await until(done, 60)

    outcome = asyncio.run(mirror.finish(JobOutcome(0, "complete"), wait))
    mirror._thread.join()
    found = outcome.exit_code, log.events[-1]["phase"], log.events[-1]["lag_steps"]
    assert found == ((0, "hold", 0) if returns else (75, "fail", 4))


def test_status_metrics_and_alerts_show_the_lag():
    model, limits = RunModel(JobRecord()), HealthLimits(10, 10)
    selection = AlertSelection(model, limits)

    def alerts_of(kind, **fields):
        model.add(event := typed(kind, **fields))
        selection.add(event)
        return [a.event for a in selection.due(0, final=True) if a.event != "checkpoint"]

    assert alerts_of(Kind.MIRROR, phase="upload", step=2) == []
    assert [alerts_of(Kind.CHECKPOINT, step=n) for n in (4, 6, 6, 8)] == [[], [], [], ["mirror"]]
    assert "holds step 2, 6 steps behind" in status_json(model, Measured(), 0)["mirror"]["text"]
    metrics = exposition(model, Measured(), run="", healthy=True, now_mono_s=0)
    assert b"mirror_lag_steps 6" in metrics and b"mirror_trouble 1.0" in metrics
    assert alerts_of(Kind.MIRROR, phase="hold", step=8) == ["recovered"]
    assert alerts_of(Kind.MIRROR, phase="fail", step=8, cause="down") == ["mirror"]
    assert alerts_of(Kind.MIRROR, phase="wait") == [] and health(model, 1e9, limits).ok
