"""By default, a job keeps as many checkpoints as its disk holds, and at least two."""

import shutil
from pathlib import Path

import pytest
from journal_cases import member, record, seal

from torchtitan_rl_ft.base.events.log import EventLog
from torchtitan_rl_ft.base.version import Version
from torchtitan_rl_ft.config.derived.retention import KEEP, limited_by_disk
from torchtitan_rl_ft.config.planning.disk import disk_uses
from torchtitan_rl_ft.config.resolve import Resolved, resolve
from torchtitan_rl_ft.job.preflight import host_check
from torchtitan_rl_ft.job.preflight.checks import host
from torchtitan_rl_ft.job.preflight.start import Command, Start
from torchtitan_rl_ft.job.roles import rollout
from torchtitan_rl_ft.journal.checkpoints import Marker, folder_name, write_marker
from torchtitan_rl_ft.journal.protocol import SAVE
from torchtitan_rl_ft.journal.store import Journal
from torchtitan_rl_ft.models.size import ModelSize
from torchtitan_rl_ft.rollout.evaluation.log import EvaluationLog

MODEL = ModelSize(
    parameters=1 << 28, layers=1, vocab_size=1, dim=1, hidden_dim=1, q_dim=1, kv_dim=1,
    tied_embeddings=False,
)  # fmt: skip
CHECKPOINT = 12 << 28
KEYS = "--job.dump_folder=run --data.path=rows.jsonl --training.steps=100 --checkpoint.interval=4"


@pytest.fixture
def start(tmp_path, monkeypatch):
    """Check a job on a disk of so many checkpoints, less what its run folder holds. Half a
    checkpoint holds all its other files. Returns the settled job and the findings."""
    monkeypatch.chdir(tmp_path)

    def check(checkpoints, *keys):
        size = int(checkpoints * CHECKPOINT)
        used = sum(path.stat().st_size for path in tmp_path.glob("run/*/*/shard"))
        monkeypatch.setattr(host_check, "disk_usage", lambda folder: (size, used, size - used))
        made = Start(resolve([*KEYS.split(), *keys]), Command.RUN, size=MODEL)
        findings = list(host.capacity(made))
        return made.job, findings

    return check


def train(job, steps):
    """Commit and save every step through the job's own ledger. Returns the most checkpoints that
    were on the disk at once."""
    job.write()
    run, job, most, trainer = job.run_folder, Resolved.read(job.run_folder.path), 0, member("a")
    events = EventLog(run.events, run="run", role="rollout", name="rollout")
    with Journal.open(run.journal, events=events) as journal:
        ledger = rollout._ledger(job, journal, EvaluationLog(run, journal, 0, steps), events)
        for _ in range(steps):
            seal(journal)
            ledger.committed(trainer, done := record(journal), {})
            state = Version(done.step, done.token)
            assert ledger.duty(trainer, SAVE, state)[0]
            (path := run.path / "checkpoint" / folder_name(done.step, done.token)).mkdir(
                parents=True
            )
            by_time = bool(done.step % job.get("checkpoint.interval"))
            write_marker(path, Marker(done.step, done.token, "m", by_time=by_time))
            with open(path / "shard", "wb") as shard:
                shard.truncate(CHECKPOINT)
            most = max(most, len(saved()))
            for old in ledger.duty_done(trainer, SAVE, state, {"path": str(path)}):
                shutil.rmtree(old)
    events.close()
    return most


def saved():
    return sorted(int(path.name.split("-")[1]) for path in Path("run/checkpoint").glob("step-*"))


def estimate(job):
    return next(disk_uses(job, MODEL)).most // CHECKPOINT


@pytest.mark.parametrize(
    ("disk", "kept", "peak"),
    [
        (50.5, [8, 12, 16, 18, 19], 6),
        (6.5, [8, 12, 16, 18, 19], 6),
        (5.5, [17, 18, 19], 4),
        (4.5, [17, 18, 19], 4),
        (3.5, [18, 19], 3),
    ],
)
def test_a_job_stays_within_its_disk(start, disk, kept, peak):
    job, findings = start(disk)
    assert [each.ok for each in findings] == [True] * (disk < 6)
    assert all(f"only its {len(kept)} newest checkpoints" in each.text for each in findings)
    assert train(job, 19) == estimate(job) == peak
    assert saved() == kept


def test_a_disk_without_room_for_two_and_the_next_is_refused(start):
    job, (_, refusal) = start(2.9)
    assert job.get(KEEP) == 2 and refusal.ok is False
    assert "at least 9.0 GiB" in refusal.text and KEEP not in refusal.text


def test_a_number_that_the_user_has_set_stays(start):
    job, (warning,) = start(4.5, f"--{KEEP}=3")
    assert job.get(KEEP) == 3 and not limited_by_disk(job) and warning.ok is None
    _, (refusal,) = start(3.5, f"--{KEEP}=3")
    assert refusal.ok is False and f"lower {KEEP}" in refusal.text


@pytest.mark.parametrize(
    ("key", "disk", "keep"),
    [
        ("--recovery.checkpoint_interval_in_mins=0", 4.5, None),
        ("--recovery.checkpoint_interval_in_mins=0", 3.5, 2),
        ("--checkpoint.mirror=mirror", 6.5, 3),
        ("--checkpoint.mirror=mirror", 4.5, 2),
        ("--recovery.keep_every_nth_checkpoint=10", 8.5, None),
        ("--recovery.keep_every_nth_checkpoint=10", 5.5, 2),
        ("--training.steps=2", 2.1, None),  # fewer would not make room for the export
    ],
)
def test_the_number_leaves_room_for_the_other_checkpoints(start, key, disk, keep):
    job, findings = start(disk, key)
    assert (job.get(KEEP) if limited_by_disk(job) else None) == keep
    assert all(each.ok is not False for each in findings)


def test_checkpoints_for_rollbacks_stay_on_a_small_disk(start):
    job, _ = start(5.5, "--training.steps=20", "--recovery.keep_every_nth_checkpoint=2")
    assert train(job, 19) == estimate(job) == 5
    assert saved() == [8, 16, 18, 19]


@pytest.mark.parametrize(
    ("disk", "keys", "steps"),
    [(6.5, "", 19), (4.5, "", 19), (3.5, "", 19), (4.5, "--checkpoint.interval=60", 3)],
)
def test_a_resume_keeps_what_the_first_start_kept(start, disk, keys, steps):
    first, told = start(disk, *keys.split())
    train(first, steps)
    resumed, findings = start(disk, *keys.split())
    assert findings == told and estimate(resumed) == estimate(first)
    assert resumed.origins[KEEP] == first.origins[KEEP] and resumed.get(KEEP) == first.get(KEEP)


def test_a_resume_counts_the_checkpoints_that_an_earlier_job_kept_for_rollbacks(start):
    train(start(50, "--recovery.keep_every_nth_checkpoint=2")[0], 31)
    assert saved() == [8, 16, 20, 24, 28, 30, 31]
    assert not limited_by_disk(start(8.5)[0])
    assert limited_by_disk(start(7.5)[0])
