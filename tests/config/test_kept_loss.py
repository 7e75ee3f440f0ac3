"""New runs clip against the trainer. A run of 0.2.0 or earlier keeps the loss that it had."""

import json
import shutil

import pytest
from upgrade.harness import unpack
from upgrade.releases import FIRST, SECOND, THIRD

from torchtitan_rl_ft.config.resolve import Resolved, resolve
from torchtitan_rl_ft.job.resuming import changed_keys

KEY = "rl.clip_against"


def start(run, *keys):
    """What the trainers of this start read."""
    resolve([f"--job.dump_folder={run}", *keys]).write()
    return Resolved.read(run)


def store(run, section, **values):
    stored = json.loads((path := run / "config.resolved.json").read_text())
    stored["values"].setdefault(section, {}).update(values)
    stored["origins"] |= {f"{section}.{key}": "default" for key in values}
    path.write_text(json.dumps(stored))


@pytest.mark.parametrize("release", [FIRST, SECOND, THIRD], ids=str)
def test_every_resume_keeps_the_clip_of_a_release(tmp_path, release):
    run = unpack(tmp_path, release)
    store(run, "lora", rank=0)
    store(run, "rl", updates_per_batch=1, clip_ratio_high=0.28)
    for _ in range(3):
        earlier, job = Resolved.read(run), start(run)
        assert (job.get(KEY), job.get("rl.clip_ratio_high")) == ("engine", 0.28)
        assert KEY not in changed_keys(earlier, job)
    assert start(run, "--rl.clip_ratio_high=0.2").get("rl.clip_ratio_high") == 0.2


@pytest.mark.parametrize(("section", "key"), [("lora", "rank"), ("rl", "updates_per_batch")])
def test_a_released_run_that_clipped_against_the_trainer_still_does(tmp_path, section, key):
    store(run := unpack(tmp_path), section, **{key: 2})
    assert Resolved.read(run).get(KEY) == start(run).get(KEY) == "trainer"


def test_a_change_is_reported_and_lasts(tmp_path):
    run = unpack(tmp_path)
    assert KEY in changed_keys(Resolved.read(run), start(run, f"--{KEY}=trainer"))
    assert start(run).get(KEY) == "trainer"


def test_a_new_run_in_an_old_folder_clips_against_the_trainer(tmp_path):
    run = unpack(tmp_path)
    for state in ("journal", "checkpoint"):
        shutil.rmtree(run / state)
    assert start(run).get(KEY) == "trainer"
