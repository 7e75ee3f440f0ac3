"""Real jobs lose every role while episodes are in flight. A tool that appends to a file shows how
often each call ran; `pytest -rP` prints the table."""

import math
import re
from collections import Counter
from dataclasses import dataclass

import numpy as np
import pytest
import stretching
import torch
from calling_model import AMOUNTS, ASSISTANT, END
from episode_job import GAME, GROUPS, SAMPLES, TOOL, Episode, Episodes
from family_job import assert_engine_routes
from gated_job import freeze_in_an_answer, scheduler_of
from hf_models import transformers_model
from job_run import SUPERVISOR, Job
from kept_responses import trained_responses
from logged_tools import BEFORE_THIRD_CALL
from lost_groups import lost_groups
from reference_trainer import Reference, served_steps
from sample_digests import DUMPS, sample_digests
from weight_distance import load_weights, share_of_update

from torchtitan_rl_ft.base.events.log import Kind
from torchtitan_rl_ft.base.exit_codes import ExitCode
from torchtitan_rl_ft.base.run_folder import ProcessId
from torchtitan_rl_ft.job.chaos import faults
from torchtitan_rl_ft.models.token_records.routes import ROUTES
from torchtitan_rl_ft.models.tokenizer import stored_tokenizer
from torchtitan_rl_ft.rollout.dumps import load_dump
from torchtitan_rl_ft.task.environments import names
from torchtitan_rl_ft.trainer.train_dumps import load_train_dump

pytestmark = [pytest.mark.extended, pytest.mark.timeout(480)]


# Tools and environments -----------------------------------------------------------------

# One in each step. The checkpoint of step 3 makes "all trainers" and "job" go back.
KILLS = ("worker", "engine-0", "trainer-1", "serving", "all trainers", "job", "rollout")
LOSE_INSTANCES = ("worker", "job", "rollout")
STEPS = range(1, len(KILLS) + 1)
TRAIN_DUMP = "trained/{rollout_id}.safetensors"
KEYS = {"training.steps": len(KILLS), "rollout.save_debug_train_data": TRAIN_DUMP}
LIMIT = 1e-4  # of the distance that training moved the weights


@dataclass
class Hit:
    """The episodes that a kill hit."""

    calling: list[Episode]  # inside their second call
    replying: list[Episode]  # between their second and third call

    @property
    def running_calls(self):
        return [episode.call(2) for episode in self.calling]

    @property
    def finished_calls(self):
        first = [episode.call(1) for episode in self.calling + self.replying]
        return first + [episode.call(2) for episode in self.replying]


def workers(job):
    workers = names.IDLE, names.PLAYING, names.STEPPING, names.ORPHAN
    return names.find(job.folder.path, names.TEMPLATE, *workers)


def freeze_in_a_reply(job, scheduler):
    """The engine slows down meanwhile, or a busy test could miss all replies."""
    with stretching.stretched(job.folder.path, generate=0.05):
        return freeze_in_an_answer(job, scheduler)


def kill_all_trainers(job):
    rewinds = len(job.events(Kind.SUPERSEDE))
    job.strike("trainer-0", "trainer-1")
    job.wait_event(Kind.SUPERSEDE, rewinds + 1)


def kill_job(job):
    assert workers(job)
    job.kill()
    del job.processes[SUPERVISOR]
    job.wait_for(lambda: not workers(job), "the end of the workers", 30)
    job.kill_the_rest()


def kill_in_flight(episodes, victim):
    job, held = episodes.job, episodes.hold()
    assert len(held) >= SAMPLES, "the model has stopped calling its tool"
    hit, scheduler = Hit(held[::2], held[1::2]), scheduler_of(job)
    faults.stop(scheduler, whole_tree=False)
    episodes.allow(hit.replying, BEFORE_THIRD_CALL)
    job.wait_for(lambda: {*map(episodes.observations, hit.replying)} == {2}, "journaled results")
    frozen = freeze_in_a_reply(job, scheduler)
    if victim == "worker":
        hit = Hit(hit.calling[:1], hit.replying[-1:])
        for episode in hit.calling + hit.replying:
            assert faults.kill(ProcessId.of(episode.pid))
    elif victim == "all trainers":
        kill_all_trainers(job)
    elif victim == "job":
        kill_job(job)
        episodes.start()
    elif victim == "rollout":
        attempts = job.attempts(victim)
        assert faults.kill(job.process_of(victim), whole_tree=False)
        job.wait_event(Kind.SPAWN, attempts + 1, subject=victim)
    else:
        job.strike(victim)
    faults.resume(frozen)
    episodes.allow(held)
    return hit


def kill_everything(folder, keys):
    with Job(folder / "run") as job:
        stretching.prepare(job)
        episodes = Episodes(job, KEYS | keys).start()
        hits = {victim: kill_in_flight(episodes, victim) for victim in KILLS}
        episodes.finish()
        assert job.left(within_s=10) == [] and workers(job) == []
    assert any(move.data["tokens"] for move in job.events(Kind.MOVE)), "no reply was continued"
    assert len(job.events(Kind.SUPERSEDE)) >= 2
    assert {row["policy_age/max"] for row in job.metrics()} == {0}
    return episodes, hits


def repeated_calls(episodes, hits):
    """Prints the table, and returns the runs of the calls that did not run once."""
    runs = episodes.runs()

    def cell(calls):
        assert calls and all(call in runs for call in calls)
        counts = Counter(runs[call] for call in calls)
        return ", ".join(f"{n} ran {times}x" for times, n in sorted(counts.items()))

    print("| killed | finished calls | running calls |\n|---|---|---|")
    for victim, hit in hits.items():
        print(f"| {victim} | {cell(hit.finished_calls)} | {cell(hit.running_calls)} |")
    print(f"all calls: {cell(runs)}")
    return {call: times for call, times in runs.items() if times != 1}


def trained_samples(job):
    """By (group, sample). No episode is in two batches."""
    files = (job.folder.path / DUMPS[1].format(rollout_id=n + 1) for n in range(job.step()))
    samples = [sample for file in files for sample in load_dump(file).samples()]
    found = {(sample.group_id, sample.index % SAMPLES): sample for sample in samples}
    assert len(found) == len(samples)
    return found


class EpisodeReference(Reference):
    def sampled_tokens(self, dump):
        """A reply runs from the template's <assistant> to the end token."""
        sampled = super().sampled_tokens(dump)
        for n, row in enumerate(dump["tokens"].split(dump["sample_offsets"].diff().tolist())):
            replying = False
            for position, token in enumerate(row.tolist()):
                sampled[n, position] = replying
                replying = token != END if replying else token == ASSISTANT
        return sampled


class TrainsOnObservations(EpisodeReference):
    def batch(self, step):
        batch = super().batch(step)
        inside = torch.arange(batch.mask.shape[1]) < batch.lengths[:, None] - 1
        batch.mask = (batch.mask.cumsum(1) > 0) & inside
        return batch


def total(replies):
    """The reward of `Game`. The call of a truncated reply does not run."""
    ends = [n for n, token in enumerate(replies) if token == END]
    return sum(AMOUNTS.get(t, 0) for t in replies[: max(ends, default=0)]) if replies else None


def distance(episodes, kind=EpisodeReference, reward=total):
    run = episodes.job.folder.path
    reference = kind(run, episodes.keys, reward)
    initial, exported = load_weights(episodes.model), load_weights(run / "export")
    share = share_of_update(initial, reference.train(), exported)
    print(f"{kind.__name__}, {reward.__name__}: {share:.1e} of the update")
    return share, reference


def check_against_reference(episodes):
    share, reference = distance(episodes)
    assert share < LIMIT
    assert distance(episodes, TrainsOnObservations)[0] > 10 * LIMIT
    return reference, served_steps(reference)


@pytest.fixture(scope="module")
def calm(tmp_path_factory):
    with Job(tmp_path_factory.mktemp("calm") / "run") as job:
        return Episodes(job, KEYS | GAME).start().finish()


def test_the_reference_reproduces_the_weights_and_every_reply_token_has_its_logprob(calm):
    reference, _ = check_against_reference(calm)
    for step in STEPS:
        dump = load_train_dump(calm.job.folder.path / TRAIN_DUMP.format(rollout_id=step)).arrays
        batch, trained = reference.batch(step), dump["loss_mask"].astype(bool)
        engine = batch.engine_logprobs[batch.mask].numpy()
        np.testing.assert_allclose(dump["policy_logprobs"][trained], engine, atol=1e-4)
    replies = {
        sample.output_ids.count(ASSISTANT) + 1 for sample in trained_samples(calm.job).values()
    }
    assert replies == {1, 2, 3, 4} and set(calm.runs().values()) == {1}


@pytest.mark.parametrize("recovery", ["replay", "resume"])
def test_kills_repeat_only_the_promised_calls_and_leave_no_trace(calm, recovery, tmp_path):
    episodes, hits = kill_everything(tmp_path, GAME | {"environment.recovery": recovery})
    job, lost = episodes.job, [hits[victim] for victim in LOSE_INSTANCES]

    if recovery == "replay":
        twice = [call for hit in lost for call in hit.finished_calls + hit.running_calls]
    else:  # a running call outlives rollout, and its result is handed over
        twice = hits["worker"].running_calls + hits["job"].running_calls
    assert repeated_calls(episodes, hits) == dict.fromkeys(twice, 2)
    assert len(episodes.runs()) == len(calm.runs()), "a call ran again under another id"
    recoveries = [
        event.data["recovery"] for event in job.events(Kind.PARTIAL) if event.phase == "recover"
    ]
    assert recoveries == [recovery] * sum(len(hit.calling + hit.replying) for hit in lost)

    samples = trained_samples(job)
    for episode in hits["all trainers"].calling + hits["job"].calling:
        # The same weights have another number after a rewind, so a repeated turn would show.
        versions = samples[episode.group, episode.sample].versions
        assert versions[0] < versions[-1]

    assert job.audit().dropped == {} and lost_groups(job.folder) == {}
    assert trained_responses(job.folder) == trained_responses(calm.job.folder)
    runs = calm.job.folder.path, job.folder.path
    for step in STEPS:
        assert sample_digests(runs[0], step) == sample_digests(runs[1], step), f"step {step}"
    weights = map(load_weights, (calm.model, runs[0] / "export", runs[1] / "export"))
    assert share_of_update(*weights) == 0


def test_abandon_repeats_no_call_and_leaves_only_lost_episodes_unjudged(tmp_path):
    episodes, hits = kill_everything(tmp_path, TOOL | {"environment.recovery": "abandon"})
    assert repeated_calls(episodes, hits) == {}

    job, samples = episodes.job, trained_samples(episodes.job)
    unjudged = {key for key, sample in samples.items() if math.isnan(sample.reward)}
    assert unjudged and not any(any(samples[key].mask) for key in unjudged)
    assert sum({row["step"]: row["reward/missing"] for row in job.metrics()}.values()) == len(
        unjudged
    )
    dropped = {(group, n) for group in lost_groups(job.folder) for n in range(SAMPLES)}
    calling = {(e.group, e.sample) for victim in LOSE_INSTANCES for e in hits[victim].calling}
    # A last reply may have ended one of these.
    replying = {(e.group, e.sample) for victim in LOSE_INSTANCES for e in hits[victim].replying}
    assert calling <= unjudged | dropped <= calling | replying


def test_async_episodes_go_on_without_trainers_and_a_failed_reset_is_no_zero(tmp_path):
    keys = {"rl.mode": "async", "rl.max_policy_age": 1, "training.steps": 6}
    with Job(tmp_path / "run") as job:
        episodes = Episodes(job, keys | {"environment.factory": "logged_tools.py:ThreeSeats"})
        episodes.allow(episodes.start().hold(2 * GROUPS))

        held = episodes.hold(2 * GROUPS)
        with faults.stopped(ProcessId.of(job.processes[SUPERVISOR].pid), whole_tree=False):
            job.strike("trainer-0", "trainer-1")
            calls = len(episodes.runs())
            episodes.allow(held)
            job.wait_event(Kind.ACCEPT, 4 * GROUPS)
            assert len(episodes.runs()) > calls and job.step() == 2

        episodes.hold(2 * GROUPS)
        kill_all_trainers(job)
        episodes.finish()
    assert set(episodes.runs().values()) == {1} and job.audit().dropped == {}

    samples = trained_samples(job).values()
    (failed,) = (sample for sample in samples if math.isnan(sample.reward))
    assert failed.output_ids == [] and failed.prompt["index"] == 1
    assert "reset: its process ended (exit code 7)" in job.out() + job.err()

    def zero_if_failed(replies):
        return total(replies) or 0

    _, served = check_against_reference(episodes)
    assert distance(episodes, reward=zero_if_failed)[0] > 10 * LIMIT
    policies = [{served[version] for version in s.versions if version > 0} for s in samples]
    assert max(map(len, policies)) > 1, "the weights changed in no episode"


def test_every_token_of_every_turn_keeps_the_engines_experts_through_kills(tmp_path):
    victims = "engine-0", "rollout"
    # The weights hardly change, so the first model's experts are those of every step.
    keys = {"training.steps": len(victims), "optimizer.lr": 1e-12, "model.flavor": "hf"}
    with Job(tmp_path / "run") as job:
        stretching.prepare(job)
        episodes = Episodes(job, GAME | keys | {"fault_tolerance.replica_groups": 1}, experts=True)
        episodes.start()
        for victim in victims:
            kill_in_flight(episodes, victim)
        episodes.finish()
    assert any(move.data["tokens"] for move in job.events(Kind.MOVE)), "no reply was continued"
    assert not [event for event in job.events(Kind.PARTIAL) if event.phase == "discard"]
    for step in 1, 2:
        dump = job.folder.path / DUMPS[1].format(rollout_id=step)
        assert_engine_routes(dump, transformers_model(episodes.model))
        routes = load_dump(dump).batch.sample_records(ROUTES, 0).values
        assert len(np.unique(routes.reshape(-1, 6), axis=0)) > 3, "the tokens' experts must differ"


def test_an_environment_that_always_fails_stops_the_job_with_one_error(tmp_path):
    with Job(tmp_path / "run") as job:
        keys = {"fault_tolerance.replica_groups": 1, "environment.outage_timeout_s": 5}
        Episodes(job, keys | {"environment.factory": "logged_tools.py:BrokenStep"}).start()
        assert job.end() == ExitCode.CONFIG, job.story()
        assert job.left(within_s=10) == [] and workers(job) == []
    (error,) = job.error_lines()
    print(error)
    assert "environment.factory" in error
    assert "RuntimeError: the sandbox is down (logged_tools.py:" in error
    assert 'raise RuntimeError("the sandbox is down")' in job.err()
    assert job.err().count("Traceback") == 1 and job.attempts("rollout") <= 1


# Replies that end at stop strings -------------------------------------------------------

STOPS, THOUGHT, STOP_STEPS = ["12", "34", "56", "70"], "<think>12</think>", (1, 2)
STOP_KEYS = {
    "training.steps": len(STOP_STEPS),
    "fault_tolerance.replica_groups": 1,
    "rollout.stop": STOPS,
}


def kill_in_a_reply(episodes, victim):
    job, held = episodes.job, episodes.hold()
    faults.stop(scheduler := scheduler_of(job), whole_tree=False)
    episodes.allow(held)
    job.wait_for(lambda: {*map(episodes.observations, held)} == {2}, "journaled results")
    frozen = freeze_in_a_reply(job, scheduler)
    job.strike(victim)
    faults.resume(frozen)


def run_with_stops(folder, *victims):
    with Job(folder / "run") as job:
        stretching.prepare(job)
        episodes = Episodes(job, GAME | STOP_KEYS)
        file = episodes.model / "tokenizer.json"
        file.write_text(file.read_text().replace('"9"', f'"{THOUGHT}"'))
        episodes.start()
        for victim in victims:
            kill_in_a_reply(episodes, victim)
        episodes.finish()
    return [sample_digests(folder / "run", step) for step in STOP_STEPS]


def reply_texts(folder):
    tokenizer = stored_tokenizer(folder / "model")
    for step in STOP_STEPS:
        arrays = load_dump(folder / "run" / DUMPS[1].format(rollout_id=step)).batch.arrays
        for row in np.split(arrays["tokens"], arrays["sample_offsets"][1:-1]):
            text = tokenizer.decode(row.tolist(), skip_special_tokens=False)
            assert text.count("<user>") == text.count("<eos><user>") + 1
            yield from re.findall("<assistant>(.*?)(?:<eos>|$)", text)


def test_kills_change_no_reply_that_a_stop_string_ends(tmp_path):
    disturbed = run_with_stops(tmp_path / "killed", "engine-0", "rollout")
    texts = [reply.replace(THOUGHT, "~") for reply in reply_texts(tmp_path / "killed")]
    assert not any(stop in text[:-1] for text in texts for stop in STOPS)
    assert sum("~" in text and text[-2:] in STOPS for text in texts) >= 5
    assert disturbed == run_with_stops(tmp_path / "undisturbed")
