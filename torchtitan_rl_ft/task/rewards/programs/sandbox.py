"""Runs programs in the sandbox. Starts the processes of runner.py, and reuses idle ones."""

from __future__ import annotations

import atexit
import contextlib
import functools
import marshal
import os
import re
import secrets
import shutil
import signal
import site
import socket
import subprocess
import sys
import tempfile
from collections import defaultdict
from dataclasses import dataclass
from pathlib import Path
from typing import IO, Any, NamedTuple

from torchtitan_rl_ft.base.host import oom_kills, syscalls
from torchtitan_rl_ft.base.limits import MIB
from torchtitan_rl_ft.task.plugins.failures import Busy
from torchtitan_rl_ft.task.rewards.programs.confinement import landlock_abi
from torchtitan_rl_ft.task.rewards.programs.runner import MAX_BYTES, PRIVATE_FOLDER

_SYSTEM = (
    *("/usr/bin", "/usr/lib", "/usr/lib64", "/bin", "/lib", "/lib64", "/etc/ld.so.cache"),
    *("/usr/share/zoneinfo", "/dev/urandom", "/dev/zero"),
)
_ENVIRONMENT = {
    "PATH": "/usr/bin:/bin",
    "PYTHONHASHSEED": "0",
    "PYTHONUTF8": "1",
    "LC_ALL": "C",
    "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1",
    # Each thread of these libraries, and each arena, would take address space.
    "OMP_NUM_THREADS": "1",
    "OPENBLAS_NUM_THREADS": "1",
    "MALLOC_ARENA_MAX": "1",
}
_BOOT = """
import marshal, socket, sys
connection = socket.socket(fileno=int(sys.argv.pop()))
package, modules, setup = marshal.loads(connection.recv(1 << 20))
sys.modules[package] = type(sys)(package)
for name, source in modules:
    module = sys.modules[f"{package}.{name}"] = type(sys)(f"{package}.{name}")
    exec(compile(source, name, "exec"), vars(module))
module.serve(connection, module.Setup(*setup))
"""
_NUMPY = re.compile(r"\b(np|numpy)\b")


class SandboxFailed(Busy):
    """The sandbox has given no verdict. As a `Busy`, this never gets the user's error reward."""


@dataclass(frozen=True)
class Limits:
    time_s: float
    memory_mb: int
    sandboxed: bool

    @property
    def total_s(self) -> float:
        """CPU time and sleep for all inputs together, so that a program cannot outlast its call."""
        return 10 * self.time_s


@dataclass(frozen=True)
class ProgramResult:
    """What `run_python` returns.

    Attributes:
        stdout: What the program has printed.
        stderr: Its error output, with the traceback of an exception such as `MemoryError`.
        exit_code: 0 only if it has succeeded within its limits. Negative if it was ended.
        exceeded: The limit that has ended it: `"time"`, `"output"`, `"files"` or `"threads"`.
            Otherwise empty.
    """

    stdout: str
    stderr: str
    exit_code: int
    exceeded: str


class Run(NamedTuple):
    result: ProgramResult
    report: bytes
    used_s: float


def run_python(
    source: str, stdin: str = "", *, time_s: float = 10, memory_mb: int = 2048, sandbox: bool = True
) -> ProgramResult:
    """Run a Python script in the sandbox of the reward `code`, for your own tool or reward.

    Each call has a new process and an empty working folder. Threads may call this at the same time.

    Args:
        source: The script.
        stdin: Its input.
        time_s: The limit on its CPU seconds, and that on its sleep.
        memory_mb: The limit on its memory, in MiB.
        sandbox: If false, the script can use your files, as with `rl.code_sandbox = false`.

    Raises:
        Busy: The sandbox does not work on this host, or was killed. A job repeats such a call.
        ValueError: A limit is not positive.

    Example:
        ```python
        from torchtitan_rl_ft import run_python

        assert run_python("print(2 * int(input()))", "21").stdout.strip() == "42"
        ```
    """
    if not (time_s > 0 and memory_mb > 0):
        raise ValueError(f"time_s and memory_mb must be positive, not {time_s} and {memory_mb}")
    return run({"source": source}, Limits(time_s, round(memory_mb), sandbox), stdin).result


def run(
    job: dict[str, Any], limits: Limits, stdin: str = "", *, laps: int = 1, used_s: float = 0.0
) -> Run:
    """Run a job of harness.py. Raises SandboxFailed.

    Args:
        job: The program's `source`, and what to do with it.
        limits: The limits of the program.
        stdin: Its input.
        laps: How often the job starts the clock.
        used_s: What earlier inputs have used of `limits.total_s`.
    """
    has_numpy = "numpy" in job.get("modules", {}).values() or _NUMPY.search(job["source"])
    preloaded = ("numpy", "numpy.random") if has_numpy else ()
    preloaded += ("pytest", "unittest") if job.get("collected") else ()
    kind = preloaded, limits.sandboxed, landlock_abi() if limits.sandboxed else 0
    request = limits.time_s, limits.total_s - used_s, laps, limits.memory_mb * MIB
    kills = oom_kills.count()
    try:
        with contextlib.ExitStack() as stack:
            contents = stdin.encode(errors="replace"), b"", b"", marshal.dumps(job), b""
            files = [stack.enter_context(_memory_file(content)) for content in contents]
            if "steps" in job:  # what tests print has no limit
                files[1] = stack.enter_context(open(os.devnull, "r+b"))
            code, exceeded, seconds = _ask(kind, request, files)
            stdout, stderr, report = (_content(files[i]) for i in (1, 2, 4))
    except OSError as e:
        raise SandboxFailed(f"{type(e).__name__}: {e}") from e
    if code is None:
        raise SandboxFailed(_last_line(stderr) or "the program's process has not started")
    if code == -signal.SIGKILL and not exceeded and oom_kills.count() != kills:
        raise SandboxFailed("the host ran out of memory while the program ran")
    exceeded = exceeded or ("output" if len(stdout) >= MAX_BYTES else "")
    texts = stdout.decode(errors="replace"), stderr.decode(errors="replace")
    return Run(
        ProgramResult(*texts, -signal.SIGKILL if exceeded else code, exceeded), report, seconds
    )


class _Runner:
    """A process of runner.py. It ends when its connection closes. Raises OSError, SandboxFailed."""

    def __init__(self, preloaded: tuple[str, ...], sandboxed: bool, abi: int) -> None:
        wrapper = _bubblewrap() if sandboxed and not abi else []
        self._folder = f"{tempfile.gettempdir()}/torchtitan-code-{secrets.token_hex(8)}"
        setup = (
            _packages(),
            preloaded,
            _readable(),
            abi,
            PRIVATE_FOLDER if wrapper else self._folder,
        )
        self._errors, self._parent = _memory_file(b""), os.getpid()
        self._connection, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
        with theirs:
            self.process = subprocess.Popen(
                [*wrapper, _python(), "-S", "-s", "-P", "-B", "-c", _BOOT, str(theirs.fileno())],
                stdin=subprocess.DEVNULL,
                stdout=subprocess.DEVNULL,
                stderr=self._errors,
                pass_fds=[theirs.fileno()],
                env=_ENVIRONMENT,
                cwd="/",
                start_new_session=True,
            )
            self._connection.send(marshal.dumps((__package__, _modules(), setup)))

    def ask(self, request: tuple[Any, ...], files: list[IO[bytes]]) -> Any:
        with contextlib.suppress(ConnectionError):
            socket.send_fds(self._connection, [marshal.dumps(request)], [f.fileno() for f in files])
            reply = self._connection.recv(4096)
            if reply:
                return marshal.loads(reply)
        self.process.wait()
        shutil.rmtree(self._folder, ignore_errors=True)
        raise SandboxFailed(_last_line(_content(self._errors)) or "the sandbox was killed")

    def close(self) -> None:
        """In a fork, this leaves the process to the parent."""
        if os.getpid() == self._parent:
            self._connection.shutdown(socket.SHUT_RDWR)
        self._connection.close()
        self.process.wait()  # returns at once in a fork
        self._errors.close()


_idle: dict[tuple[Any, ...], list[_Runner]] = defaultdict(list)


def _ask(kind: tuple[Any, ...], request: tuple[Any, ...], files: list[IO[bytes]]) -> Any:
    runner = None
    with contextlib.suppress(IndexError):
        while (found := _idle[kind].pop()).process.poll() is not None:
            found.close()
        runner = found
    runner = runner or _Runner(*kind)
    try:
        reply = runner.ask(request, files)
    except BaseException:
        runner.close()
        raise
    _idle[kind].append(runner)
    return reply


def close_idle() -> None:
    """End the runners that are kept for reuse."""
    for runners in list(_idle.values()):
        with contextlib.suppress(IndexError):
            while runner := runners.pop():
                runner.close()


atexit.register(close_idle)
os.register_at_fork(after_in_child=close_idle)


def _bubblewrap() -> list[str]:
    """The command that hides the user's files on a kernel without Landlock."""
    bwrap = shutil.which("bwrap")
    if not bwrap:
        raise SandboxFailed("Landlock is not available, and bwrap is not installed")
    options = ["--unshare-all", "--unshare-user", "--cap-drop", "ALL", "--as-pid-1"]
    options += ["--proc", "/proc", "--dev", "/dev", "--tmpfs", PRIVATE_FOLDER]
    for path in _readable():
        if not path.startswith("/dev/"):
            options += ["--dir", os.path.dirname(path), "--ro-bind", path, path]
    return [bwrap, *options, "--remount-ro", "/proc", "--remount-ro", "/dev", "--remount-ro", "/"]


@functools.cache
def _readable() -> list[str]:
    """Python, its packages and the system's libraries."""
    prefixes = sys.base_prefix, os.path.realpath(sys.base_prefix)
    libraries = [f"{prefix}/{name}" for prefix in prefixes for name in ("lib", sys.platlibdir)]
    paths = dict.fromkeys([*_SYSTEM, *libraries, _python(), *_packages()])
    return list(filter(os.path.exists, paths))


@functools.cache
def _python() -> str:
    return os.path.realpath(getattr(sys, "_base_executable", sys.executable))


@functools.cache
def _packages() -> list[str]:
    """With `pip install --user`, NumPy and pytest are in the user's folder."""
    own = [site.getusersitepackages()] if site.ENABLE_USER_SITE else []
    return [path for path in (*own, *site.getsitepackages()) if os.path.isdir(path)]


@functools.cache
def _modules() -> list[tuple[str, bytes]]:
    """The runner's code, since the sandbox need not see this package."""
    names = "confinement", "values", "harness", "runner"
    return [(name, Path(__file__).with_name(f"{name}.py").read_bytes()) for name in names]


def _memory_file(content: bytes) -> IO[bytes]:
    file = open(syscalls.memfd_create("program"), "r+b")  # noqa: SIM115
    file.write(content)
    file.seek(0)
    return file


def _content(file: IO[bytes]) -> bytes:
    return os.pread(file.fileno(), os.fstat(file.fileno()).st_size, 0)


def _last_line(errors: bytes) -> str:
    return errors.decode(errors="replace").strip().rpartition("\n")[2]
