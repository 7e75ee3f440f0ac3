"""The script's end: answers the job's calls in the thread that waits for the job."""

from __future__ import annotations

import contextlib
import os
import selectors
import socket
import sys
import time
import traceback
from collections import Counter
from collections.abc import Generator
from pathlib import Path
from types import FrameType
from typing import override

from torchtitan_rl_ft.config.derived.plugin_spec import PluginSpec
from torchtitan_rl_ft.config.errors import ConfigError
from torchtitan_rl_ft.task.plugins import kept_code, loading, objects
from torchtitan_rl_ft.task.plugins.awaiting import awaited, borrowing_thread
from torchtitan_rl_ft.task.plugins.cleanup_code import cleans_up, thread_frames
from torchtitan_rl_ft.task.plugins.forks.client import address
from torchtitan_rl_ft.task.plugins.sources import is_users
from torchtitan_rl_ft.task.plugins.workers import quick_json
from torchtitan_rl_ft.task.plugins.workers.child import Json, ParentChannel
from torchtitan_rl_ft.task.rewards.in_script.pool import SOCKET
from torchtitan_rl_ft.task.rewards.worker import Functions, RewardWorker, close_all, refusal

AGAIN_S = 2.0
"""How long an abandoned call may go on, unless it cleans up. It may have caught the exception."""

_STOPPING = {"error": "the script is stopping", "transient": True, "blameless": True}


class _Abandoned(BaseException):
    """Ends a call that has outlasted its job."""


class _Connection(ParentChannel):
    def __init__(self, end: socket.socket) -> None:
        end.setblocking(True)  # the script may have set a default timeout
        super().__init__(end.fileno(), end.fileno(), decode=quick_json.decode)
        self.end = end
        self.functions: Functions | None = None

    @override
    def _write(self, line: memoryview) -> None:
        self.end.sendall(line, socket.MSG_NOSIGNAL)  # the script may die of SIGPIPE


class RewardHost:
    """Listens in the private `folder`. Raises OSError."""

    def __init__(self, folder: str, script: objects.Script) -> None:
        self.folder, self._script = folder, script
        self.is_stopping = False
        """Once this is set, no call gives a score: what stops the script may have ended its
        children too."""
        self._listener, self._selector = socket.socket(socket.AF_UNIX), selectors.PollSelector()
        with address(folder, SOCKET) as path:
            self._listener.bind(path)
        self._listener.listen(socket.SOMAXCONN)
        self._selector.register(self._listener, selectors.EVENT_READ)
        self._pid, self._imports = os.getpid(), _Imports()
        self._deadline_s: float | None = None  # of the running call
        self._spared_until_s = 0.0
        self._cleanup_s, self._cleans_until_s = 0.0, 0.0
        self._shared: dict[int, RewardWorker] = {}  # of the files that the job has imported
        self._code: kept_code.ForScript | None = None  # once the job has kept its code

    def serve(self, timeout_s: float) -> None:
        """Answer the requests that arrive within `timeout_s`."""
        for key, _ in self._selector.select(timeout_s):
            if key.data is None:
                connection = _Connection(self._listener.accept()[0])
                self._selector.register(connection.end, selectors.EVENT_READ, connection)
                continue
            with self._as_worker():
                if not self._answer_all(key.data):
                    self._selector.unregister(key.fileobj)
                    with key.data.end:
                        self._close(key.data)

    def abandon(self, _: int, frame: FrameType | None) -> None:
        """A signal handler for when the job has ended. It ends a call that is late, so that `run`
        can return."""
        if self._deadline_s is None or (now_s := time.monotonic()) < self._spared_until_s:
            return
        if self.is_stopping or now_s > self._deadline_s:
            frames = thread_frames(frame, RewardHost._in_time.__code__)
            if now_s < self._cleans_until_s and cleans_up(frames):
                return
            self._cleans_until_s = self._cleans_until_s or now_s + self._cleanup_s
            self.is_stopping, self._spared_until_s = True, now_s + AGAIN_S
            stack = "".join(traceback.format_stack(frame))
            print(f"The job has ended, and its reward is still at:\n{stack}", file=sys.stderr)
            raise _Abandoned

    def close(self) -> None:
        """Call this when the job has ended, or will not start."""
        connections = [key.data for key in self._selector.get_map().values() if key.data]
        with contextlib.ExitStack() as stack:
            stack.callback(self._imports.forget)
            if self._code:
                stack.callback(self._code.close)
            for each in (self._listener, self._selector, *(c.end for c in connections)):
                stack.enter_context(each)
            with self._as_worker():
                for connection in connections:
                    self._close(connection)
                close_all(self._shared.values())

    @contextlib.contextmanager
    def _as_worker(self) -> Generator[None]:
        with borrowing_thread(), objects.in_script(self._script):
            yield

    def _answer_all(self, connection: _Connection) -> bool:
        """Returns False if the job has hung up."""
        with contextlib.suppress(ConnectionError):
            while (request := connection.receive()) is not None:
                answer = _STOPPING
                try:
                    answer = self._in_time(request.pop("timeout_s"), connection, request)
                finally:
                    if os.getpid() != self._pid:  # the user's code has forked, and both are here
                        os._exit(0)
                    with contextlib.suppress(ConnectionError):
                        connection.send(answer)
                if not connection.has_unread:
                    return True
        return False

    def _in_time(self, limit_s: float, connection: _Connection, request: Json) -> Json:
        try:
            try:
                self._deadline_s = time.monotonic() + limit_s
                return self._answer(connection, request)
            finally:
                self._deadline_s = None
        except _Abandoned:
            self._deadline_s = None  # it may have been raised in that `finally`
            return _STOPPING

    def _answer(self, connection: _Connection, request: Json) -> Json:
        if "ping" in request:
            return {}
        if "close" in request:
            return self._close(connection)
        if self.is_stopping:
            return _STOPPING
        if request.get("inputs") and self._code is None:
            try:
                self._code = kept_code.ForScript(Path(request["inputs"]))
            except OSError as e:
                return {"error": f"cannot read the job's code: {e}", "transient": True}
        with self._code.in_use() if self._code else contextlib.nullcontext():
            if "load" in request:
                self._cleanup_s = request.get("cleanup_s", 0.0)
                return self._load(connection, request["load"])
            assert connection.functions is not None
            answer = awaited(connection.functions.start(request))
        return _STOPPING if self.is_stopping else answer

    def _load(self, connection: _Connection, setup: Json) -> Json:
        try:
            with self._imports.noted():
                connection.functions = Functions(**setup)
        except ConfigError as e:
            return refusal(e)
        return connection.functions.greeting

    def _close(self, connection: _Connection) -> Json:
        """Close the rewards that were constructed for it. The script's own objects stay open, and
        those of an imported file serve the next connection too."""
        functions, connection.functions, own = connection.functions, None, []
        for spec, worker in functions.rewards.items() if functions else ():
            parsed = PluginSpec.parse(spec)
            if worker.is_constructed:
                own.append(worker)
            elif not (parsed.is_object or parsed.location in self._script.modules):
                self._shared[id(worker.function)] = worker
        return close_all(own)


class _Imports:
    """Takes back the imports of rewards that are named as text. The next call of a notebook must
    read their files again."""

    def __init__(self) -> None:
        self._before = {*sys.modules}
        self._folders = Counter[str]()
        self._has_imported = False

    @contextlib.contextmanager
    def noted(self) -> Generator[None]:
        folders, modules = Counter(sys.path), self._users_modules()
        try:
            yield
        finally:
            self._folders += Counter(sys.path) - folders
            self._has_imported |= self._users_modules() != modules

    def forget(self) -> None:
        for folder in self._folders.elements():
            with contextlib.suppress(ValueError):
                sys.path.remove(folder)
        loading.forget_files()
        for name in self._users_modules() if self._has_imported else ():
            module, (parent, _, child) = sys.modules.pop(name, None), name.rpartition(".")
            if getattr(sys.modules.get(parent), child, None) is module:
                delattr(sys.modules[parent], child)

    def _users_modules(self) -> set[str]:
        """Those that are new."""
        new = {name: sys.modules.get(name) for name in {*sys.modules} - self._before}
        files = {name: loading.file_of(module) for name, module in new.items()}
        return {name for name, file in files.items() if file and is_users(file, name)}
