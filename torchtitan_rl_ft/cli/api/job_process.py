"""Runs child.py to its end: relays its output, forwards interrupts, and collects its reports.

The calling thread runs the script's rewards meanwhile, so a second thread watches the process.
"""

from __future__ import annotations

import codecs
import contextlib
import functools
import json
import os
import selectors
import shutil
import signal
import site
import subprocess
import sys
import threading
from collections.abc import Callable, Generator, Iterable
from pathlib import Path
from types import FrameType
from typing import Any, NamedTuple, TextIO

from torchtitan_rl_ft.base.exit_codes import ExitCode
from torchtitan_rl_ft.base.host import hangup
from torchtitan_rl_ft.base.host.caller import ENDED_SIGNAL, JobState
from torchtitan_rl_ft.base.run_folder import CALLER_ENV, CALLER_ID_ENV
from torchtitan_rl_ft.task.plugins.forks.client import SERVER_ENV
from torchtitan_rl_ft.task.plugins.forks.script import ForkServer
from torchtitan_rl_ft.task.plugins.objects import SCRIPT_ENV
from torchtitan_rl_ft.task.rewards.in_script.host import RewardHost
from torchtitan_rl_ft.task.rewards.in_script.pool import HOST_ENV

COMMAND = ("-m", "torchtitan_rl_ft.cli.api.child")
_CALLER_ID = os.urandom(8).hex()
IN_JOB_ENV = "TORCHTITAN_RL_FT_IN_JOB"
POLL_S = 0.1
PIPE_BYTES = 1 << 20  # one read empties a pipe
SERVER_LOST = (
    "the fork of the script that starts the workers of rewards and environments was killed. Run "
    "the script again"
)

_STOP_SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)


class Hosts(NamedTuple):
    """Where the job runs the script's rewards and environments."""

    forks: ForkServer | None = None
    rewards: RewardHost | None = None


def run_to_end(
    file: str | None,
    values: dict[str, Any],
    modules: Iterable[str],
    objects: str,
    command: list[str],
    hosts: Hosts,
) -> JobState:
    """Run `command` on a job whose processes must be able to import `modules`. `objects` is the
    folder of the pickles, or empty. The result always has `exit_code` and `cause`."""
    reports, relayed, (server, rewards) = bytearray(), {}, hosts
    with contextlib.ExitStack() as stack:
        selector = stack.enter_context(selectors.DefaultSelector())

        def pipe_to(receive: Callable[[bytes], None]) -> int:
            reader, writer = os.pipe()
            for fd in (reader, writer):
                stack.callback(os.close, fd)
            selector.register(reader, selectors.EVENT_READ, receive)
            return writer

        for name in ("stdout", "stderr"):
            relay = _Relay(stream := getattr(sys, name))
            relay.write(b"")  # the caller's buffered output comes first
            if stream is not getattr(sys, f"__{name}__"):  # a notebook, or redirect_stdout
                relayed[name] = pipe_to(relay.write)
        pipe = pipe_to(reports.extend)
        request: dict[str, Any] = dict(
            file=file, values=values, parent=os.getpid(), pipe=pipe, relayed=[*relayed]
        )
        request["command"] = command
        folders = {SCRIPT_ENV: objects, SERVER_ENV: server.folder if server else ""}
        folders[HOST_ENV] = rewards.folder if rewards else ""
        child = subprocess.Popen(
            [sys.executable, *COMMAND, json.dumps(request)],
            stdin=subprocess.DEVNULL,
            stdout=relayed.get("stdout"),
            stderr=relayed.get("stderr"),
            pass_fds=[pipe],
            env=_environment(modules, plain="stdout" in relayed) | folders,
            start_new_session=_forwards_ctrl_c(),
        )
        with _forwarding_hangups(child, rewards) as received:
            if server:
                server.end_with(child.pid)
            _wait(child, selector, hosts)
    if received:
        shutil.rmtree(objects, ignore_errors=True)  # no `finally` of the caller will run
        hangup.die_if_alone(received)
    state = JobState(cause="")
    for line in reports.split(b"\n")[:-1]:
        state.update(json.loads(line))
    if "exit_code" not in state:
        state["exit_code"], state["cause"] = _unreported_end(child.returncode)
    if server and server.fork.has_failed() and state["exit_code"] != ExitCode.DONE:
        state.update(exit_code=ExitCode.FAILED.value, cause=SERVER_LOST, problems=[], detail=[])
    return state


def _forwards_ctrl_c() -> bool:
    """Terminals and Jupyter signal a whole process group, and the job must get each signal once.
    If Ctrl-C cannot raise in this thread, as under `asyncio.run`, the job stays in the group."""
    usual = signal.getsignal(signal.SIGINT) in (signal.default_int_handler, signal.SIG_IGN)
    return usual and threading.current_thread() is threading.main_thread()


@contextlib.contextmanager
def _forwarding_hangups(
    child: subprocess.Popen[bytes], rewards: RewardHost | None
) -> Generator[set[int]]:
    """If SIGHUP would end the caller, send it to the job instead, and add it to the yielded set.
    The caller then waits for the save, and its handler of SIGTERM still decides its exit code."""
    received: set[int] = set()

    def forward(signum: int, _: object) -> None:
        if rewards:
            rewards.is_stopping = True
        if not received:  # a shell repeats its terminal's signal
            received.add(signum)
            child.send_signal(signum)

    is_main = threading.current_thread() is threading.main_thread()
    if not is_main or signal.getsignal(signal.SIGHUP) is not signal.SIG_DFL:
        yield received
        return
    signal.signal(signal.SIGHUP, forward)
    try:
        yield received
    finally:
        signal.signal(signal.SIGHUP, signal.SIG_DFL)


def _wait(child: subprocess.Popen[bytes], selector: selectors.BaseSelector, hosts: Hosts) -> None:
    """Wait for the process and not for the end of its pipes, which kept engines may hold. Each
    exception becomes a signal for the job, and the first one is raised when the job has ended."""
    errors: list[BaseException] = []
    rewards, caller = hosts.rewards, threading.get_ident()
    ended, returned = threading.Event(), threading.Event()

    def stop(error: BaseException) -> None:
        """SystemExit comes from the caller's handler of SIGTERM."""
        errors.append(error)
        if rewards:
            rewards.is_stopping = True
        child.send_signal(signal.SIGTERM if isinstance(error, SystemExit) else signal.SIGINT)

    def watch() -> None:
        _watch(child, selector, hosts.forks, stop, errors)
        ended.set()
        while rewards and not returned.wait(POLL_S):
            signal.pthread_kill(caller, ENDED_SIGNAL)

    with _handling_signals(rewards, stop), contextlib.ExitStack() as stack:
        watcher = threading.Thread(target=watch, name="torchtitan job", daemon=True)
        watcher.start()
        stack.callback(watcher.join)
        stack.callback(returned.set)
        while not ended.is_set():
            try:
                if rewards:
                    rewards.serve(POLL_S)
                else:
                    ended.wait(POLL_S)
            except BaseException as e:
                stop(e)
    if errors:
        raise errors[0]


def _watch(
    child: subprocess.Popen[bytes],
    selector: selectors.BaseSelector,
    server: ForkServer | None,
    stop: Callable[[BaseException], None],
    errors: list[BaseException],
) -> None:
    """Read the job's pipes until it has ended.

    The job is stopped if `server` dies. A new fork cannot replace that, because other threads may
    have changed the script since the call.
    """
    ended = False
    while not ended:
        try:
            ended = child.poll() is not None
            if server and server.fork.has_failed():
                server = None
                if not errors:  # a second signal would cut its save short
                    child.send_signal(signal.SIGINT)
            for key, _ in selector.select(0 if ended else POLL_S):
                key.data(os.read(key.fd, PIPE_BYTES))
        except BaseException as e:  # of the caller's stream
            stop(e)


@contextlib.contextmanager
def _handling_signals(
    rewards: RewardHost | None, stop: Callable[[BaseException], None]
) -> Generator[None]:
    """Pass what the script's handlers raise to `stop`, and not into a reward. That might catch it
    and return a default score."""
    pid = os.getpid()

    def forward(handler: Any, signum: int, frame: FrameType | None) -> None:
        try:
            handler(signum, frame)
        except BaseException as e:
            if os.getpid() != pid:  # a reward's own fork
                raise
            stop(e)

    def restore(signum: int, ours: object, former: Any) -> None:
        if signal.getsignal(signum) is ours:  # or else the script has set another meanwhile
            signal.signal(signum, former)

    with contextlib.ExitStack() as stack:
        if rewards and threading.current_thread() is threading.main_thread():
            handlers: dict[int, Any] = {
                signum: functools.partial(forward, signal.getsignal(signum))
                for signum in (*_STOP_SIGNALS, signal.SIGUSR1, signal.SIGUSR2)
                if callable(signal.getsignal(signum))
            }
            if signal.getsignal(ENDED_SIGNAL) is signal.SIG_DFL:
                handlers[ENDED_SIGNAL] = rewards.abandon
            for signum, handler in handlers.items():
                stack.callback(restore, signum, handler, signal.signal(signum, handler))
        yield


def _unreported_end(status: int) -> tuple[int, str]:
    if -status in _STOP_SIGNALS:  # before the supervisor handles them
        return ExitCode.INTERRUPTED.value, f"stopped by {signal.Signals(-status).name}"
    if status < 0:
        return 128 - status, f"the supervisor was killed by signal {-status}"
    return ExitCode.FAILED.value, f"the supervisor exited unexpectedly with code {status}"


def _environment(modules: Iterable[str], plain: bool) -> dict[str, str]:
    env = os.environ | {IN_JOB_ENV: "1", "PYTHONUNBUFFERED": "1"}
    script = vars(sys.modules["__main__"]).get("__file__") or ""
    env[CALLER_ENV] = os.path.realpath(script) if os.path.isfile(script) else ""
    env[CALLER_ID_ENV] = env[CALLER_ENV] and _CALLER_ID  # a notebook's user may edit between calls
    if plain:  # Jupyter sets FORCE_COLOR, but a cell cannot redraw the console's panel
        for name in ("FORCE_COLOR", "TTY_COMPATIBLE"):
            env.pop(name, None)
    folders = _import_folders([__name__, *modules])
    if folders:
        env["PYTHONPATH"] = os.pathsep.join(p for p in (*folders, env.get("PYTHONPATH")) if p)
    return env


def _import_folders(modules: Iterable[str]) -> list[str]:
    """The entries of `sys.path` that hold these modules' packages and that a new interpreter may
    lack, such as the script's folder."""
    packages = (sys.modules[name.partition(".")[0]] for name in modules)
    needed = {Path(path).parent.resolve() for package in packages for path in package.__path__}
    needed -= {Path(p).resolve() for p in (*site.getsitepackages(), site.getusersitepackages())}
    entries = dict.fromkeys(Path(entry).resolve() for entry in sys.path)
    return [str(entry) for entry in entries if entry in needed]


class _Relay:
    """Writes UTF-8 bytes to a text stream. A closed or broken stream does not stop the job."""

    def __init__(self, stream: TextIO | None) -> None:
        self._stream = stream
        self._decoder = codecs.getincrementaldecoder("utf-8")("replace")

    def write(self, data: bytes) -> None:
        if self._stream is None:
            return
        encoding = getattr(self._stream, "encoding", None) or "utf-8"
        text = self._decoder.decode(data).encode(encoding, "backslashreplace").decode(encoding)
        with contextlib.suppress(OSError, ValueError):
            self._stream.write(text)
            self._stream.flush()
