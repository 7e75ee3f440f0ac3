"""A host made of Linux namespaces: its own network, pids, name, IPC, clocks, /tmp and /dev/shm."""

from __future__ import annotations

import contextlib
import ctypes
import os
import pickle
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import psutil

PROGRAMS = ("unshare", "nsenter", "ip", "nft")
NAMESPACES = ("--net", "--mount", "--uts", "--ipc", "--time")  # and the pid namespace
HOME = "/tmp/home"
INIT = Path(__file__).with_name("namespace_init.py")
CALL = """
import pickle, sys
sys.path[:0] = sys.argv[2:]
with open(sys.argv[1], "r+b") as file:
    function, args = pickle.load(file)
    result = function(*args)
    file.seek(0)
    pickle.dump(result, file)
"""


def why_impossible() -> str | None:
    """Why this machine cannot build hosts, or None if it can."""
    if os.geteuid() != 0:
        return "hosts are made of namespaces, which needs root"
    if missing := [program for program in PROGRAMS if not shutil.which(program)]:
        return f"no {', '.join(missing)}: apt-get install util-linux iproute2 nftables"
    probe = (
        "ip link add name br0 type bridge && ip link add name a0 type veth peer name a1"
        " && nft add table bridge probe && mount -t sysfs sysfs /sys"
    )
    command = ["unshare", *NAMESPACES, "--pid", "--fork", "--mount-proc", "sh", "-c", probe]
    tried = subprocess.run(command, capture_output=True, text=True)
    return f"cannot create namespaces: {tried.stderr.strip()}" if tried.returncode else None


@dataclass(frozen=True)
class HostProcess:
    pid: int  # as the host and the job's events know it
    outer_pid: int  # as the test process knows it
    command: str


class Host:
    """Running once it is created. Its processes end with `power_off`, or with the test process."""

    def __init__(
        self,
        name: str,
        address: str,
        *,
        etc_hosts: str,
        shared: Iterable[Path],
        cwd: Path,
        env: Mapping[str, str],
        monotonic_skew_s: int = 0,
        wrapper: Iterable[str] = (),
    ) -> None:
        """`shared` folders stay visible even below /tmp. `wrapper` precedes every command."""
        self.name, self.address, self.env = name, address, {**env, "HOME": HOME}
        self._cwd, self._wrapper = cwd, list(wrapper)
        self._spawned: list[subprocess.Popen[Any]] = []
        self._frozen: list[psutil.Process] = []
        clocks = [f"--{clock}={monotonic_skew_s}" for clock in ("monotonic", "boottime")]
        init = [sys.executable, "-I", "-S", INIT, name, etc_hosts, *shared]
        self._unshare = subprocess.Popen(
            ["unshare", *NAMESPACES, *clocks, "--pid", "--kill-child", *init],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            start_new_session=True,
        )
        self.init_pid = int(self._unshare.stdout.readline() or 0)
        assert self.init_pid, f"{name} did not start; see standard error"
        self.path(HOME).mkdir()

    def __repr__(self) -> str:
        return self.name

    @property
    def on(self) -> bool:
        return self._unshare.returncode is None

    def path(self, path: str | Path) -> Path:
        """Where the test process finds the host's file `path`, until the host is powered off."""
        return Path(f"/proc/{self.init_pid}/root{path}")

    # Running ----------------------------------------------------------------------------

    def spawn(
        self,
        *command: str | Path,
        env: Mapping[str, str | None] | None = None,
        cwd: Path | None = None,
        **options: Any,
    ) -> subprocess.Popen[Any]:
        """Start `command`; signals to the result reach the command itself. `env` is added to the
        host's environment, and None removes a variable. `options` go to Popen."""
        enter = ["nsenter", f"--target={self.init_pid}", *NAMESPACES, "--no-fork"]
        with self._entered("pid"):
            started = subprocess.Popen(
                [*enter, "env", f"--chdir={cwd or self._cwd}", *self._wrapper, *command],
                env={k: v for k, v in {**self.env, **(env or {})}.items() if v is not None},
                **{"stdin": subprocess.DEVNULL, "start_new_session": True, **options},
            )
        self._spawned.append(started)
        return started

    def run(
        self, *command: str | Path, check: bool = True, timeout_s: float = 120.0, **options: Any
    ) -> subprocess.CompletedProcess[str]:
        """Run `command` to its end. `options` go to `spawn`."""
        # Not pipes: a daemon that the command starts would keep them open.
        with tempfile.TemporaryFile("w+") as out, tempfile.TemporaryFile("w+") as err:
            started = self.spawn(*command, stdout=out, stderr=err, **options)
            try:
                started.wait(timeout_s)
            except subprocess.TimeoutExpired:
                started.kill()
                started.wait()
                timed_out = True
            else:
                timed_out = False
            out.seek(0)
            err.seek(0)
            done = subprocess.CompletedProcess(command, started.returncode, out.read(), err.read())
        story = f"on {self.name}: {command}\n{done.stdout[-4000:]}{done.stderr[-4000:]}"
        assert not timed_out, f"no end within {timeout_s} s {story}"
        assert not (check and done.returncode), f"exit code {done.returncode} {story}"
        return done

    def call(self, function: Callable[..., Any], *args: Any, **options: Any) -> Any:
        """The result of a module-level function, run in a new Python process on this host.
        `options` go to `run`."""
        with tempfile.NamedTemporaryFile(dir=self.path("/tmp")) as file:
            file.write(pickle.dumps((function, args)))
            file.flush()
            inside = f"/tmp/{Path(file.name).name}"
            self.run(sys.executable, "-c", CALL, inside, *sys.path, **options)
            return pickle.loads(Path(file.name).read_bytes())

    def network(self) -> contextlib.AbstractContextManager[None]:
        """Sockets that this thread opens inside the block belong to this host."""
        return self._entered("net")

    @contextlib.contextmanager
    def _entered(self, kind: str) -> Iterator[None]:
        assert self.on, f"{self.name} is powered off"
        with (
            open(f"/proc/thread-self/ns/{kind}") as outside,
            open(f"/proc/{self.init_pid}/ns/{kind}") as inside,
        ):
            try:
                _setns(inside.fileno())
                yield
            finally:
                _setns(outside.fileno())

    # Processes --------------------------------------------------------------------------

    def processes(self, containing: str = "") -> list[HostProcess]:
        """The living processes whose command line contains this text, apart from process 1."""
        if not self.on:
            return []
        namespace, found = os.readlink(f"/proc/{self.init_pid}/ns/pid"), []
        for pid in set(psutil.pids()) - {self.init_pid}:
            with contextlib.suppress(OSError, psutil.Error):
                if os.readlink(f"/proc/{pid}/ns/pid") != namespace:
                    continue
                status = Path(f"/proc/{pid}/status").read_text()
                inner = int(status.partition("NSpid:")[2].splitlines()[0].split()[-1])
                command = " ".join(psutil.Process(pid).cmdline()).strip()
                if command and containing in command:
                    found.append(HostProcess(inner, pid, command))
        return sorted(found, key=lambda process: process.pid)

    def signal(self, pid: int, signum: int = signal.SIGKILL) -> None:
        """Signal the process that this host knows as `pid`."""
        (target,) = (process for process in self.processes() if process.pid == pid)
        os.kill(target.outer_pid, signum)

    def freeze(self) -> None:
        """Stop every process. The host's kernel still accepts connections, and its clocks run."""
        seen: set[int] = set()
        while new := {process.outer_pid for process in self.processes()} - seen:
            seen |= new
            for pid in new:
                with contextlib.suppress(psutil.NoSuchProcess):
                    self._frozen.append(psutil.Process(pid))
                    self._frozen[-1].suspend()

    def thaw(self) -> None:
        while self._frozen:
            with contextlib.suppress(psutil.NoSuchProcess):
                self._frozen.pop().resume()

    def power_off(self) -> None:
        """End every process at once. The kernel then removes the namespaces and private files."""
        if not self.on:
            return
        self._unshare.stdin.close()
        while self._unshare.poll() is None:
            for started in self._spawned:  # process 1 cannot end before these are reaped
                started.poll()
            time.sleep(0.01)
        self._unshare.stdout.close()


def _setns(descriptor: int) -> None:
    if ctypes.CDLL(None, use_errno=True).setns(descriptor, 0):
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))


if __name__ == "__main__":
    sys.exit(why_impossible())
