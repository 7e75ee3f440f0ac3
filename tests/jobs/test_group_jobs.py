"""Real jobs lose replica groups, and return to full strength."""

import json
import statistics
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from typing import Any

import httpx
import pytest
import stretching
from job_progress import check_history
from job_run import FAKES, WAIT_S, Job
from lost_groups import lost_groups

from torchtitan_rl_ft.base.events.log import Event, Kind
from torchtitan_rl_ft.base.exit_codes import ExitCode
from torchtitan_rl_ft.base.run_folder import ProcessId
from torchtitan_rl_ft.job.chaos import faults
from torchtitan_rl_ft.weights.export.checkpoint import export_checkpoint
from torchtitan_rl_ft.weights.manifest import checkpoint_manifest

pytestmark = [pytest.mark.extended, pytest.mark.timeout(400)]

# Steps that are slower than the join timeout ----------------------------------------------

SLOW = """
    --training.steps 1000 --training.local_batch_size 64 --rl.groups_per_step 12 --rl.eval_prompts 0
    --rollout.engines 1 --rollout.keep_serving
    --fault_tolerance.heartbeat_timeout_ms 5000 --fault_tolerance.process_group_timeout_ms 15000
"""


def assert_whole_within_two_steps(job, groups):
    job.wait_until_ready()
    last = len(job.events(Kind.COMMIT)) + 3  # one step may be in progress
    job.wait_event(Kind.COMMIT, last)
    whole = job.events(Kind.COMMIT)[last - 2 : last]
    assert [e.data["participants"] for e in whole] == [groups] * 2
    assert not [e for e in job.events(Kind.HEAL) if e.mono_s > whole[0].mono_s]
    job.assert_whole()


def test_every_group_trains_after_a_kill_a_scaling_and_a_resume(tmp_path):
    keys = [*SLOW.split(), "--rl.mode=semi_async", "--rl.max_policy_age=1"]
    with Job(tmp_path / "run") as job:
        stretching.prepare(job)
        stretching.stretch(job.folder.path, compute=1.3)  # the join timeout is 1 s
        job.start(*keys, "--fault_tolerance.replica_groups=3")
        job.wait_until_whole()

        job.strike("trainer-1")
        job.wait_event(Kind.SPAWN, 2, subject="trainer-1")
        assert_whole_within_two_steps(job, 3)

        assert job.command("scale", str(job.folder.path), "--replica-groups=6").returncode == 0
        job.wait_event(Kind.SPAWN, subject="trainer-5")
        assert_whole_within_two_steps(job, 6)

        job.kill()
        job.wait_for_session_alone(within_s=30)
        job.start(*keys, "--fault_tolerance.replica_groups=4")
        job.wait_event(Kind.SPAWN, 2, subject="trainer-3")
        assert_whole_within_two_steps(job, 4)
        check_history(job, reissues=True)


# Two groups of three ranks, with the settings of a GPU job --------------------------------

STEPS, GROUPS = 6, 3
THREE_RANKS = f"""
    --fault_tolerance.ranks_per_group 3 --parallelism.data_parallel_shard_degree 3
    --fault_tolerance.min_replica_size 2 --recovery.replica_hash_interval 1
    --fault_tolerance.process_group_timeout_ms 15000 --fault_tolerance.heartbeat_timeout_ms 5000
    --training.mixed_precision_param bfloat16 --activation_checkpoint.mode full
    --checkpoint.async_mode async --rollout.engines 1 --rollout.engine_args=--dtype=bfloat16
    --training.steps {STEPS} --rl.groups_per_step {GROUPS} --rollout.max_response_tokens 12
    --rl.data_source gated_task:Numbers --rl.reward gated_task:reward --rl.reward_concurrency 256
    --rl.reward_timeout_s {WAIT_S} --rl.eval_prompts 0
"""


def test_a_killed_group_heals_uneven_shards_and_the_engine_gets_exact_weights(tmp_path):
    """Three does not divide the model's width, so the ranks hold shards of different sizes."""
    run, gate = tmp_path / "run", tmp_path / "gate"
    with Job(run) as job:
        job.env["GATE"] = str(gate)
        job.import_from(FAKES)
        gate.write_bytes(bytes(3 * GROUPS + 1))
        job.start(*THREE_RANKS.split())
        job.wait_event(Kind.ACCEPT, 3 * GROUPS + 1)  # step 3 is served, and in no checkpoint
        assert not job.events(Kind.FAULT)
        assert faults.kill(job.process_of("trainer-1"), whole_tree=True)
        job.wait_event(Kind.SPAWN, 2, subject="trainer-1")
        gate.write_bytes(bytes((STEPS + 1) * GROUPS))
        assert job.end() == 0, job.story()

        assert (job.attempts("trainer-0"), job.attempts("trainer-1")) == (1, 2)
        # A group whose hashes differed at any later step would have healed again.
        heals = {(e.name.partition(".")[0], e.step) for e in job.events(Kind.HEAL) if e.step}
        assert heals == {("trainer-1", 3)}
        audit = job.audit()
        assert audit.problems == [] and audit.superseded == 0 and lost_groups(job.folder) == {}
        assert [commit.participants for commit in audit.history] == [2] * STEPS
        installs = [(e.data["transport"], e.data["proof"]) for e in job.events(Kind.INSTALL)]
        assert installs == [("memory", "exact")] * (STEPS + 1)
    export_checkpoint(run, tmp_path / "out")
    saved, published, initial = (
        checkpoint_manifest(folder).model_digest
        for folder in (tmp_path / "out", run / "export", run / "model")
    )
    assert saved == published != initial
    # Versions are in bfloat16, and the export is not.
    sizes = {event.data["nbytes"] for event in job.events(Kind.FETCH)}
    assert sizes == {checkpoint_manifest(run / "export").nbytes // 2}
    assert json.loads((run / "export/export.json").read_text())["dtype"] == "float32"


# Semi-sync training -----------------------------------------------------------------------

WINDOWS, SYNC_STEPS, PROMPTS, SAMPLES = 14, 4, 8, 8
IN_WINDOWS = {
    "training.steps": WINDOWS,
    "training.local_batch_size": 32,
    "fault_tolerance.semi_sync_method": "diloco",
    "fault_tolerance.sync_steps": SYNC_STEPS,
    "fault_tolerance.outer_lr": 1.0,
    "fault_tolerance.outer_momentum": 0.0,
    "rl.groups_per_step": PROMPTS,
    "rl.samples_per_prompt": SAMPLES,
    "rl.eval_prompts": 0,
    "rollout.engines": 1,
    "checkpoint.interval": 5,
}


def test_a_job_in_windows_learns_and_loses_nothing_when_a_group_is_killed(tmp_path):
    with Job(tmp_path / "run") as job:
        job.start(*(f"--{key}={value}" for key, value in IN_WINDOWS.items()))
        job.wait_step(4, timeout_s=150)
        faults.kill(job.process_of("trainer-1"))
        assert job.end(timeout_s=200) == ExitCode.DONE
        job.assert_whole()
        found = job.audit()
        assert found.problems == []
        assert [c.step for c in found.history] == list(range(1, WINDOWS + 1))
        per_window = PROMPTS * SYNC_STEPS
        assert [c.samples for c in found.history] == [per_window * SAMPLES] * WINDOWS
        assert {k: n for k, n in found.counts.items() if n} == {"trained": WINDOWS * per_window}
        # Every window is sampled by the policy after the outer sync before it.
        versions = [row["policy_version"] for row in job.metrics()]
        assert versions == sorted(set(versions))
        rewards = [row["reward/mean"] for row in job.metrics()]
        assert [row["policy_age/max"] for row in job.metrics()] == [0] * WINDOWS
        assert statistics.mean(rewards[-3:]) > statistics.mean(rewards[:3]) + 0.25, rewards


# All trainers are down, and then everything -----------------------------------------------

GROUPS_PER_STEP, MAX_AGE = 4, 2
TRAINERS = ("trainer-0", "trainer-1")
ASYNC = (
    *("--rl.mode", "async", "--rl.max_policy_age", str(MAX_AGE)),
    *("--checkpoint.interval", "2", "--recovery.role_max_restarts", "10"),
    *("--recovery.partial_interval_tokens", "4"),  # even these short answers are kept
    *("--recovery.rank_silence_timeout_s", "48"),
    *("--recovery.allowed_stall_s", "48"),  # or a stopped trainer is replaced after 15 s
)


def rollout_status(job: Job) -> dict[str, Any] | None:
    """What the rollout role says; None while it says nothing."""
    role = job.folder.role("rollout")
    assert job.session is not None
    headers = {"Authorization": f"Bearer {job.session.secret()}"}
    try:
        answer = httpx.get(f"{role.url if role else ''}/v1/status", headers=headers, timeout=5)
    except (httpx.TransportError, httpx.UnsupportedProtocol):
        return None
    return answer.json()


def at_the_bound(job: Job) -> bool:
    """Admission has stopped: nothing is in flight, and there is a batch for each step that the
    policy that is served is young enough for. The trainers may have died before they published
    their last one."""
    found = rollout_status(job)
    if found is None or found["phase"] != "waiting_for_trainers" or found["in_flight"]:
        return False
    steps = found["policy"]["step"] + MAX_AGE + 1 - found["step"]
    assert MAX_AGE <= steps <= MAX_AGE + 1
    return found["accepted"] + GROUPS_PER_STEP * found["sealed_ahead"] == GROUPS_PER_STEP * steps


@contextmanager
def outage(job: Job) -> Iterator[None]:
    """All trainers are killed, and their successors wait until it is over."""
    before = {name: job.attempts(name) for name in TRAINERS}
    for name in TRAINERS:
        faults.kill(job.process_of(name), whole_tree=True)
    with ExitStack() as stack:
        for name in TRAINERS:
            job.wait_for(lambda n=name: job.attempts(n) > before[n], f"the next {name}", 30)
            stack.enter_context(faults.stopped(job.process_of(name)))
        yield


def stock(job: Job) -> int:
    """Groups that are accepted or sealed, and not trained."""
    counts = job.audit().counts
    return counts["accepted"] + counts["sealed"]


def accepted(job: Job) -> Counter[int]:
    return Counter(e.data["group"] for e in job.events(Kind.ACCEPT))


def since(job: Job, kind: Kind, mono_s: float) -> list[Event]:
    return [e for e in job.events(kind) if e.mono_s > mono_s]


@pytest.fixture(scope="module")
def job(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Job]:
    with Job(tmp_path_factory.mktemp("outage") / "run") as made:
        made.start(*ASYNC, "--training.steps", "100000")
        yield made


def test_rollouts_go_on_to_the_bound_while_trainers_are_down(job: Job) -> None:
    """Nothing is lost, done twice or trained too old, also if rollout and the lighthouse die."""
    job.wait_step(5, 120)
    began = time.monotonic()
    with outage(job):
        faults.kill(job.process_of("rollout"))
        job.wait_for(lambda: at_the_bound(job), "the bound, with a new rollout role", 60)
        full, issued = stock(job), len(accepted(job))
        # A role that starts again in this state asks for nothing more.
        role = job.attempts("rollout")
        faults.kill(job.process_of("rollout"))
        job.wait_for(lambda: job.attempts("rollout") > role, "the next rollout role", 30)
        job.wait_for(lambda: at_the_bound(job), "the bound again", 60)
        time.sleep(2.0)  # it would ask at once
        assert (stock(job), len(accepted(job))) == (full, issued)
        kept = set(accepted(job))
    job.wait_for(lambda: len(since(job, Kind.COMMIT, began)) >= 2 * (MAX_AGE + 1), "commits", 120)

    faults.kill(job.process_of("lighthouse"))
    job.wait_step(job.step() + 3, 60)
    job.wait_until_whole()
    assert set(accepted(job).values()) == {1}  # nothing was rolled out twice
    assert kept <= set(accepted(job))
    found = job.audit()
    assert found.problems == []
    assert lost_groups(job.folder) == {}
    ages = [row["policy_age/max"] for row in job.metrics()]
    assert max(ages) <= MAX_AGE and ages[-1] > 0


def test_everything_is_killed_and_goes_on_with_blank_engines(job: Job) -> None:
    """The policy of the restored trainer is served before anything is asked for; what was accepted
    before is trained."""
    job.kill()
    engines: dict[str, ProcessId] = {n: job.process_of(n) for n in ("engine-0", "engine-1")}
    job.command("stop", str(job.folder.path))
    assert job.left(within_s=10) == []
    before = job.audit()
    steps, versions = len(before.history), [e.version for e in job.events(Kind.PUBLISH)]
    saved = job.newest_checkpoint()
    began = time.monotonic()
    last = steps + MAX_AGE + 2  # one batch more than rollout can have sealed
    job.start(*ASYNC, "--training.steps", str(last))
    assert job.end(timeout_s=150) == ExitCode.DONE, job.story()
    assert {n: job.process_of(n) for n in engines}.items().isdisjoint(engines.items())
    assert {e.step for e in since(job, Kind.RESTORE, began)} == {saved}
    published = [e for e in since(job, Kind.PUBLISH, began) if e.version is not None]
    assert min(e.version for e in published) > max(v for v in versions if v is not None)
    first = {k: min(e.mono_s for e in since(job, k, began)) for k in (Kind.PUBLISH, Kind.ACCEPT)}
    assert first[Kind.PUBLISH] < first[Kind.ACCEPT]
    # A group whose first tokens were stored before the kill keeps their version.
    continued = {e.data["group"] for e in since(job, Kind.PARTIAL, began) if e.phase == "resume"}
    rolled_out = [
        e.version for e in since(job, Kind.ACCEPT, began) if e.data["group"] not in continued
    ]
    assert min(v for v in rolled_out if v is not None) >= published[0].version
    assert set(accepted(job).values()) == {1}
    found = job.audit()
    assert found.problems == [] and len(found.history) == last
    assert lost_groups(job.folder) == {}
    assert max(row["policy_age/max"] for row in job.metrics()) <= MAX_AGE
    assert {c.step: c.batch_id for c in before.history}.items() <= {
        c.step: c.batch_id for c in found.history
    }.items()
