"""The checks and the plan before a job starts on a cluster, with actors in the test's process."""

import asyncio
import fcntl
import os
import socket
from dataclasses import replace

import pytest
from inprocess_places import PretendRay
from start_rules import check, said_by

from torchtitan_rl_ft.base.exit_codes import Transient
from torchtitan_rl_ft.base.host import network
from torchtitan_rl_ft.base.host.gpus import Gpu, assume_gpus
from torchtitan_rl_ft.config.errors import ConfigError
from torchtitan_rl_ft.config.planning.cluster_plan import ClusterPlan
from torchtitan_rl_ft.config.resolve import Resolved, resolve
from torchtitan_rl_ft.job.preflight import (
    host_check,
    node_facts,
    old_gpus,
    reachability,
    storage,
    survey,
)
from torchtitan_rl_ft.job.preflight.layout import ClusterLayout
from torchtitan_rl_ft.job.preflight.node_facts import SurveyedNode
from torchtitan_rl_ft.job.preflight.rules.replica_groups import needed_gpus
from torchtitan_rl_ft.models.tiny import make_tiny_model
from torchtitan_rl_ft.supervisor.launchers import ray_cluster
from torchtitan_rl_ft.supervisor.launchers.base import Needs
from torchtitan_rl_ft.supervisor.launchers.node_health import Node
from torchtitan_rl_ft.supervisor.launchers.node_record import Entry, NodeRecord


@pytest.fixture(autouse=True)
def quick(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(ray_cluster, "authenticates", lambda: True)
    monkeypatch.setenv(node_facts.MEMORY_MONITOR_ENV, "0")
    monkeypatch.setattr(survey, "POLL_S", 0.01)
    monkeypatch.setattr(node_facts, "installed_versions", lambda: {"torch": "2"})


def job(*arguments, file="rl_ft.toml"):
    on_ray = ["--cluster.launcher=ray", "--rollout.weight_transport=disk", "--job.dump_folder=run"]
    return resolve(["--job.config_file", file, *on_ray, *arguments])


def started_before(resolved):
    resolved.run_folder.path.mkdir()
    resolved.write()
    return resolved


def member(name, logical=0, real=0, cpus=0, address="10.0.0.1", **facts):
    devices = {key: n for key, n in (("GPU", logical), ("CPU", cpus)) if n}
    gpus = tuple(Gpu(str(n)) for n in range(real))
    return SurveyedNode(Node(name, name, address, devices, devices), gpus, **facts)


class Cluster(PretendRay):
    def own_node_id(self):
        return self.nodes()[0].id

    async def survey(self, resolved, wait_s=0.0, say=pytest.fail):
        return await survey.Surveyor(resolved, self, self.actors("session/")).run(wait_s, say)


# Which devices a job takes ----------------------------------------------------------------


@pytest.mark.parametrize(
    ("use_gpus", "logical", "real", "resource", "on_gpus"),
    [
        (True, 4, 4, "GPU", True),
        (True, 4, 0, "GPU", False),
        (True, 0, 0, "CPU", False),
        (True, 0, 4, "CPU", False),
        (False, 4, 4, "CPU", False),
        (False, 4, 0, "GPU", False),
    ],
)
def test_the_nodes_decide_the_devices(use_gpus, logical, real, resource, on_gpus):
    members = [member("head"), member("a", logical, real, cpus=4)]
    layout = ClusterLayout.of(job(f"--job.use_gpus={use_gpus}"), members, {})
    assert (layout.resource, layout.resolved.sections.job.use_gpus) == (resource, on_gpus)
    assert layout.room_problem() is None


@pytest.mark.parametrize("on_nodes", [True, False])
def test_every_role_gets_the_nodes_defaults_whatever_its_host_has(tmp_path, on_nodes):
    make_tiny_model(tmp_path / "model", 0)
    (tmp_path / "job.toml").write_text(
        '[model]\nflavor = "hf"\nhf_assets_path = "./model"\n[fault_tolerance]\nenable = true\n'
    )
    with assume_gpus([] if on_nodes else [Gpu("0")]):
        members = [member("head"), member("a", 8, 8 * on_nodes)]
        decided = started_before(ClusterLayout.of(job(file="job.toml"), members, {}).resolved)
        role = Resolved.read("run").with_overrides([])
        assert said_by(needed_gpus, role) == []
    for resolved in (decided, role):
        assert resolved.get("fault_tolerance.process_group") == ("nccl" if on_nodes else "gloo")
        assert (resolved.get("activation_checkpoint.mode") == "full") == on_nodes
        assert resolved.get("model.hf_assets_path") == str(tmp_path / "model")


def test_a_job_that_needs_or_had_gpus_does_not_start_on_the_cpus_of_a_lone_head():
    head = [member("head", cpus=64)]
    assert (
        "needs 8 GPUs" in ClusterLayout.of(job(file="qwen3_8b_math.toml"), head, {}).room_problem()
    )
    resolved = started_before(job("--job.use_gpus"))
    assert ClusterLayout.of(resolved, head, {}).room_problem() is None
    ClusterPlan(head_address="", resource="GPU").write(resolved.run_folder)
    assert "needs 4 GPUs" in ClusterLayout.of(resolved, head, {}).room_problem(resuming=True)


def test_nccl_is_refused_on_logical_gpus():
    layout = ClusterLayout.of(job(file="qwen3_8b_math.toml"), [member("head", 8)], {})
    assert "nccl needs GPUs" in said_by(needed_gpus, layout.resolved)[0]


def test_a_group_that_must_span_nodes_cannot_restart_in_process():
    resolved = job("--fault_tolerance.ranks_per_group=2", "--recovery.inprocess_restart")
    problem = ClusterLayout.of(resolved, [member(name, 1) for name in "abcdef"], {}).room_problem()
    assert "spans 2 nodes" in problem and "recovery.inprocess_restart" in problem


# Waiting and resuming ---------------------------------------------------------------------


async def test_a_good_cluster_passes_every_check_and_keeps_nothing(tmp_path):
    async with Cluster({"head": 0, "a": 2, "b": 2}) as ray:
        found = await ray.survey(job())
        assert set(found.problems.values()) == {None} and found.warnings == []
        assert {"run folder", "model", "connections", "room"} <= found.problems.keys()
        assert [m.node.name for m in found.require().members] == ["head", "a", "b"]
        assert not ray.actors("") and not list(tmp_path.iterdir())


@pytest.mark.parametrize(
    ("gpus", "arguments", "reason"),
    [(2, [], "needs 4 GPUs"), (4, ["--cluster.expected_nodes=3"], "only 2 of 3 have joined")],
)
async def test_a_start_waits_for_a_node_that_joins_late(gpus, arguments, reason):
    async with Cluster({"head": 0, "a": gpus}) as ray:
        said = []

        def join(line):
            said.append(line)
            ray.add("b", 2)

        found = await ray.survey(job(*arguments), 50, join)
        assert len(said) == 1 and reason in said[0] and "waiting up to 50 s" in said[0]
        assert ["b"] in found.require().plan.nodes.values() and found.warnings == []


async def test_a_shrunken_cluster_resumes_a_run_but_starts_none():
    async with Cluster({"head": 0, "a": 1, "b": 1}) as ray:
        with pytest.raises(ConfigError, match=r"needs 4 GPUs .* has 2 free .* add nodes"):
            (await ray.survey(job())).require()
        resolved = started_before(job())
        found = await ray.survey(resolved)
        assert found.require().plan.left_out == ["trainer-1", "engine-1"]
        assert found.warnings[0].endswith("trainer-1 and engine-1 will start when a node joins")
        ray.drain("b")
        assert "has 1 free" in (await ray.survey(resolved)).problems["room"]


async def test_the_devices_of_kept_engines_count_as_the_jobs():
    async with Cluster({"head": 0, "a": 2, "b": 2}) as ray:
        serving = ray.launcher("session", keep_s=60)
        for role in ("engine-0", "engine-1"):
            await serving.reserve(Needs(role, devices=1, on="b"))
        nodes = (await ray.survey(job())).require().plan.nodes
        assert nodes == {
            f"{r}-{n}": [h] for r, h in (("trainer", "a"), ("engine", "b")) for n in "01"
        }


async def test_a_silent_node_stops_a_new_run_and_is_left_out_of_an_old_one(monkeypatch):
    monkeypatch.setattr(survey, "ACTOR_START_S", 0.0)
    async with Cluster({"head": 0, "a": 4, "b": 2}) as ray:
        ray.silence("b")
        resolved = job("--cluster.node_timeout_s=1")
        new = ray.survey(resolved)
        assert "node b (127.0.1.3) did not answer within 1 s" in (await new).problems["nodes"]
        found = await ray.survey(started_before(resolved))
        assert [m.node.name for m in found.require().members] == ["head", "a"]
        assert "node b" in found.warnings[0]


async def test_a_node_that_dies_while_it_is_asked_is_no_error():
    async with Cluster({"head": 0, "a": 4, "b": 2}) as ray:
        ray.silence("b")
        surveying = asyncio.create_task(ray.survey(job()))
        while not ray.living("b"):
            await asyncio.sleep(0.01)
        await ray.kill("b")
        assert [m.node.name for m in (await surveying).require().members] == ["head", "a"]


async def test_a_cluster_without_a_token_needs_the_key(monkeypatch):
    monkeypatch.setattr(ray_cluster, "authenticates", lambda: False)
    async with Cluster({"head": 4}) as ray:
        with pytest.raises(ConfigError, match="on node head, Ray runs without token"):
            (await ray.survey(job())).require()
        (await ray.survey(job("--cluster.allow_unauthenticated"))).require()


# The checks -------------------------------------------------------------------------------


def test_nodes_with_the_same_difference_share_one_message():
    own = {"torch": "2", "nixl": "1"}
    members = [member("a", versions=own), *(member(n, versions={"torch": "3"}) for n in "bc")]
    assert node_facts.version_problem(members[:1], own) is None
    assert node_facts.version_problem(members, own).startswith(
        "on nodes b and c, torch is 3 (this command has 2) and nixl is not installed (this"
    )


def test_a_host_name_may_repeat_only_on_one_machine():
    first = member("a", machine="1")
    assert node_facts.name_problem([first, first, member("b", machine="2")]) is None
    assert "same host name, a" in node_facts.name_problem([first, replace(first, machine="2")])


async def test_a_head_on_loopback_is_refused_without_a_call():
    async with Cluster({"head": 4}) as ray:
        nodes = [*ray.nodes(), member("a", 4).node]
        ray.nodes = lambda: nodes
        with pytest.raises(ConfigError, match="on node head, Ray has a loopback address"):
            (await ray.survey(job())).require()
        assert ray.created == []


def test_missing_gpus_are_named():
    members = [member("head"), member("a", 8, 8), member("b", 8, 7)]
    assert node_facts.gpu_problem(members[:2]) is None
    assert node_facts.gpu_problem(members).startswith("on node b, Ray offers 8 GPUs but 7 are")


async def test_the_gpus_of_each_node_are_tried(monkeypatch):
    for module in (node_facts, host_check):
        monkeypatch.setattr(module, "visible_gpus", lambda: (Gpu("0"), Gpu("1")))
    trial = host_check.Trial("the driver is too old")
    monkeypatch.setattr(host_check, "_probe", lambda *_, **__: trial)
    async with Cluster({"head": 0, "a": 2, "b": 2}) as ray:
        with pytest.raises(ConfigError, match="on nodes a and b, the driver is too old"):
            (await ray.survey(job("--job.use_gpus"))).require()


async def exit_code(ray, resolved):
    with pytest.raises(ConfigError) as refused:
        (await ray.survey(resolved)).require()
    return refused.value.exit_code


async def test_a_nodes_gpu_error_is_transient_unless_the_job_cannot_fit_either(monkeypatch):
    for module in (node_facts, host_check):
        monkeypatch.setattr(module, "visible_gpus", lambda: (Gpu("0"), Gpu("1")))
    trial = host_check.Trial(Transient("an ECC error"))
    monkeypatch.setattr(host_check, "_probe", lambda *_, **__: trial)
    async with Cluster({"head": 0, "a": 2, "b": 2}) as ray:
        assert await exit_code(ray, job("--job.use_gpus")) == 1
        assert await exit_code(ray, job("--job.use_gpus", "--rollout.engines=9")) == 2


async def test_a_lack_of_room_is_transient_only_if_nodes_are_missing():
    async with Cluster({"head": 0, "a": 2}) as ray:
        assert await exit_code(ray, job()) == 2
        assert await exit_code(ray, job("--cluster.expected_nodes=3")) == 1
        assert await exit_code(ray, started_before(job("--rollout.min_engines=2"))) == 1


async def test_old_gpus_are_named_on_the_nodes_that_may_get_roles(monkeypatch):
    gpus = Gpu("0", name="H100", uuid="GPU-a"), Gpu("1", name="Tesla T4", uuid="GPU-b")
    for module in (host_check, old_gpus):
        monkeypatch.setattr(module, "visible_gpus", lambda: gpus)
    monkeypatch.setenv("CUDA_DEVICE_ORDER", "PCI_BUS_ID")
    monkeypatch.setattr(host_check, "_ask_driver", lambda _: ("GPU-a, 9.0\nGPU-b, 7.5\n", None))
    async with Cluster({"head": 0, "a": 1, "b": 2}) as ray:
        problem = await survey.old_gpu_problem(job(), ray)
        assert problem.startswith("on node b, the job cannot use GPU 1 (Tesla T4")
        assert await survey.old_gpu_problem(job('--cluster.exclude_nodes=["b"]'), ray) is None


async def test_rays_memory_monitor_is_named_on_the_nodes_that_take_roles(monkeypatch):
    monkeypatch.delenv(node_facts.MEMORY_MONITOR_ENV)
    async with Cluster({"head": 0, "a": 2, "b": 2}) as ray:
        (warning,) = (await ray.survey(job())).warnings
    assert warning.startswith("on nodes a and b, Ray's memory monitor")


async def test_locks_that_do_not_exclude_a_node_are_refused_whatever_the_mount_says(monkeypatch):
    async with Cluster({"head": 0, "a": 4}) as ray:
        for kind in storage.LOCKS:
            monkeypatch.setattr(fcntl, kind, lambda *_: None)
        with pytest.raises(ConfigError, match="a lock that the head holds can be taken there"):
            (await ray.survey(job())).require()


def test_storage_that_a_node_lacks(tmp_path):
    (tmp_path / "config.json").write_text("{}")
    sizes = storage.file_sizes(tmp_path)
    assert storage.copy_problem(tmp_path, sizes, "key") is None
    assert "config.json differs" in storage.copy_problem(tmp_path, {"config.json": 3}, "key")
    assert "config.json is missing" in storage.copy_problem(tmp_path / "none", sizes, "key")
    assert "not the folder that the head sees" in storage.write_problem(
        tmp_path / "n", tmp_path, ""
    )
    assert "cannot be written" in storage.write_problem(tmp_path / ("x" * 300), tmp_path, "")


@pytest.mark.parametrize("count", [2, 3, 10, 11, 200])
def test_connections_cover_all_pairs_of_few_nodes_and_grow_linearly(count):
    pairs = [(n, target) for n in range(count) for target in reachability.targets(count, n)]
    assert len(set(pairs)) == len(pairs) == min(count, 10) * (count - 1)
    assert all({(0, n), (n, 0)} <= set(pairs) and (n, n) not in pairs for n in range(1, count))


async def test_a_port_must_be_open_and_answer_as_its_node():
    listeners = await reachability.listen("a", "127.0.0.1", range(46000, 47000))
    assert listeners[-1].ports == "46000-46999 (weights.ucx_port_range)"
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        shut = replace(listeners[0], port=closed.getsockname()[1])
        errors = await reachability.connect_all(
            [*listeners, shut, replace(listeners[0], node_id="b")]
        )
        assert errors == [None] * len(listeners) + [os.strerror(111), "another program answered"]
        problem = await reachability.listen("a", "127.0.0.1", range(shut.port, shut.port + 1))
    assert f"nothing can listen at 127.0.0.1 on ports {shut.port}-{shut.port}" in problem


def test_rdma_ports_that_weights_would_not_use_get_a_warning(tmp_path, monkeypatch):
    for device, state in (("mlx5_0", "4: ACTIVE\n"), ("mlx5_1", "1: DOWN\n")):
        (port := tmp_path / device / "ports" / "1").mkdir(parents=True)
        (port / "state").write_text(state)
    monkeypatch.setattr(network, "INFINIBAND", tmp_path)
    found = SurveyedNode.here(member("a").node).rdma_ports

    def warned(*keys, ports=(found, found), **facts):
        gpus = 4 // len(ports)
        nodes = [member(f"n{i}", gpus, rdma_ports=own, **facts) for i, own in enumerate(ports)]
        resolved = job("--rollout.weight_transport=auto", *keys)
        layout = ClusterLayout.of(resolved, [member("head"), *nodes], {})
        assert layout.room_problem() is None
        return "".join(text for text in layout.warnings() if "RDMA" in text)

    rdma, every = "--weights.ucx_devices=rdma", "--weights.ucx_devices=all"
    renamed, one_lacks = (found, ("mlx5_2:1",)), (found, found, (), found)
    assert found == ("mlx5_0:1",) and warned().count('ucx_devices = "rdma"') == 1
    assert warned(ports=renamed) == warned() and not warned(rdma, ports=renamed)
    assert "some weights" in warned("--weights.ucx_devices=eth0,mlx5_0:1", ports=renamed)
    assert "but n2 have" in warned(ports=one_lacks) and "n2" in warned(every, ports=one_lacks)
    assert not warned(every) and not warned(rdma, ports=one_lacks)
    assert "ulimit -l" in warned(rdma, limits_locked_memory=True)
    assert "ulimit -l" not in warned(limits_locked_memory=True)
    assert not warned(ports=(found,)) and not warned(ports=(found, ()))
    assert not warned("--weights.ucx_devices=mlx5_0:1") and not warned("--weights.ucx_tls=tcp")
    assert not warned("--rollout.weight_transport=disk")


# Bad nodes --------------------------------------------------------------------------------


def used(found):
    return sorted(node for nodes in found.require().plan.nodes.values() for node in nodes)


async def test_excluded_nodes_are_neither_asked_nor_used_and_an_unknown_name_is_reported():
    async with Cluster({"head": 4, "a": 4, "b": 4}) as ray:
        ray.silence("a")
        excluding = '--cluster.exclude_nodes=["head", "127.0.1.2", "typo"]'
        found = await ray.survey(job(excluding, "--cluster.expected_nodes=3"), wait_s=60)
        assert used(found) == ["b"] * 4
        (warning,) = [text for text in found.warnings if "exclude_nodes" in text]
        assert "'typo'" in warning and "a, b and head" in warning
        with pytest.raises(ConfigError, match=r"\(cluster.exclude_nodes\), the job needs 5"):
            used(await ray.survey(job(excluding, "--rollout.engines=3")))


async def test_a_job_that_excludes_all_gpus_does_not_start_on_the_cpus_of_the_head():
    async with Cluster({"head": 0, "a": 4}) as ray:
        nodes, cpus = ray.nodes(), {"CPU": 64}
        ray.nodes = lambda: [replace(nodes[0], total=cpus, free=cpus), nodes[1]]
        found = await ray.survey(job("--cluster.exclude_nodes=a", "--job.use_gpus"))
    assert "(cluster.exclude_nodes), the job needs 4 GPUs" in found.problems["room"]


async def test_a_kept_engine_on_an_excluded_node_is_planned_elsewhere():
    async with Cluster({"head": 0, "a": 4, "b": 4}) as ray:
        await ray.launcher("session").reserve(Needs("engine-0", devices=1, on="a"))
        assert used(await ray.survey(job("--cluster.exclude_nodes=a"))) == ["b"] * 4


@pytest.mark.parametrize(("room", "nodes"), [(2, "bbcc"), (1, "abbc")])
async def test_a_resume_uses_an_avoided_node_only_for_lack_of_room(room, nodes):
    resolved = started_before(job())
    record = NodeRecord(resolved.run_folder)
    record.add(Entry("a", "wrong", 0.0, "trainer-1", "NaN"))
    record.sync()
    async with Cluster({"head": 0, "a": 4, "b": 2, "c": room}) as ray:
        found = await ray.survey(resolved)
    assert "".join(used(found)) == nodes
    assert any("node a is avoided" in text and "--clear a" in text for text in found.warnings)


@pytest.mark.parametrize(
    ("launcher", "key", "kind", "text"),
    [
        ("ray", "exclude_nodes=gpu*", "problems", "without patterns"),
        ("ray", "health_command=a | b", "problems", "without a shell"),
        ("local", "health_command=true", "problems", "only on Ray"),
        ("local", "exclude_nodes=a", "warnings", "this host alone"),
    ],
)
def test_keys_for_bad_nodes_that_cannot_work_are_reported(launcher, key, kind, text):
    flags = [f"--cluster.launcher={launcher}", f"--cluster.{key}"]
    report = check(resolve(["--job.config_file=rl_ft.toml", *flags]))
    assert any(text in message for message in getattr(report, kind))
