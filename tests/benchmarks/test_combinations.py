"""The pairwise plan is complete, its jobs are valid, and its verdicts notice what they look for."""

import contextlib
import itertools

import pytest
from cluster_job import ON_RAY
from start_rules import check

from benchmarks.soak import summary
from benchmarks.soak.__main__ import chosen
from benchmarks.soak.combinations import inputs, outcome, pairwise, plan
from torchtitan_rl_ft.base.events.log import EventLog, Kind, read_events
from torchtitan_rl_ft.config.errors import ConfigError
from torchtitan_rl_ft.config.resolve import resolve
from torchtitan_rl_ft.job.chaos import job_faults
from torchtitan_rl_ft.job.preflight.inputs import check_data


def plain_job_with(*levels):
    return plan.Combination(
        {f: next((x for x in own if x in levels), own[0]) for f, own in plan.FACTORS.items()}
    )


def problems(job, folder):
    keys = [*inputs.write(job, folder), *job.fault_keys, *(ON_RAY if job.has("Ray") else ())]
    file = folder / inputs.JOB_FILE
    resolved = resolve([f"--job.config_file={file}", f"--job.dump_folder={folder}/run", *keys])
    if job.has("images"):
        try:
            check_data(resolved, print)
        except ConfigError as e:
            return e.problems
    return check(resolved).problems + job_faults.problems(resolved)


@pytest.mark.parametrize("seed", [0, 1])
def test_the_plan_has_every_allowed_pair_and_no_other(seed):
    levels = list(itertools.chain(*plan.FACTORS.values()))
    assert len(set(levels)) == len(levels)
    for factors in itertools.combinations(plan.FACTORS.values(), 2):
        for a, b in itertools.product(*factors):
            met = any(job.has(a) and job.has(b) for job in plan.draw(seed).values())
            assert met != ({a, b} in plan.EXCLUDED), (a, b)


def test_the_seed_fixes_the_plan():
    assert plan.draw.__wrapped__(0) == plan.draw(0) != plan.draw(1)


def test_too_few_rows_are_refused(monkeypatch):
    monkeypatch.setattr(pairwise, "ATTEMPTS", 1)
    with pytest.raises(ValueError, match="no 3 rows with every pair"):
        pairwise.cover({"letter": "ab", "digit": "12"}, set(), 3, seed=0)


@pytest.mark.parametrize("name", plan.NAMES)
def test_each_job_is_valid(name, tmp_path):
    assert problems(plan.draw(0)[name], tmp_path) == []


@pytest.mark.parametrize("pair", sorted(map(sorted, plan.REFUSED)), ids=" + ".join)
def test_the_pairs_that_are_left_out_are_refused(pair, tmp_path):
    why = "has images" if "images" in pair else "rollout.placement"
    assert why in " ".join(problems(plain_job_with(*pair), tmp_path))


def test_a_quick_run_has_one_job_with_a_twin():
    (name,) = chosen(["combinations"], 0, quick=True)
    assert plan.draw(0)[name].has_twin


def test_a_part_of_the_plan_does_not_pass_for_all_of_it():
    parts = {name: {"levels": job.levels, "problems": {}} for name, job in plan.draw(0).items()}
    assert summary.aims(parts, whole=True)["pairs of features that never met"].met
    parts.popitem()
    assert not summary.aims(parts, whole=True)["pairs of features that never met"].met


def test_failures_without_a_kill_and_plans_without_effect_are_named(tmp_path):
    job, path = plain_job_with("spares", "evaluation", "serving lost"), tmp_path / "events.jsonl"
    with contextlib.closing(EventLog(path, run="run", role="chaos", name="chaos")) as log:
        for line in job.faults[:2]:
            log.emit(Kind.CHAOS, phase="inject", cause=line, fault="kill", subject=line.split()[1])
        for name in ("trainer-0", "serving", "trainer-0"):
            log.emit(Kind.EXIT, phase="fault", subject=name, cause="signal 9")
        for step in (0, 3, job.steps):
            log.emit(Kind.EVAL, step=step)
        for phase in (None, "adopted", None):
            log.emit(Kind.SPAWN, phase=phase, subject="engine-0")
    events = list(read_events(path))
    assert [*outcome.spread(events, job), *outcome.skipped(events, job)] == [
        "trainer-0 failed: signal 9",
        "engine-0 was started 2 times",
        f"not injected: {plan.WRONG_SHARE}",
        f"not injected: {job.faults[2]}",
        "no promote event",
        "step 6 was not evaluated",
    ]


def test_later_faults_excuse_only_their_victims_and_must_have_an_effect(tmp_path):
    job, path = plain_job_with("hangs", "out of memory", "empty disk", "mirror"), tmp_path / "log"
    with contextlib.closing(EventLog(path, run="run", role="chaos", name="chaos")) as log:
        for line in job.faults:
            log.emit(Kind.CHAOS, phase="inject", cause=line, fault="stop")
        for name in ("trainer-0", "rollout"):
            log.emit(Kind.FAULT, phase="wedged", subject=name, limit_of="learned")
            log.emit(Kind.EXIT, phase="fault", subject=name, cause="signal 9")
        log.emit(Kind.EXIT, phase="fault", subject="trainer-0", cause="out of memory")
        log.emit(Kind.WARN, cause="full activation checkpointing, because they ran out of memory")
        log.emit(Kind.MIRROR, phase="hold", step=10)
        log.emit(Kind.RUN, phase="resume")
        log.emit(Kind.RESTORE, step=10)
    events = list(read_events(path))
    assert [*outcome.spread(events, job), *outcome.skipped(events, job)] == [
        "rollout failed: signal 9",
        "no learned limit found the hang of engine-0",
        "step 13 was not uploaded",
        "job 2 did not turn on activation checkpointing",
        "the run did not resume from step 11",
    ]
    assert len(list(outcome.spread(events, plain_job_with()))) == 3
