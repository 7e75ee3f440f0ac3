"""A real job whose replies end at stop strings loses its engine and rollout inside a reply."""

import re

import numpy as np
import pytest
from episode_job import GAME, Episodes
from gated_job import freeze_in_an_answer, scheduler_of
from job_run import Job
from sample_digests import DUMPS, sample_digests

from torchtitan_rl_ft.chaos import faults
from torchtitan_rl_ft.models.tokenizer import stored_tokenizer
from torchtitan_rl_ft.rollout.dumps import load_dump

pytestmark = [pytest.mark.extended, pytest.mark.alone]

STOPS, THOUGHT, STEPS = ["12", "34", "56", "70"], "<think>12</think>", (1, 2)
KEYS = {"training.steps": len(STEPS), "fault_tolerance.replica_groups": 1, "rollout.stop": STOPS}


def kill_in_a_reply(episodes, victim):
    job, held = episodes.job, episodes.hold()
    faults.stop(scheduler := scheduler_of(job), whole_tree=False)
    episodes.allow(held)
    job.wait_for(lambda: {*map(episodes.observations, held)} == {2}, "journaled results")
    frozen = freeze_in_an_answer(job, scheduler)
    job.strike(victim)
    faults.resume(frozen)


def run(folder, *victims):
    with Job(folder / "run") as job:
        episodes = Episodes(job, GAME | KEYS)
        file = episodes.model / "tokenizer.json"
        file.write_text(file.read_text().replace('"9"', f'"{THOUGHT}"'))
        episodes.start()
        for victim in victims:
            kill_in_a_reply(episodes, victim)
        episodes.finish()
    return [sample_digests(folder / "run", step) for step in STEPS]


def replies(folder):
    tokenizer = stored_tokenizer(folder / "model")
    for step in STEPS:
        arrays = load_dump(folder / "run" / DUMPS[1].format(rollout_id=step)).batch.arrays
        for row in np.split(arrays["tokens"], arrays["sample_offsets"][1:-1]):
            text = tokenizer.decode(row.tolist(), skip_special_tokens=False)
            assert text.count("<user>") == text.count("<eos><user>") + 1
            yield from re.findall("<assistant>(.*?)(?:<eos>|$)", text)


@pytest.mark.timeout(480)
def test_kills_change_no_reply_that_a_stop_string_ends(tmp_path):
    disturbed = run(tmp_path / "killed", "engine-0", "rollout")
    texts = [reply.replace(THOUGHT, "~") for reply in replies(tmp_path / "killed")]
    assert not any(stop in text[:-1] for text in texts for stop in STOPS)
    assert sum("~" in text and text[-2:] in STOPS for text in texts) >= 5
    assert disturbed == run(tmp_path / "undisturbed")
