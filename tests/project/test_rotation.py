"""CI's rotation reaches every file of extended tests."""

import random
from subprocess import CompletedProcess

import pytest
import rotation
from rotation import TURN_S, History, plan, plan_of_checkout, turns
from tiers import extended_seconds

OURS = extended_seconds()
UNEVEN = {"longer than any run": 10 * TURN_S} | {f"file {n}": 20 * n for n in range(1, 20)}
suites = pytest.mark.parametrize("seconds", [OURS, UNEVEN], ids=["ours", "uneven"])


def simulate(seconds, turn, history, left_s, failing=()):
    """The files that one CI run takes."""
    planned, ran = plan(seconds, turn, history.runs), []
    for file in planned.seconds:
        if not planned.starts(file, left_s):
            break
        left_s -= seconds[file]
        history.record(file, seconds[file], file in failing)
        ran.append(file)
    return ran


@suites
@pytest.mark.parametrize("first", [0, 1, 1234])
def test_without_a_history_consecutive_turns_run_every_file_even_without_time(seconds, first):
    runs = [simulate(seconds, first + n, History(), 0) for n in range(turns(seconds))]
    assert sorted(file for run in runs for file in run) == sorted(seconds)


@suites
@pytest.mark.parametrize("most_s", [0, 2 * TURN_S])
def test_with_a_history_no_passing_file_repeats_before_all_have_run(seconds, most_s):
    rng, history, ran = random.Random(0), History(), []
    broken = max(seconds, key=seconds.get)
    passing = seconds.keys() - {broken}
    while len(ran) < 2 * len(passing):
        has_failed = broken in history.runs
        run = simulate(seconds, rng.getrandbits(160), history, rng.uniform(0, most_s), {broken})
        assert run and (not has_failed or (run[0] == broken and run[1:]))
        ran += [file for file in run if file != broken]
    for start in range(len(passing)):
        assert set(ran[start : start + len(passing)]) == passing


def test_each_shard_fits_a_run_and_a_history_needs_no_more_runs_than_there_are_shards():
    for turn in range(turns(OURS)):
        assert sum(OURS[file] for file in plan(OURS, turn, {}).due) <= 1.25 * TURN_S
        rng, history = random.Random(turn), History()
        for _ in range(turns(OURS)):
            simulate(OURS, rng.getrandbits(160), history, 17 * 60)
        assert history.runs.keys() == OURS.keys()


def test_a_new_file_comes_first_and_measured_times_replace_estimates(tmp_path):
    for file in ("removed", "old"):
        History(tmp_path / "history").record(file, 7, failed=file == "removed")
    planned = plan({"old": 90, "new": 30}, 1, History(tmp_path / "history").runs)
    assert list(planned.seconds.items()) == [("new", 30), ("old", 7)]
    assert planned.due == ["new"]


@pytest.mark.parametrize("text", ["", "[]", '{"file": {"seconds": 1}}'])
def test_a_damaged_history_is_named_and_ignored(tmp_path, capsys, text):
    (tmp_path / "history").write_text(text)
    assert History(tmp_path / "history").runs == {}
    assert str(tmp_path / "history") in capsys.readouterr().err


def test_the_commit_chooses_the_turn_unless_the_variable_does(monkeypatch):
    monkeypatch.setattr(rotation.subprocess, "run", lambda a, **_: CompletedProcess(a, 0, "1f\n"))
    monkeypatch.delenv("CI_TURN", raising=False)
    history = History()
    assert plan_of_checkout(OURS, history) == plan(OURS, 31, {})
    history.record(min(OURS), 1, failed=True)
    monkeypatch.setenv("CI_TURN", "2")
    assert plan_of_checkout(OURS, history) == plan(OURS, 2, {})
    monkeypatch.setenv("CI_TURN", "2/9")
    with pytest.raises(SystemExit, match="CI_TURN must be a whole number"):
        plan_of_checkout(OURS, history)
