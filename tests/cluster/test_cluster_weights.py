"""A real serving role, weight servers and UCX on Ray. Engines are fakes, and the test plays the
trainer's ranks: it writes into the memory of their nodes."""

from __future__ import annotations

import json
import signal
import sys
from pathlib import Path

import pytest
from images import Policy
from policies import write_policy
from ray_hosts import RayHosts
from serving_role import FAKES, TOKEN, ServingRole, fake_engine_program

from torchtitan_rl_ft.base.host.network import ADDRESS_ENV
from torchtitan_rl_ft.base.rpc.client import RoleClient
from torchtitan_rl_ft.base.run_folder import SECRET_ENV, RunFolder
from torchtitan_rl_ft.config.planning.cluster_plan import ClusterPlan
from torchtitan_rl_ft.models.tiny import TinySpec, make_tiny_model

pytest.importorskip("nixl_cu13", reason="weights over UCX need the extra ucx")

LIMIT_S = 90.0
PLAN = {"engine-0": ["node1"], "engine-1": ["node1"], "engine-2": ["node2"], "trainer-0": ["node3"]}
# Above the source ports of other connections, whose replies a rule for these ports would drop too.
UCX_PORTS = "61000-61999"


class Run:
    """Two engines on node1 and one on node2. By default, a version has 25 MB."""

    def __init__(self, hosts: RayHosts, width: int = 16384, **weights: object) -> None:
        ucx = {"ucx_devices": "lo", "ucx_port_range": UCX_PORTS}
        self.weights = {"stall_timeout_s": 2.0, "piece_mb": 1, **ucx, **weights}
        self.hosts, self.folder = hosts, RunFolder(hosts.folder / "run")
        self.model = make_tiny_model(hosts.folder / "model", 0, TinySpec(intermediate_size=width))
        self.folder.path.mkdir()
        ClusterPlan(head_address=hosts.head.address, resource="GPU", nodes=PLAN).write(self.folder)
        self.start()
        self.role.until(lambda: set(self.role.states()) == {"stale"}, LIMIT_S)

    def start(self) -> None:
        rollout = {"engines": 3, "engine_python": fake_engine_program(self.hosts.folder)}
        given = {
            "run": str(self.folder.path),
            "model": str(self.model),
            "rollout": {"weight_transport": "memory", **rollout},
            "weights": self.weights,
            "cluster": {"launcher": "ray", "node_timeout_s": 6.0},
            "job": {"use_gpus": False},
        }
        with open(self.folder.path / "role.log", "ab") as log:
            process = self.hosts.head.spawn(
                *(sys.executable, FAKES / "serving_host.py", json.dumps(given)),
                env={SECRET_ENV: TOKEN, ADDRESS_ENV: self.hosts.head.address},
                stdout=log,
                stderr=log,
            )
        client = RoleClient("serving", self._url, TOKEN)
        self.role = ServingRole(self.folder, self.model, process, client)
        self.role.until(self._url, LIMIT_S)

    def _url(self) -> str | None:
        return address.url if (address := self.folder.role("serving")) else None

    def policy(self, step: int) -> Policy:
        folder = self.hosts.folder / "trainer"
        return Policy.read(write_policy(folder, self.model, step, scale=1 + step / 10)[0])

    def publish(self, step: int, *nodes: str, **fields: object) -> dict:
        policy, client = self.policy(step), self.role.client
        body = {**policy.reserve_body(range(len(nodes))), "hosts": nodes}
        reserved = client.post("/v1/reserve", body, deadline_s=LIMIT_S)
        for node, upload in zip(nodes, reserved, strict=True):
            upload["file"] = str(self.hosts[node].path(upload["file"]))
        return client.post("/v1/publish", policy.upload(reserved) | fields, deadline_s=LIMIT_S)

    def fetches(self, step: int) -> list[tuple[str, int]]:
        events = (e for e in self.role.events("fetch") if e["step"] == step)
        return sorted((e["data"]["nodes"][0], e["data"]["nbytes"]) for e in events)

    def received(self) -> dict[str, int]:
        """The bytes that have entered each host's interface."""
        counters = {}
        for name, host in self.hosts.hosts.items():
            table = Path(f"/proc/{host.init_pid}/net/dev").read_text()
            counters[name] = int(table.partition("eth0:")[2].split()[0])
        return counters

    def memory(self, node: str) -> list[Path]:
        return list(self.hosts[node].path("/dev/shm").glob("torchtitan_rl_ft-*/*/*"))


@pytest.fixture
def run(hosts: RayHosts, request):
    with hosts.head.network():
        made = Run(hosts, **getattr(request, "param", {}))
        yield made
        made.role.client.close()


@pytest.mark.parametrize("run", [{}, {"ucx_devices": ""}], indirect=True, ids=["nixl", "http"])
def test_a_version_enters_each_engine_node_once_and_never_the_run_folder(run: Run) -> None:
    size = run.policy(0).manifest.nbytes
    for step, writers, expected in (
        (1, ["node3"], {"head": 0, "node1": 1, "node2": 1, "node3": 0}),
        (2, ["node3"], {"head": 0, "node1": 1, "node2": 1, "node3": 0}),
        (3, ["node2", "node3"], {"head": 0, "node1": 1, "node2": 0.5, "node3": 0}),
    ):
        before = run.received()
        assert run.publish(step, *writers)["installed"] == [0, 1, 2]
        versions = {node: (n - before[node]) / size for node, n in run.received().items()}
        assert versions == pytest.approx(expected, abs=0.1)
        complete = {"node1", "node2", *(writers if len(writers) == 1 else [])}
        assert [node for node, _ in run.fetches(step)] == sorted(complete)
        assert ("node1", size) in run.fetches(step)
    assert sum(f.stat().st_size for f in run.folder.path.rglob("*") if f.is_file()) < size / 10
    assert not run.memory("head")

    run.role.process.kill()
    run.role.process.wait()
    run.folder.unregister("serving")
    run.start()
    run.role.until_served(3)
    assert len(run.fetches(3)) == 2, "each node has kept its memory"
    assert run.publish(4, "node3")["version"] == 4
    run.role.client.post("/v1/shutdown", {}, deadline_s=LIMIT_S)
    assert not any(map(run.memory, run.hosts.hosts))


@pytest.mark.parametrize("run", [{"width": 1 << 18, "piece_mb": 32}], indirect=True)
def test_pieces_shrink_on_a_slow_link(run: Run) -> None:
    """Of 400 MB, the first pieces in flight need twice the stall timeout."""
    run.hosts.network.limit(run.hosts["node2"], 200)
    for step in (1, 2):
        assert run.publish(step, "node1", deadline_s=LIMIT_S - 10)["installed"] == [0, 1, 2]
    assert [e["step"] for e in run.role.events("warn") if "failed to send" in e["cause"]] == [1]


@pytest.mark.parametrize("run", [{"ucx_devices": "", "fetch_timeout_s": 5.0}], indirect=True)
def test_a_pull_on_a_slow_link_outlasts_every_limit(run: Run) -> None:
    """The 25 MB take 20 s, and a chunk takes longer than the stall timeout."""
    run.hosts.network.limit(run.hosts["node2"], 10)
    assert run.publish(1, "node1", deadline_s=LIMIT_S - 10)["installed"] == [0, 1, 2]
    assert not [e for e in run.role.events("warn") if "failed to send" in e["cause"]]


def test_versions_arrive_despite_partitions_and_lost_senders(run: Run) -> None:
    hosts, role, network = run.hosts, run.role, run.hosts.network
    run.publish(1, "node3")

    for node in ("node1", "node2"):
        network.separate(hosts["node3"], hosts[node])
    assert run.publish(2, "node3")["installed"] == [0, 1, 2]
    assert [node for node, _ in run.fetches(2)] == ["head", "node1", "node2", "node3"]
    network.heal()

    # The sender's node loses power while its transfers are stuck, with the only complete copy.
    network.drop(source=hosts["node3"], ports=UCX_PORTS)
    assert run.publish(3, "node3", wait="none")["version"] == 3
    hosts.kill(hosts["node3"])
    role.until(lambda: "awaits_publish" in role.client.get("/v1/version", deadline_s=10), LIMIT_S)
    assert role.status()["version"] == 3
    network.heal()
    answer = run.publish(3, "node1")
    assert (answer["version"], answer["installed"]) == (4, [0, 1, 2])

    # A frozen receiver delays only its own engine.
    (server,) = hosts["node2"].processes("torchtitan_rl_ft.weights.server")
    hosts["node2"].signal(server.pid, signal.SIGSTOP)
    assert set(run.publish(4, "node1", wait="first")["installed"]) <= {0, 1}
    hosts["node2"].signal(server.pid, signal.SIGCONT)
    role.until_served(5)

    assert "node3" not in {server["node"] for server in role.status()["relays"]}
    assert not any(engine["restarts"] for engine in role.engines())
    installs = [e["version"] for e in role.events("install") if e["data"]["slot"] == 2]
    assert installs == [1, 2, 4, 5]
