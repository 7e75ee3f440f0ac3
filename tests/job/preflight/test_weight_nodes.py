"""Each node of a cluster is checked for the shared memory that its own roles need."""

from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import pytest
from inprocess_places import PretendRay
from null_gpu import models
from start_rules import Report

from torchtitan_rl_ft.base.host.gpus import Gpu
from torchtitan_rl_ft.config.planning.cluster_placement import spread
from torchtitan_rl_ft.config.planning.estimates import loads
from torchtitan_rl_ft.config.planning.job_plan import Host, JobPlan
from torchtitan_rl_ft.config.planning.model_sizes import size_of
from torchtitan_rl_ft.config.planning.shared_memory import part_held
from torchtitan_rl_ft.config.resolve import resolve
from torchtitan_rl_ft.config.sections import EngineGroup
from torchtitan_rl_ft.job.preflight import node_facts, survey, weight_nodes
from torchtitan_rl_ft.job.setup import prepare_model
from torchtitan_rl_ft.weights.transports import node_check
from torchtitan_rl_ft.weights.transports.probe import Probe

TB, GB = 10**12, 10**9


@pytest.fixture(autouse=True)
def working_ucx(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(node_check, "probe", lambda weights: Probe(None))


class Large:
    """The 235B recipe on 32 nodes and a spare, before its weights are there."""

    def __init__(self, monkeypatch):
        folder = models.write(".", "qwen3-235b-a22b").resolve()
        keys = f"--model.hf_assets_path={folder}", f"--weights.memory_folder={Path.cwd()}"
        self.job = resolve(["--job.config_file=qwen3_235b_a22b_math.toml", *keys])
        self.size, self._patch = size_of(folder), monkeypatch
        hosts = [Host(f"n{n}", 8, n == 0, (Gpu("0"),) * 8) for n in range(33)]
        self.plan = spread(JobPlan.of(self.job.sections), hosts, {})
        self.engine, self.trainer = (self.plan.nodes[r][-1] for r in ("engine-0", "trainer-0"))
        (self.spare,) = {h.name for h in hosts}.difference(*self.plan.nodes.values())

    async def report(self, rooms):
        def probe(name):
            async def call(function, *arguments):
                self._patch.setattr(node_check, "free_bytes", lambda _: rooms.get(name, TB))
                return function(*arguments)

            return SimpleNamespace(node=SimpleNamespace(name=name, address="127.0.0.1"), call=call)

        probes = [probe(host.name) for host in self.plan.hosts]
        return Report.of(await weight_nodes.findings(self.job, self.plan, probes))


@pytest.fixture
def large(monkeypatch):
    return Large(monkeypatch)


async def test_the_235b_recipe_fits_nodes_with_one_terabyte(large):
    report = await large.report({})
    assert not report.problems and not report.warnings


async def test_a_refusal_names_the_node_the_need_of_the_plan_and_a_remedy(large):
    planned = {
        host.name: sum(load.shared_bytes for load in own)
        for host, own in loads(large.job, large.plan, large.size)
    }
    versions = 2 * 2 * large.size.published
    assert planned[large.engine] == versions and planned[large.spare] == 0
    assert planned[large.trainer] == versions / large.plan.trainers.nodes
    for node in (large.engine, large.trainer):
        (problem,) = (await large.report({node: planned[node] - 1})).problems
        assert problem.startswith(f"on node {node}, ") and "--shm-size" in problem
        assert f"need {planned[node] / GB:.2f} GB" in problem
        assert not (await large.report({node: planned[node]})).problems


async def test_a_node_without_room_for_a_role_that_moves_gets_a_warning(large):
    for node, room in ((large.trainer, TB // 2), (large.spare, 64 << 20)):
        report = await large.report({node: room})
        (warning,) = report.warnings
        assert not report.problems and warning.startswith(f"on node {node}, the job can start")
        assert "after a fault" in warning and "need 940.37 GB" in warning


async def test_a_spare_must_still_be_able_to_transfer(large, monkeypatch):
    monkeypatch.setattr(node_check, "probe", lambda weights: Probe("UCX is broken"))
    large.plan = replace(large.plan, hosts=[Host(large.spare, 8)])
    report = await large.report({large.spare: 0})
    assert "UCX is broken" in report.problems[0] and not report.warnings


def test_a_node_holds_what_its_roles_read_or_write():
    keys = "--cluster.launcher=ray --recovery.standby=spare --fault_tolerance.ranks_per_group=4"
    sections = resolve(["--job.config_file=rl_ft.toml", *keys.split()]).sections
    sections.rollout.groups = [
        EngineGroup(name="policy", engines=1),
        EngineGroup(name="judge", role="frozen", engines=1, model="other"),
    ]
    nodes = {
        "trainer-0": ["one part", "two parts", "with an engine", "with a judge"],
        "trainer-1": ["whole group"],
        "standby-0": ["two parts", "whole group", "standby", "other"],
        "engine-0": ["with an engine"],
        "engine-1": ["with a judge"],
    }
    expected = {"one part": 0.25, "two parts": 0.5, "with an engine": 1, "with a judge": 0.25}
    expected |= {"whole group": 1, "standby": 0.25, "idle": 0}
    plan = replace(JobPlan.of(sections), nodes=nodes)
    assert {node: part_held(plan, node) for node in expected} == expected


async def test_check_refuses_before_the_model_is_there_what_run_refuses_after(monkeypatch):
    monkeypatch.setattr(node_facts, "installed_versions", dict)
    monkeypatch.setattr(node_check, "free_bytes", lambda _: 1000)
    keys = "--cluster.launcher=ray", "--job.dump_folder=run", "--weights.memory_folder=."
    job, problems = resolve(["--job.config_file=rl_ft.toml", *keys]), []
    async with PretendRay({"head": 0, "a": 2, "b": 2}) as ray:
        ray.own_node_id = lambda: ray.nodes()[0].id
        for _ in ("check", "run"):
            found = await survey.Surveyor(job, ray, []).run(0.0, pytest.fail)
            problems.append(found.problems["node setup"])
            prepare_model(job)
    assert problems[0] == problems[1] and problems[0].startswith("on nodes a and b, ")
