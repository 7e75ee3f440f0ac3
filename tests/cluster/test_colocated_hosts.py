"""Trainers and engines that share the devices of a cluster, through the loss of a host."""

import json

import psutil
from colocated_turns import assert_turns
from host_faults import ENGINES, TRAINERS, EndlessJob, Fault
from ray_hosts import RayHosts

from torchtitan_rl_ft.events.log import Kind
from torchtitan_rl_ft.exit_codes import ExitCode
from torchtitan_rl_ft.liveness.device_claims import COPY_FILE
from torchtitan_rl_ft.planning.cluster_plan import ClusterPlan

COLOCATED = ("--rollout.placement", "colocated")


def devices(job: EndlessJob, names: tuple[str, ...]) -> list[tuple[str, str]]:
    envs = {name: psutil.Process(job.main_process(name).outer_pid).environ() for name in names}
    return sorted((job.host_of(n).name, env["CUDA_VISIBLE_DEVICES"]) for n, env in envs.items())


def has_claim(job: EndlessJob, group: str) -> bool:
    copy = job.hosts.head.path(ClusterPlan.read(job.folder).head_folder) / COPY_FILE
    return any(rank.startswith(group) for rank, _ in json.loads(copy.read_bytes()))


def test_a_group_and_its_engine_move_together_when_their_host_is_lost(tmp_path):
    with RayHosts(tmp_path, workers=2) as hosts, EndlessJob(hosts) as job:
        job.start(*COLOCATED).wait_until_whole()
        assert devices(job, TRAINERS) == devices(job, ENGINES) == [("node1", "0"), ("node2", "0")]

        victim, survivor = map(job.host_of, TRAINERS)
        fault, lost = Fault(job), job.roles_on(victim)
        job.wait_for(lambda: has_claim(job, "trainer-0"), "the trainers' turn")
        hosts.kill(victim)
        fault.check_recovery(lost)
        job.assert_whole()
        both = [(survivor.name, "0"), (survivor.name, "1")]
        assert devices(job, TRAINERS) == devices(job, ENGINES) == both
        assert fault.events(Kind.HEAL) and not fault.events(Kind.RESTORE)
        assert not job.events(Kind.PARK)

        assert assert_turns(job) > len(job.events(Kind.COMMIT))
        # A released engine has lost its weights, so this shows that it got the right ones back.
        assert max(m["logprob_diff/mean"] for m in job.metrics()) < 1e-4
        assert job.stop() == ExitCode.INTERRUPTED
        job.wait_for_empty_hosts()
