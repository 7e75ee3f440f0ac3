"""When the hang detector sets a replica group aside, and who learns of it."""

from dataclasses import replace
from types import SimpleNamespace

import pytest
from test_hang_detector import detector_of

from torchtitan_rl_ft.base.events.log import EventList, Kind
from torchtitan_rl_ft.base.host import process
from torchtitan_rl_ft.base.liveness import phase_file
from torchtitan_rl_ft.base.liveness.activity import Activity, activity_of
from torchtitan_rl_ft.base.liveness.leases import Leases, replica_name
from torchtitan_rl_ft.base.run_folder import RunFolder
from torchtitan_rl_ft.config.sections import FaultToleranceSection
from torchtitan_rl_ft.supervisor.launchers import file_sync
from torchtitan_rl_ft.supervisor.lease_heartbeats import LeaseWatch

PASS = "forward_backward"


class Groups:
    """Two groups on another node, which have trained three steps."""

    def __init__(self, path, *keys):
        self.folder, self.events, self.killed = RunFolder(path), EventList(), []
        node = SimpleNamespace(node="node", lost=False, call=self._call)
        keys = "--fault_tolerance.replica_groups=2", *keys
        self.detector = detector_of(self.folder, self.events, *keys, places=lambda: [node])
        counts = dict.fromkeys((PASS, "reduce", "publish"), 1)
        common = {"rank": "0", "start_time": 0.0, "host": "node", "settled": True, "counts": counts}
        self.records = [
            phase_file.PhaseRecord(name=f"trainer-{i}", pid=i + 1, phase=PASS, **common)
            for i in range(2)
        ]

    async def _call(self, function, target, *_):
        if function is process.kill:
            self.killed.append(target.pid)
        return Activity() if function is activity_of else None

    async def train(self):
        for step in (1, 2, 3):
            self.records = [replace(record, step=step) for record in self.records]
            await self.spend(1, "works", "works")
        return self

    async def spend(self, seconds, *manners):
        """Each group works in its pass, waits in the all-reduce, or stalls in the given phase.
        Returns the groups that are set aside afterwards."""
        for _ in range(seconds):
            for i, (record, manner) in enumerate(zip(self.records, manners, strict=True)):
                self.records[i] = replace(
                    record,
                    phase={"works": PASS, "waits": "reduce"}.get(manner, manner),
                    waits="others" if manner == "waits" else "",
                    works=record.works + (manner == "works"),
                    beats=record.beats + 1,
                )
                phase_file.store_remote(self.folder.phases, self.records[i])
            await self.detector.look(1.0)
        return [i for i in range(2) if Leases(self.folder).is_set_aside(f"{replica_name(i)}:id")]


async def test_a_group_is_set_aside_early_and_killed_no_sooner_than_before(tmp_path):
    groups = await Groups(tmp_path).train()
    assert await groups.spend(3, "waits", PASS) == []
    assert await groups.spend(1, "waits", PASS) == [1]
    assert await groups.spend(11, "works", PASS) == [1] and not groups.killed
    assert await groups.spend(1, "works", PASS) == [] and groups.killed == [2]
    (note,) = (e for e in groups.events.events if e["kind"] == Kind.NOTE)
    assert note["cause"].startswith("trainer-1 is set aside: trainer-1 rank 0 has done no work")


async def test_a_group_that_works_again_returns_and_the_same_stall_is_then_waited_for(tmp_path):
    groups = await Groups(tmp_path).train()
    assert await groups.spend(6, "waits", PASS) == [1]
    assert await groups.spend(1, "works", "works") == []
    assert await groups.spend(12, "waits", PASS) == [] and not groups.killed


@pytest.mark.parametrize(
    ("manners", "keys"),
    [
        (("works", PASS), ()),
        ((PASS, PASS), ()),
        (("waits", "publish"), ()),
        (("waits", PASS), ("--fault_tolerance.min_replica_size=2",)),
        (("waits", PASS), ("--recovery.allowed_stall_s=60",)),
    ],
    ids=["nobody waits", "all stall", "no pass", "too few are left", "the user allows it"],
)
async def test_no_group_is_set_aside_if(tmp_path, manners, keys):
    groups = await Groups(tmp_path, *keys).train()
    assert await groups.spend(10, *manners) == []
    assert not [e for e in groups.events.events if e["kind"] == Kind.NOTE]


def test_the_lighthouse_and_the_nodes_follow_the_head(tmp_path):
    head, node = RunFolder(tmp_path / "head"), RunFolder(tmp_path / "node")
    members = [f"{replica_name(i)}:id" for i in range(2)]
    for member in members:
        Leases(head).acquire(member)
    lighthouse = LeaseWatch(Leases(head), FaultToleranceSection(replica_groups=2))
    for names, holding in (([replica_name(1)], members[:1]), ([], members)):
        Leases(head).set_aside(names)
        file_sync.receive_notice(node, file_sync.RunSync(head, EventList()).notice())
        assert lighthouse.poll(0.0) == holding
        assert [m for m in members if not Leases(node).is_set_aside(m)] == holding
