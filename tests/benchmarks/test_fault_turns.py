"""The accounts of `detection` and of ettr_live's mixed arm, and the limits of their job."""

import pytest

from benchmarks import detection
from benchmarks.common.live import mixed, turns
from benchmarks.detection import Trial
from benchmarks.sections import fault_table, faults
from benchmarks.sections.result import Result

COST = "hangs/max_cost_above_a_step_s"


def figures(*windows_s):
    fault = {"subject": "trainer-0", "act": "blocks", "noticed_s": None}
    windows = [fault | {"steps_s": steps_s} for steps_s in windows_s]
    return {"calm_s": [[9.0, 9.0], [11.0, 11.0]], "windows": windows, "problems": []}


def test_the_job_changes_no_limit_and_no_budget():
    words = ("--recovery.", "timeout", "health_check", "restart")
    assert not [key for key in turns.ARGUMENTS if key[0] == "-" and any(w in key for w in words)]


@pytest.mark.parametrize(
    "steps_s",
    [[35] + [10] * 9, [12.5] * 10, [35] + [10] * 19],
    ids=["a stall", "a lasting slowdown", "a long recovery"],
)
def test_ten_steps_bear_the_whole_loss(steps_s):
    kept = mixed.aims(figures(steps_s), timed=True)["throughput_kept_percent"]
    assert kept.value == pytest.approx(80) and not kept.met


def test_the_page_shows_the_throughput_and_the_worst_fault():
    text = " ".join(faults.throughput(Result(figures([45] + [10] * 9, [11.5] * 10))))
    assert "keeps 80.0 ±" in text and "lost 35 s" in text


def test_each_row_of_the_table_has_the_cost_of_its_own_fault():
    found = figures()
    for i, (subject, act) in enumerate(mixed.FAULTS, 1):
        steps_s = [10, 10, 10 + i, 25]  # the last one has a checkpoint
        found["windows"].append({"subject": subject, "act": act, "steps_s": steps_s})
    found["preemptions"] = [{"subject": "job", "act": mixed.PREEMPTED, "steps_s": [60, 10]}]
    lone = {"step_s": 20, "kills": [{"steps": 0.5}, {"steps": 1}]}
    hosts = {"recovery": {"step_s": 2, "losses": [{"stall_s": 7}]}}
    rows = fault_table.rows(Result(found), Result(lone), Result(hosts))
    assert {row.fault: (row.costs_s, row.step_s) for row in rows} == {
        "A trainer crashes": ([1], 10),
        "The only trainer crashes": ([10, 20], 20),
        "An engine crashes": ([4], 10),
        "A trainer or engine hangs": ([2, 5], 10),
        "A trainer runs out of memory": ([3, 6], 10),
        "The job is preempted": ([50], 10),
        "A worker host is lost": ([7], 2),
    }


@pytest.mark.parametrize(
    ("trial", "missed"),
    [
        (Trial("just in time", "hang", 16, cost_s=32, step_s=2), set()),
        (Trial("late", "hang", 16, cost_s=33, step_s=2), {COST}),
        (Trial("no recovery", "hang", 16), {COST}),
        (Trial("not found", "hang"), {COST, "recall"}),
        (Trial("false alarm", "innocent", 16), {"precision"}),
    ],
)
def test_one_bad_trial_misses_the_aim(trial, missed):
    aims = detection.aims_of([*[Trial("good", "hang", 16, cost_s=17)] * 9, trial], [])
    assert {name for name, aim in aims.items() if not aim.met} == missed
