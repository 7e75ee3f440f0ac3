"""Real trainers that wake up after the supervisor has replaced them. The test plays the supervisor:
it revokes a stopped group's epoch and starts the replacement."""

from __future__ import annotations

import signal
from collections.abc import Iterator
from pathlib import Path

import psutil
import pytest
from trainer_run import TrainerRun, assert_groups_equal

from torchtitan_rl_ft.base.liveness import epochs
from torchtitan_rl_ft.base.liveness.leases import Leases
from torchtitan_rl_ft.base.run_folder import LIVE_ENV, RunFolder
from torchtitan_rl_ft.journal.audit import audit
from torchtitan_rl_ft.journal.checkpoints import MARKER

pytestmark = [pytest.mark.extended, pytest.mark.timeout(300)]

WAIT_S = 40
"""Shorter than the timeouts between groups, so that none of those can end a wait."""


class FencedRun(TrainerRun):
    def __init__(self, path: Path, **keys) -> None:
        timeouts = {"fault_tolerance__process_group_timeout_ms": 50_000}
        super().__init__(path, steps=100_000, groups=2, forked=True, layers=1, **timeouts, **keys)
        self.epochs: dict[str, str] = {}

    def start_group(self, name: str, **env: str) -> None:
        self.epochs[name] = epochs.grant()
        self.start_on(name, {epochs.EPOCH_ENV: self.epochs[name], **env})

    def go_on(self, participants: int) -> None:
        """Wait for three more steps of so many groups."""
        before = len(self.metrics())
        self.wait_for(
            lambda: [m["participants"] for m in self.metrics()[before:][-3:]] == [participants] * 3,
            f"steps of {participants} groups",
            WAIT_S,
        )

    def freeze_at(self, group: int, point: str) -> None:
        process = psutil.Process(self.processes[f"trainer-{group}"][0].pid)
        self.order(group, point, act="stop")
        self.wait_for(lambda: process.status() == psutil.STATUS_STOPPED, point, WAIT_S)

    def give_up_on(self, name: str) -> None:
        epochs.revoke(self.epochs[name])
        leases = Leases(self.run)
        for member in leases.members():
            if self.epochs[name] in member:
                leases.store_remote(member, ended=True)
        self.processes["replaced"] = self.processes.pop(name)

    def thaw(self) -> None:
        self.processes["replaced"][0].send_signal(signal.SIGCONT)

    def assert_replaced_exits(self) -> None:
        assert self.wait_exit("replaced", WAIT_S) == [1], self.logs()

    def mishaps(self) -> list[dict]:
        return [e for kind in ("refuse", "heal", "supersede", "fault") for e in self.events(kind)]


@pytest.fixture(scope="module")
def shared_run(tmp_path_factory) -> Iterator[FencedRun]:
    folder = tmp_path_factory.mktemp("fenced")
    keys = {"checkpoint__enable": True, "checkpoint__interval": 5, "checkpoint__keep_latest_k": 0}
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("XDG_STATE_HOME", str(folder / "state"))
        with FencedRun(folder / "run", **keys) as run:
            run.start("host", "lighthouse", host_args=("--slow-s", "0.05"))
            yield run
            assert audit(run.run.journal).ok


@pytest.fixture
def run(shared_run) -> Iterator[FencedRun]:
    yield shared_run
    for name in set(shared_run.processes) - {"host", "lighthouse"}:
        shared_run.kill(name)
    for epoch in shared_run.epochs.values():
        epochs.revoke(epoch)
    for probes in shared_run.run.path.glob("probe-*"):  # the next test may rewind their steps
        probes.unlink()
    shared_run._read.clear()


@pytest.mark.parametrize("point", ["quorum", "reducing", "report"])
def test_a_replaced_group_wakes_beside_a_survivor_and_its_replacement(run, point):
    run.start_group("trainer-0")
    run.start_group("trainer-1")
    run.go_on(2)
    run.freeze_at(1, point)
    last_held = run.probes(1)[-1]
    run.give_up_on("trainer-1")
    run.start_group("trainer-1")
    run.wait_for(lambda: run.probes(1)[-1] != last_held, "the replacement", WAIT_S)
    run.go_on(2)
    before, written = run.mishaps(), len(run.probes(1))
    run.thaw()
    run.assert_replaced_exits()
    run.go_on(2)
    # If the whole sum had reached it, the replaced group applies that step before it is refused.
    interrupted, probes = last_held["step"] + 1, run.probes(1)
    probes[written:] = [held for held in probes[written:] if held["step"] != interrupted]
    assert run.mishaps() == before
    assert "the supervisor has replaced" in (run.run.path / "trainer-1.0.log").read_text()
    commit, following = audit(run.run.journal).history[interrupted - 2 : interrupted]
    assert (commit.token, commit.participants) == (last_held["token"], 2)  # the survivor's report
    assert following.token == run.probe(0)[interrupted]["token"]
    assert_groups_equal(run, (0, 1), at_least=6)


@pytest.mark.parametrize("point", ["report", "publish", "written"])
def test_the_only_group_is_replaced_and_then_neither_commits_nor_publishes_nor_saves(run, point):
    run.start_group("trainer-0")
    run.go_on(1)
    run.freeze_at(0, point)
    lost_id = run.probes(0)[-1]["token"]
    run.give_up_on("trainer-0")
    run.start_group("trainer-0")
    run.wait_for(lambda: run.probes(0)[-1]["token"] != lost_id, "the replacement", WAIT_S)
    run.go_on(1)

    def traces() -> list:
        told = [e for k in ("commit", "publish", "checkpoint") for e in run.events(k)]
        markers = run.run.path.glob(f"checkpoint/*{lost_id[:8]}*/{MARKER}")
        return [*(e for e in told if e["data"].get("token") == lost_id), *markers]

    before = traces(), run.mishaps()
    run.thaw()
    run.assert_replaced_exits()
    run.go_on(1)
    assert (traces(), run.mishaps()) == before


def test_nobody_heals_from_or_waits_for_a_replaced_group_that_gets_into_the_quorum(run, tmp_path):
    """It reaches the lighthouse, but does not learn from the ledger that it was replaced."""
    node = RunFolder(tmp_path)
    for address in run.run.roles():
        node.announce(address)
    run.start_group("trainer-0", **{LIVE_ENV: str(node.path)})
    run.go_on(1)
    run.freeze_at(0, "quorum")
    run.give_up_on("trainer-0")
    node.unregister("rollout")
    run.start_group("trainer-1")
    run.go_on(1)
    before = run.mishaps()
    run.order(0, "configure", act="sleep", sleep_s=0)
    run.thaw()
    run.wait_for(lambda: not (run.run.path / "order-0.0").exists(), "its quorum", WAIT_S)
    node.announce(run.run.role("rollout"))
    run.assert_replaced_exits()
    run.go_on(1)
    assert run.mishaps() == before


def test_a_joiner_does_not_wait_for_a_donor_that_was_given_up(run):
    run.start_group("trainer-0")
    run.go_on(1)
    run.order(1, "transfer", act="sleep", sleep_s=600)  # no byte arrives, and no reset either
    run.start_group("trainer-1")
    run.wait_for(lambda: not (run.run.path / "order-1.0").exists(), "the transfer", WAIT_S)
    run.processes["trainer-0"][0].send_signal(signal.SIGSTOP)
    run.give_up_on("trainer-0")
    assert run.wait_exit("trainer-1", WAIT_S) == [1]
    assert "trainer-0 ended while" in (run.run.path / "trainer-1.0.log").read_text()
