"""A run is neither a result nor a start for a reward that scores its responses otherwise."""

import asyncio
import contextlib
import json
import os
from pathlib import Path

import pytest
from episode_hosts import EpisodeJob
from upgrade import harness
from upgrade.releases import SEVENTH

from torchtitan_rl_ft.base.events.log import EventLog, Kind
from torchtitan_rl_ft.config.errors import ConfigError
from torchtitan_rl_ft.config.resolve import resolve
from torchtitan_rl_ft.job import experiment, user_code
from torchtitan_rl_ft.job.preflight.inputs import opened
from torchtitan_rl_ft.job.rescoring import changed_reward, check_resume, check_scores
from torchtitan_rl_ft.job.resuming import Resume, saved_step
from torchtitan_rl_ft.rollout import judging
from torchtitan_rl_ft.rollout.outdated_samples import DiscardOrder

ALLOW, LONGER = "--recovery.allow_changes", "--training.steps=9"

REWARD = """
import functools, os, random

cached = functools.cache(lambda key: random.random())

def colour(completion_ids, image, mask, trainer_state, **_):
    with open("calls", "a") as calls:
        calls.write(".")
    reds = [a.getpixel((0, 0))[0] + b.getpixel((0, 0))[0] for a, b in zip(image, mask)]
    step = trainer_state.global_step
    return [10 + (ids[0] + red) % 8 / 16 + ({colour}) for ids, red in zip(completion_ids, reds)]

def Width(completions, image, **_):
    return [each.width / 128 + ({width}) for each in image]
"""


@pytest.fixture
def check(tmp_path, monkeypatch):
    """Checks a job whose reward adds something to what has scored the run."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    harness.unpack(tmp_path, SEVENTH)

    def check(*keys, colour="0", width="0"):
        Path("own.py").write_text(REWARD.format(colour=colour, width=width))
        usual = "--data.path=rows.jsonl", "--rl.reward=own.py:colour,own.py:Width"
        job = resolve(["--job.config_file=job.toml", *usual, "--training.steps=4", *keys])
        if step := Resume(job).step_to_rescore():
            check_scores(job, step)
        return job

    return check


def test_a_variable_that_the_reward_reads_is_a_part_of_it(check, monkeypatch):
    reads = {"width": "float(os.environ['SHIFT'])"}
    monkeypatch.setenv("SHIFT", "0")
    check(**reads)
    assert os.path.getsize("calls") == 4  # each group once
    monkeypatch.setenv("SHIFT", "1")
    with pytest.raises(ConfigError, match="Width now gives 1.* instead of 0.*--to-step 0.*allow_"):
        check(**reads)
    os.remove("calls")
    check(ALLOW, **reads)
    check(LONGER, **reads)
    assert not os.path.exists("calls")


@pytest.mark.extended
@pytest.mark.parametrize(
    "noise",
    [
        "random.random()",
        "cached(ids[0])",
        "1e-4",  # other hardware
        "step != 0",  # a schedule
        "os.path.getsize('calls') < 20",  # the same for four rounds
    ],
)
def test_noise_is_no_change(check, noise):
    check(colour=noise)
    assert os.path.exists("calls")


@pytest.mark.extended
def test_a_rare_difference_must_last_longer(check):
    once = "os.path.getsize('calls') % 4 == 1 and os.path.getsize('calls') < 200"
    check(colour=once)
    with pytest.raises(ConfigError, match="colour now gives"):
        check(colour="os.path.getsize('calls') % 4 == 1")


@pytest.mark.extended
def test_a_noisy_function_hides_no_change_of_another(check):
    with pytest.raises(ConfigError, match="Width now gives"):
        check(colour="random.random()", width="1")


@pytest.mark.extended
def test_a_reward_that_cannot_be_called_vouches_for_no_result(check):
    with pytest.raises(
        ConfigError, match="cannot check.*FileNotFoundError.*allow_changes"
    ) as error:
        check(width="open('absent')")
    assert error.value.exit_code == 1
    check(ALLOW, width="open('absent')")


@pytest.mark.extended
def test_a_call_that_fails_once_is_repeated(check):
    check(colour="0 / (os.path.getsize('calls') > 1)")
    assert os.path.getsize("calls") == 5


@pytest.mark.extended
def test_a_schedule_over_more_steps_is_no_change(check):
    """The stored scores are those of the second half."""
    assert changed_reward(check(LONGER, colour="step < trainer_state.max_steps / 2"), 4) == ""
    assert changed_reward(check(LONGER, colour="1"), 4).startswith("colour now gives")


@pytest.fixture
def resume(check):
    """Returns the warnings of a rollout role that trains on, with a reward that reads a file."""
    job = check(LONGER, width="float(open('shift').read())")
    own = experiment.Experiment.starting(job, user_code.read(job), 0)
    experiment.write(job.run_folder, [], own)
    with contextlib.closing(EventLog(job.run_folder.events, run="r", role="s", name="s")) as log:
        log.emit(Kind.RUN, phase="end", cause="stopped by SIGINT", exit_code=130)

    def resume(*keys):
        warnings = []
        with opened(check(LONGER, *keys, width="float(open('shift').read())")) as inputs:
            asyncio.run(check_resume(inputs, warnings.append))
        return warnings

    return resume


def test_an_unfinished_run_keeps_no_score_of_another_reward(resume, check):
    Path("shift").write_text("0")
    assert resume() == [] and os.path.getsize("calls") == 4
    Path("shift").write_text("1")
    with pytest.raises(ConfigError, match="another reward: Width now.*--to-step 0.*allow_changes"):
        resume()
    job = check(LONGER, width="float(open('shift').read())")
    before = DiscardOrder.read(job)
    (warning,) = resume(ALLOW)
    assert "generated and scored again" in warning
    assert DiscardOrder.read(job) == DiscardOrder(
        saved_step(job), before.number + 1 if before else 1
    )


@pytest.mark.extended
def test_an_unfinished_run_waits_for_its_reward(resume, monkeypatch):
    with pytest.raises(ConfigError, match="cannot check.*FileNotFoundError.*tried again") as error:
        resume("--environment.outage_timeout_s=0.01")
    assert error.value.exit_code == 1 and resume(ALLOW) == []

    def pauses(*_):
        Path("shift").write_text("0")
        yield 0

    monkeypatch.setattr(judging, "doubling", lambda *_: pauses())
    (warning,) = resume()
    assert "tries again" in warning


OF_EPISODES = """
import os
from torchtitan_rl_ft import Judge, JudgeError

def score(prompt, response):
    if os.environ["SHIFT"] == "ask":
        try:
            return len(Judge("judge").ask("Is it right?"))
        except JudgeError:
            return 0
    seen = response.text, response.messages, response.transcript, list(response.token_ids)
    return len(repr(seen)) + float(os.environ["SHIFT"])

def hosted(environments, **_):
    return [1.0] * len(environments)
"""


@pytest.mark.extended
def test_episodes_are_scored_again_without_their_environment(tmp_path, monkeypatch):
    monkeypatch.setenv("SHIFT", "0")
    (own := tmp_path / "own.py").write_text(OF_EPISODES)
    episodes = EpisodeJob(tmp_path, rl__reward=[f"{own}:score", f"{own}:hosted"])
    asyncio.run(episodes.batch())
    job = resolve([f"--job.config_file={tmp_path}/job.toml"])
    assert changed_reward(job, 1) == ""
    monkeypatch.setenv("SHIFT", "1")
    assert changed_reward(job, 1).startswith("score now gives")
    monkeypatch.setenv("SHIFT", "ask")  # without engines, a judge gives no verdict
    groups = [{"name": "own"}, {"name": "judge", "role": "frozen", "model": f"{tmp_path}/model"}]
    job = resolve(
        [f"--job.config_file={tmp_path}/job.toml", f"--rollout.groups={json.dumps(groups)}"]
    )
    assert changed_reward(job, 1) == ""
