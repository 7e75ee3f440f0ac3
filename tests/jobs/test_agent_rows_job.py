"""Real jobs of an agent with several rows per episode, against the reference and through kills.
`pytest -rP` prints the distances."""

import dataclasses
import json
from collections import Counter

import pytest
import stretching
import torch
from calling_model import ASSISTANT, END
from episode_job import GROUPS, SAMPLES, Episodes
from gated_job import freeze_in_an_answer, scheduler_of
from job_run import FAKES, WAIT_S, Job
from phase_strike import strike
from reference_agent import AgentReference, dumped_rows
from reference_jobs import LIMIT
from reference_trainer import LOGPROB_LIMIT
from sample_digests import DUMPS
from weight_distance import load_weights, share_of_update

from torchtitan_rl_ft.base.events.log import Kind
from torchtitan_rl_ft.base.run_folder import ProcessId
from torchtitan_rl_ft.job.chaos import faults
from torchtitan_rl_ft.journal.read_only import read_journal

pytestmark = [pytest.mark.extended, pytest.mark.timeout(600)]

KILLS = {1: "worker", 2: "trainer-1", 3: "engine-0", 4: "rollout"}  # by step
KEYS = {
    "training.steps": len(KILLS),
    "environment.agent": f"{FAKES}/branching_agent.py:play",
    "environment.max_turns": 10,
    "environment.max_reply_tokens": 96,
    "rl.updates_per_batch": 2,
    "rl.loss": "gspo",
    "rl.loss_norm": "sample",
    "rl.clip_ratio_low": 0.003,
    "rl.clip_ratio_high": 0.004,
    "rl.overlong_buffer_tokens": 210,
    "rl.overlong_penalty": 20.0,
}


class AveragesOverRows(AgentReference):
    def loss(self, model, batch):
        return super().loss(model, [rows.take([i]) for rows in batch for i in range(len(rows))])


class ComparesRows(AgentReference):
    def credit(self, played):
        owners = [i for i, episode in enumerate(played) for _ in self.rows(episode)]
        by_row = super().credit([played[i] for i in owners])
        return by_row[[owners.index(i) for i in range(len(played))]]


class TrainsRepeatedReplies(AgentReference):
    def batch(self, step):
        def every_reply(rows):
            before = rows.tokens[:, :-1]
            position = torch.arange(before.shape[1])
            opened, closed = ((position * (before == t)).cummax(1).values for t in (ASSISTANT, END))
            logprobs = self.old_logprobs(None, rows)
            return dataclasses.replace(rows, mask=opened > closed, engine_logprobs=logprobs)

        return list(map(every_reply, super().batch(step)))


class PenalizesAllRows(AgentReference):
    def length(self, rows):
        return sum(sum(row.sampled) for row in rows)


class HasOneRatioPerEpisode(AgentReference):
    def ratio(self, logprobs, batch):
        mean = (logprobs - self.old_logprobs(logprobs, batch))[batch.mask].mean()
        return (mean.detach() + logprobs - logprobs.detach()).exp()


def agent_job(job):
    return Episodes(job, KEYS, call_logit=-24.0, end_logit=0.5)


def calls_of(job):
    return job.folder.path.parent / "calls"


def rows_of(job, step):
    """Parallel requests open their rows in any order."""
    return Counter(
        row for row, _ in dumped_rows(job.folder.path / DUMPS[1].format(rollout_id=step))
    )


def distance(calm, name, expected, job):
    exported = load_weights(job.folder.path / "export")
    share = share_of_update(load_weights(calm.model), expected, exported)
    print(f"{name}: {share:.1e} of the update")
    return share


def reference_for(calm, kind=AgentReference):
    return kind(calm.job.folder.path, calm.keys, calls_of(calm.job) / "played")


@pytest.fixture(scope="module")
def calm(tmp_path_factory):
    with Job(tmp_path_factory.mktemp("calm") / "run") as job:
        return agent_job(job).start().finish()


def test_the_reference_reproduces_the_job_from_the_agents_own_record(calm):
    reference, sizes = reference_for(calm), Counter()
    for step, metrics in zip(KILLS, calm.job.metrics(), strict=True):
        played = reference.played(step)
        rows = [row for episode in played for row in reference.rows(episode)]
        sizes.update(len(reference.rows(episode)) for episode in played)
        assert Counter(rows) == rows_of(calm.job, step)
        assert metrics["samples"] == len(played) == GROUPS * SAMPLES
        assert metrics["trained_tokens"] == sum(sum(row.sampled) for row in rows)
        assert metrics["response_tokens/mean"] * len(played) == metrics["trained_tokens"]
        rewards = sum(map(reference.score, played))
        assert metrics["reward/mean"] * len(played) == pytest.approx(rewards, abs=1e-4)
        assert metrics["logprob_diff/engine/engine-0"] < LOGPROB_LIMIT
    print(f"episodes by their number of rows: {sorted(sizes.items())}")
    assert set(sizes) == {1, 2, 3, 4, 5}
    assert distance(calm, "reference", reference.train(), calm.job) < LIMIT


@pytest.mark.parametrize("wrong", AgentReference.__subclasses__())
def test_a_reference_with_another_rule_for_rows_disagrees(calm, wrong):
    assert distance(calm, wrong.__name__, reference_for(calm, wrong).train(), calm.job) > 10 * LIMIT


def kill_among_sub_agents(job, step, delegating):
    calls, victim, indices = calls_of(job), KILLS[step], range((step - 1) * GROUPS, step * GROUPS)

    def held():
        return [int(pid) for i in indices for pid in (calls / f"held-{i}").read_text().split()]

    def release():
        for i in indices:
            (calls / f"hold-{i}").unlink()

    def all_wait_for_the_engine():
        with read_journal(job.folder.journal) as rows:
            last = rows("SELECT record, max(id) FROM turns GROUP BY group_id, sample")
            return all(json.loads(record)["type"] != "Reply" for record, _ in last)

    job.wait_for(lambda: len(held()) == delegating, "the sub-agents")
    job.wait_until_ready()
    if victim == "worker":
        for pid in held()[::2]:
            assert faults.kill(ProcessId.of(pid))
        release()
    elif victim == "trainer-1":
        with stretching.stretched(job.folder.path, compute=1):
            release()
            strike(job.folder.events, victim, "forward_backward", timeout_s=WAIT_S)
    else:
        faults.stop(scheduler := scheduler_of(job), whole_tree=False)
        release()
        job.wait_for(all_wait_for_the_engine, "the next requests")
        with stretching.stretched(job.folder.path, generate=0.05):  # or a busy test could miss it
            frozen = freeze_in_an_answer(job, scheduler)
        job.strike(victim)
        faults.resume(frozen)


def test_kills_leave_no_trace(calm, tmp_path):
    reference = reference_for(calm)
    with Job(tmp_path / "run") as job:
        stretching.prepare(job)
        episodes = agent_job(job)
        for i in range(len(KILLS) * GROUPS):
            (calls_of(job) / f"hold-{i}").touch()
            (calls_of(job) / f"held-{i}").touch()
        episodes.start()
        for step in KILLS:
            delegating = sum(len(episode["exchanges"]) > 2 for episode in reference.played(step))
            kill_among_sub_agents(job, step, delegating)
        episodes.finish()
    recoveries = [event for event in job.events(Kind.PARTIAL) if event.phase == "recover"]
    print(f"replayed turns: {[event.data['turns'] for event in recoveries]}")
    assert {(e.attempt, e.data["recovery"]) for e in recoveries} == {(1, "replay"), (2, "replay")}
    moved = [move.data["tokens"] for move in job.events(Kind.MOVE)]
    print(f"tokens of the requests that lost their engine: {moved}")
    assert moved and job.events(Kind.HEAL)
    for step in KILLS:
        assert rows_of(job, step) == rows_of(calm.job, step)
    assert distance(calm, "no kills", load_weights(calm.job.folder.path / "export"), job) < LIMIT
    assert distance(calm, "reference", reference.train(), job) < LIMIT
