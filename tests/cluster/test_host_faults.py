"""Hosts are killed, cut off, frozen and drained under a running job with real Ray, SGLang and
torchft. `Fault.check_recovery` lists what must hold afterwards.

The cases share one job, because a start takes a minute. The case after a failed one gets a new job.
"""

from __future__ import annotations

import itertools
import sys
import time
from collections.abc import Iterator
from contextlib import ExitStack

import httpx
import psutil
import pytest
from host_faults import ENGINES, ON_HEAD, TRAINERS, EndlessJob, Fault, eventually_empty
from namespace_host import Host
from ray_hosts import GCS_ADDRESS, RayHosts

from torchtitan_rl_ft.base.events.ettr import measure
from torchtitan_rl_ft.base.events.log import Kind
from torchtitan_rl_ft.base.exit_codes import ExitCode
from torchtitan_rl_ft.base.liveness.epochs import EPOCH_ENV, EPOCH_HEADER
from torchtitan_rl_ft.base.run_folder import SECRET_ENV

WALL_SKEW_S = {"node1": 3600, "node2": -3600}
RAY_ACTOR_PORTS = "10002-19999"
PATIENT_RAY = {"RAY_health_check_failure_threshold": "15"}
"""A partition lasts until the replacements have imported their libraries. By default, Ray may end
the node meanwhile, which would clean up in our place and leave later tests a worker short."""

BRIEF_S = 3.0  # cluster.node_timeout_s is 10
WRITES = (
    ("rollout", "/v1/ledger/committed"),
    ("rollout", "/v1/ledger/duty"),  # to save or to publish
    ("serving", "/v1/publish"),
)


class SharedJob:
    def __init__(self, folders: pytest.TempPathFactory, stack: ExitStack) -> None:
        self._folders, self._stack = folders, stack
        self._job: EndlessJob | None = None

    def get(self) -> EndlessJob:
        if self._job is None:
            hosts = RayHosts(
                self._folders.mktemp("hosts"), wall_skew_s=WALL_SKEW_S, env=PATIENT_RAY
            )
            job = self._stack.enter_context(EndlessJob(self._stack.enter_context(hosts)))
            job.start().wait_until_whole()
            self._job = job
        return self._job

    def discard(self) -> None:
        self._job = None
        self._stack.close()


@pytest.fixture(scope="module")
def shared(tmp_path_factory) -> Iterator[SharedJob]:
    with ExitStack() as stack:
        yield SharedJob(tmp_path_factory, stack)


@pytest.fixture
def job(shared, request) -> Iterator[EndlessJob]:
    """A whole job on three workers, none of which it avoids for an earlier test."""
    failures = request.session.testsfailed
    job = shared.get()
    (job.folder.path / "nodes.jsonl").unlink(missing_ok=True)
    yield job
    if request.session.testsfailed > failures:
        shared.discard()


def host_with_fewest_roles(job: EndlessJob, names: tuple[str, ...]) -> Host:
    return min((job.host_of(name) for name in names), key=lambda host: len(job.roles_on(host)))


def status(job: EndlessJob, role: str, route: str, headers: dict[str, str]) -> int:
    """The answer of a role on the head to a worker."""
    ready = [e for e in job.events(Kind.READY) if e.name == role and "subject" not in e.data][-1]
    with job.hosts.workers[0].network():
        return httpx.post(ready.data["url"] + route, headers=headers, trust_env=False).status_code


def credentials(job: EndlessJob, trainer: str) -> dict[str, str]:
    """The headers that the trainer's current process sends."""
    env = psutil.Process(job.main_process(trainer).outer_pid).environ()
    return {"Authorization": f"Bearer {env[SECRET_ENV]}", EPOCH_HEADER: env[EPOCH_ENV]}


# Tokens -------------------------------------------------------------------------------------


def test_a_host_without_the_tokens_can_neither_join_nor_write(job):
    fault = Fault(job)
    assert {status(job, *write, {}) for write in WRITES} == {401}
    stranger = job.hosts.add_worker(ray=False)
    nodes = f"from ray._raylet import GcsClient; GcsClient('{GCS_ADDRESS}').get_all_node_info()"
    stranger.run(sys.executable, "-c", nodes)
    no_token = {"RAY_AUTH_MODE": "disabled"}
    refused = stranger.run(sys.executable, "-c", nodes, env=no_token, check=False)
    assert refused.returncode != 0 and "token" in refused.stderr.lower()
    job.hosts.kill(stranger)
    fault.check_recovery(set())


# Packet loss --------------------------------------------------------------------------------


def test_brief_packet_loss_restarts_nothing(job):
    fault, network = Fault(job), job.hosts.network
    trainer, engine = job.host_of("trainer-0"), job.host_of("engine-0")
    for disturb in (
        lambda: network.cut(trainer),
        lambda: network.cut(engine),
        lambda: network.drop(source=trainer),
        lambda: network.drop(target=engine),
        lambda: network.drop(percent=10),
    ):
        disturb()
        time.sleep(BRIEF_S)
        network.heal()
        job.wait_steps(groups=2)
    fault.check_recovery(set())


def test_workers_that_cannot_reach_each_other_recover_when_they_can(job):
    """The head reaches both, so no node is lost, but the groups' collectives fail."""
    fault = Fault(job)
    job.hosts.network.separate(*(job.host_of(name) for name in TRAINERS))
    job.wait_for(lambda: len(fault.events(Kind.REFUSE)) >= 3, "refused steps")
    job.hosts.network.heal()
    fault.check_recovery(None)
    assert not fault.restarted() & {*ON_HEAD, *ENGINES}


# Lost hosts ---------------------------------------------------------------------------------


@pytest.mark.parametrize("names", [TRAINERS, ENGINES], ids=["trainer", "engine"])
def test_a_killed_host_costs_only_its_roles(job, names):
    fault, victim = Fault(job), host_with_fewest_roles(job, names)
    lost = job.roles_on(victim)
    job.hosts.kill(victim)
    fault.check_recovery(lost)
    if names is TRAINERS:
        assert fault.events(Kind.COMMIT, participants=1), "the other group went on"
        assert fault.events(Kind.HEAL) and not fault.events(Kind.RESTORE)
    job.hosts.add_worker(victim.name)


def test_skewed_clocks_distort_neither_the_log_nor_ettr(job):
    """The workers' clocks have been hours off since the start."""
    events = job.events()
    assert len({e.node for e in events if e.node}) >= 2
    for clock in ("mono_s", "wall_s"):
        times = [getattr(e, clock) for e in events]
        assert max(abs(b - a) for a, b in itertools.pairwise(times)) < 120, clock
    found = measure(events)
    assert found.wall_s == pytest.approx(events[-1].wall_s - events[0].wall_s, abs=5)
    assert 0 < found.strict.ratio <= found.paper.ratio <= 1
    assert all(0 < o.until_s - o.began_s < found.wall_s for o in found.outages)


def test_a_trainer_that_returns_from_a_partition_is_refused(job):
    """At first it reaches everything but its actor does not hear the order to end it."""
    fault, victim = Fault(job), host_with_fewest_roles(job, TRAINERS)
    lost, network = job.roles_on(victim), job.hosts.network
    (trainer,) = lost & set(TRAINERS)
    old = credentials(job, trainer)
    assert {status(job, *write, old) for write in WRITES} == {400}  # admitted, but it has no body
    network.cut(victim)
    fault.wait_for_restart(lost)
    network.heal()
    network.drop(target=victim, ports=RAY_ACTOR_PORTS)
    assert {status(job, *write, old) for write in WRITES} == {403}
    job.wait_until_whole()
    network.heal()
    fault.check_recovery(lost)


def test_an_engine_that_returns_from_a_partition_is_ended(job):
    fault, victim = Fault(job), host_with_fewest_roles(job, ENGINES)
    lost = job.roles_on(victim)
    job.hosts.network.cut(victim)
    fault.wait_for_restart(lost)
    job.wait_steps()
    job.hosts.network.heal()
    fault.check_recovery(lost)


def test_a_frozen_host_is_replaced_and_cleaned_up_when_it_wakes(job):
    fault, victim = Fault(job), job.host_of("trainer-0")
    lost = job.roles_on(victim)
    victim.freeze()
    fault.wait_for_restart(lost)
    job.wait_steps()
    victim.thaw()
    fault.check_recovery(lost)


def test_a_host_whose_answers_are_dropped_is_replaced(job):
    """It still receives everything, including the order to end its processes."""
    fault, victim = Fault(job), host_with_fewest_roles(job, TRAINERS)
    lost = job.roles_on(victim)
    job.hosts.network.drop(source=victim)
    fault.wait_for_restart(lost)
    job.hosts.network.heal()
    fault.check_recovery(lost)


# Ray ----------------------------------------------------------------------------------------


def test_a_killed_actor_takes_only_its_own_role_with_it(job):
    fault = Fault(job)
    parents = psutil.Process(job.main_process("trainer-1").outer_pid).parents()
    next(p for p in parents if p.name().startswith("ray::")).kill()
    fault.check_recovery({"trainer-1"})


def test_a_drained_host_is_left_at_a_step_boundary(job):
    fault, victim = Fault(job), job.host_of_a_trainer_and_an_engine()
    moved = job.roles_on(victim)
    job.hosts.drain(victim)
    fault.check_recovery(moved)
    assert not job.roles_on(victim)
    assert not [e for e in fault.events(Kind.EXIT) if e.phase == "fault"]
    assert not fault.events(Kind.REFUSE)
    eventually_empty(lambda: victim.processes("raylet/raylet"))  # Ray ends it once it is idle
    job.hosts.kill(victim)
    job.hosts.add_worker(victim.name)


# The head -----------------------------------------------------------------------------------


def test_the_job_after_a_killed_supervisor_keeps_the_engines(job):
    fault, before = Fault(job), job.audit().history
    engines = [job.main_process(name) for name in ENGINES]
    job.kill()
    job.start()
    fault.check_recovery({"lighthouse", "rollout", *TRAINERS})
    assert [job.main_process(name) for name in ENGINES] == engines
    assert trained_again(job, before)


def test_the_same_command_resumes_on_a_new_cluster_after_the_head_is_lost(job):
    fault, before = Fault(job), job.audit().history
    job.hosts.replace_cluster()  # it kills the head first
    job.start()
    fault.check_recovery({*ON_HEAD, *TRAINERS, *ENGINES})
    assert fault.events(Kind.RESTORE)
    assert trained_again(job, before)


def trained_again(job: EndlessJob, before: list) -> bool:
    """Whether the steps of `before` have the same batches now."""
    job.wait_for(lambda: len(job.audit().history) > len(before), "the steps of the last start")
    return [c.digest for c in job.audit().history[: len(before)]] == [c.digest for c in before]


# Capacity -----------------------------------------------------------------------------------


def test_a_new_host_takes_the_parked_group_and_the_empty_engine_slot(job):
    fault, hosts = Fault(job), job.hosts
    kept = job.host_of_a_trainer_and_an_engine()
    victims = [host for host in hosts.workers if host is not kept]
    lost = job.roles_on(*victims)
    for victim in victims:
        hosts.kill(victim)
    job.wait_for(lambda: all(fault.events(Kind.PARK, subject=n) for n in lost), "parked roles")
    job.wait_steps(groups=1)
    assert fault.restarted() == set()
    new = hosts.add_worker()
    fault.check_recovery(lost)
    assert job.roles_on(new) == lost
    hosts.add_worker()


def test_nothing_is_left_when_the_job_is_stopped(job, shared):
    assert job.stop() == ExitCode.INTERRUPTED
    job.wait_for_empty_hosts()
    job.check_history()
    shared.discard()
