import pytest

from torchtitan_rl_ft.base.rpc.client import RoleUnreachable
from torchtitan_rl_ft.trainer.replica.peers import Peers, QuorumDeadline

PEER = {"uuid": "b", "replica_id": 1, "alive": True, "step": 7, "phase": "forward_backward"}
PEER |= {"set_aside": False}


def unreachable(now_s):
    raise RoleUnreachable("down")


CASES = {
    "a long step, then a death": (lambda now_s: {"alive": now_s <= 900}, 1201),
    "a long generation": (
        lambda now_s: {"phase": "waiting_for_batch" if now_s <= 900 else "quorum"},
        1201,
    ),
    "the peer waits too": (lambda now_s: {"phase": "quorum"}, 301),
    "this group's own entry": (lambda now_s: {"replica_id": 0}, 301),
    "the peer trains on alone": (lambda now_s: {"step": 7 + now_s // 100}, 496),
    "no ledger": (unreachable, 301),
}


@pytest.mark.parametrize(("peer_at", "end_s"), CASES.values(), ids=CASES)
def test_when_a_group_stops_waiting_for_a_quorum(peer_at, end_s):
    now_s = 0
    deadline = QuorumDeadline(Peers(0, lambda: [PEER | peer_at(now_s)]), 300, lambda: now_s)
    with pytest.raises(TimeoutError):
        while (now_s := now_s + 1) < 2000:
            deadline.check()
    assert now_s == end_s


def test_a_slow_group_is_not_waited_for_once_it_is_set_aside():
    peer, members = dict(PEER), {"b": 1}
    peers = Peers(0, lambda: [peer], on_progress=lambda: pytest.fail("it has waited"))
    peers.find_slow(members, timeout_s=0, since_s=0)
    peer["set_aside"] = True
    assert peers.any_slow(members)
    with peers.around_sum(members, timeout_s=60):
        pass


def test_a_quick_retry_does_not_clear_a_slow_group_but_a_quick_step_does():
    peer, members = dict(PEER), {"b": 1}
    peers = Peers(0, lambda: [peer])
    peers.find_slow(members, timeout_s=0, since_s=0)
    peer["phase"] = "reduce"
    for still_slow in (True, False):
        with peers.around_sum(members, timeout_s=240):
            pass
        assert peers.any_slow(members) is still_slow
