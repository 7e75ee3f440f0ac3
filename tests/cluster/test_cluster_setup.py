"""Bad set-ups of a real Ray cluster get one error before anything starts, and good ones a plan."""

import asyncio
import json
import os
import re
import shlex
import shutil
import signal
import time

from cluster_job import ON_RAY, ClusterJob
from job_run import COMMAND
from ray_hosts import CHECKOUT, RAY_NODE, RayHosts
from waiting import wait_for

from torchtitan_rl_ft.base.events.log import Kind
from torchtitan_rl_ft.base.exit_codes import ExitCode
from torchtitan_rl_ft.config.planning.cluster_plan import ClusterPlan
from torchtitan_rl_ft.config.resolve import resolve
from torchtitan_rl_ft.job.preflight import cluster, runner, table
from torchtitan_rl_ft.job.preflight.start import Command, Start
from torchtitan_rl_ft.models.tiny import make_tiny_model
from torchtitan_rl_ft.supervisor.launchers.base import Needs
from torchtitan_rl_ft.supervisor.launchers.ray_launcher import RayLauncher

RUN = ("run", "rl_ft.toml", *ON_RAY, "--job.dump_folder=run")


def refusal(host, *words, code=ExitCode.CONFIG, errors=1, **env):
    """The first error of `torchtitan run`, and all that it printed."""
    done = host.run(*COMMAND, *RUN, *words, env=env, check=False, timeout_s=120)
    assert done.returncode == code and "Traceback" not in done.stderr, done.stderr
    found = re.findall(r"torchtitan: error: (.*)", done.stderr)
    assert len(found) == errors, done.stderr
    return found[0], done.stderr


def doctor(host, *words, **env):
    done = host.run(*COMMAND, "doctor", *RUN[1:], *words, "--json", env=env, check=False)
    return done.returncode, {f["name"]: f for f in json.loads(done.stdout)["findings"]}


def plant(host, path, text):
    """A program or file that only `host` has."""
    file = host.path(path)
    file.parent.mkdir(parents=True, exist_ok=True)
    file.write_text(text)
    file.chmod(0o755)


def test_no_cluster_a_wrong_token_private_storage_too_few_devices_and_blocked_ports(tmp_path):
    with RayHosts(tmp_path, workers=2) as hosts:
        head, outsider = hosts.head, hosts.add_worker(ray=False)
        assert "no Ray node runs on host node3" in refusal(outsider, code=1)[0]
        error, _ = refusal(head, f"--cluster.address={head.address}:1", code=1)
        assert "no Ray cluster answers" in error
        assert not outsider.processes("raylet")
        for env in ({"RAY_AUTH_TOKEN": "wrong"}, {}, {"RAY_AUTH_MODE": "disabled"}):
            error, _ = refusal(head, RAY_AUTH_TOKEN_PATH=None, **env)
            assert "the Ray token of host head is missing or wrong" in error
        assert not (tmp_path / "run").exists()

        for host in hosts.workers:
            host.path("/tmp/private").mkdir()
        error, _ = refusal(head, "--job.dump_folder=/tmp/private")
        assert error.startswith("on nodes node1 and node2, /tmp/private is not the folder that")

        shutil.copytree(
            make_tiny_model(head.path("/tmp/model"), 0), hosts["node1"].path("/tmp/model")
        )
        error, _ = refusal(head, "--model.flavor=hf", "--model.hf_assets_path=/tmp/model")
        assert error.startswith("on node node2, /tmp/model/config.json is missing")

        error, said = refusal(head, "--rollout.engines=3", "--cluster.join_timeout_s=8")
        assert "needs 5 GPUs (5 x 1), and the cluster has 4 free" in error
        assert said.count("waiting up to 8 s for nodes") == 1

        hosts.network.close_ports(hosts["node1"], hosts["node2"], "46000-46999")
        error, _ = refusal(head, "--weights.ucx_devices=lo")
        assert error.startswith("node node1 cannot connect to node node2")
        assert error.endswith("on ports 46000-46999 (weights.ucx_port_range)")
        hosts.network.heal()
        hosts.network.close_ports(hosts["node2"], head, "20000-32767")
        code, found = doctor(head)
        assert code == ExitCode.FAILED
        assert [name for name, finding in found.items() if finding["ok"] is False] == [
            "connections"
        ]
        assert found["connections"]["text"].startswith("node node2 cannot connect to node head")

        assert {path.name for path in (tmp_path / "run").iterdir()} <= {".supervisor.lock", "model"}


def test_nodes_that_differ_or_do_not_answer(tmp_path):
    """Each new fault comes before the earlier ones in the order of the checks."""
    with RayHosts(tmp_path, workers=1) as hosts:
        head = hosts.head
        with_gpus = hosts.add_worker(ray=False)
        plant(
            with_gpus,
            "/tmp/bin/nvidia-smi",
            "#!/bin/sh\necho GPU-a, 81920, A; echo GPU-b, 81920, A",
        )
        hosts.start_ray(with_gpus, PATH=f"/tmp/bin:{with_gpus.env['PATH']}")
        error, _ = refusal(head, "--job.use_gpus", code=1)
        assert error.startswith("on node node1, Ray offers 2 GPUs but 0 are visible")

        twin = hosts.add_worker(ray=False)
        assert twin.run("hostname").stdout == "node3\n"
        twin.run("hostname", "node1")
        hosts.start_ray(twin)
        assert "different machines with the same host name, node1" in refusal(head)[0]

        older = hosts.add_worker(ray=False)
        plant(older, "/tmp/site/torch-1.0.dist-info/METADATA", "Name: torch\nVersion: 1.0\n")
        hosts.start_ray(older, PYTHONPATH=f"/tmp/site:{older.env['PYTHONPATH']}")
        assert refusal(head)[0].startswith(f"on node {older.name}, torch is 1.0 (this command has")

        bare = hosts.add_worker(ray=False)
        hide = "import sys\nsys.modules['torchtitan_rl_ft'] = None\n"
        plant(bare, "/tmp/site/sitecustomize.py", hide)
        hosts.start_ray(bare, PYTHONPATH="/tmp/site")
        assert refusal(head)[0].startswith(f"on node {bare.name}, Ray cannot run torchtitan_rl_ft")

        with_gpus.freeze()
        error, _ = refusal(head, "--cluster.node_timeout_s=1", errors=2)  # and the versions
        assert error.startswith(f"node node2 ({with_gpus.address}) did not answer within")


def test_a_cluster_without_a_token_is_refused_unless_allowed(tmp_path):
    with RayHosts(tmp_path, workers=1, gpus=4, env={"RAY_AUTH_MODE": "disabled"}) as hosts:
        error, _ = refusal(hosts.head)
        assert error.startswith("on nodes head and node1, Ray runs without token authentication")
        error, _ = refusal(hosts.head, RAY_AUTH_MODE="token")
        assert "or the cluster takes none; set RAY_AUTH_MODE" in error
        code, found = doctor(hosts.head, "--cluster.allow_unauthenticated")
        assert code == ExitCode.DONE, found
        assert found["placement"]["text"].startswith("losing node node1 would leave 0 of 2")


def test_a_cluster_that_has_a_token_by_default_is_accepted(tmp_path):
    with RayHosts(tmp_path, workers=1, gpus=4, env={"RAY_AUTH_MODE": None}) as hosts:
        code, found = doctor(hosts.head)
        assert code == ExitCode.DONE and found["Ray token"]["ok"], found


def test_a_run_resumes_on_half_of_its_cluster_and_grows_when_a_node_joins(tmp_path):
    keys = ("--training.steps=1000", "--cluster.join_timeout_s=2")
    with RayHosts(tmp_path, workers=2) as hosts, ClusterJob(hosts) as job:
        job.start(*keys)
        job.wait_event(Kind.SPAWN, subject="trainer-1")
        job.stop()
        hosts.drain(hosts["node2"])
        job.start(*keys)
        job.wait_step(2, timeout_s=180)
        assert "trainer-1 and engine-1 will start when a node joins" in job.err()
        joined = hosts.add_worker()
        for role in ("trainer-1", "engine-1"):
            job.wait_event(Kind.SPAWN, subject=role, nodes=[joined.name])


def reserve_planned_places(*arguments):
    """Runs on the head. Returns the plan, where each role got its place, and the free GPUs."""
    job = resolve(arguments)
    job.run_folder.path.mkdir(parents=True)
    runner.require(start := Start(job, Command.RUN), table.Need.NODES)
    cluster.write_plan(start)
    job = start.job
    ray, plan = cluster.connect("auto"), ClusterPlan.read(job.run_folder)

    def free():
        return {node.name: node.free.get("GPU", 0) for node in ray.nodes()}

    async def reserve():
        launcher = RayLauncher(ray, plan, "job", 30.0)
        ranks = job.sections.fault_tolerance.ranks_per_group
        needs = [Needs(role, devices=ranks if "trainer" in role else 1) for role in plan.nodes]
        places = await asyncio.gather(*map(launcher.reserve, needs))
        async with asyncio.timeout(30):
            while sum(free().values()) != 24:  # Ray's view follows within a second
                await asyncio.sleep(0.2)
        return plan.nodes, {place.role: [place.node] for (place,) in places}, free()

    return asyncio.run(reserve())


def test_the_8b_job_is_placed_on_four_hosts_of_eight_gpus(tmp_path):
    with RayHosts(tmp_path, workers=4, gpus=8) as hosts:
        job = ("--job.config_file=qwen3_8b_math.toml", *ON_RAY, "--rollout.engines=2")
        job += ("--fault_tolerance.replica_groups=2", "--fault_tolerance.ranks_per_group=3")
        said = hosts.head.run(*COMMAND, "check", *job, "--quick").stderr
        assert "the job uses 8 of 32 GPUs on 5 nodes" in said and "losing node" not in said
        shown = {role: [node] for node, role in re.findall(r"(node\d) +(\w+-\d) +\d", said)}
        gloo = "--fault_tolerance.process_group=gloo"  # the GPUs are only logical
        planned, reserved, free = hosts.head.call(reserve_planned_places, *job, gloo)
        assert shown == planned == reserved and len(planned) == 4
        assert sorted(free.values()) == [0, 5, 5, 7, 7]


def test_the_example_script_starts_a_cluster_that_passes_the_checks(tmp_path):
    """Its `ray` is the wrapper of all cluster tests. The fixture's own head stays unused."""
    with RayHosts(tmp_path, workers=0) as hosts:
        first, second = (hosts.add_worker(ray=False) for _ in range(2))
        options = ['--resources={"TPU": 0}', "--object-store-memory=100000000", "--num-cpus=2"]

        def start(host, role):
            wrapper = shlex.join([*RAY_NODE, "start", host.address])
            plant(host, "/tmp/bin/ray", f'#!/bin/sh\nshift\nexec {wrapper} "$@"\n')
            env = {"PATH": f"/tmp/bin:{host.env['PATH']}", "RAY_AUTH_MODE": None}
            # Unless the script turns Ray's memory monitor off, it finds the host full.
            env |= {"RAY_memory_monitor_refresh_ms": None, "RAY_memory_usage_threshold": "0.001"}
            script, log = CHECKOUT / "examples/ray/start_node.sh", tmp_path / f"{host.name}.log"
            with log.open("wb") as file:
                host.spawn(str(script), role, *options, env=env, stdout=file, stderr=file)
            wait_for(lambda: "Ray runtime started" in log.read_text(), timeout_s=60, interval_s=0.2)

        start(first, "head")
        start(second, first.address)
        code, found = doctor(first)
        assert code == ExitCode.DONE, found
        assert found["cluster"]["text"] == "2 nodes: node1 and node2"
        assert found["Ray token"]["ok"] and "placement" not in found
        (script,) = second.processes("ray_node.py")
        assert first.call(drain_while_busy, second.name, script.pid) > 600
        wait_for(lambda: not second.processes("raylet/raylet"), timeout_s=60, interval_s=0.2)


def drain_while_busy(name, script_pid):
    """Runs on the head. The node `name` gets SIGTERM while it has an actor. Returns the seconds
    that the actor is given."""
    (node,) = (node.id for node in cluster.connect("auto").nodes() if node.name == name)
    import ray
    from ray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

    @ray.remote(num_cpus=1, scheduling_strategy=NodeAffinitySchedulingStrategy(node, soft=False))
    class Busy:
        def call(self, function, *args):
            return function(*args)

    actor, deadlines_ms = Busy.remote(), ray._private.state.state.get_draining_nodes
    ray.get(actor.call.remote(os.kill, script_pid, signal.SIGTERM))
    wait_for(deadlines_ms, timeout_s=60, interval_s=0.2)
    return deadlines_ms()[node] / 1000 - ray.get(actor.call.remote(time.time))
