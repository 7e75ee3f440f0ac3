"""The hosts that the other tests rely on: they are separate, and they leave nothing behind."""

import contextlib
import signal
import socket
import subprocess
import sys
import time
from pathlib import Path

import psutil
import pytest
from host_faults import eventually_empty
from namespace_network import SUBNET
from ray_hosts import RayHosts

HOLDER = """
import sys, time
from pathlib import Path
sys.path[:0] = sys.argv[2:]
from test_host_namespaces import BareHosts
with BareHosts(Path(sys.argv[1])) as hosts:
    for host in hosts.workers:
        host.run("sh", "-c", "sleep 600 &")
        host.spawn("sleep", "600")
    hosts["node1"].freeze()
    print(flush=True)
    time.sleep(600)
"""


class BareHosts(RayHosts):
    def start_ray(self, *_, **__):
        pass


@pytest.fixture
def hosts(tmp_path):
    with BareHosts(tmp_path, wall_skew_s={"node2": 7200}) as started:
        yield started


def wall_s() -> float:
    return time.time()


def reaches(source, target, port) -> bool:
    with source.network(), socket.socket() as client:
        client.settimeout(0.3)
        return client.connect_ex((target.address, port)) == 0


def test_hosts_share_only_the_folder(hosts):
    one, other = hosts.workers[:2]
    one.run("touch", "/tmp/private", "/dev/shm/private", "shared")
    assert other.run("find", "/tmp", "/dev/shm", "-name", "private").stdout == ""
    assert (hosts.folder / "shared").exists()
    assert one.call(socket.gethostname) == "node1"
    assert one.call(socket.gethostbyname, "node2") == other.address
    assert abs(one.call(time.monotonic) - other.call(time.monotonic)) > 3600
    assert other.call(wall_s) > one.call(wall_s) + 3600
    hosts.kill(one)
    assert not hosts.add_worker("node1").path("/tmp/private").exists()


def test_network_faults_hit_only_their_hosts(hosts):
    one, two, three = hosts.workers
    with one.network(), socket.create_server(("", 5000)), socket.create_server(("", 5001)):
        hosts.network.separate(one, two)
        assert not reaches(two, one, 5000) and reaches(three, one, 5000)
        hosts.network.heal()
        hosts.network.drop(target=one, ports=5000)
        assert not reaches(two, one, 5000) and reaches(two, one, 5001)
        hosts.network.cut(one)
        assert not reaches(three, one, 5001)


@pytest.mark.parametrize("kind", [socket.SOCK_STREAM, socket.SOCK_DGRAM])
def test_an_attempt_without_a_route_fails_the_test(tmp_path, kind):
    """The address is one that the test has set up, but on a subnet that the head does not know."""
    with pytest.raises(AssertionError, match="head tried"), BareHosts(tmp_path) as hosts:
        hosts["node1"].run("ip", "address", "add", "10.77.1.1/32", "dev", "lo")
        with hosts.head.network(), socket.socket(type=kind) as client:
            client.connect_ex(("10.77.1.1", 5000))
        hosts.kill(hosts.head)


def test_an_attempt_within_the_subnet_fails_the_test(tmp_path):
    """The address is one that the test has set up, but the network does not know of it."""
    with pytest.raises(AssertionError, match="asked for"), BareHosts(tmp_path) as hosts:
        hosts["node1"].run("ip", "address", "add", f"{SUBNET}.99/32", "dev", "lo")
        with hosts.head.network(), contextlib.suppress(ConnectionRefusedError):
            socket.create_connection((f"{SUBNET}.99", 5000), timeout=5)


@pytest.mark.parametrize("signum", [signal.SIGINT, signal.SIGKILL])
def test_nothing_outlives_the_test_process(tmp_path, signum):
    def machine():
        return psutil.net_if_addrs(), Path("/proc/self/mounts").read_text()

    before, command = machine(), [sys.executable, "-c", HOLDER, tmp_path, *sys.path]
    with subprocess.Popen(command, stdout=subprocess.PIPE) as holder:
        assert holder.stdout.readline()
        started = psutil.Process(holder.pid).children(recursive=True)
        holder.send_signal(signum)
    assert len(started) == 1 + 4 * 2 + 3 * 2  # the bridge, the hosts and the sleepers
    eventually_empty(lambda: [p for p in started if p.is_running()], within_s=20)
    assert machine() == before
