"""ETTR and the time per phase of colocated jobs, against hand computations."""

import pytest
from run_events import Log, summary
from test_ettr import lost

from torchtitan_rl_ft.base.events.ettr import measure
from torchtitan_rl_ft.base.events.history import MAX_STEPS
from torchtitan_rl_ft.base.events.log import Kind
from torchtitan_rl_ft.base.events.model import JobRecord, RunModel, fold
from torchtitan_rl_ft.base.events.types import decode_all
from torchtitan_rl_ft.reports.summary import render


def job(**layout):
    log = Log(**layout)
    log.start(startup_s=10.0)
    return log


def steps(log, count, groups=None):
    """Each has 2 s of generation, 1 s to take the devices, and 3 s of training."""
    for _ in range(count):
        log.rollout(2.0)
        for name in groups or log.groups:
            log.phase(name, "quorum")
        log.now_s += 1.0
        log.emit("trainer-0", Kind.MEMORY, phase="take", seconds=1.0)
        log.train(3.0, groups)


@pytest.mark.parametrize(
    ("layout", "devices", "training"),
    [
        ({}, 1, 1),
        (dict(groups=2, engines=3), 3, 2),
        (dict(groups=2, engines=4, ranks={"trainer": 4, "engine": 2}), 8, 8),
        (dict(groups=1, engines=3, ranks={"trainer": 4, "engine": 1, "engine-0": 4}), 6, 4),
    ],
)
def test_each_device_counts_once(layout, devices, training):
    log = job(**layout)
    steps(log, 5)
    found = measure(log.events)
    assert (found.wall_s, found.slot_s) == (40, 40 * devices)
    assert found.strict.ratio == pytest.approx((10 * devices + 15 * training) / found.slot_s)
    assert found.strict.fault_free == pytest.approx(found.strict.ratio)
    assert (found.paper.ratio, lost(found.strict)["trainer"]) == (0.75, {"wait": 5 * training})


def test_a_device_counts_once_if_nobody_hands_it_over():
    log = job(ranks={"trainer": 1, "engine": 1})
    log.events[0].data["colocated"] = True
    for _ in range(5):
        log.rollout(2.0)
        log.train(3.0)
    found = measure(log.events)
    assert found.wall_s == found.slot_s == 35
    assert found.strict.ratio == pytest.approx(25 / 35)


def test_a_lone_groups_restart_costs_one_device():
    log = job()
    steps(log, 2)
    log.rollout(2.0)
    log.kill_trainer(0, after_s=1.0, restart_s=4.0, reconnect_s=0.5)
    log.train(3.0)
    found = measure(log.events)
    assert found.slot_s == found.wall_s == 32.5
    assert lost(found.strict) == {
        "trainer": {"restart": 4.0, "reconnect": 0.5, "redo": 1.0, "wait": 2.0},
        "engine": {"wait": 10.0},
    }


def test_a_lost_group_costs_nothing_while_an_engine_works_on_its_device():
    log = job(groups=2, engines=2)
    steps(log, 1)
    log.emit("supervisor", Kind.EXIT, phase="fault", subject="trainer-1")
    steps(log, 4, ["trainer-0"])
    found = measure(log.events)
    assert found.slot_s == 80
    assert found.strict.ratio == pytest.approx((2 * 5 + 4 * (2 * 2 + 3)) / 80)


def test_the_live_views_agree_after_summing_up():
    log, live = job(groups=2, engines=3), RunModel(JobRecord(ettr_sample_s=10.0))
    steps(log, 40)
    for event in decode_all(log.events):
        live.add(event)
    assert live.measure().ettr.slot_s == pytest.approx(3 * 250)
    assert live.measure().ettr.strict.ratio == pytest.approx(measure(log.events).strict.ratio)


def test_turns_do_not_push_faults_out_of_the_notable_events():
    log = job()
    steps(log, 3)
    assert Kind.MEMORY not in {event.kind for _, event in fold(log.events).notable}


def install(log):
    """Both engines at once: 1 s to load and 4 s to prove."""
    log.now_s, log.version = log.now_s + 5.0, log.version + 1
    for name in log.engines:
        took = dict(load_ms=900.0, prove_ms=4000.0, paused_ms=5000.0)
        log.emit("serving", Kind.INSTALL, subject=name, version=log.version, **took)


def loading_job(count):
    """The first load, and 8 s of waiting for the device, belong to the start-up."""
    log, rows = job(engines=2), []
    for step in range(1, count + 1):
        install(log)
        log.rollout(2.0)
        log.now_s += 0.5
        log.emit("serving", Kind.MEMORY, phase="release", seconds=0.5)
        log.train(3.0)
        times = dict(wait_batch=7.5, forward_backward=3.0, take_device=8.0 * (step == 1))
        times["step"] = sum(times.values())
        rows.append({"step": step} | {f"time/{name}_s": s for name, s in times.items()})
    return log, rows


def test_the_load_and_the_proof_are_told_from_the_wait_for_samples():
    log, rows = loading_job(3)
    install(log)  # no step waits for the last version
    found = summary(log.events, rows)
    assert found.phase_s["wait_batch"] == 17.5
    assert (
        "time       start-up 15.0 s, step 26.5 s (forward_backward 9.0, engine_proof 8.0, "
        "wait_batch 6.0, engine_load 2.0, engine_release 1.5)"
    ) in render(found, "run")


def test_a_long_run_keeps_the_sums_but_not_those_of_undone_steps():
    log, rows = loading_job(MAX_STEPS + 13)
    log.supersede(log.step - 2)
    log.train(3.0)
    assert summary(log.events, rows).in_wait_batch_s["engine_proof"] == 4.0 * (MAX_STEPS + 10)


def test_a_load_during_training_is_no_wait():
    log = job()
    log.rollout(2.0)
    log.phase("trainer-0", "forward_backward")
    install(log)
    log.train(3.0)
    assert summary(log.events).in_wait_batch_s == {}
