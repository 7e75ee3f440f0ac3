"""Which joiner gets a donor, and which one a batch waits for."""

import pytest

from torchtitan_rl_ft.journal.joiners import IDLE_S, Joiners
from torchtitan_rl_ft.journal.members import Members
from torchtitan_rl_ft.journal.records import INITIAL, Member
from torchtitan_rl_ft.version import Version

TIP = Version(3, "tip")


class Job:
    """Its groups took 2 s to load, and have trained a step."""

    def __init__(self, groups, pass_s):
        self.now_s, self.dead = 0.0, set()
        self.members = Members(ttl_s=1000, gone=lambda member: member.uuid in self.dead)
        self.members.clock = lambda: self.now_s
        self.joiners = Joiners(self.members)
        for number in range(groups):
            self.attach(number, TIP)
            self.now_s += 2
            self.joiners.asks(str(number))
            self.joiners.begins(str(number))
            self.joiners.serves_state(str(number), [f"url-{number}"])
        self.joiners.committed(groups, {"time/forward_backward_s": pass_s})

    def attach(self, number, version=INITIAL):
        member = Member(uuid=str(number), replica_id=number, pid=1, start_time=1, host="h")
        self.members.holds(member, version)
        self.joiners.attach(member.uuid)


def test_donors_are_idle_at_the_tip_and_take_turns():
    job = Job(3, 1.0)
    job.attach(7)
    job.attach(8)
    job.joiners.asks("1")
    job.joiners.asks("2")
    assert job.joiners.choose_donor("7", TIP) is None
    job.now_s += IDLE_S
    assert job.joiners.choose_donor("7", Version(3, "other")) is None
    assert [job.joiners.choose_donor(u, TIP).addresses for u in "78"] == [("url-1",), ("url-2",)]
    job.attach(7)  # after a failure
    assert job.joiners.choose_donor("7", TIP) is None


@pytest.mark.parametrize(
    ("groups", "pass_s", "waits"), [(1, 20, True), (1, 14, False), (7, 20, False), (7, 80, True)]
)
def test_a_batch_waits_if_that_saves_more_than_the_load_and_the_heal(groups, pass_s, waits):
    job = Job(groups, pass_s)
    job.attach(9)
    assert job.joiners.hold(4) is waits


@pytest.mark.parametrize("end", ["ready", "dead", "late"])
def test_the_wait_ends(end):
    job = Job(1, 20)
    job.attach(9)
    assert job.joiners.hold(4)
    job.now_s += 4.1 if end == "late" else 1
    if end == "ready":
        job.joiners.asks("9")
    if end == "dead":
        job.dead.add("9")
    assert not job.joiners.hold(4)


def test_a_batch_that_one_group_has_is_not_withheld_from_another():
    job = Job(2, 100)
    assert not job.joiners.hold(4)
    job.attach(9)
    assert not job.joiners.hold(4) and job.joiners.hold(5)
