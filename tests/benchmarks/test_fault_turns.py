"""The accounts of `detection` and of ettr_live's mixed arm, and the limits of their job."""

import pytest

from benchmarks import detection
from benchmarks.common.live import mixed, turns
from benchmarks.detection import Trial
from benchmarks.sections import fault_table, faults
from benchmarks.sections.result import Result

COST = "hangs/max_cost_above_a_step_s"


def figures(*windows_s):
    """A round for each of `windows_s`, in which every fault has those steps."""
    windows = [window(*fault, steps_s) for steps_s in windows_s for fault in mixed.FAULTS]
    return {"windows": windows, "problems": []}


def window(subject, act, steps_s, calm_s=(9, 10, 25)):
    times = {"steps_s": steps_s, "calm_s": calm_s, "recovery_steps": 3}
    return {"subject": subject, "act": act, **times}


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


def test_the_loss_is_divided_among_the_recoveries_and_the_later_steps():
    by_act, later = mixed.lost_points(figures([25, 10, 10, 20] + [10] * 6)["windows"])
    assert [*by_act.values(), later] == pytest.approx([4, 4, 4, 8])


def test_the_page_names_the_steps_of_a_long_recovery_that_it_leaves_out():
    found = figures([10] * 10)
    found["windows"][0] |= {"steps_s": [10] * 10 + [12] * 7 + [10] * 4, "recovery_steps": 17}
    text = " ".join(" ".join(faults.throughput(Result(found))).split())
    assert "keeps 100.0 %" in text and "those 7 steps, whose median was 1.20 times" in text


def test_neither_unequal_faults_nor_a_drift_in_speed_widen_the_interval():
    windows = [
        window(*fault, [step_s * (1 + cost)] + [step_s] * 9, [step_s])
        for step_s in (5, 6, 7)
        for cost, fault in enumerate(mixed.FAULTS)
    ]
    aims = mixed.aims({"windows": [*windows, windows[-1]], "problems": []}, timed=True)
    assert aims["throughput_kept_percent"].value == pytest.approx(80)
    assert aims["error_points"].value == pytest.approx(0)


def test_the_page_shows_the_throughput_and_the_worst_fault():
    text = " ".join(faults.throughput(Result(figures([45] + [10] * 9, [11.5] * 10))))
    text = " ".join(text.split())
    assert "keeps 80.5 %" in text and "74.1 to 87.0 %" in text and "lost 35 s" in text


def test_each_row_of_the_table_has_the_cost_of_its_own_fault():
    found = figures()
    for i, (subject, act) in enumerate(mixed.FAULTS, 1):
        steps_s = [10, 10, 10 + i, 25]  # the last one has a checkpoint
        found["windows"].append(window(subject, act, steps_s))
    found["preemptions"] = [window("job", mixed.PREEMPTED, [60, 10])]
    lone = {"step_s": 20, "kills": [{"steps": 0.5}, {"steps": 1}]}
    hosts = {"recovery": {"step_s": 2, "losses": [{"stall_s": 7}]}}
    rows = fault_table.rows(Result(found), Result(lone), Result(hosts))
    assert {row.fault: (row.costs_s, row.step_s) for row in rows} == {
        "A trainer crashes": ([1], 10),
        "The only trainer crashes": ([10, 20], 20),
        "An engine crashes": ([4], 10),
        "A trainer hangs": ([5], 10),
        "An engine hangs": ([2], 10),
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
