"""The fork of the script from which the job's workers are forked.

Each connection to its socket stands for one fork. The client sends one request (server.py), with
the descriptors of the fork's channel, of its log, and of a file that holds a `client.Program`. The
server answers with one line with the fork's pid, and at its end with one with its return code.

The server ends a fork whose client has hung up, and all its descendants when the job has ended. It
outlives a killed script for as long as the job does, which may still be saving.
"""

from __future__ import annotations

import contextlib
import functools
import json
import os
import pkgutil
import random
import select
import signal
import socket
import time
import warnings
from collections.abc import Callable

from torchtitan_rl_ft.base.host import open_files, process, syscalls
from torchtitan_rl_ft.base.host.forking.proc_files import show_as
from torchtitan_rl_ft.base.host.forking.server import reseed
from torchtitan_rl_ft.base.host.parent_bound import die_with
from torchtitan_rl_ft.base.run_folder import ProcessId
from torchtitan_rl_ft.task.plugins import objects
from torchtitan_rl_ft.task.plugins.forks import client, descriptors, server
from torchtitan_rl_ft.task.plugins.forks.inheritance import Inheritance
from torchtitan_rl_ft.task.plugins.workers import finding
from torchtitan_rl_ft.task.plugins.workers.ending import END_SIGNAL

TITLE = "torchtitan: fork server"
REAP_EVERY_MS = 1000
EXIT_WAIT_S = 10.0
REQUEST_WAIT_S = 10.0


class ScriptFork:
    """A fork of this process that calls `main`, and that the terminal's signals do not reach."""

    def __init__(self, main: Callable[[Inheritance], None], own: list[int]) -> None:
        """`own` are the descriptors that it needs. Raises OSError."""
        inheritance = Inheritance()
        mask = signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
        try:
            with warnings.catch_warnings():
                warnings.filterwarnings("ignore", ".*multi-threaded")
                self.pid = os.fork()
            if self.pid == 0:

                def run() -> None:
                    os.setsid()
                    inheritance.leave_script(own)
                    main(inheritance)

                server.exit_after(run)
            self.fd = syscalls.pidfd_open(self.pid)
            """Readable once it has ended."""
        finally:
            signal.pthread_sigmask(signal.SIG_SETMASK, mask)

    def has_ended(self, timeout_s: float | None = 0.0) -> bool:
        poll = select.poll()
        poll.register(self.fd, select.POLLIN)
        return bool(poll.poll(None if timeout_s is None else 1000 * timeout_s))

    def has_failed(self) -> bool:
        with contextlib.suppress(ChildProcessError):  # the script ignores SIGCHLD
            ended = os.waitid(os.P_PID, self.pid, os.WEXITED | os.WNOHANG | os.WNOWAIT)
            return bool(ended and ended.si_status)
        return False

    def close(self) -> None:
        """Kill it unless it has ended."""
        if not self.has_ended():
            os.kill(self.pid, signal.SIGKILL)
        os.close(self.fd)
        with contextlib.suppress(ChildProcessError):
            os.waitpid(self.pid, 0)


class ForkServer:
    """The script's handle. The server listens in the private `folder`, and its forks find the
    script's objects in `script`. Raises OSError."""

    def __init__(self, folder: str, script: objects.Script) -> None:
        self.folder = folder
        self._control, theirs = socket.socketpair()
        self._control.setblocking(True)  # the script may have set a default timeout
        with theirs, socket.socket(socket.AF_UNIX) as listener:
            with client.address(folder) as address:
                listener.bind(address)
            listener.listen(socket.SOMAXCONN)
            main = functools.partial(_serve, script, theirs, listener)
            self.fork = ScriptFork(main, [theirs.fileno(), listener.fileno()])
        try:
            self._control.recv(1)  # until then, it shares the positions of our files
        except BaseException:
            self.close()
            raise

    def end_with(self, job: int) -> None:
        """Tell it the pid of the job's process."""
        fd = syscalls.pidfd_open(job)
        with contextlib.suppress(ConnectionError):  # the caller sees that it has ended
            socket.send_fds(self._control, [b"j"], [fd])
        os.close(fd)

    def close(self) -> None:
        """Call this when the job has ended, or will not start."""
        self._control.close()
        try:
            self.fork.has_ended(EXIT_WAIT_S)
        finally:
            self.fork.close()


def _serve(
    script: objects.Script,
    control: socket.socket,
    listener: socket.socket,
    inheritance: Inheritance,
) -> None:
    objects.forked = script
    show_as([TITLE], os.environ)
    open_files.raise_limit()
    process.adopt_orphans()
    with control:
        control.setblocking(True)
        control.sendall(b"r")
        job = socket.recv_fds(control, 1, 1)[1]
    try:
        if job:
            _Forks(listener, job[0], inheritance).serve()
    finally:
        _let_workers_end()
        _kill(process.descendants())
        with contextlib.suppress(ChildProcessError):
            while True:
                os.wait()


class _Forks:
    """Serves the clients, and ties each fork to the connection that has asked for it."""

    def __init__(self, listener: socket.socket, job: int, inheritance: Inheritance) -> None:
        self._listener, self._job, self._inheritance = listener, job, inheritance
        self._pid = os.getpid()
        self._running: dict[int, tuple[socket.socket, int]] = {}  # connection and pidfd, by pid
        self._poll = select.poll()
        self._poll.register(listener, select.POLLIN)
        self._poll.register(job, select.POLLIN)

    def serve(self) -> None:
        """Return when the job has ended."""
        while True:
            ready = dict(self._poll.poll(REAP_EVERY_MS))
            if self._job in ready:
                return
            for pid, (connection, _) in self._running.items():
                if connection.fileno() in ready:
                    self._poll.unregister(connection)
                    _end(ProcessId.of(pid))
            self._reap()
            if self._listener.fileno() in ready:
                with contextlib.suppress(OSError):  # the client tries again
                    self._accept()

    def _reap(self) -> None:
        with contextlib.suppress(ChildProcessError):
            while True:
                pid, status = os.waitpid(-1, os.WNOHANG)
                if pid == 0:
                    return
                if pid in self._running:  # or else an orphan
                    connection, fd = self._running.pop(pid)
                    _send(connection, os.waitstatus_to_exitcode(status))
                    for each in (connection, fd):
                        with contextlib.suppress(KeyError):
                            self._poll.unregister(each)
                    connection.close()
                    os.close(fd)

    def _accept(self) -> None:
        connection, _ = self._listener.accept()
        connection.settimeout(REQUEST_WAIT_S)
        with contextlib.ExitStack() as undo:
            undo.enter_context(connection)
            request = server.receive(connection)
            if request is None:
                return
            with contextlib.closing(request):
                if len(request.fds) < 3:  # this process has reached its limit of open files
                    return
                channel, log, program = request.fds
                leave = functools.partial(self._leave, connection, channel, log)
                pid = server.fork(request.kind, leave, functools.partial(self._run, program))
            fd = syscalls.pidfd_open(pid)
            undo.pop_all()
        self._running[pid] = connection, fd
        self._poll.register(connection, select.POLLRDHUP)
        self._poll.register(fd, select.POLLIN)
        _send(connection, pid)

    def _leave(self, connection: socket.socket, channel: int, log: int) -> None:
        die_with(self._pid)
        descriptors.replace([0], channel)
        self._inheritance.write_to(log)
        os.close(channel)
        os.close(log)
        connection.close()
        self._listener.close()
        os.close(self._job)
        for other, fd in self._running.values():
            other.close()
            os.close(fd)

    def _run(self, description: int) -> None:
        with open(description, "rb") as file:
            program = client.Program(**json.load(file))
        if program.has_twin:
            random.seed()
            reseed()
        os.chdir(program.folder)
        os.environ.clear()
        os.environ.update(program.env, TOKENIZERS_PARALLELISM="false")  # its threads are gone too
        show_as(program.command, os.environ)
        signal.pthread_sigmask(signal.SIG_SETMASK, {signal.SIGHUP})  # as in parent_bound.py
        try:
            pkgutil.resolve_name(program.function)(**program.arguments)
        finally:
            self._inheritance.finish()


def _send(connection: socket.socket, number: int) -> None:
    with contextlib.suppress(ConnectionError):
        connection.sendall(b"%d\n" % number, socket.MSG_NOSIGNAL)


def _end(fork: ProcessId) -> None:
    """Workers clean up and end themselves, also those that a template has forked."""
    if finding.name_of(fork.pid) in (finding.REWARD, finding.TEMPLATE):
        process.kill(fork, END_SIGNAL)
    else:
        _kill([fork])


def _let_workers_end() -> None:
    """Any are left only if the job's supervisor was killed."""
    deadline_s = time.monotonic() + 0.8 * EXIT_WAIT_S
    workers = [p for p in process.descendants() if finding.name_of(p.pid) in finding.ALL]
    for worker in workers:
        process.kill(worker, END_SIGNAL)
    while any(map(process.can_run, workers)) and time.monotonic() < deadline_s:
        time.sleep(0.05)


def _kill(roots: list[ProcessId]) -> None:
    for each in process.freeze(roots):
        process.kill(each)
