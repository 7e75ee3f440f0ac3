"""The simulator: against closed forms and hand computations, and that its policies are ours."""

from __future__ import annotations

import io
import json
from collections import Counter
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from rich.console import Console

from benchmarks.simulator import __main__ as command
from benchmarks.simulator import cluster as clusters
from benchmarks.simulator import (
    detection,
    experiments,
    failures,
    full_size,
    gpu_times,
    report,
    targets,
    training,
    validation,
)
from benchmarks.simulator import parameters as p
from benchmarks.simulator.cluster import Cluster, Workload
from benchmarks.simulator.estimate import Estimate
from benchmarks.simulator.failures import Fault
from benchmarks.simulator.job import Job, Result
from benchmarks.simulator.strategies import role_isolated
from benchmarks.simulator.strategies.base import Strategy
from benchmarks.simulator.strategies.full_restart import FullRestart
from benchmarks.simulator.strategies.laminar_like import LaminarLike
from benchmarks.simulator.strategies.role_isolated import RoleIsolated
from benchmarks.simulator.strategies.slime_like import SlimeLike
from benchmarks.simulator.targets import Target, Verdict, machines_fail
from torchtitan_rl_ft.base.liveness import phase_limits
from torchtitan_rl_ft.journal import protocol, views
from torchtitan_rl_ft.serving.engines import verdict

SMALL = Cluster.of_gpus(64)
STRATEGIES: tuple[Callable[[], Strategy], ...] = (
    FullRestart,
    SlimeLike,
    LaminarLike,
    RoleIsolated,
)


def plain(mode: Any = "sync", steps: int = 20, **times: float) -> Workload:
    """30 s of rollout, 20 s of training; neither syncs nor saves cost anything."""
    costs = {"sync_s": 0.0, "save_blocking_s": 0.0, "save_async_s": 0.0, **times}
    return Workload(mode, 30.0, 20.0, steps, **costs)


def run(work: Workload, strategy: Strategy, *faults: Fault, cluster: Cluster = SMALL) -> Result:
    return Job(work, cluster, strategy, faults).run()


# Known results ------------------------------------------------------------------------------


def test_without_faults_the_ratio_is_that_of_the_work() -> None:
    result = run(plain(steps=20), RoleIsolated())
    assert result.wall_s == pytest.approx(20 * 50)
    assert result.strict == pytest.approx(0.5)  # one role works while the other waits
    assert result.paper == pytest.approx(1.0)
    # Rollout is the slower one: training is beside it, but for the last batch's.
    beside = run(plain("async", steps=20), RoleIsolated())
    assert beside.wall_s == pytest.approx(20 * 30 + 20)
    assert beside.strict == pytest.approx(20 * 25 / 620)
    # Half of a batch waits for the weights: 15 s, then 20 s of training.
    half = run(plain("semi_async", steps=20), RoleIsolated())
    assert half.wall_s == pytest.approx(30 + 20 + 19 * 35)


def test_a_workload_has_the_step_time_it_was_made_for() -> None:
    for mode in ("sync", "semi_async", "async"):
        work = Workload.of_step(mode, 60.0, 200)
        result = run(work, FullRestart(save_every=1_000))
        assert result.wall_s / result.steps == pytest.approx(60, rel=0.02), mode
    with pytest.raises(ValueError, match="no room for a sync"):
        Workload.of_step("async", 0.1)


def test_full_restart_by_hand() -> None:
    fault = Fault("trainer", after_step=7, offset_s=40.0)  # in the training of step 8
    result = run(plain(), FullRestart(restart_s=100.0, save_every=5), fault)
    # Steps 6 and 7 are done again, and the 40 s of step 8.
    assert result.wall_s == pytest.approx(20 * 50 + 100 + 2 * 50 + 40)
    assert result.outages_s == (100.0,)
    assert result.account.redo_s == pytest.approx(2 * 20)
    assert result.strict == pytest.approx(20 * 25 / 1240)
    # The restart counts nothing, nor trainers' half of 10 s lost and 40 s done again.
    assert result.paper == pytest.approx(1 - (100 + 5 + 20) / 1240)
    assert result.credit == pytest.approx(1 - 100 / 1240)


def test_ours_by_hand() -> None:
    fault = Fault("trainer", after_step=7, offset_s=40.0)
    result = run(plain(), RoleIsolated(trainer_s=60.0), fault)
    # Step 8's batch is kept: its training begins again.
    assert result.wall_s == pytest.approx(20 * 50 + 60 + 10)
    # Nobody works meanwhile: the batch is rolled out, the next one needs the new weights.
    assert result.paper == pytest.approx(1 - (60 + 5) / 1070)
    assert result.credit == pytest.approx(1 - 0.5 * 60 / 1070)
    hidden = Fault("trainer", after_step=7, offset_s=5.0)  # while step 8 is rolled out
    assert run(plain(), RoleIsolated(trainer_s=20.0), hidden).wall_s == pytest.approx(20 * 50)


def test_a_checkpoint_counts_once_it_is_durable() -> None:
    fault = Fault("trainer", after_step=7, offset_s=45.0)
    work = plain(save_async_s=100.0)
    result = run(work, RoleIsolated(trainer_s=60.0), fault)
    # Of the commits after 350, 300 and 250 s the last two are not durable at 395 s: steps 6 and 7
    # are trained again, not rolled out again.
    assert result.wall_s == pytest.approx(20 * 50 + 60 + 15 + 2 * 20)


def test_groups_that_are_left_go_on() -> None:
    cluster = Cluster(4, 4, trainer_groups=4)
    fault = Fault("trainer", index=2, after_step=3, offset_s=35.0)
    result = run(plain(steps=200), RoleIsolated(trainer_s=1_000.0), fault, cluster=cluster)
    slow = clusters.slowdown(4, 1, 4)
    assert slow == pytest.approx(4 / 3, rel=0.02)
    steps_meanwhile = 1_000 / (30 + 20 * slow)
    assert result.wall_s == pytest.approx(200 * 50 + steps_meanwhile * 20 * (slow - 1), abs=20)
    assert result.account.redo_s == 0


@pytest.mark.parametrize(("restart_s", "added_s"), [(4.0, 5 + 4), (30.0, 20)])
def test_a_step_ends_with_the_new_group_or_without_it_whichever_is_sooner(
    restart_s: float, added_s: float
) -> None:
    """The fault comes 5 s into 20 s of training, which a lone survivor finishes in 40."""
    fault, cluster = Fault("trainer", after_step=3, offset_s=35.0), Cluster(4, 4, trainer_groups=2)
    result = run(plain(), RoleIsolated(trainer_s=restart_s), fault, cluster=cluster)
    assert result.wall_s == pytest.approx(20 * 50 + added_s, abs=0.5)


def test_lost_engines_slow_rollout_until_they_are_back() -> None:
    fault = Fault("engine", after_step=4)
    ours = run(plain(), RoleIsolated(refill_s=1_000.0), fault)
    assert ours.wall_s == pytest.approx(20 * 50 + 15 * (30 * 4 / 3 - 30), abs=15)
    assert ours.outages_s == ()
    restarted = run(plain(), FullRestart(restart_s=100.0), fault)
    assert restarted.wall_s == pytest.approx(20 * 50 + 100 + 4 * 50)


def test_checkpoint_and_restart_agrees_with_the_closed_form() -> None:
    cluster, step_s, every, days = Cluster.of_gpus(8_192), 300.0, 6, 40.0
    work = Workload.of_step("sync", step_s)
    ratios = []
    for seed in range(4):
        trace = machines_fail(cluster, p.RATE_LLAMA, days, seed)
        strategy = FullRestart(save_every=every, detection_s=0.0)
        result = Job(work, cluster, strategy, trace, days * p.DAY_S).run()
        ratios.append(result.steps * step_s / result.wall_s)
    expected = experiments.expected_ettr(
        failures_per_day=1_024 * p.RATE_LLAMA,
        restart_s=p.RESTART_8B.job_s,
        interval_s=every * step_s,
        save_s=p.SAVE_BLOCKING_S,
    )
    assert 0.9 < expected < 0.96
    assert np.mean(ratios) == pytest.approx(expected, abs=0.01)


# How it works -------------------------------------------------------------------------------


@pytest.mark.parametrize("make", STRATEGIES)
def test_a_seed_has_one_result_and_another_has_another(make: Callable[[], Strategy]) -> None:
    cluster, work = Cluster.of_gpus(4_096), Workload.of_step("semi_async", 60.0)

    def result(seed: int) -> Result:
        trace = machines_fail(cluster, 0.1, 1.0, seed)
        return Job(work, cluster, make(), trace, p.DAY_S).run()

    assert result(1) == result(1)
    assert result(1).account != result(2).account


@pytest.mark.extended
@pytest.mark.parametrize("mode", ["sync", "semi_async", "async"])
@pytest.mark.parametrize("make", STRATEGIES)
def test_skipped_steps_are_worth_what_they_would_have_been(
    make: Callable[[], Strategy], mode: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster, work = Cluster.of_gpus(1_024), Workload.of_step(mode, 60.0)
    trace = machines_fail(cluster, 0.05, 2.0, 3)
    skipped = Job(work, cluster, make(), trace, 2 * p.DAY_S).run()
    monkeypatch.setattr(Job, "_skip", lambda self: iter(()))
    each = Job(work, cluster, make(), trace, 2 * p.DAY_S).run()
    assert skipped.faults > 4
    assert abs(skipped.steps - each.steps) <= 1
    assert skipped.paper == pytest.approx(each.paper, abs=1e-4)
    assert skipped.account.trainer_s[training.Trainer.RESTARTING] == pytest.approx(
        each.account.trainer_s[training.Trainer.RESTARTING]
    )


def test_the_policies_are_ours(monkeypatch: pytest.MonkeyPatch) -> None:
    calls: Counter[str] = Counter()

    def counted(module: Any, name: str) -> None:
        real = getattr(module, name)

        def call(*args: Any, **kwargs: Any) -> Any:
            calls[name if module is not phase_limits else f"rank_{name}"] += 1
            return real(*args, **kwargs)

        monkeypatch.setattr(module, name, call)

    for module, names in (
        (verdict, ("judge", "conclude")),
        (phase_limits, ("judge",)),
        (role_isolated, ("after_exit",)),
        (protocol, ("decide_attach", "decide_begin", "decide_commit")),
        (views, ("assignment",)),
        (training, ("wanted",)),
    ):
        for name in names:
            counted(module, name)
    clusters.slowdown.cache_clear()
    cluster = Cluster(4, 4, trainer_groups=2)
    faults = [Fault("trainer", i % 2, after_step=3 + 4 * i, offset_s=35.0) for i in range(4)]
    result = run(plain(), RoleIsolated(trainer_s=60.0), *faults, cluster=cluster)
    assert result.faults == 4
    assert calls["decide_commit"] == 20
    assert calls["after_exit"] == calls["decide_attach"] == 4
    assert calls["decide_begin"] >= 4
    assert calls["judge"] >= 2 and calls["conclude"] == 2 and calls["rank_judge"] > 60
    assert calls["assignment"] == 2
    assert calls["wanted"] >= 20


def test_detection_takes_what_the_detectors_limits_say() -> None:
    limits = verdict.HealthLimits(first_wait_s=5.0, interval_s=60.0, timeout_s=20.0)
    assert detection.engine_s(limits, reachable=True) == pytest.approx(80.0)
    assert detection.engine_s(limits, reachable=False) == pytest.approx(70.0)
    ranks = phase_limits.PhaseLimits(default_s=600.0, silence_s=60.0)
    assert detection.trainer_s(ranks, p.Symptom.EXIT) == 0
    assert detection.trainer_s(ranks, p.Symptom.SILENT) == pytest.approx(60, abs=1.5)
    assert detection.trainer_s(ranks, p.Symptom.STUCK) == pytest.approx(600, abs=1.5)


@pytest.mark.parametrize(("groups", "added_s"), [(1, 26 + 60 + 5), (2, 6 + 5)])
def test_a_hang_is_found_by_the_limits_that_follow_from_the_step(groups, added_s) -> None:
    """Steps take 50 s, so a group is set aside after 5 s and killed after 25, each plus a poll."""
    cluster = Cluster(4, 4, trainer_groups=groups, one_host=True)
    hang = Fault("trainer", after_step=3, offset_s=35.0, cause=p.INJECTED_HANG)
    result = run(plain(), RoleIsolated(trainer_s=60.0), hang, cluster=cluster)
    assert result.wall_s == pytest.approx(20 * 50 + added_s, abs=1)


def test_measured_recovery_times_leave_out_the_repeated_work(tmp_path: Path) -> None:
    def kill(added_s: float, *problems: str) -> dict[str, Any]:
        return {"added_s": added_s, "parts_s": {"repeated work": 2.0}, "problems": problems}

    assert gpu_times.measured(file := tmp_path / "gpu_faults.json") is None
    parts = {"0.6B/kill-trainer": kill(9), "0.6B/kill-engine": kill(14)}
    parts |= {"1.7B/kill-trainer": kill(11), "1.7B/kill-engine": kill(0, "it did not start")}
    file.write_text(json.dumps({"figures": {"parts": parts}}))
    assert gpu_times.measured(file) == p.Recovery("measured at 0.6B on one GPU", 7, 12)
    file.write_text("[]")
    with pytest.raises(ValueError, match="holds no result"):
        gpu_times.measured(file)


def test_used_up_restarts_are_a_restart_of_the_job() -> None:
    faults = [Fault("trainer", at_s=100.0 + 40 * i) for i in range(5)]
    ours = RoleIsolated(trainer_s=20.0, job_s=90.0)
    result = run(plain(), ours, *faults)
    assert result.job_restarts == 1
    assert result.steps == 20
    few = RoleIsolated(trainer_s=20.0, job_s=90.0)
    assert run(plain(), few, *faults[:3]).job_restarts == 0


def test_a_fault_during_a_restart_begins_it_anew() -> None:
    faults = [Fault("trainer", at_s=100.0), Fault("trainer", at_s=150.0)]
    for strategy in (FullRestart(restart_s=80.0), RoleIsolated(trainer_s=80.0)):
        result = run(plain(), strategy, *faults)
        assert result.outages_s == pytest.approx((130.0, 80.0), abs=1.5), strategy.name


def test_injected_faults_are_one_in_each_window() -> None:
    found = failures.injected(np.random.default_rng(0), steps=100, faults=10, step_s=7.0)
    assert [f.after_step // 10 for f in found] == list(range(10))
    assert all(0 <= f.offset_s < 7 for f in found)


def test_one_group_or_many_meet_the_same_faults() -> None:
    one, many = (
        machines_fail(Cluster.of_gpus(4_096, group_machines=m), p.RATE_LLAMA, 20.0, 5)
        for m in (None, 32)
    )
    assert len(one) > 10
    assert [(f.at_s, f.role, f.cause) for f in one] == [(f.at_s, f.role, f.cause) for f in many]
    assert len({f.index for f in many if f.role == "trainer"}) > 1


def test_causes_are_all_interruptions_that_are_published() -> None:
    assert sum(c.count for c in p.CAUSES) == 419
    per_machine_day = 419 / 54 / (16_384 / p.GPUS_PER_MACHINE)
    assert per_machine_day == pytest.approx(p.RATE_LLAMA, rel=0.01)
    assert p.REFILL_S == 119


# Verdicts and reports -----------------------------------------------------------------------


def estimate(mean: float) -> Estimate:
    return Estimate(mean, 0.1, 0.2, 4)


def test_only_a_miss_without_a_reason_fails_the_verification() -> None:
    met = Target("a", estimate(1.0), 1.5, 0.6, "source")
    over = Target("b", estimate(90.0), 80.0, 3.0, "source", at_least=True)
    conflict = Target("c", estimate(9.0), 1.0, 0.5, "source", reason="contradicts a")
    missed = Target("d", estimate(9.0), 1.0, 0.5, "source")
    assert [t.verdict for t in (met, over, conflict)] == [
        Verdict.MET,
        Verdict.MET,
        Verdict.CONFLICT,
    ]
    near = validation.Comparison("role_isolated", 0, "strict", 0.58, 0.6)
    assert command.all_missed([met, over, conflict], [near]) == []
    assert command.all_missed([met, missed], [near]) == ["d"]
    assert len(command.all_missed([met], [])) == 1  # nothing was validated
    off = validation.Comparison("full_restart", 0, "strict", 0.5, 0.6)
    assert command.all_missed([met], [off]) == ["live full_restart, strict"]
    said = io.StringIO()
    report.print_verdict(Console(file=said, width=200), [met, conflict, missed], ["d"])
    assert said.getvalue().startswith(
        "missed, fails --verify: d\nnot reproduced, does not fail --verify: c\n"
    )
    text = report.to_json([met, conflict, missed], [], [], [off], [], p.RECOVERIES, {"seeds": 4})
    saved = json.loads(text)
    assert saved["figures"]["targets"][1]["verdict"] == "conflict"
    met_by_name = {n: a["met"] for n, a in saved["aims"].items()}
    assert met_by_name == {
        "a": True,
        "c": False,
        "d": False,
        "live runs: largest ETTR error, points": False,
    }
    assert saved["aims"]["live runs: largest ETTR error, points"]["value"] == pytest.approx(10)
    assert "contradicts a" in str(saved["tables"][0])


def test_a_miss_is_a_contradiction_only_where_the_simulator_shows_it() -> None:
    # -12.2 % are published; restarts alone cost -11 to -16 % here, redoing more.
    assert targets.restarts_alone_fit(-21.4, [-15.8, -14.1, -11.2])
    assert not targets.restarts_alone_fit(-21.4, [-21.0, -20.0])  # the restarts are too dear
    assert not targets.restarts_alone_fit(-5.0, [-15.8, -11.2])  # too little is saved


def test_others_notice_an_exit_as_we_do() -> None:
    by_name = {c.name: c for c in p.CAUSES}
    assert detection.inspected_s(p.INJECTED) == detection.inspected_s(by_name["software"]) == 0
    assert detection.inspected_s(by_name["network"]) == 30.0
    assert detection.inspected_s(by_name["watchdog"]) == 600.0
    fault = Fault("engine", after_step=4)  # one machine, whoever has lost it
    for make in (LaminarLike, RoleIsolated):
        job = Job(plain(), SMALL, make(refill_s=1e6), [fault])
        job.run()
        assert job.pipeline.engines_up == SMALL.engines - 1, make


def arm(strategy: str, result: Result | None, **changes: Any) -> dict[str, Any]:
    """As benchmarks/ettr_live.py saves one."""
    data = {
        "strategy": strategy,
        "trace": [{"step": 7, "phase_offset_s": 1.5, "subject": "trainer-0"}],
        "steps": 20,
        "step_s": 2.0,
        "recovery": {"trainer": {"detect": 0.5, "restart": 8.0, "reconnect": 1.5, "redo": 3.0}},
        "startup_s": 10.0,
        "ettr": {"strict": 0.0, "paper": 0.0},
        "wall_s": 0.0,
        "seed": 3,
        "load": "short",
    }
    if strategy == "full_restart":
        data["recovery"] = {"job": {"detect": 1.0, "restart": 9.0, "reconnect": 1.0, "redo": 1.0}}
    if strategy == "no_fault":
        data.update(trace=[], recovery={})
    if result is not None:
        data.update(ettr={"strict": result.strict, "paper": result.paper}, wall_s=result.wall_s)
    return {**data, **changes}


def test_live_results_are_compared_under_their_own_trace(tmp_path: Path) -> None:
    names = ("no_fault", "role_isolated", "full_restart")
    bare = [validation.Arm.from_json(arm(n, None), n) for n in names]
    results = [validation.predict(a) for a in bare]
    # The survivor keeps its gradient, and trains four steps alone, each for 1 s longer.
    assert [round(r.wall_s, 1) for r in results] == [50.0, 54.0, 61.5]
    file = tmp_path / "ettr_live.json"
    arms = [arm(n, r) for n, r in zip(names, results, strict=True)]
    file.write_text(json.dumps({"arms": arms}))
    same = validation.compare(validation.load_arms(file))
    assert len(same) == 6 and all(abs(c.points) < 0.1 for c in same)
    shared = {"arms": arms, "machine": {"cpus": 2}}  # less than one for each slot
    file.write_text(json.dumps(shared))
    faster = [validation.predict(a).wall_s for a in validation.load_arms(file)]
    assert faster[1] < results[1].wall_s and faster[2] == pytest.approx(results[2].wall_s)
    arms[2]["ettr"]["strict"] -= 0.06
    file.write_text(json.dumps({"arms": arms}))
    assert [c.met for c in command.validate(Console(quiet=True), file)].count(False) == 1


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("{", "expected JSON with arms"),
        ('{"results": []}', "expected JSON with arms"),
        (json.dumps({"arms": [arm("no_fault", None, steps="many")]}), "arm 0: ValueError"),
        (json.dumps({"arms": [{}]}), "arm 0: KeyError"),
        (json.dumps({"arms": [arm("magic", None)]}), "no model of the strategy 'magic'"),
        (
            json.dumps({"arms": [arm("no_fault", None, trace=[{"at_s": 1, "subject": "moon"}])]}),
            "no such subject",
        ),
    ],
)
def test_bad_live_results_are_told_of(text: str, message: str, tmp_path: Path) -> None:
    file = tmp_path / "ettr_live.json"
    file.write_text(text)
    with pytest.raises(SystemExit, match=message):
        command.validate(Console(quiet=True), file)


def test_no_live_results_are_no_miss(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert command.validate(Console(width=200), tmp_path / "ettr_live.json") == []
    assert "no live results to validate against" in capsys.readouterr().out


def test_plots_and_json_are_written(tmp_path: Path) -> None:
    scales = experiments.at_scale(128, "6.5", 1.0, 2_000.0, range(2))
    assert [r.strategy for r in scales] == list(experiments.SCALE_STRATEGIES)
    sweep = command.sweep_at(60.0, range(2))
    rows = full_size.full_size(p.RECOVERIES[:1], range(2))
    command.write(tmp_path, [], scales, sweep, [], rows, p.RECOVERIES, {"seeds": 2})
    saved = json.loads((tmp_path / "simulator.json").read_text())
    assert len(saved["figures"]["sweep"]) == 5
    assert len(saved["tables"][1]["rows"]) == 1
    assert len(saved["tables"][2]["rows"]) == 4 and len(saved["aims"]) == 2
    for row in rows:  # the steps' useful time is the same, so strict ETTR falls with the throughput
        assert row.strict.mean == pytest.approx(row.calm_strict * row.kept.mean)
    assert (tmp_path / "simulator.png").stat().st_size > 0
