"""Three weight servers in a whole job with real engines and trainers, and whatever dies or freezes
while a version is on its way. All tests share one job, because most of a job's time is its start.
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import httpx
import pytest
from job_run import SUPERVISOR, Job
from phase_strike import EventTail

from torchtitan_rl_ft.base.events.log import Event, Kind
from torchtitan_rl_ft.base.exit_codes import ExitCode
from torchtitan_rl_ft.base.run_folder import ProcessId
from torchtitan_rl_ft.job.chaos import faults
from torchtitan_rl_ft.weights.manifest import MANIFEST_FILE

pytestmark = [pytest.mark.extended, pytest.mark.timeout(400)]

LIMIT_S = 90.0
START_LIMIT_S = 240.0
RELAYS = ("relay-0", "relay-1", "relay-2")
TRAINERS = ("trainer-0", "trainer-1")
ENGINES = ("engine-0", "engine-1")
KEYS = (
    *("--training.steps", "100000", "--checkpoint.interval", "5"),
    *("--recovery.role_max_restarts", "10", "--weights.holders", str(len(RELAYS))),
    *("--rollout.weight_transport", "memory"),
)


class HeldJob(Job):
    """A job, and what serving reports about its weight servers."""

    def __init__(self, path: Path) -> None:
        super().__init__(path)
        self._http = httpx.Client(timeout=20, trust_env=False)  # one that is asked often

    def __exit__(self, *error: object) -> None:
        self._http.close()
        super().__exit__(*error)

    def ask(self, path: str) -> dict[str, Any]:
        assert self.session is not None, self.story()
        answer = self._http.get(
            f"{self.session_record().serving.url}{path}",
            headers={"Authorization": f"Bearer {self.session.secret()}"},
        )
        answer.raise_for_status()
        return answer.json()

    def open_uploads(self) -> set[Path]:
        assert self.session is not None and (memory := self.session.memory()) is not None
        return {f for f in memory.glob("*/step-*") if not (f / MANIFEST_FILE).exists()}

    def whole(self) -> None:
        """Wait until both groups train, both engines serve and all relays hold a version."""

        def is_whole() -> bool:
            rows = self.metrics()
            status = self.ask("/v1/status")
            return (
                bool(rows)
                and rows[-1]["participants"] == len(TRAINERS)
                and [e["state"] for e in status["engines"]].count("serving") == len(ENGINES)
                and all(r["holds"] for r in status["relays"])
            )

        def steady() -> bool:
            try:
                return is_whole()
            except httpx.HTTPError:  # serving is being started
                return False

        self.wait_for(steady, "a whole job", LIMIT_S)

    def go_on(self, steps: int = 2) -> None:
        self.wait_step(self.step() + steps, LIMIT_S)

    def since(self, mono_s: float, kind: Kind, **data: Any) -> list[Event]:
        return [e for e in self.events(kind, **data) if e.mono_s > mono_s]

    def published(self, since_mono_s: float = 0.0) -> list[Event]:
        """Versions that serving gave; rollout tells of the initial one, and what it takes, too."""
        return [e for e in self.since(since_mono_s, Kind.PUBLISH) if e.role == "serving"]

    def lives(self) -> dict[str, ProcessId]:
        names = ("lighthouse", "serving", "rollout", *TRAINERS, *ENGINES, *RELAYS)
        return {name: self.process_of(name) for name in names}

    def changed(self, before: dict[str, ProcessId]) -> set[str]:
        return {name for name, life in self.lives().items() if life != before[name]}

    def wait_fetched(self, step: int, names: tuple[str, ...] = RELAYS) -> dict[str, Event]:
        """The events of relays that hold a step's policy."""

        def found() -> dict[str, Event]:
            fetches = [e for e in self.events(Kind.FETCH) if e.step == step]
            return {str(e.data["subject"]): e for e in fetches}

        self.wait_for(lambda: set(names) <= set(found()), f"{names} to hold {step}", LIMIT_S)
        return found()

    def check(self) -> None:
        """The history is right, and no engine ever went back to an older policy."""
        audit = self.audit()
        assert audit.problems == [] and not audit.dropped
        assert [c.step for c in audit.history] == list(range(1, len(audit.history) + 1))
        for name in ENGINES:
            versions = [e.version for e in self.events(Kind.INSTALL, subject=name)]
            assert versions == sorted(versions)


@pytest.fixture(scope="module")
def held(tmp_path_factory) -> Iterator[HeldJob]:
    with HeldJob(tmp_path_factory.mktemp("holders") / "run") as job:
        job.start(*KEYS)
        job.wait_step(8, START_LIMIT_S)
        yield job


@pytest.fixture
def job(held: HeldJob) -> Iterator[HeldJob]:
    held.whole()
    yield held
    if held.processes[SUPERVISOR].poll() is None:
        held.wait_until_whole()


@contextlib.contextmanager
def frozen(*victims: ProcessId) -> Iterator[None]:
    stopped = [p for victim in victims for p in faults.stop(victim, whole_tree=False)]
    try:
        yield
    finally:
        faults.resume(stopped)


def installed(job: HeldJob, engine: str) -> int:
    return job.events(Kind.INSTALL, subject=engine)[-1].version


def test_a_version_is_written_by_one_group_and_sent_to_each_other_node_once(job: HeldJob) -> None:
    step = job.step() + 1
    origins = [name for e in job.wait_fetched(step).values() for name in e.data["bytes_from"]]
    assert len(origins) == len(RELAYS) and sum(name in TRAINERS for name in origins) == 1


def test_a_frozen_server_does_not_stop_training_and_catches_up(job: HeldJob) -> None:
    """No group writes to relay-2, and no engine loads from it."""
    before = job.lives()
    with frozen(before["relay-2"]):
        job.go_on(2)
    job.wait_fetched(job.step() + 2)
    assert job.changed(before) <= {"relay-2"}
    job.check()


def test_killed_servers_are_restarted_and_nothing_else_is(job: HeldJob) -> None:
    before, began_s = job.lives(), time.monotonic()
    plan = ("kill source of trainer-1", "kill relay-0", "kill relay-2")
    done = job.command("chaos", str(job.folder.path), *plan)
    assert done.returncode == 0, done.stderr
    assert f"source of trainer-1 (pid {before['relay-1'].pid})" in done.stdout
    job.wait_for(lambda: job.changed(before) >= set(RELAYS), "new weight servers")
    job.whole()
    job.go_on()
    assert job.changed(before) == set(RELAYS)
    assert not job.since(began_s, Kind.FAULT)
    job.check()


def test_an_engine_killed_while_it_takes_a_version_holds_nobody_up_and_the_next_one_has_it_at_once(
    job: HeldJob,
) -> None:
    """What it costs the other engine's rounds is measured where no trainer takes the cores:
    test_replaced_engine.py."""
    before = job.lives()
    quorum = job.events(Kind.QUORUM)[-1].data["quorum_id"]
    version = stopped_while_it_installs(job, "engine-1")
    killed_s = time.monotonic()
    faults.kill(before["engine-1"])
    job.wait_for(lambda: installed(job, "engine-0") >= version, "the update to end")
    over = next(e for e in job.events(Kind.INSTALL, subject="engine-0") if e.version >= version)
    retired = {"subject": "engine-1", "new": "retired"}
    job.wait_for(lambda: job.since(killed_s, Kind.TRANSITION, **retired), "it to be retired")

    installs = {"kind": Kind.INSTALL, "subject": "engine-1"}
    job.wait_for(lambda: job.since(killed_s, **installs), "the next one", START_LIMIT_S)
    (ready,) = job.since(killed_s, Kind.READY, subject="engine-1")
    assert over.mono_s < ready.mono_s, "nobody waited for the next engine"
    install = job.since(killed_s, **installs)[0]
    assert install.data["transport"] == "memory"
    assert install.version >= max(e.version for e in job.published() if e.mono_s < ready.mono_s)
    # Outside any update round: as soon as it is up, from its relay, which has it.
    installing = {"subject": "engine-1", "new": "installing"}
    began = job.since(ready.mono_s - 0.5, Kind.TRANSITION, **installing)[0]
    rounds = [e for e in job.published() if ready.mono_s < e.mono_s < began.mono_s]
    assert len(rounds) < 2, "it waited for no round"
    assert job.wait_fetched(install.step)["relay-1"].mono_s <= install.mono_s
    took_s = install.mono_s - ready.mono_s
    print(f"engine-1 held version {install.version} {took_s:.2f} s after it was up")

    job.go_on()
    assert job.changed(before) == {"engine-1"}
    ids = {e.data["quorum_id"] for e in job.since(killed_s, Kind.QUORUM)}
    assert ids == {quorum}, "no group was built anew"
    assert not job.since(killed_s, Kind.FAULT, subject="serving")
    job.check()


def stopped_while_it_installs(job: HeldJob, engine: str) -> int:
    """The version that it was taking when it was stopped."""
    end = time.monotonic() + LIMIT_S
    victim = job.process_of(engine)
    while time.monotonic() < end:
        with EventTail(job.folder.events) as tail:
            while not (seen := [e for e in tail.read() if takes(e, engine)]):
                assert time.monotonic() < end, job.story()
                time.sleep(0.0005)
        stopped = faults.stop(victim)
        time.sleep(0.2)
        version = max(e.version for e in job.published())
        last = job.events(Kind.TRANSITION, subject=engine)[-1]
        if last.data["new"] == "installing" and last.mono_s == seen[-1]["mono_s"]:
            return version
        faults.resume(stopped)
    raise AssertionError(f"{engine} was never stopped in an install\n{job.story()}")


def takes(event: dict[str, Any], engine: str) -> bool:
    data = event.get("data", {})
    return (
        event["kind"] == Kind.TRANSITION
        and data.get("subject") == engine
        and data.get("new") == "installing"
    )


def test_a_killed_serving_goes_on_with_what_its_relays_had_in_memory(job: HeldJob) -> None:
    before, killed_s = job.lives(), time.monotonic()
    version = max(e.version for e in job.published())
    faults.kill(before["serving"], whole_tree=False)
    job.wait_for(lambda: job.process_of("serving") != before["serving"], "another serving")
    job.wait_for(lambda: job.changed(before) == {"serving", *RELAYS}, "its relays")
    job.whole()
    job.go_on()
    assert not any(before[name].alive() for name in RELAYS)
    assert job.changed(before) == {"serving", *RELAYS}, "engines were adopted"
    assert all(e.version >= version for e in job.published(killed_s))
    assert not [e for e in job.since(killed_s, Kind.FAULT) if "lost" in (e.cause or "")]
    job.check()


def test_a_version_whose_writer_dies_is_written_by_the_other_group(job: HeldJob) -> None:
    before = job.lives()
    victim, upload = stopped_with_an_open_upload(job)
    step, killed_s = int(upload.name.split("-")[1]), time.monotonic()
    faults.kill(before[victim])
    (survivor,) = set(TRAINERS) - {victim}
    origins = {name for e in job.wait_fetched(step).values() for name in e.data["bytes_from"]}
    assert origins - set(RELAYS) == {survivor}
    job.wait_for(lambda: step in [e.step for e in job.published(killed_s)], f"step {step}")
    job.wait_for(lambda: not upload.exists(), "the abandoned upload to be deleted")
    job.wait_for(lambda: job.changed(before) == {victim}, f"{victim} to be restarted")
    job.check()


def stopped_with_an_open_upload(job: HeldJob) -> tuple[str, Path]:
    """A trainer that is stopped between its reservation and its publish, and its upload."""
    end = time.monotonic() + LIMIT_S
    while time.monotonic() < end:
        with EventTail(job.folder.events) as tail:
            while not (seen := [e for e in tail.read() if e.get("phase") == "publish"]):
                assert time.monotonic() < end, job.story()
                time.sleep(0.0005)
        while not job.open_uploads() and time.monotonic() < seen[0]["mono_s"] + 0.5:
            time.sleep(0.0002)
        trainer = ProcessId.of(seen[0]["pid"])
        stopped = faults.stop(trainer, whole_tree=False)
        time.sleep(0.3)
        if uploads := job.open_uploads():
            return seen[0]["name"], uploads.pop()
        faults.resume(stopped)
    raise AssertionError(f"no trainer was caught in an upload\n{job.story()}")


def test_a_killed_job_resumes_with_the_same_servers_and_leaves_nothing_in_memory(
    held: HeldJob,
) -> None:
    """One of its groups may be starting."""
    job = held
    relays = {name: job.process_of(name) for name in RELAYS}
    job.kill()
    job.wait_for_session_alone(within_s=20)
    assert all(found.alive() for found in relays.values()), "they are the session's"
    assert job.session is not None
    relay_memory = job.session.memory()
    assert relay_memory is not None and (relay_memory / "relay-0").is_dir()
    last = len(job.audit().history) + 3
    resumed_s = time.monotonic()
    steps = ("--training.steps", str(last))
    job.start(*KEYS[2:], *steps)
    assert job.end(timeout_s=120) == ExitCode.DONE, job.story()
    assert {e.data["transport"] for e in job.published(resumed_s)} == {"memory"}
    assert {name: job.process_of(name) for name in RELAYS} == relays
    assert job.left() == []
    assert not relay_memory.exists()
    versions = [e.version for e in job.published()]
    assert versions == sorted(versions)
