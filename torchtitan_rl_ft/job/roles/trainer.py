"""The trainer role: launches the ranks of one replica group and exits with them.

A group with one rank executes the rank in place, so that exit codes and signals need no forwarding.
A larger group runs under this launcher. The death of any rank ends the group, because the others
could only wait for it. With `recovery.inprocess_restart`, only the dead rank gets a new process
(see regrouping.py).

A group that spans nodes runs this role once on each, with an equal share of the ranks.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
import sys
import time
from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING

from torchtitan_rl_ft.base.concurrency.tasks import race, wait_up_to
from torchtitan_rl_ft.base.events import types as ev
from torchtitan_rl_ft.base.events.log import EventLog
from torchtitan_rl_ft.base.exit_codes import SECOND_OPINION, ExitCode, MemoryExit
from torchtitan_rl_ft.base.host import hangup, process
from torchtitan_rl_ft.base.host.forking.client import ForkServer
from torchtitan_rl_ft.base.host.forking.server import execute, fork_own_server
from torchtitan_rl_ft.base.host.log_tail import last_lines
from torchtitan_rl_ft.base.host.ports import free_ports
from torchtitan_rl_ft.base.host.unread_output import leave_readers
from torchtitan_rl_ft.base.liveness import clock, regroup
from torchtitan_rl_ft.base.liveness.loop_beats import beating
from torchtitan_rl_ft.base.run_folder import (
    LIGHTHOUSE_ENV,
    REPLICA_ENV,
    RUN_ENV,
    SECRET_ENV,
    STANDBY_ENV,
    STANDBY_PORT_ENV,
    RunFolder,
    is_supervised,
    start_count,
)
from torchtitan_rl_ft.base.storage import pause
from torchtitan_rl_ft.config.derived.debug_mode import roles_of_trainers
from torchtitan_rl_ft.config.sections.recovery import RecoverySection
from torchtitan_rl_ft.job.preflight.devices import trainer_env
from torchtitan_rl_ft.job.roles import fork_server
from torchtitan_rl_ft.models.platform.loopback import advertised_host
from torchtitan_rl_ft.reports.otel import export_events
from torchtitan_rl_ft.supervisor import library_env
from torchtitan_rl_ft.supervisor.hang_detector import HangDetector
from torchtitan_rl_ft.supervisor.launchers.base import Needs, Place, Process, ProcessSpec
from torchtitan_rl_ft.supervisor.launchers.local import LocalLauncher
from torchtitan_rl_ft.supervisor.launchers.spanning import Span
from torchtitan_rl_ft.supervisor.lifecycle import COMPLETE
from torchtitan_rl_ft.supervisor.regrouping import POLL_S, Regrouping
from torchtitan_rl_ft.supervisor.restarts import RestartLimits

if TYPE_CHECKING:
    from torchtitan_rl_ft.config.resolve import Resolved

ROLE_WAIT_TIMEOUT_S = 60.0
"""How long a group waits for another role to come up before it gives up."""

RANK_EXIT_TIMEOUT_S = 10.0
"""The time between SIGTERM and SIGKILL for the remaining ranks of a failed group."""

RANK_GONE_S = 15.0
"""A rank restarts alone only if its last process is gone this soon. The others wait meanwhile."""

RANK_COMMAND = ("-m", "torchtitan_rl_ft.trainer.entry")

_POLL_S = 0.1


class RoleMissing(Exception):
    """A role that this one needs is not up."""


def wait_for_role(
    folder: RunFolder,
    name: str,
    timeout_s: float,
    *,
    clock: Callable[[], float] = clock.now,
    sleep: Callable[[float], None] = time.sleep,
) -> str:
    """The url of role `name` once it is up. Raises RoleMissing at the deadline."""
    deadline = clock() + timeout_s
    while True:
        found = folder.role(name)
        if found is not None and found.alive():
            return found.url
        if clock() >= deadline:
            state = "has ended" if found is not None or folder.metrics.exists() else "was never up"
            raise RoleMissing(
                f"role {name} {state} in run folder {folder.path} (waited {timeout_s:g} s): start "
                f"the job with `torchtitan run`, or the role with `torchtitan run --role {name}`"
            )
        sleep(_POLL_S)


def group_env(
    base: Mapping[str, str],
    *,
    folder: RunFolder,
    replica_id: int,
    lighthouse_url: str | None,
    span: Span,
    world_size: int,
) -> dict[str, str]:
    """Environment that the ranks of one group on this node share (torchrun's names)."""
    master_port, standby_port = span.ports
    env = library_env.with_defaults(base)
    env |= {
        RUN_ENV: str(folder.path),
        SECRET_ENV: folder.secret(),
        REPLICA_ENV: str(replica_id),
        "MASTER_ADDR": span.address,
        "MASTER_PORT": str(master_port),
        regroup.GENERATION_ENV: "0",
        "WORLD_SIZE": str(world_size),
        "LOCAL_WORLD_SIZE": str(world_size // span.nodes),
        "GROUP_RANK": str(span.node_rank),
    }
    if STANDBY_ENV in base:
        env[STANDBY_PORT_ENV] = str(standby_port)
    if lighthouse_url is not None:
        env[LIGHTHOUSE_ENV] = lighthouse_url
    return env


def local_ranks(group: Mapping[str, str]) -> range:
    """The ranks that run on this node."""
    count, node = int(group["LOCAL_WORLD_SIZE"]), int(group["GROUP_RANK"])
    return range(node * count, (node + 1) * count)


def rank_env(group: Mapping[str, str], rank: int) -> dict[str, str]:
    """Add the numbers of one rank to its group's environment."""
    return {**group, "RANK": str(rank), "LOCAL_RANK": str(local_ranks(group).index(rank))}


def main(resolved: Resolved) -> int:
    """Run one replica group and return its exit code. With one rank here, exec it instead."""
    section = resolved.sections.fault_tolerance
    folder = RunFolder(resolved.sections.job.dump_folder)
    standby = os.environ.get(STANDBY_ENV, "").partition(":")[0]
    name = standby or f"trainer-{section.replica_id}"
    if is_supervised():
        _drop_torchft_variables(folder, name)
    try:
        lighthouse = _lighthouse_url(folder) if section.enable else None
        if not is_supervised():  # started by hand: the other roles may be missing
            for role in roles_of_trainers(resolved.sections.rollout):
                wait_for_role(folder, role, ROLE_WAIT_TIMEOUT_S)
        env = group_env(
            os.environ,
            folder=folder,
            replica_id=section.replica_id,
            lighthouse_url=lighthouse,
            span=Span.from_environment() or Span(0, 1, advertised_host(), free_ports(2, "")),
            world_size=section.ranks_per_group,
        )
    except (RoleMissing, FileNotFoundError) as e:
        print(f"torchtitan: error: {name}: {e}", file=sys.stderr)
        return ExitCode.FAILED
    if not is_supervised():  # otherwise the supervisor has selected the GPUs
        env |= trainer_env(resolved.sections)
    command = [sys.executable, *RANK_COMMAND]
    ranks = local_ranks(env)
    if len(ranks) == 1:
        execute(command, rank_env(env, ranks[0]))
    inherited = fork_own_server()  # before this process has threads or open files
    recovery = resolved.sections.recovery
    with contextlib.closing(_events(folder, name)) as events:
        export_events(events, resolved.sections.otel, folder.secret())
        forks = None
        if inherited is not None:
            log = folder.log_file(name, start_count(env))
            forks = fork_server.client(env, lambda: log, events, inherited)
        group = RankGroup(
            folder,
            name,
            command,
            env,
            graceful=recovery.exit_signal_handler,
            # A restarted rank of a standby would come up as a standby again.
            regrouping=None if standby else _regrouping(folder, name, recovery, events),
            forks=forks,
        )
        detector = None
        if not is_supervised():  # started by hand: no supervisor watches the ranks
            detector = HangDetector(resolved, events, only=name)
        exit_code = asyncio.run(_launch(group, detector, forks))
    hangup.die_if_alone(group.received)
    return exit_code


async def _launch(group: RankGroup, detector: HangDetector | None, forks: ForkServer | None) -> int:
    """Run the ranks, with their fork server and hang detector in the background."""
    clock.watch()
    tasks = [
        asyncio.create_task(helper.run()) for helper in (forks, detector) if helper is not None
    ]
    if forks is not None:  # the signal may end it too, and it would import everything again
        group.on_sigterm = tasks[0].cancel
    try:
        return await group.run()
    finally:
        for task in tasks:
            task.cancel()


def _events(folder: RunFolder, name: str) -> EventLog:
    return EventLog(
        folder.events, run=folder.path.name, role="trainer", name=name, attempt=start_count()
    )


def _regrouping(
    folder: RunFolder, name: str, recovery: RecoverySection, events: EventLog
) -> Regrouping | None:
    """Return what restarts a dead rank alone, or None if the death of a rank ends its group."""
    if not recovery.inprocess_restart:
        return None
    limits = RestartLimits(recovery.role_max_restarts, recovery.role_restart_window_s)
    return Regrouping(folder, name, limits, events, lambda: free_ports(1, "")[0])


def _drop_torchft_variables(folder: RunFolder, name: str) -> None:
    """Remove torchft's own variables from the environment, with a warning, because they would
    override the job's keys."""
    stale = library_env.torchft_overrides(os.environ)
    if not stale:
        return
    for key in stale:
        del os.environ[key]
    with contextlib.closing(_events(folder, name)) as events:
        ev.emit(
            events,
            ev.Warn,
            cause=f"ignoring {', '.join(stale)} in the environment: a supervised job uses its own "
            "lighthouse and the keys of [fault_tolerance]",
        )


def _lighthouse_url(folder: RunFolder) -> str:
    """Return the lighthouse that the environment names, or else wait for the run's. Raises
    RoleMissing."""
    given = os.environ.get(LIGHTHOUSE_ENV)
    return given or wait_for_role(folder, "lighthouse", ROLE_WAIT_TIMEOUT_S)


class RankGroup:
    """Starts the ranks of one group on this host, passes signals on to them, and ends all when one
    fails."""

    def __init__(
        self,
        folder: RunFolder,
        name: str,
        command: list[str],
        env: Mapping[str, str],
        *,
        graceful: bool = False,
        regrouping: Regrouping | None = None,
        forks: ForkServer | None = None,
    ) -> None:
        """With `graceful`, SIGTERM asks the ranks to leave or save, and SIGINT stops
        them. Without a supervisor, SIGHUP then acts as SIGTERM. With `regrouping`, a dead rank is
        restarted alone."""
        self._folder, self._name, self._command, self._env = folder, name, command, env
        self._graceful, self._regrouping = graceful, regrouping
        self._launcher = LocalLauncher(forks)
        self._ranks: dict[int, Process] = {}
        self.on_sigterm: Callable[[], object] = lambda: None
        self.received: set[int] = set()
        """The signals that have asked the ranks to leave or save."""

    async def run(self) -> int:
        """Run the ranks. Returns 0 if all succeeded, REQUEUE if they stopped at a step boundary,
        and otherwise the exit code for the first failure."""
        loop, stop = asyncio.get_running_loop(), asyncio.Event()
        for signum in (signal.SIGTERM, signal.SIGINT):
            loop.add_signal_handler(signum, stop.set)
        if self._graceful:
            loop.add_signal_handler(signal.SIGTERM, self._ask_to_exit, signal.SIGTERM)
            if not (is_supervised() or hangup.is_ignored()):
                loop.add_signal_handler(signal.SIGHUP, self._ask_to_exit, signal.SIGHUP)
        async with beating(self._folder.phases, self._name, "launcher"):
            (place,) = await self._launcher.reserve(Needs(self._name))
            try:
                for rank in local_ranks(self._env):
                    await self._start(place, rank, {})
                failed = await self._first_failure(place, stop)
                if failed is not None:
                    await self._stop_ranks()
                    return failed
            finally:
                await self._launcher.release([place])
        left = any(p.returncode == ExitCode.REQUEUE for p in self._ranks.values())
        return ExitCode.REQUEUE if left else ExitCode.DONE

    async def _start(self, place: Place, rank: int, extra_env: Mapping[str, str]) -> None:
        """Start one rank, with a log of its own. This waits while the storage fails."""
        log = self._folder.log_file(f"{self._name}.{rank}", start_count(self._env))
        spec = ProcessSpec(self._command, {**rank_env(self._env, rank), **extra_env}, log)
        self._ranks[rank] = await pause.patiently_async(
            log, lambda: self._launcher.start(place, spec)
        )

    async def _first_failure(self, place: Place, stop: asyncio.Event) -> int | None:
        """Wait for the ranks, and restart a dead one alone where that is allowed.

        Returns the group's exit code once it has failed, or None once all ranks have finished.
        """
        finished: set[int] = set()
        lost: dict[int, int] = {}  # return codes of the ranks that wait for their restart
        while len(finished) < len(self._ranks):
            running = {r: p for r, p in self._ranks.items() if r not in finished and r not in lost}
            poll = [asyncio.sleep(POLL_S)] if self._regrouping is not None else []
            await race(stop.wait(), *poll, *(p.wait() for p in running.values()))
            codes = {r: p.returncode for r, p in running.items() if p.returncode is not None}
            finished |= {rank for rank, code in codes.items() if code in COMPLETE}
            for rank in sorted(codes.keys() - finished):
                lost[rank] = codes[rank]
                print(
                    f"torchtitan: error: {self._name}: rank {rank}: "
                    f"{process.describe(lost[rank])}; log: {self._ranks[rank].log}",
                    flush=True,
                )
                if lost[rank] > 0:  # the supervisor takes the cause from this log
                    for line in last_lines(self._ranks[rank].log, 4):
                        print(line, flush=True)
                ends_group = finished or lost[rank] in (*MemoryExit, SECOND_OPINION)
                if self._regrouping is not None and not ends_group:  # its GPU must be free
                    ends_group = await process.until_gone([self._ranks[rank].id], RANK_GONE_S)
                regrouping = None if ends_group else self._regrouping
                if regrouping is None or not regrouping.may_restart(rank, lost[rank]):
                    return _exit_code(lost[rank])
            if stop.is_set():
                return 128 + signal.SIGTERM
            if finished and lost:  # a finished rank will not come to another rendezvous
                return _exit_code(next(iter(lost.values())))
            if finished or not self._regrouping:
                continue
            env = self._regrouping.next_env(self._ranks, lost)
            if env:
                for rank in sorted(lost):
                    await self._start(place, rank, env)
                lost.clear()
        return None

    def _ask_to_exit(self, signum: signal.Signals) -> None:
        """Pass a signal on as SIGTERM, on which the ranks leave or save at a step boundary."""
        if signum == signal.SIGHUP:
            leave_readers()
        self.received.add(signum)
        self._signal_ranks(signal.SIGTERM)
        self.on_sigterm()

    def _signal_ranks(self, signum: signal.Signals) -> None:
        for rank in self._ranks.values():
            rank.signal(signum)

    async def _stop_ranks(self) -> None:
        """Give the ranks time to exit. Releasing their place kills whatever is left."""
        await asyncio.gather(*(rank.inspect() for rank in self._ranks.values()))
        self._signal_ranks(signal.SIGINT if self._graceful else signal.SIGTERM)
        exits = asyncio.gather(*(rank.wait() for rank in self._ranks.values()))
        await wait_up_to(exits, RANK_EXIT_TIMEOUT_S)


def _exit_code(returncode: int) -> int:
    """The launcher's exit code for a rank's return code: 128 + N for signal N, as in a shell."""
    return returncode if returncode > 0 else 128 - returncode
