"""Whom a batch and a quorum wait for, and for how long."""

import asyncio

import pytest
from journal_cases import make_ledger, member, record, seal

from torchtitan_rl_ft.base.events.log import EventList
from torchtitan_rl_ft.journal.members import BUSY_TTL_S
from torchtitan_rl_ft.journal.messages import NextBatch, Offer, Stop
from torchtitan_rl_ft.journal.store import Journal

GROUPS = [member(str(number), number) for number in range(3)]


class Run:
    """Three groups wait for the first batch, which has just been sealed."""

    def __init__(self, folder):
        self.now_s, self.dead, self.frozen, self.aside = 0.0, set(), set(), set()
        self.journal = Journal.open(folder / "journal", events=EventList())
        self.ledger = make_ledger(
            self.journal,
            folder,
            EventList(),
            publishes=False,
            mono_s=lambda: self.now_s,
            gone=lambda group: group.replica_id in self.dead,
            set_aside=self.aside.__contains__,
        )
        for group in GROUPS:
            self.ledger.attach(group)
            assert self.next(group.replica_id) is None
        seal(self.journal)

    def next(self, group):
        return self.ledger.next_now(self.journal.tip.step, str(group))

    def quorum(self, key, *groups):
        return [self.ledger.quorum_formed(GROUPS[g], key, groups) for g in groups]

    def begin(self, *groups):
        assert all(isinstance(self.next(g), NextBatch) for g in groups)
        self.pass_time(1.1)
        assert all(self.quorum("first", *groups))

    def commit(self):
        self.ledger.committed(GROUPS[0], record(self.journal, 1), {})

    def pass_time(self, seconds):
        for _ in range(round(seconds * 10)):
            self.now_s += 0.1
            for group in GROUPS:
                if group.replica_id not in self.frozen:
                    self.ledger.live(group, self.journal.tip, "")


@pytest.fixture
def run(tmp_path):
    made = Run(tmp_path)
    yield made
    made.journal.close()


def test_a_quorum_waits_for_a_group_whose_poll_has_not_returned_yet(run):
    run.next(0)
    assert run.quorum("two", 0, 1) == [False, False]
    assert run.quorum("three", 0, 1, 2) == [True] * 3


def test_nobody_waits_for_a_group_that_is_set_aside_but_it_is_not_dead(run):
    run.begin(0, 1, 2)
    run.aside.add(2)
    assert run.ledger.absent_groups(0) == [2] and run.ledger.absent_groups(2) == []
    assert run.ledger.dead_groups() == []
    run.pass_time(3)
    assert run.next(0) is None and isinstance(run.next(1), NextBatch)
    assert run.quorum("second", 0, 1) == [True, True]


def test_a_group_that_wakes_learns_that_the_others_have_left_its_attempt(run):
    run.begin(0, 1, 2)
    run.aside.add(2)
    run.next(0), run.next(1)
    assert all(run.quorum("second", 0, 1))
    run.aside.clear()
    assert run.ledger.absent_groups(2) == [0, 1] and run.ledger.absent_groups(0) == []
    run.next(2)
    assert run.ledger.absent_groups(2) == [] == run.ledger.absent_groups(0)


def test_all_ranks_give_up_a_group_that_wakes_between_their_questions(run):
    run.begin(0, 1, 2)
    run.aside.add(2)
    assert run.ledger.absent_groups(0) == [2]
    run.aside.clear()
    assert run.ledger.absent_groups(0) == run.ledger.absent_groups(1) == [2]


def test_nobody_is_absent_from_a_retry_under_the_same_key(run):
    run.begin(0, 1, 2)
    for group in range(3):
        run.next(group)
    assert run.ledger.quorum_formed(GROUPS[0], "first", [0, 1, 2])
    assert run.ledger.absent_groups(0) == []


def test_all_members_get_one_answer_although_the_wait_ends_between_them(run):
    run.next(0)
    assert not run.ledger.quorum_formed(GROUPS[0], "early", [0, 1])
    run.pass_time(1.1)
    assert run.quorum("early", 0, 1) == [False, False]
    assert run.quorum("later", 0, 1) == [True, True]


def test_a_quorum_waits_for_no_group_that_is_dead_or_leaves(run):
    run.next(0)
    run.dead.add(1)
    assert run.ledger.ask_leave(2, "scaled down") and isinstance(run.next(2), Stop)
    assert run.quorum("alone", 0) == [True]


def test_a_group_that_cannot_reach_the_lighthouse_delays_only_one_step(run):
    run.next(2)
    run.begin(0, 1)
    run.commit()
    seal(run.journal)
    run.next(0), run.next(1)
    assert all(run.quorum("second", 0, 1))


def test_a_latecomer_waits_in_the_ledger_until_all_are_back(run):
    run.begin(0, 1)
    run.pass_time(60)
    assert run.next(2) is None
    run.commit()
    seal(run.journal)
    assert run.next(0) is None
    run.pass_time(30)
    assert run.next(2) is None
    assert all(isinstance(run.next(g), NextBatch) for g in (1, 0, 2))


async def test_a_long_step_is_progress_for_the_latecomer(run):
    run.begin(0, 1)
    poll = asyncio.ensure_future(run.ledger.next(0, "2", 20))
    await asyncio.sleep(0)
    run.pass_time(11)
    assert await poll == Offer((), progressed=True)


@pytest.mark.parametrize(("fault", "waits_s"), [("dead", 0), ("frozen", BUSY_TTL_S), ("hung", 20)])
def test_the_wait_for_a_group_that_does_not_return_ends(run, fault, waits_s):
    run.begin(0, 1, 2)
    run.pass_time(20)
    assert run.next(0) is None and run.next(1) is None
    getattr(run, fault, set()).add(2)
    since_s = run.now_s
    while run.next(0) is None:
        run.pass_time(0.1)
    assert run.now_s - since_s == pytest.approx(waits_s, abs=0.2)


def test_an_exit_does_not_wait_for_a_group_that_missed_the_step(run):
    run.next(2)
    run.begin(0, 1)
    run.commit()
    run.ledger.ask_exit("preempted")
    assert run.next(0) == Stop("requeue", "preempted")
