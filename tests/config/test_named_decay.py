"""A decay that a job names applies, except in a run that began with a constant rate instead."""

import json
import shutil

import pytest
import start_rules
import torch
import transformers
from upgrade.harness import unpack
from upgrade.releases import RELEASES

from torchtitan_rl_ft import config_registry
from torchtitan_rl_ft.config import overlay
from torchtitan_rl_ft.config.derived.decay import RATIO
from torchtitan_rl_ft.config.resolve import Resolved, resolve
from torchtitan_rl_ft.job.mirror.identity import Identity
from torchtitan_rl_ft.job.resuming import Resume
from torchtitan_rl_ft.job.upgrade.configuration import KEPT
from torchtitan_rl_ft.trainer.optimizers import hold_final_rate

COSINE, FLOOR = "--lr_scheduler.decay_type=cosine", "--lr_scheduler.min_lr_factor=0.1"
STEPS = 20


def start(run, *keys):
    """What the trainers of this start read."""
    resolve([f"--job.dump_folder={run}", f"--training.steps={STEPS}", *keys]).write()
    return Resolved.read(run)


def rates(build, steps=STEPS):
    optimizer = torch.optim.SGD([torch.zeros(1)], lr=1.0)
    scheduler, found = build(optimizer), []
    for _ in range(steps):
        found.append(optimizer.param_groups[0]["lr"])
        optimizer.step()
        scheduler.step()
    return found


def rates_of(job, steps=STEPS):
    def build(optimizer):
        config = overlay.apply(config_registry.base(), job).lr_scheduler
        hold_final_rate(built := config.build(optimizers=[optimizer], training_steps=STEPS), STEPS)
        return built

    return rates(build, steps)


@pytest.mark.parametrize("warm_up", [0, 4])
@pytest.mark.parametrize(
    ("keys", "name", "options"),
    [
        ([], "constant_with_warmup", {}),
        (["--lr_scheduler.decay_type=linear"], "linear", {}),
        ([COSINE], "cosine", {}),
        ([COSINE, "--job.config_file=qwen3_8b_math.toml"], "cosine", {}),
        ([COSINE, FLOOR], "cosine_with_min_lr", {"min_lr_rate": 0.1}),
        ([FLOOR], "polynomial", {"lr_end": 0.1}),
    ],
)
def test_the_rates_are_those_of_transformers(tmp_path, keys, name, options, warm_up):
    ours = rates_of(start(tmp_path, *keys, f"--lr_scheduler.warmup_steps={warm_up}"))
    theirs = rates(lambda o: transformers.get_scheduler(name, o, warm_up, STEPS, options))
    assert ours[warm_up:] == pytest.approx(theirs[warm_up:])
    assert ours[:warm_up] == pytest.approx(theirs[1 : warm_up + 1])  # theirs begins at 0


@pytest.mark.parametrize(("keys", "last"), [([], 1), ([FLOOR], 0.1), ([COSINE], 0)])
def test_the_final_rate_holds_after_the_schedule(tmp_path, keys, last):
    assert rates_of(start(tmp_path, *keys), STEPS + 5)[STEPS:] == pytest.approx([last] * 5)


def released_with_cosine(folder, release=RELEASES[0]):
    path = unpack(folder, release) / "config.resolved.json"
    stored = json.loads(path.read_text())
    stored["values"]["lr_scheduler"] |= {"decay_type": "cosine", "decay_ratio": 0.0}
    stored["origins"]["lr_scheduler.decay_type"] = "command line"
    stored["origins"][RATIO] = "registry torchtitan_rl_ft:base"
    path.write_text(json.dumps(stored))
    return path.parent


@pytest.mark.parametrize("release", RELEASES[:4], ids=str)
def test_a_released_run_keeps_its_constant_rate_and_says_so(tmp_path, release):
    run = released_with_cosine(tmp_path, release)
    for keys in ([], ["--rollout.debug_mode=rollout_only"], []):
        job = start(run, COSINE, *keys)
        assert set(rates_of(job)) == {1.0}
        assert any(KEPT in warning for warning in start_rules.check(job).warnings)
    assert rates_of(start(run, COSINE, f"--{RATIO}=none"))[-1] < 0.01
    assert rates_of(start(run, COSINE))[-1] < 0.01


def test_a_new_run_in_the_folder_of_a_released_one_decays(tmp_path):
    run = released_with_cosine(tmp_path)
    for name in ("journal", "checkpoint"):
        shutil.rmtree(run / name)
    assert rates_of(start(run, COSINE))[-1] < 0.01


def test_a_mirror_recognizes_a_released_run_before_the_download(tmp_path):
    released = Identity(start(tmp_path / "old", COSINE, f"--{RATIO}=0")).experiment
    assert not Identity(start(tmp_path / "new", COSINE)).differences(released)


def test_a_resume_may_add_a_decay_and_says_if_its_length_changes(tmp_path):
    run = unpack(tmp_path)
    start(run, COSINE, f"--{RATIO}=0")
    assert rates_of(start(run, COSINE))[-1] < 0.01

    def jumps(*keys):
        job = resolve([f"--job.dump_folder={run}", COSINE, *keys])
        return any("learning rate jumps" in fact for fact in Resume(job).consequences())

    assert jumps("--training.steps=40")
    assert not jumps(f"--training.steps={STEPS}")
    assert not jumps("--training.steps=40", f"--lr_scheduler.total_steps={STEPS}")
