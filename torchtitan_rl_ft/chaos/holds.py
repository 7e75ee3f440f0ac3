"""Faults that last. Each is a context manager, and another process can undo it after a kill."""

from __future__ import annotations

import contextlib
import dataclasses
import threading
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager
from pathlib import Path
from typing import Any

from torchtitan_rl_ft.chaos import disk, engine_wrapper, failing_reduce, faults
from torchtitan_rl_ft.chaos.injection_log import from_json, to_json
from torchtitan_rl_ft.chaos.plan import Fault, FaultKind
from torchtitan_rl_ft.chaos.proxy import ProxyThread
from torchtitan_rl_ft.chaos.targets import Victim
from torchtitan_rl_ft.host import process
from torchtitan_rl_ft.run_folder import RoleAddress, RunFolder

Poll = Callable[[], bool]
"""Called periodically while a fault lasts. Returns True if the fault has ended early."""

Note = Callable[..., None]
"""Records what `Holds.undo` would need, before the fault takes effect."""


class NotPossible(Exception):
    """This fault cannot be injected into this victim."""


def _never_ends() -> bool:
    return False


class Holds:
    """`disks` maps a process name to the folder that `fill` fills; the default is the run
    folder."""

    def __init__(self, folder: RunFolder, disks: Callable[[str], Path] | None = None) -> None:
        self._folder, self._disks = folder, disks or (lambda name: folder.path)
        self.writable = threading.Event()
        """Cleared while a fault fills the disk of the run folder."""
        self.writable.set()

    def make(self, fault: Fault, victim: Victim, note: Note) -> AbstractContextManager[Poll]:
        """Raises NotPossible."""
        match fault.kind:
            case FaultKind.STOP:
                return self._stopped(victim, note)
            case FaultKind.SLOW:
                return self._slowed(victim, fault.share, note)
            case FaultKind.FAIL:
                return self._failing(fault, victim, note)
            case FaultKind.FILL:
                return self._filled(victim, note)
            case FaultKind.BLACKHOLE:
                return self._black_hole(victim, note)
        raise ValueError(f"{fault.kind} does not last")

    def undo(self, held: Mapping[str, Any]) -> None:
        """Undo a fault from the notes of an injector that was killed."""
        faults.resume(from_json(held.get("stopped", [])))
        for victim in from_json(held.get("dark", [])):
            if victim.alive() and engine_wrapper.is_wrapper(victim.pid):
                process.kill(victim, engine_wrapper.LIFT)
        if "aside" in held:
            self._restore_address(held["name"], held["aside"], held["url"])
        if "failing" in held:
            failing_reduce.withdraw(self._folder, held["failing"])
        if "ballast" in held:
            disk.free(Path(held["ballast"]))

    @contextlib.contextmanager
    def _stopped(self, victim: Victim, note: Note) -> Iterator[Poll]:
        note(stopped=to_json(faults.tree(victim.id)))  # first, in case the injector is killed
        with faults.stopped(victim.id, whole_tree=victim.whole_tree) as stopped:
            note(stopped=to_json(stopped))  # includes children that started in between
            yield _never_ends

    @contextlib.contextmanager
    def _slowed(self, victim: Victim, share: float, note: Note) -> Iterator[Poll]:
        note(stopped=to_json(faults.tree(victim.id)))
        with faults.slowed(victim.id, share, whole_tree=victim.whole_tree):
            yield lambda: not victim.id.alive()

    # The network ------------------------------------------------------------------------

    def _black_hole(self, victim: Victim, note: Note) -> AbstractContextManager[Poll]:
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
        with ProxyThread(address.url) as proxy:
            proxy.blackhole()
            note(aside=proxy.url, url=address.url)
            self._folder.announce(dataclasses.replace(address, url=proxy.url))
            try:
                yield _never_ends
            finally:
                proxy.lift()
                self._restore_address(address.name, proxy.url, address.url)

    def _restore_address(self, name: str, proxy_url: str, url: str) -> None:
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

    def _filled(self, victim: Victim, note: Note) -> AbstractContextManager[Poll]:
        where = self._disks(victim.name)
        if (problem := disk.too_large(where)) is not None:
            raise NotPossible(problem)
        return self._ballast(disk.existing(where), note)

    @contextlib.contextmanager
    def _ballast(self, folder: Path, note: Note) -> Iterator[Poll]:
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
