"""What a fork keeps of the script, and what it replaces.

A fork has the script's memory, but only the thread that has called `run`. It shares descriptors
with the script and with the other forks.

An environment's interpreter imports this module, so it must work on Python 3.10 without libraries.
"""

from __future__ import annotations

import asyncio
import atexit
import contextlib
import ctypes
import functools
import gc
import io
import itertools
import os
import random
import re
import signal
import stat
import sys
import weakref
from collections.abc import Collection
from pathlib import Path
from typing import Any

from torchtitan_rl_ft.base.host.forking.safety import cuda_initialized
from torchtitan_rl_ft.task.plugins.forks import descriptors, missing, stand_ins

_FILES = (io.TextIOWrapper, io.BufferedWriter, io.BufferedRandom)

current: Inheritance | None = None
"""None unless this process descends from a fork of a script."""


class Inheritance:
    """Create it in the script, just before the fork."""

    def __init__(self) -> None:
        found = _instances(*stand_ins.kinds())
        self._files = [each for each in found if isinstance(each, _FILES)]
        self._stand_ins = stand_ins.StandIns(found)
        self._loops = [each for each in found if isinstance(each, asyncio.SelectorEventLoop)]
        self._has_cuda, self._random = cuda_initialized(), random.getstate()
        self._outputs: list[int] = []  # copies of stdout and stderr
        self._cut: os.stat_result | None = None
        _flush(self._files)  # or each fork would write the buffered text again

    def leave_script(self, own: Collection[int]) -> None:
        """Call this first in the fork. `own` are the descriptors that it takes along on purpose."""
        global current
        current = self
        gc.freeze()  # the script's garbage is not ours to finalize, and its pages stay shared
        _forget_exit_handlers()
        _leave_signals_and_loop()
        self._take_output()
        self._stand_ins.install()
        self._refuse_cuda()
        _compute_in_one_thread()
        self._cut_streams({*own, *_resource_trackers(), *self._stand_ins.shared_pipes()})
        descriptors.reopen_files()
        random.setstate(self._random)

    def separate(self) -> None:
        """Call this in each further fork, so that it shares nothing with its siblings."""
        random.setstate(self._random)  # Python reseeds it at a fork
        missing.uses.threads = 0
        cut, listing = self._cut, descriptors.listing()
        self._cut_off([fd for fd in listing if cut and os.path.samestat(listing[fd], cut)])
        descriptors.reopen_files()
        for loop in self._loops:
            if not (loop.is_running() or loop.is_closed()):
                _renew(loop)

    def write_to(self, log: int) -> None:
        descriptors.replace([1, 2, *self._outputs], log)

    def finish(self) -> None:
        """Do what an interpreter does at its exit, but only for what this fork has set up."""
        atexit._run_exitfuncs()
        _flush([*self._files, *_instances(*_FILES)])

    def _take_output(self) -> None:
        """A notebook's streams need its threads. Log handlers and others still refer to them."""
        for fd, name in ((1, "stdout"), (2, "stderr")):
            raw = io.FileIO(fd, "w", closefd=False)
            stream = io.TextIOWrapper(raw, "utf-8", "backslashreplace", write_through=True)
            for attribute in (name, f"__{name}__"):
                former = getattr(sys, attribute)
                self._files.append(former)  # its finalizer would close the descriptor
                with contextlib.suppress(AttributeError):
                    former.write, former.flush = stream.write, stream.flush
                setattr(sys, attribute, stream)

    def _refuse_cuda(self) -> None:
        missing.uses.lacks_cuda = self._has_cuda
        if self._has_cuda and (cuda := sys.modules.get("torch.cuda")):
            vars(cuda)["_lazy_init"] = functools.partial(missing.refuse, missing.CUDA)

    def _cut_streams(self, kept: Collection[int | None]) -> None:
        outputs, streams = (os.fstat(1), os.fstat(2)), []
        for fd, status in descriptors.listing().items():
            if descriptors.is_stream(status) and fd not in kept:
                is_output = any(os.path.samestat(status, output) for output in outputs)
                (self._outputs if is_output else streams).append(fd)
        self._cut_off(streams)

    def _cut_off(self, fds: list[int]) -> None:
        if missing.uses.written:
            missing.uses.written.close()
        self._cut, missing.uses.written = descriptors.cut(fds) if fds else (None, None)


def _instances(*classes: type) -> list[Any]:
    kinds = list(classes)
    for kind in kinds:  # the list grows
        kinds += type.__subclasses__(kind)
    # No Python code runs while this holds all objects, so no other thread does. One that is still
    # building a tuple would fail if we referred to it.
    objects, again = itertools.tee(itertools.chain.from_iterable(map(gc.get_objects, range(3))))
    return list(itertools.compress(objects, map(set(kinds).__contains__, map(type, again))))


def _flush(files: list[Any]) -> None:
    for file in files:
        with contextlib.suppress(OSError, ValueError, AttributeError):  # it is closed, or no file
            if stat.S_ISREG(os.fstat(file.fileno()).st_mode) and file.writable():
                file.flush()


def _forget_exit_handlers() -> None:
    """They would remove the script's temporary folders, for example."""
    atexit._clear()
    finalize: Any = weakref.finalize
    for info in finalize._registry.values():
        info.atexit = False
    finalize._registered_with_atexit = False


def _leave_signals_and_loop() -> None:
    """Other handlers stay: a reward may depend on one for SIGALRM."""
    signal.set_wakeup_fd(-1)
    signal.signal(signal.SIGINT, signal.default_int_handler)
    for signum in (signal.SIGTERM, signal.SIGHUP, signal.SIGCHLD):
        signal.signal(signum, signal.SIG_DFL)
    asyncio._set_running_loop(None)
    sys.set_asyncgen_hooks(None, None)


def _compute_in_one_thread() -> None:
    """Like any other worker. GNU OpenMP would wait forever for the script's threads."""
    for library in set(re.findall(rb"/.*/libgomp[^/\n]*", Path("/proc/self/maps").read_bytes())):
        with contextlib.suppress(OSError):  # the file has been replaced
            ctypes.CDLL(os.fsdecode(library), os.RTLD_NOLOAD).omp_set_num_threads(1)
    torch = sys.modules.get("torch")
    if torch:
        torch.set_num_threads(1)


def _resource_trackers() -> list[int | None]:
    """The pipes of `multiprocessing` and its copies, which are made to be shared by forks."""
    modules = (m for name, m in [*sys.modules.items()] if name.endswith(".resource_tracker"))
    return [getattr(vars(module).get("_resource_tracker"), "_fd", None) for module in modules]


def _renew(loop: Any) -> None:
    """Give an idle event loop a selector of its own. It then finds its connections ended."""
    keys = [key for key in loop._selector.get_map().values() if key.fd != loop._ssock.fileno()]
    for old in (loop._selector, loop._ssock, loop._csock):
        old.close()
    loop._selector, loop._default_executor = type(loop._selector)(), None
    loop._make_self_pipe()
    for key in keys:
        loop._selector.register(key.fileobj, key.events, key.data)
