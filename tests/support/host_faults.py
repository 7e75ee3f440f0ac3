"""What a job on `ray_hosts` must guarantee after any fault of its hosts."""

from __future__ import annotations

import contextlib
import itertools
import time
from collections.abc import Callable

import psutil
from cluster_job import ClusterJob
from job_run import FAKES
from lost_groups import lost_groups
from namespace_host import Host, HostProcess

from torchtitan_rl_ft.base.events.log import Event, Kind
from torchtitan_rl_ft.journal.audit import read_journal

ON_HEAD = ("lighthouse", "serving", "rollout")
TRAINERS = ("trainer-0", "trainer-1")
ENGINES = ("engine-0", "engine-1")
ACTOR = "ray::_PlaceActor"
IN_SERVICE = ("stale", "installing", "serving")
ENDLESS = (
    *("--training.steps", "100000"),
    *("--checkpoint.interval", "5"),
    *("--rl.reward", "paced_reward:reward", "--rl.reward_concurrency", "256"),
    *("--recovery.role_max_restarts", "30"),
)


class EndlessJob(ClusterJob):
    """Two replica groups, and one or two engines, that train until they are stopped."""

    engines = ENGINES

    def start(self, *overrides: str) -> EndlessJob:
        self.import_from(FAKES)
        super().start(*ENDLESS, "--rollout.engines", str(len(self.engines)), *overrides)
        return self

    @property
    def on_workers(self) -> tuple[str, ...]:
        return (*TRAINERS, *self.engines)

    def roles_on(self, *hosts: Host) -> set[str]:
        return {name for name in self.on_workers if set(hosts) & set(self.hosts_of(name))}

    def host_of_a_trainer_and_an_engine(self) -> Host:
        """There is one on three workers, because groups spread and so do engines."""
        return next(h for h in map(self.host_of, TRAINERS) if self.roles_on(h) & set(self.engines))

    def main_process(self, name: str) -> HostProcess:
        """The newest process of a role or an engine, on the first of its hosts."""
        pid = self.process_of(name).pid
        (found,) = (p for p in self.hosts_of(name)[0].processes() if p.pid == pid)
        return found

    def wait_steps(self, steps: int = 2, groups: int | None = None) -> None:
        """For more commits; with `groups`, for commits of that many replica groups."""
        wanted = {} if groups is None else {"participants": groups}
        self.wait_event(Kind.COMMIT, len(self.events(Kind.COMMIT, **wanted)) + steps, **wanted)

    def wait_until_whole(self) -> None:
        """Until all engines serve and both groups train."""

        def all_serve() -> bool:
            states = {e.data["subject"]: e.data["new"] for e in self.events(Kind.TRANSITION)}
            return all(states.get(name) in IN_SERVICE for name in self.engines)

        self.wait_for(all_serve, "all engines to serve")
        self.wait_steps(groups=len(TRAINERS))

    def check_history(self) -> None:
        """The ledger is consistent, every accepted sample is in it once, and versions grow."""
        assert self.audit().problems == []
        assert lost_groups(self.folder) == {}
        published = [e.version for e in self.events(Kind.PUBLISH) if e.role == "serving"]
        assert all(a < b for a, b in itertools.pairwise(published)), published
        for name in self.engines:
            installed = [e.version for e in self.events(Kind.INSTALL, subject=name)]
            assert installed == sorted(installed), name
        self.hosts.assert_no_foreign_address()

    def wait_for_no_orphans(self) -> None:
        """Until every process on a worker is Ray's own, or runs below one of Ray's actors, and no
        actor holds devices without running anything."""

        def orphans() -> list[tuple[Host, HostProcess]]:
            found = []
            for host in self.hosts.workers:
                found += [(host, p) for p in job_processes(host) if not _below_an_actor(p)]
                found += [(host, p) for p in host.processes(ACTOR) if not _has_children(p)]
            return found

        eventually_empty(orphans)

    def wait_for_empty_hosts(self) -> None:
        """Until no process, actor or file of the job is left on any host."""
        eventually_empty(lambda: left_on(self.hosts.head, *self.hosts.workers))


class Fault:
    """Create it just before a fault. It compares the job with what it was then."""

    def __init__(self, job: EndlessJob) -> None:
        self.job = job
        self._first_event = len(job.events())
        self._trees = {name: _tree(job.main_process(name)) for name in job.on_workers}
        with read_journal(job.folder.journal) as rows:
            self._members = dict(rows("SELECT uuid, 'trainer-' || replica_id FROM members"))
        assert set(self._members.values()) == set(TRAINERS)

    def events(self, kind: Kind | None = None, **data: object) -> list[Event]:
        """Like `Job.events`, since the fault."""
        since = self.job.events()[self._first_event :]
        return [e for e in since if kind in (None, e.kind) and data.items() <= e.data.items()]

    def restarted(self) -> set[str]:
        spawned = {e.data["subject"] for e in self.events(Kind.SPAWN) if e.phase != "adopted"}
        return spawned & {*ON_HEAD, *self.job.on_workers}

    def wait_for_restart(self, names: set[str]) -> None:
        what = f"a restart of {sorted(names)}"
        self.job.wait_for(lambda: names <= self.restarted(), what, timeout_s=90)

    def check_recovery(self, lost: set[str] | None) -> None:
        """The job becomes whole by restarting exactly `lost`, or any roles if that is None."""
        job = self.job
        self.wait_for_restart(lost or set())
        job.wait_until_whole()
        restarted = self.restarted()
        assert lost is None or restarted == lost, job.story()
        replaced = [p for name in restarted for p in self._trees.get(name, [])]
        eventually_empty(lambda: [p for p in replaced if _lives(p)])
        job.wait_for_no_orphans()
        job.check_history()
        for name in restarted & set(TRAINERS):
            self._check_fenced(name)
        commits = [e.wall_s for e in job.events(Kind.COMMIT)[-len(self.events(Kind.COMMIT)) - 1 :]]
        stall_s = max(b - a for a, b in itertools.pairwise(commits))
        print(f"restarted {sorted(restarted)}; no commit for {stall_s:.1f} s")

    def _check_fenced(self, name: str) -> None:
        """Once a group has been replaced, nothing is recorded in its name until the replacement
        trains, and the old process never reports a step again."""
        events = self.events()
        later = events[events.index(self.events(Kind.SPAWN, subject=name)[0]) :]
        reports = [e for e in later if e.kind in (Kind.COMMIT, Kind.CONFIRM) and not e.cause]
        assert not [e for e in reports if self._members.get(e.data["reporter"]) == name]
        waiting = itertools.takewhile(lambda e: (e.name, e.kind) != (name, Kind.QUORUM), later)
        saved = [e for e in waiting if e.kind is Kind.CHECKPOINT]
        assert not [e for e in saved if f"trainer-{e.data.get('saved_by')}" == name]


def job_processes(host: Host) -> list[HostProcess]:
    """The processes of a host that are not Ray's own."""
    marks = ("ray::", "/site-packages/ray/", "-m ray.")
    return [p for p in host.processes() if not any(mark in p.command for mark in marks)]


def left_on(*hosts: Host) -> list[object]:
    """The processes, actors and files that a job has on `hosts`."""
    found: list[object] = []
    for host in hosts:
        found += job_processes(host) + host.processes(ACTOR)
        found += [f for f in host.path("/dev/shm").rglob("*") if f.is_file()]
        found += host.path("/tmp").glob("rl_ft-*")
    return found


def eventually_empty(find: Callable[[], list], within_s: float = 90.0) -> None:
    """Ray takes about a minute to give up on a silent node."""
    end = time.monotonic() + within_s
    while found := find():
        assert time.monotonic() < end, f"left after {within_s} s: {found}"
        time.sleep(0.5)


def _tree(process: HostProcess) -> list[psutil.Process]:
    root = psutil.Process(process.outer_pid)
    return [root, *root.children(recursive=True)]


def _lives(process: psutil.Process) -> bool:
    with contextlib.suppress(psutil.NoSuchProcess):
        return process.is_running() and process.status() != psutil.STATUS_ZOMBIE
    return False


def _has_children(process: HostProcess) -> bool:
    """Apart from a fork server."""
    with contextlib.suppress(psutil.NoSuchProcess):
        children = psutil.Process(process.outer_pid).children()
        return any("fork_server" not in " ".join(child.cmdline()) for child in children)
    return False


def _below_an_actor(process: HostProcess) -> bool:
    with contextlib.suppress(psutil.NoSuchProcess):
        return any(
            p.name().startswith("ray::") for p in psutil.Process(process.outer_pid).parents()
        )
    return True
