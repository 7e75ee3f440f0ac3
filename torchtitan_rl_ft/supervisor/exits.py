"""Early exits of a job: the configured stop conditions, and the graceful exit on a signal."""

from __future__ import annotations

import asyncio
import logging
import math
import socket
import time
from collections.abc import Callable

from torchtitan_rl_ft.base.concurrency.tasks import cancel_and_wait
from torchtitan_rl_ft.base.liveness.phase_file import all_records, anyone_saves
from torchtitan_rl_ft.base.rpc.client import RoleClient, RoleRefused, RoleUnreachable
from torchtitan_rl_ft.base.run_folder import ProcessId, RunFolder
from torchtitan_rl_ft.base.session_folder import Owner, boot_s
from torchtitan_rl_ft.config.resolve import Resolved
from torchtitan_rl_ft.journal.exits import AUTORESUME_FILE, ExitNote, ExitRules, Exits, RequestFile

logger = logging.getLogger(__name__)

DRAIN_NOTE = "drain.json"

ASK_TIMEOUT_S = 5.0
ASK_AGAIN_S = 1.0

IN_STEP = frozenset({"forward_backward", "reduce", "commit", "optimizer", "dump", "report"})

HURRY_SHARE = 0.5
"""The share of rollout.cleanup_timeout that a save still gets after a second SIGTERM."""

SAME_SIGNAL_S = 2.0
"""A SIGTERM that repeats within this time is ignored: schedulers signal both a process and its
process group."""

SAME_INTERRUPT_S = 0.1
"""Likewise for SIGINT, which a wrapper may forward. A second key press takes longer."""


class GracefulExit:
    """Asks the ledger to have the last commit saved, until the run ends or the time is up."""

    def __init__(
        self,
        ask: Callable[[str, float], object],
        *,
        limit_s: float,
        hurry_limit_s: float,
        saving: Callable[[], bool] = lambda: False,
        training: Callable[[], bool] = lambda: True,
    ) -> None:
        """`ask(reason, timeout_s)` blocks, and raises RoleUnreachable or RoleRefused. `limit_s`
        bounds the time to reach a step boundary, and starts anew while a rank is `saving`.
        `hurry_limit_s` replaces it after a second SIGTERM. `training` says whether a rank is in a
        step, which may still commit."""
        self._ask, self._saving, self.training = ask, saving, training
        self._limit_s, self._hurry_limit_s = limit_s, hurry_limit_s
        self._interrupted_mono_s: float | None = None
        self._first_mono_s: float | None = None  # of SIGTERM or SIGINT
        self.began_by = ""
        """The name of the first signal."""

        self.deadline_mono_s = math.inf
        """Set by a second SIGTERM."""

        self._task: asyncio.Task[None] | None = None
        self._timer: asyncio.TimerHandle | None = None
        self._closed = False

    @property
    def asked(self) -> bool:
        return bool(self.began_by)

    @property
    def interrupted(self) -> bool:
        return self._interrupted_mono_s is not None

    @property
    def only_hung_up(self) -> bool:
        """Whether SIGHUP has come, and no other signal."""
        return self.asked and self._first_mono_s is None

    def on_sighup(self, give_up: Callable[[str], None]) -> None:
        """SIGHUP starts the exit, but never counts towards a second signal: a shutdown sends it
        with SIGTERM, and a shell repeats that of its terminal."""
        if not self.asked:
            self._begin("SIGHUP", give_up)

    def on_sigint(self, give_up: Callable[[str], None]) -> bool:
        """The first SIGINT starts the exit. Returns False for a second one."""
        if not self.asked:
            self._begin("SIGINT", give_up)
        self._interrupted_mono_s = self._interrupted_mono_s or time.monotonic()
        self._first_mono_s = self._first_mono_s or self._interrupted_mono_s
        return time.monotonic() - self._interrupted_mono_s < SAME_INTERRUPT_S

    def on_sigterm(self, give_up: Callable[[str], None]) -> None:
        """The first SIGTERM starts the exit, and a second shortens its time limit. Calls
        `give_up(why)` at the limit."""
        now_s = time.monotonic()
        self._first_mono_s = self._first_mono_s or now_s
        if not self.asked:
            self._begin("SIGTERM", give_up)
        elif now_s - self._first_mono_s > SAME_SIGNAL_S:
            why = f"no checkpoint within {self._hurry_limit_s:g} s of the second SIGTERM"
            self.deadline_mono_s = now_s + self._hurry_limit_s
            self._set_timer(self._hurry_limit_s, why, give_up)

    def _begin(self, name: str, give_up: Callable[[str], None]) -> None:
        self.began_by = name
        if self._closed:  # no step is left to wait for, and a limit would end the last upload
            return
        self._task = asyncio.create_task(self._keep_asking(f"{name} to the supervisor"))
        self._wait_for_boundary(give_up)

    def _wait_for_boundary(self, give_up: Callable[[str], None]) -> None:
        def at_limit(why: str) -> None:
            if self._saving():
                self._wait_for_boundary(give_up)
            else:
                give_up(why)

        self._set_timer(self._limit_s, f"no step boundary within {self._limit_s:g} s", at_limit)

    def _set_timer(self, limit_s: float, why: str, give_up: Callable[[str], None]) -> None:
        if self._timer is not None:
            self._timer.cancel()
        loop = asyncio.get_running_loop()
        self._timer = loop.call_later(limit_s, give_up, why)

    async def _keep_asking(self, reason: str) -> None:
        """A restarted ledger forgets the request, so repeat it."""
        while True:
            try:
                await asyncio.to_thread(self._ask, reason, ASK_TIMEOUT_S)
            except (RoleUnreachable, RoleRefused) as e:
                logger.warning("cannot ask the ledger to stop the run: %s", e)
            await asyncio.sleep(ASK_AGAIN_S)

    async def close(self) -> None:
        self._closed = True
        if self._timer is not None:
            self._timer.cancel()
        await cancel_and_wait(self._task)


def graceful_exit(resolved: Resolved, secret: str) -> GracefulExit | None:
    """Returns None without `recovery.exit_signal_handler`: SIGTERM then ends the job at once."""
    sections, folder = resolved.sections, resolved.run_folder
    if not sections.recovery.exit_signal_handler:
        return None

    def url() -> str:
        """Raises at once, because this process cannot exit while a request is being retried."""
        role = folder.role("rollout")
        if role is None or not role.alive():
            raise RoleUnreachable("rollout is not running")
        return role.url

    def training() -> bool:
        ranks = all_records(folder.phases)
        return any(rank.phase in IN_STEP for rank in ranks)

    client = RoleClient("rollout", url, secret)
    return GracefulExit(
        lambda reason, timeout_s: client.post(
            "/v1/ledger/exit", {"reason": reason}, deadline_s=timeout_s
        ),
        limit_s=sections.recovery.batch_wait_timeout_s,
        hurry_limit_s=HURRY_SHARE * sections.rollout.cleanup_timeout,
        saving=lambda: anyone_saves(folder.phases),
        training=training,
    )


def was_drained(folder: RunFolder, owner: Owner) -> bool:
    """Such a job exits with 0, although its run is not complete."""
    return ExitNote(folder.path / DRAIN_NOTE, owner.attempt).read() is not None


def note_of(folder: RunFolder, owner: Owner | None, name: str = "exit.json") -> ExitNote | None:
    """The file that stores the ledger's decision to stop. None if the role was started by hand."""
    return None if owner is None else ExitNote(folder.path / name, owner.attempt)


def exits_of(resolved: Resolved) -> Exits:
    """The stop conditions for this process's ledger. Elapsed time counts from the start of the
    job's supervisor, or of this process if it was started by hand."""
    sections, folder = resolved.sections, resolved.run_folder
    owner = Owner.from_environment()
    here = owner is not None and owner.host == socket.gethostname()
    started_s = owner.start_time if owner is not None and here else ProcessId.current().start_time
    request = None
    if sections.recovery.adlr_autoresume:
        request = RequestFile(folder.path / (sections.recovery.autoresume_file or AUTORESUME_FILE))
    return Exits(
        ExitRules.of(sections.recovery, sections.fault_tolerance.min_replica_size),
        elapsed_s=lambda: boot_s() - started_s,
        request=request,
        note=note_of(folder, owner),
    )


def reason_of(folder: RunFolder, owner: Owner) -> str | None:
    """Why, and after which step, the ledger stopped this job."""
    note = note_of(folder, owner)
    found = note.read() if note is not None else None
    return None if found is None else f"stopped after step {found[0]} ({found[1]}): start it again"
