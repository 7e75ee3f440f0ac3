"""The server's side of the protocol, and what a fork does to become the requested program.

    server -> client   one line: empty once it is ready, or else why it cannot fork
    client -> server   one byte with two descriptors: a new channel, and the program's log
    fork -> client     its pid, on that channel
    client -> fork     one line: [argv, env, outlives_parent] as JSON
    client -> fork     one byte, when the program may run; without it, the fork exits

Both are unnamed socket pairs, so no other process can connect.
"""

from __future__ import annotations

import importlib
import json
import os
import runpy
import socket
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from typing import NamedTuple, NoReturn

from torchtitan_rl_ft.base.host.forking.proc_files import show_as
from torchtitan_rl_ft.base.host.forking.safety import fork_hazard
from torchtitan_rl_ft.base.host.parent_bound import die_with, set_death_signal

Environment = Mapping[str, str]

_preloaded = False


class OwnServer(NamedTuple):
    pid: int
    control: socket.socket


class _Execute(BaseException):
    """Unwinds the stack to `run`, so that the next program starts and exits as a main module."""

    def __init__(self, argv: Sequence[str], env: Environment) -> None:
        self.argv, self.env = argv, env


def run(
    control: socket.socket,
    preload: Callable[[], None],
    read_at_import: Callable[[Environment], Environment],
) -> None:
    """The main function of a server. In a fork it returns when the program does.

    `read_at_import` selects the variables that may affect `preload`. A program that needs other
    values, or that is not `python -m MODULE`, gets a new interpreter.
    """
    global _preloaded
    before = dict(os.environ)
    preload()
    set_by_imports = dict(os.environ.items() - before.items())
    loaded_with, _preloaded = read_at_import(os.environ), True
    program = _until_execute(lambda: _serve(control))
    while program is not None:
        argv, env = program.argv, {**program.env, **set_by_imports}
        if not runs_module(argv):
            _new_interpreter(argv, program.env)
        changed = {key for key, _ in read_at_import(env).items() ^ loaded_with.items()}
        if changed:
            print(f"importing again: the fork server has another {', '.join(sorted(changed))}")
            _new_interpreter(argv, program.env)
        os.environ.clear()
        os.environ.update(env)
        show_as(argv, env)
        reseed()
        sys.argv = list(argv[2:])
        program = _until_execute(_run_module)


def runs_module(argv: Sequence[str]) -> bool:
    return list(argv[:2]) == [sys.executable, "-m"]


def execute(argv: Sequence[str], env: Environment) -> NoReturn:
    """Like `os.execve`, but a fork of a server keeps its imports. No other thread may run."""
    if _preloaded:
        raise _Execute(argv, env)
    _new_interpreter(argv, env)


def fork_own_server() -> OwnServer | None:
    """Give a fork of a server its own server, without importing again. Returns None in any
    other process. Call it before starting threads or an event loop."""
    if not _preloaded or fork_hazard():
        return None
    parent, (ours, theirs) = os.getpid(), socket.socketpair()
    pid = _fork()
    if pid:
        theirs.close()
        return OwnServer(pid, ours)
    ours.close()
    die_with(parent)
    os.setsid()
    _serve(theirs)


def _until_execute(function: Callable[[], None]) -> _Execute | None:
    try:
        function()
    except _Execute as request:
        return request.with_traceback(None)
    return None


def reseed() -> None:
    """Python's own generator is reseeded by the fork."""
    numpy_random = sys.modules.get("numpy.random")
    if numpy_random:
        numpy_random.seed()
    torch = sys.modules.get("torch")
    if torch:
        torch.default_generator.seed()


def _run_module() -> None:
    importlib.invalidate_caches()  # users' modules may be newer than the server
    sys.modules.pop(sys.argv[0], None)  # runpy warns about a module that is already imported
    runpy.run_module(sys.argv[0], run_name="__main__", alter_sys=True)


def _new_interpreter(argv: Sequence[str], env: Environment) -> NoReturn:
    _flush()
    os.execve(argv[0], list(argv), env)


def _serve(control: socket.socket) -> NoReturn:
    """Exits when the client closes `control`. Raises _Execute in each fork."""
    client, hazard = os.getppid(), fork_hazard()
    control.sendall(f"{hazard or ''}\n".encode())
    while not hazard and (fds := socket.recv_fds(control, 1, 2)[1]):
        if fork_orphan():
            control.close()
            _start(client, *fds)
        for fd in fds:
            os.close(fd)
    os._exit(0)


def fork_orphan() -> bool:
    """Fork twice, so that a client that is a subreaper adopts the fork. Returns True in it."""
    middle = _fork()
    if middle:
        os.waitpid(middle, 0)
        return False
    middle = os.getpid()
    if os.fork():
        os._exit(0)
    while os.getppid() == middle:
        time.sleep(0.001)
    return True


def _start(client: int, channel_fd: int, log_fd: int) -> NoReturn:
    die_with(client)
    os.setsid()
    try:
        with socket.socket(fileno=channel_fd) as channel, channel.makefile("rb") as reader:
            channel.sendall(b"%d\n" % os.getpid())
            argv, env, outlives_parent = json.loads(reader.readline())
            if outlives_parent:
                set_death_signal(0)
            if not reader.read(1):
                os._exit(1)
    except (OSError, ValueError):  # the client has stopped waiting
        os._exit(1)
    os.dup2(log_fd, 1)
    os.dup2(log_fd, 2)
    os.close(log_fd)
    raise _Execute(argv, env)


def _fork() -> int:
    _flush()  # or the fork would write the buffered text again
    return os.fork()


def _flush() -> None:
    sys.stdout.flush()
    sys.stderr.flush()
