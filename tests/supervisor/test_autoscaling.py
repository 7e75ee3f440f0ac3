"""The request to Ray's autoscaler, with a stand-in for Ray."""

import asyncio
import contextlib
import signal

import pytest
from inprocess_places import PretendRay
from start_rules import check
from waiting import until

from torchtitan_rl_ft.config.planning.cluster_demand import bundles
from torchtitan_rl_ft.config.planning.cluster_plan import ClusterPlan
from torchtitan_rl_ft.config.planning.job_plan import JobPlan
from torchtitan_rl_ft.config.resolve import resolve
from torchtitan_rl_ft.config.sections import Sections
from torchtitan_rl_ft.job.preflight.rules.job import Machine
from torchtitan_rl_ft.supervisor import autoscaling
from torchtitan_rl_ft.supervisor.launchers.base import Needs


class AskedRay(PretendRay):
    asked, failures = None, 0

    def request_resources(self, bundles):
        if self.failures:
            self.failures -= 1
            raise ConnectionError("timed out")
        self.asked = [bundle["GPU"] for bundle in bundles]


@pytest.fixture(autouse=True)
def _quick(monkeypatch):
    monkeypatch.setattr(autoscaling, "INTERVAL_S", 0.01)


def job(groups, ranks, engines, spare_nodes=0):
    sections = Sections()
    ft = sections.fault_tolerance
    ft.enable, ft.replica_groups, ft.ranks_per_group = True, groups, ranks
    sections.rollout.engines, sections.rollout.engine_args = engines, ["--tp-size=2"]
    sections.cluster.spare_nodes, sections.job.use_gpus = spare_nodes, True
    return sections


@contextlib.asynccontextmanager
async def requesting(gpus, *arguments):
    async with AskedRay(gpus) as ray:
        task = asyncio.create_task(autoscaling.keep_requested(ray, *arguments))
        try:
            yield ray
        finally:
            task.cancel()


def test_each_place_standby_and_spare_node_is_a_bundle():
    sections = job(2, 4, 2, spare_nodes=1)
    sections.recovery.standby, sections.rollout.standby_engines = "spare", 1
    assert bundles(JobPlan.of(sections), 8, {}) == [8, 4, 4, 4, 2, 2, 2]
    assert bundles(JobPlan.of(sections), 8, {"replica_groups": 1, "engines": 3}) == [
        8,
        4,
        4,
        2,
        2,
        2,
        2,
    ]


def test_a_group_that_must_span_nodes_asks_for_more_than_one_can_hold():
    assert bundles(JobPlan.of(job(1, 4, 1)).spanning(2), 8, {}) == [2, 2, 2, 1, 1, 1]


async def test_a_start_from_zero_learns_the_size_of_a_node():
    async with requesting({"head": 0}, job(1, 16, 1, spare_nodes=1)) as ray:
        await until(lambda: ray.asked == [2] + [1] * 16)
        ray.failures = 1
        ray.add("a", 8)
        await until(lambda: ray.asked == [8, 8, 8, 2])


async def test_devices_that_a_waiting_group_cannot_use_do_not_count():
    """The job would fit on the two nodes, if its engines shared one."""
    plan, scaled, waiting = ClusterPlan(head_address="", resource="GPU"), {}, []
    state = scaled.copy, lambda: bool(waiting)
    async with requesting({"a": 4, "b": 4}, job(1, 4, 2), plan, *state) as ray:
        await ray.launcher().reserve(Needs(nodes=2, devices=2))
        await until(lambda: ray.asked == [4, 2, 2])
        waiting.append("trainer-0")
        await until(lambda: ray.asked == [4, 2, 2, 2, 2])
        waiting.clear()
        scaled["replica_groups"] = 2
        await until(lambda: ray.asked == [4, 4, 2, 2])


def test_the_request_is_withdrawn_after_sigterm_or_the_user_is_told(capsys):
    ray, handler = AskedRay({}), signal.getsignal(signal.SIGTERM)
    with pytest.raises(KeyboardInterrupt), autoscaling.withdrawing(ray):
        signal.raise_signal(signal.SIGTERM)
    assert ray.asked == [] and signal.getsignal(signal.SIGTERM) == handler
    with autoscaling.withdrawing(ray):
        ray.failures = 1
    assert capsys.readouterr().err.count("may keep the job's nodes (timed out)") == 1


@pytest.mark.parametrize(
    ("flags", "warning"),
    [
        (["--cluster.autoscale"], "runs on this host alone"),
        (["--cluster.launcher=ray", "--cluster.spare_nodes=1"], "only a job with autoscale"),
    ],
)
def test_a_key_without_effect_gets_a_warning(tmp_path, flags, warning):
    resolved = resolve([f"--job.dump_folder={tmp_path}", *flags])
    assert warning in "".join(check(resolved, Machine(has_module=lambda _: True)).warnings)


def test_a_colocated_job_asks_once_for_its_devices_in_bundles_that_hold_a_group():
    sections = job(groups=2, ranks=4, engines=5, spare_nodes=1)
    sections.rollout.placement = "colocated"
    plan = JobPlan.of(sections)
    assert bundles(plan, 8, {}) == bundles(plan, 8, {"replica_groups": 1}) == [8, 4, 4, 2]
    assert bundles(plan.spanning(2), 2, {}) == [2] * 6
