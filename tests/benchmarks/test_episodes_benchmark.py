"""The benchmark of episodes, without its jobs."""

import pytest

from benchmarks import report
from benchmarks.common.learning import example_job
from benchmarks.common.learning.record import Kill, Loss, Repeat, Run, Step
from benchmarks.episodes import figures, lookup_runs, repeats
from benchmarks.episodes.tables import tables
from benchmarks.episodes.work import Work
from benchmarks.versus_trl.trl_side import Setup
from torchtitan_rl_ft.rollout.serving_client import sample_seed

ENGINE, WORKER = 1, 10


def token(at_s, row, position):
    tokens = [[sample_seed(0, 0, row, 0), position]]
    return {"kind": "pass", "mono_s": at_s, "pid": ENGINE, "tokens": tokens}


def call(at_s, pid, row, turn):
    return {"kind": "call", "mono_s": at_s, "pid": pid, "row": row, "turn": turn}


def result(at_s, pid):
    return {"kind": "result", "mono_s": at_s, "pid": pid}


def work_with(*later):
    """At 5 s, row 0 is in its second call and row 1 in its second reply. Row 2 has ended, and
    row 3 is of another step."""
    work = Work(range(3))
    for row in range(4):
        work.read([token(0, row, 3), call(1, WORKER + row, row, 1), result(3, WORKER + row)])
    work.read([token(3.5, 0, 6), call(4, WORKER, 0, 2), token(4, 1, 6), token(4.5, 1, 7)])
    work.read([*later, call(20, WORKER + 1, 1, 2), result(21, WORKER + 1)])
    assert work.distinct() == (6, 5)
    return work


def test_a_token_is_repeated_if_its_position_is_sampled_again():
    work = work_with(result(6, WORKER), token(7, 1, 6), token(8, 1, 7))
    assert work.cost("engine", {ENGINE}, 5) == Repeat("engine", 1, Loss(5, 2, 3), Loss(5, 0, 2))
    assert work.cost("rollout", set(), 5).tokens == Loss(5, 2, 5)


def test_a_killed_call_counts_until_the_kill_and_a_replayed_one_in_full():
    again = call(9, 99, 0, 2), result(11, 99)
    assert work_with(*again).cost("worker", {WORKER}, 5).tool_time == Loss(5, 1, 3)
    replayed = work_with(call(6, 99, 0, 1), result(8, 99), *again)
    assert replayed.cost("worker", {WORKER}, 5).tool_time == Loss(5, 3, 3)


def run(steps=(), kills=0, **fields):
    return Run([], list(steps), [], [Kill("rollout", 1.0)] * kills, 9.0, [], **fields)


def killed(*percents):
    return run(repeats=[Repeat("rollout", 32, Loss(100, p, 100), Loss(9, 0, 9)) for p in percents])


def stepped(*times, calls=0.9):
    return run(Step(i, at_s, 48, 9600, 960, calls=calls) for i, at_s in enumerate(times, 1))


def missed(runs):
    return {name: aim.value for name, aim in figures.aims(runs).items() if not aim.met}


@pytest.mark.parametrize(
    ("percents", "verdict"), [((1, 2, 3), "met   "), ((1, 4), "undecided"), ((7, 8, 9), "MISSED")]
)
def test_the_verdict_follows_the_interval_of_the_kills(capsys, percents, verdict):
    runs = {"repeats/resume": killed(*percents), "repeats/replay": killed(90)}
    report.finish("episodes", {}, figures.aims(runs))
    assert f"{verdict} rollout_repeats_tokens_percent" in capsys.readouterr().out
    assert "| replay | rollout | 1 | 32 | 90.0 | 0.0 | 100 and 100 |" in tables(runs)["repeats"]


def test_a_trainer_whose_episodes_call_no_tool_is_a_miss():
    runs = {"speed/ours": stepped(90, 100, 110), "speed/trl": stepped(40, 60, 100, calls=0)}
    assert missed(runs) == {"calls_per_episode": 0}
    assert figures.aims(runs)["speedup"].value == pytest.approx(3, abs=0.05)


def test_the_worst_seed_decides_and_every_seed_is_shown():
    runs = {"untrained": run(scores={"correct": 50})}
    runs["learning/0"] = run(kills=4, scores={"correct": 98})
    runs["learning/1"] = run(kills=3, scores={"correct": 86})
    assert missed(runs) == {"gain_points": 36, "kills_that_missed": 1}
    runs["learning/2"] = run()
    assert "not scored" in tables(runs)["learning"] and "accuracy_percent" in missed(runs)


def test_the_slow_job_has_the_seeds_that_the_log_is_read_with(tmp_path):
    job = example_job.resolved(repeats.arguments(tmp_path / "log", "resume", 2), repeats.CONFIG)
    assert (job.get("rl.seed"), job.get("rl.samples_per_prompt")) == (0, 1)


def test_trl_gets_the_limits_of_the_job(tmp_path):
    limits = ["--environment.max_turns", "3", "--environment.max_reply_tokens", "20"]
    job = example_job.resolved(limits, lookup_runs.CONFIG)
    config = lookup_runs.trl_config(job, Setup(tmp_path, ranks=2))
    assert config["max_tool_calling_iterations"] == 2
    assert config["generation_kwargs"] == {"max_new_tokens": 20}
    assert config["max_completion_length"] == job.get("rollout.max_response_tokens")
