"""A real Ray cluster whose hosts are namespaces of this machine, and the faults that they suffer.

This is the only place where tests start Ray. By default Ray contacts a usage server, cloud metadata
services and a public DNS server. All of that is turned off here, the hosts have no route to any of
them, and an attempt fails the test.
"""

from __future__ import annotations

import contextlib
import os
import secrets
import shutil
import subprocess
import sys
from collections.abc import Mapping
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from namespace_host import HOME, Host
from namespace_network import SUBNET, Network

CHECKOUT = Path(__file__).resolve().parents[2]
RAY_NODE = (sys.executable, str(Path(__file__).with_name("ray_node.py")))
HEAD = "head"
ADDRESSES = {HEAD: f"{SUBNET}.10"} | {f"node{n}": f"{SUBNET}.{10 + n}" for n in range(1, 17)}
GCS_ADDRESS = f"{ADDRESSES[HEAD]}:6379"
DASHBOARD_URL = "http://127.0.0.1:8265"  # on the head
ETC_HOSTS = "127.0.0.1 localhost\n" + "".join(
    f"{address} {name}\n::ffff:{address} {name}.mapped\n" for name, address in ADDRESSES.items()
)
INHERITED = ("PATH", "LANG", "LD_LIBRARY_PATH")

NO_OUTBOUND = {
    "RAY_USAGE_STATS_ENABLED": "0",
    "RAY_USAGE_STATS_REPORT_URL": "disabled",  # Ray posts once even if it is disabled
    "RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER": "0",  # see ray_node.start
    "RAY_GRAFANA_HOST": "DISABLED",
    "RAY_PROMETHEUS_HOST": "DISABLED",
    "GRPC_DNS_RESOLVER": "native",  # gRPC's own resolver ignores nsswitch.conf
    "HF_HUB_OFFLINE": "1",
}
FRUGAL = {
    "OMP_NUM_THREADS": "1",
    "RAY_memory_monitor_refresh_ms": "0",
    "RAY_enable_worker_prestart": "0",
    "RAY_prestart_worker_first_driver": "0",
    "RAY_enable_metrics_collection": "0",
}


class RayHosts:
    """A head without devices, and workers `node1`, `node2`, ... with logical GPUs. A context
    manager: nothing of it is left at its end, apart from logs in `folder`/hosts.

    `folder` is the shared storage and every command's working directory. `env` is added on every
    host. A host's monotonic clock is always hours apart from the others', and `wall_skew_s` shifts
    Python's wall clock on the named hosts. With `trace`, strace logs every address that is used.
    """

    def __init__(
        self,
        folder: Path,
        workers: int = 3,
        *,
        gpus: int = 2,
        cpus: int = 2,
        dashboard: bool = False,
        env: Mapping[str, str] | None = None,
        wall_skew_s: Mapping[str, int] | None = None,
        trace: bool = False,
    ) -> None:
        self.folder = folder.resolve()
        self.hosts: dict[str, Host] = {}
        self._first = [f"node{n}" for n in range(1, workers + 1)]
        self._gpus, self._cpus, self._dashboard, self._trace = gpus, cpus, dashboard, trace
        self._env, self._wall_skew_s = dict(env or {}), dict(wall_skew_s or {})
        self._logs = self.folder / "hosts"
        self._boots = 0

    def __enter__(self) -> RayHosts:
        self._logs.mkdir(parents=True, exist_ok=True)
        with contextlib.ExitStack() as stack:
            self.network = Network()
            stack.callback(self.network.close)
            stack.callback(self._kill_all)
            self._start_cluster(self._first)
            self._stack = stack.pop_all()
        return self

    def __exit__(self, failure: type[BaseException] | None, *_: object) -> None:
        with self._stack:
            if failure is None:
                self.assert_no_foreign_address()

    def __getitem__(self, name: str) -> Host:
        return self.hosts[name]

    @property
    def head(self) -> Host:
        return self.hosts[HEAD]

    @property
    def workers(self) -> list[Host]:
        """Those that are powered on."""
        return [host for name, host in self.hosts.items() if name != HEAD and host.on]

    def assert_no_foreign_address(self) -> None:
        attempts = self.network.foreign_attempts()
        assert not attempts, f"{attempts}; RayHosts(trace=True) shows the process and the address"

    # Changes of the cluster -------------------------------------------------------------

    def add_worker(
        self, name: str | None = None, *, gpus: int | None = None, ray: bool = True
    ) -> Host:
        """Boot a new host, or a killed one with an empty disk, and join it unless not `ray`."""
        host = self._boot(name or next(name for name in ADDRESSES if name not in self.hosts))
        if ray:
            self.start_ray(host, gpus=gpus)
        return host

    def kill(self, host: Host) -> None:
        """A power cut: no peer is told, and the host's /tmp, /dev/shm and home are erased."""
        if not host.on:
            return
        try:
            self.network.unplug(host)
            self._save_logs(host)
        finally:
            host.power_off()

    def drain(self, host: Host, deadline_s: float = 600.0) -> None:
        """Ray stops the node as soon as it is idle."""
        self.head.run(*RAY_NODE, "drain", GCS_ADDRESS, host.name, str(deadline_s))

    def replace_cluster(self) -> None:
        """Kill every host that is left, and start a new cluster of the first size."""
        self._kill_all()
        self.network.heal()
        self._start_cluster(self._first)

    def start_ray(
        self, host: Host, *, gpus: int | None = None, check: bool = True, **env: str | None
    ) -> subprocess.CompletedProcess[str]:
        """`ray start` on a host that runs no Ray node."""
        if host.name == HEAD:
            own = ["--head", "--num-cpus=0", "--num-gpus=0", "--no-monitor"]
            own.append(f"--include-dashboard={self._dashboard}")
        else:
            own = [f"--address={GCS_ADDRESS}", f"--num-cpus={self._cpus}"]
            own.append(f"--num-gpus={self._gpus if gpus is None else gpus}")
        return host.run(
            *(*RAY_NODE, "start", host.address, *own),
            "--disable-usage-stats",
            '--resources={"TPU": 0}',  # TPUs are described by a metadata service
            "--object-store-memory=100000000",
            "--include-log-monitor=false",
            check=check,
            env=env,
        )

    def _start_cluster(self, workers: list[str]) -> None:
        self._token = secrets.token_hex(32)
        self.start_ray(self._boot(HEAD))
        hosts = [self._boot(name) for name in workers]
        with ThreadPoolExecutor() as pool:
            list(pool.map(self.start_ray, hosts))

    def _boot(self, name: str) -> Host:
        assert name not in self.hosts or not self.hosts[name].on, f"{name} is running"
        self._boots += 1
        imports = [CHECKOUT, *filter(None, os.environ.get("PYTHONPATH", "").split(os.pathsep))]
        if self._wall_skew_s:
            imports.append(Path(__file__).with_name("wall_skew"))
        imports = list(dict.fromkeys(Path(folder).resolve() for folder in imports))
        env = {key: os.environ[key] for key in INHERITED if key in os.environ}
        env |= NO_OUTBOUND | FRUGAL
        env |= {
            "PYTHONPATH": os.pathsep.join(map(str, imports)),
            "RAY_AUTH_MODE": "token",
            "RAY_AUTH_TOKEN_PATH": f"{HOME}/ray_token",
            "SGLANG_HOST_IP": "127.0.0.1",
            "WALL_SKEW_S": str(self._wall_skew_s.get(name, 0)),
        }
        strace = ["strace", "-DDD", "-ff", "--seccomp-bpf", "-qq", "-Y", "--signal=none"]
        strace += ["--trace=connect,sendto,sendmsg,sendmmsg", f"--output={self._logs}/{name}.trace"]
        host = self.hosts[name] = Host(
            name,
            ADDRESSES[name],
            etc_hosts=ETC_HOSTS,
            shared=[self.folder, Path(sys.prefix), *filter(Path.exists, imports)],
            cwd=self.folder,
            env=env | self._env,
            monotonic_skew_s=10_000 * (self._boots * 37 % 101),  # before and after the head's
            wrapper=strace if self._trace else (),
        )
        host.path(f"{HOME}/ray_token").write_text(self._token)
        # Without this file Ray asks the metadata services which cloud it runs on.
        host.path(f"{HOME}/ray_bootstrap_config.yaml").write_text("{}")
        self.network.plug(host)
        return host

    def _kill_all(self) -> None:
        with contextlib.ExitStack() as stack:  # one failure does not spare the other hosts
            for host in self.hosts.values():
                stack.callback(self.kill, host)

    def _save_logs(self, host: Host) -> None:
        for logs in host.path("/tmp/ray").glob("session_2*/logs"):
            with contextlib.suppress(OSError):  # files come and go
                shutil.copytree(logs, self._logs / f"{host.name}-{host.init_pid}")
