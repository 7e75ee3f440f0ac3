"""Faults that last. Each is a context manager, and another process can undo it after a kill."""

from __future__ import annotations

import contextlib
import dataclasses
import math
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager
from functools import partial
from pathlib import Path
from typing import Any

from torchtitan_rl_ft.base.host import process
from torchtitan_rl_ft.base.run_folder import ProcessId, RoleAddress, RunFolder
from torchtitan_rl_ft.job.chaos import broken_disk, disk, engine_wrapper, failing_reduce, faults
from torchtitan_rl_ft.job.chaos.injection_log import from_json, to_json
from torchtitan_rl_ft.job.chaos.orders import Orders
from torchtitan_rl_ft.job.chaos.plan import Fault, FaultKind
from torchtitan_rl_ft.job.chaos.proxy import HOST, ProxyThread
from torchtitan_rl_ft.job.chaos.targets import Victim
from torchtitan_rl_ft.supervisor.launchers.base import PlaceLost
from torchtitan_rl_ft.supervisor.launchers.node_calls import NodeCalls

SLOW_SLICE_S = 1.0
"""A process on another node is slowed for this long by each call."""

Poll = Callable[[], bool]
"""Called periodically while a fault lasts. Returns True if the fault has ended early."""

Note = Callable[..., None]
"""Records what `Holds.undo` would need, before the fault takes effect."""


class NotPossible(Exception):
    """This fault cannot be injected into this victim."""


def _never_ends() -> bool:
    return False


class Holds:
    """Applies and lifts the faults that last, on this host or on a victim's node."""

    def __init__(
        self,
        folder: RunFolder,
        disks: Callable[[str], Path] | None = None,
        nodes: NodeCalls | None = None,
        proxy_host: str = HOST,
    ) -> None:
        """Prepare to hold faults in the job that runs in `folder`.

        Args:
            disks: Maps a process name to the folder that `fill` fills. The default is the run
                folder.
            nodes: Calls functions on the job's other nodes.
            proxy_host: An address of this host that all of the job's processes reach.
        """
        self._call, self._proxy_host = (nodes or NodeCalls()).call, proxy_host
        self._folder, self._disks = folder, disks or (lambda name: folder.path)
        self.writable = threading.Event()
        """Cleared while a fault fills the disk of the run folder."""
        self.writable.set()

    def make(self, fault: Fault, victim: Victim, note: Note) -> AbstractContextManager[Poll]:
        """Return a context manager inside which the fault lasts. Nothing happens before it is
        entered. Raises NotPossible."""
        match fault.kind:
            case FaultKind.STOP:
                return self._stopped(victim, note)
            case FaultKind.SLOW if victim.node:
                return self._slowed_on_node(victim, fault, note)
            case FaultKind.SLOW:
                return self._slowed(victim, fault.share, note)
            case FaultKind.FAIL:
                return self._failing(fault, victim, note)
            case FaultKind.FILL:
                return self._filled(victim, note)
            case FaultKind.BREAK:
                problem = broken_disk.why_impossible(self._folder)
                if problem is not None:
                    raise NotPossible(problem)
                return self._broken(victim, fault.effect)
            case FaultKind.BLACKHOLE:
                return self._black_hole(victim, note)
        raise ValueError(f"{fault.kind} does not last")

    def undo(self, held: Mapping[str, Any]) -> None:
        """Undo a fault from the notes of an injector that was killed."""
        self._resume(held.get("node", ""), from_json(held.get("stopped", [])))
        for victim in from_json(held.get("dark", [])):
            if victim.alive() and engine_wrapper.is_wrapper(victim.pid):
                process.kill(victim, engine_wrapper.LIFT)
        if "aside" in held:
            self._restore_address(held["name"], held["aside"], held["url"])
        if "failing" in held:
            failing_reduce.withdraw(self._folder, held["failing"])
        if "order" in held:
            Orders(self._folder).withdraw(held["order"])
        if "ballast" in held:
            disk.free(Path(held["ballast"]))

    @contextlib.contextmanager
    def _stopped(self, victim: Victim, note: Note) -> Iterator[Poll]:
        self._note_tree(victim, note)  # first, in case the injector is killed
        stop = partial(faults.stop, victim.id, whole_tree=victim.whole_tree)
        stopped = self._call(victim.node, stop)
        try:
            note(stopped=to_json(stopped), node=victim.node)  # with children that started meanwhile
            yield _never_ends
        finally:
            self._resume(victim.node, stopped)

    @contextlib.contextmanager
    def _slowed(self, victim: Victim, share: float, note: Note) -> Iterator[Poll]:
        self._note_tree(victim, note)
        with faults.slowed(victim.id, share, whole_tree=victim.whole_tree):
            yield lambda: not victim.id.alive()

    @contextlib.contextmanager
    def _slowed_on_node(self, victim: Victim, fault: Fault, note: Note) -> Iterator[Poll]:
        """Each poll slows the process for one slice, and leaves it running."""
        self._note_tree(victim, note)
        end_s = time.monotonic() + (fault.duration_s or math.inf)
        slow = partial(faults.slow, victim.id, fault.share, whole_tree=victim.whole_tree)

        def poll() -> bool:
            slice_s = min(SLOW_SLICE_S, end_s - time.monotonic())
            try:
                return not self._call(victim.node, slow, slice_s)
            except PlaceLost:
                return True

        yield poll

    def _note_tree(self, victim: Victim, note: Note) -> None:
        note(stopped=to_json(self._call(victim.node, faults.tree, victim.id)), node=victim.node)

    def _resume(self, node: str, stopped: list[ProcessId]) -> None:
        with contextlib.suppress(PlaceLost):  # the supervisor replaces what ran there
            self._call(node, faults.resume, stopped)

    # The network ------------------------------------------------------------------------

    def _black_hole(self, victim: Victim, note: Note) -> AbstractContextManager[Poll]:
        """Cut a victim off: an engine through its own proxy, and a role through a false address."""
        if victim.name.startswith("engine-"):
            if not engine_wrapper.is_wrapper(victim.id.pid):
                pid = victim.id.pid
                raise NotPossible(
                    f"{victim.name} (pid {pid}) was not started behind a proxy: start the job with "
                    "a blackhole of an engine in its [chaos] section"
                )
            return self._engine_black_hole(victim, note)
        address = self._folder.role(victim.name)
        if address is None:
            raise NotPossible(f"{victim.name} has no address")
        return self._role_black_hole(address, note)

    @contextlib.contextmanager
    def _engine_black_hole(self, victim: Victim, note: Note) -> Iterator[Poll]:
        note(dark=to_json([victim.id]))
        process.kill(victim.id, engine_wrapper.BLACKHOLE)
        try:
            yield _never_ends
        finally:
            process.kill(victim.id, engine_wrapper.LIFT)

    @contextlib.contextmanager
    def _role_black_hole(self, address: RoleAddress, note: Note) -> Iterator[Poll]:
        """Register a black hole as the role's address. Existing connections are not affected."""
        with ProxyThread(address.url, host=self._proxy_host) as proxy:
            proxy.blackhole()
            note(aside=proxy.url, url=address.url)
            self._folder.announce(dataclasses.replace(address, url=proxy.url))
            try:
                yield _never_ends
            finally:
                proxy.lift()
                self._restore_address(address.name, proxy.url, address.url)

    def _restore_address(self, name: str, proxy_url: str, url: str) -> None:
        """Register a role's real address again, unless it has restarted and done that itself."""
        now = self._folder.role(name)
        if now is not None and now.url == proxy_url:  # otherwise it has restarted
            self._folder.announce(dataclasses.replace(now, url=url))

    # The all-reduce ---------------------------------------------------------------------

    def _failing(self, fault: Fault, victim: Victim, note: Note) -> AbstractContextManager[Poll]:
        pid = victim.id.pid
        if not failing_reduce.is_wrapped(pid):
            raise NotPossible(
                f"{victim.name} (pid {pid}) was not started with process groups that can fail: "
                "start the job with a fault of this kind in its [chaos] section"
            )
        return self._requested(fault, victim, note)

    @contextlib.contextmanager
    def _requested(self, fault: Fault, victim: Victim, note: Note) -> Iterator[Poll]:
        """Fail one all-reduce or, if the fault has a duration, all of them."""
        once, pid = fault.duration_s is None, victim.id.pid

        def poll() -> bool:
            failed = once and failing_reduce.failed_rank(self._folder, pid) is not None
            return failed or not victim.id.alive()

        failing_reduce.withdraw(self._folder, pid)  # left by an earlier process with this pid
        note(failing=pid)
        failing_reduce.request(
            self._folder, pid, failing_reduce.ONCE if once else failing_reduce.ALL
        )
        try:
            yield poll
        finally:
            failing_reduce.withdraw(self._folder, pid)

    # The disk ---------------------------------------------------------------------------

    @contextlib.contextmanager
    def _broken(self, victim: Victim, error: str) -> Iterator[Poll]:
        with broken_disk.broken(self._folder, self._disks(victim.name), error):
            yield _never_ends

    def _filled(self, victim: Victim, note: Note) -> AbstractContextManager[Poll]:
        where = self._disks(victim.name)
        problem = disk.too_large(where)
        if problem is not None:
            raise NotPossible(problem)
        return self._ballast(disk.existing(where), note)

    @contextlib.contextmanager
    def _ballast(self, folder: Path, note: Note) -> Iterator[Poll]:
        """Keep the file system of `folder` full."""
        note(ballast=str(folder / disk.NAME))
        ballast = disk.Ballast(folder)

        def poll() -> bool:
            ballast.fill()  # other processes may have freed space
            return False

        if folder.stat().st_dev == self._folder.path.stat().st_dev:
            self.writable.clear()
        try:
            ballast.fill()
            yield poll
        finally:
            ballast.remove()
            self.writable.set()
