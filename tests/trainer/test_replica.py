"""Healing state, its transport and the rendezvous ids, without a lighthouse."""

import copy
import socket
import threading
import time
from concurrent.futures import Future
from datetime import timedelta
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
import torch
import torchft
from torchtitan.components.optimizer import (
    LRSchedulersContainer,
    OptimizersContainer,
    default_adamw,
)

from torchtitan_rl_ft.trainer.errors import JobFailed
from torchtitan_rl_ft.trainer.replica import manager, state_transport
from torchtitan_rl_ft.trainer.replica.live_state import LiveState, StateMismatch
from torchtitan_rl_ft.trainer.replica.rendezvous import RendezvousClient, rendezvous_id
from torchtitan_rl_ft.trainer.replica.state_transport import StateTransport

TOKEN = "secret"


def make(seed, width=4):
    torch.manual_seed(seed)
    model = torch.nn.Sequential(torch.nn.Linear(3, width), torch.nn.Linear(width, 2))
    config = OptimizersContainer.Config(
        param_groups=default_adamw(lr=0.1).param_groups, implementation="for-loop"
    )
    optimizers = config.build(model_parts=[model])
    schedulers = LRSchedulersContainer.Config(warmup_steps=3, total_steps=20).build(
        optimizers=optimizers, training_steps=20
    )
    state = LiveState([model], optimizers, schedulers)
    return SimpleNamespace(model=model, optimizers=optimizers, schedulers=schedulers, state=state)


def train(t, steps):
    for _ in range(steps):
        t.model(torch.ones(5, 3)).square().sum().backward()
        t.optimizers.step()
        t.schedulers.step()
        t.optimizers.zero_grad()


def assert_equal(a, b):
    left, right = a.state.state_dict(), b.state.state_dict()
    torch.testing.assert_close(left["parameters"], right["parameters"], rtol=0, atol=0)
    torch.testing.assert_close(left["optimizers"], right["optimizers"], rtol=0, atol=0)
    for key in ("param_groups", "lr_scheduler"):
        assert left[key] == right[key]


def test_a_joiner_equals_its_donor_also_in_learning_rate_and_in_the_steps_after():
    donor, joiner = make(1), make(2)
    train(donor, 5)
    train(joiner, 1)
    joiner.state.load_state_dict(copy.deepcopy(donor.state.state_dict()))
    assert_equal(donor, joiner)
    assert joiner.optimizers.optimizers[0].param_groups[0]["lr"] == pytest.approx(
        donor.schedulers.get_metrics()["lr/AdamW"]
    )
    train(donor, 3)
    train(joiner, 3)
    assert_equal(donor, joiner)


def test_the_offer_is_live_not_a_copy_from_the_start():
    donor = make(1)
    before = copy.deepcopy(donor.state.state_dict())
    train(donor, 2)
    after = donor.state.state_dict()
    assert after["param_groups"] != before["param_groups"]
    assert not torch.equal(after["parameters"]["0.0.weight"], before["parameters"]["0.0.weight"])


def test_a_state_that_does_not_fit_changes_nothing():
    donor, joiner = make(1, width=6), make(2)
    before = copy.deepcopy(joiner.state.state_dict())
    with pytest.raises(StateMismatch, match=r"0\.0\.weight"):
        joiner.state.load_state_dict(donor.state.state_dict())
    torch.testing.assert_close(joiner.state.state_dict()["parameters"], before["parameters"])


def test_reset_is_the_state_before_the_first_step():
    t = make(1)
    train(t, 4)
    t.state.reset_optimizer()
    tensors = t.state.state_dict()["optimizers"][0]
    assert all(float(v.abs().sum()) == 0 for v in tensors.values())
    assert t.schedulers.state_dict() == {"last_epoch": 0}


# Transport ----------------------------------------------------------------------------------


@pytest.fixture
def transports():
    made = [StateTransport("127.0.0.1", TOKEN, timedelta(seconds=5)) for _ in range(2)]
    yield made
    for t in made:
        t.shutdown()


def offer(transport, state, step=3):
    transport.send_checkpoint([1], step, state, timedelta(seconds=5))


def fetch(transport, address, step=3):
    return transport.recv_checkpoint(0, address, step, timedelta(seconds=5))


@pytest.fixture
def make_joiner():
    made = []

    def make_joiner(**options):
        made.append(StateTransport("127.0.0.1", TOKEN, timedelta(seconds=5), **options))
        return made[-1]

    yield make_joiner
    for t in made:
        t.shutdown()


def test_state_travels_bitwise_to_every_joiner(transports):
    donor, joiner = transports
    tensors = {
        "several chunks": torch.randn(state_transport.CHUNK_BYTES // 2 + 3),
        "transposed": torch.arange(6.0).view(2, 3).T,
        "column": torch.arange(6).view(1, 6)[:, 4],
        "others": [torch.tensor(7.0), torch.zeros(0, 4), torch.randn(3).bfloat16()],
        "complex": torch.polar(torch.ones(2), torch.randn(2)),
    }
    plain = {"lr": 0.25, "nested": {"steps": [1, "a", None], "betas": (0.9, 0.95)}}
    offer(donor, {"tensors": tensors, "plain": plain})
    for _ in range(2):
        got = fetch(joiner, donor.metadata())
        torch.testing.assert_close(got["tensors"], tensors, rtol=0, atol=0)
        assert got["plain"] == plain


def test_a_joiner_receives_into_its_own_tensors(transports, make_joiner):
    donor, joiner = make(1), make(2)
    train(donor, 5)
    offer(transports[0], donor.state.state_dict())
    got = fetch(make_joiner(own_state=joiner.state.state_dict), transports[0].metadata())
    assert got["parameters"]["0.0.weight"].data_ptr() == joiner.model[0].weight.data_ptr()
    joiner.state.load_state_dict(got)
    assert_equal(donor, joiner)


def test_a_fetched_state_of_another_shape_is_refused(transports, make_joiner):
    joiner = make(2)
    offer(transports[0], make(1, width=6).state.state_dict())
    got = fetch(make_joiner(own_state=joiner.state.state_dict), transports[0].metadata())
    with pytest.raises(StateMismatch, match=r"0\.0\.weight"):
        joiner.state.load_state_dict(got)


def test_a_frozen_joiner_neither_blocks_the_donor_nor_gets_its_later_state(transports, make_joiner):
    donor, live = transports[0], torch.ones(16 << 20)  # more than the sockets hold
    own = torch.zeros_like(live)
    offer(donor, {"w": live})

    def freeze():
        if live[0] == 1:  # meanwhile the donor gives up and trains on
            donor.finish_transfers(stall_s=0.2)
            donor.disallow_checkpoint()
            live.fill_(2)

    joiner = make_joiner(own_state=lambda: {"w": own}, on_progress=freeze)
    with pytest.raises(ConnectionError, match="broke off"):
        fetch(joiner, donor.metadata())
    assert own.max() == 1 and joiner.transfer is None


def test_a_transfer_that_advances_may_outlast_the_timeout(transports, make_joiner):
    donor, joiner = transports[0], make_joiner(on_progress=lambda: time.sleep(0.15))
    offer(donor, {"w": torch.ones(5 * state_transport.CHUNK_BYTES // 4)})
    limit = timedelta(seconds=0.5)
    joiner.recv_checkpoint(0, donor.metadata(), 3, limit)
    assert joiner.transfer.seconds > 0.5


@pytest.mark.parametrize("step", [2, 4])
def test_another_step_is_refused(transports, step):
    donor, joiner = transports
    offer(donor, {"w": torch.ones(1)})
    with pytest.raises(OSError, match="409"):
        fetch(joiner, donor.metadata(), step)


def test_a_joiner_that_asks_too_early_waits_for_the_offer(transports):
    donor, joiner = transports
    later = threading.Timer(0.3, offer, (donor, {"w": torch.ones(1)}))
    later.start()
    assert torch.equal(fetch(joiner, donor.metadata())["w"], torch.ones(1))
    later.join()


def test_nothing_is_served_after_the_step():
    donor, joiner = (StateTransport("127.0.0.1", TOKEN, timedelta(seconds=1)) for _ in range(2))
    offer(donor, {"w": torch.ones(1)})
    donor.disallow_checkpoint()
    with pytest.raises(OSError, match="409"):
        fetch(joiner, donor.metadata())
    donor.shutdown()
    joiner.shutdown()


def test_who_waits_for_an_offer_is_told_when_the_donors_attempt_is_over(transports):
    donor, joiner = transports
    started_s = time.monotonic()
    timer = threading.Timer(0.3, donor.disallow_checkpoint)
    timer.start()
    with pytest.raises(OSError, match="409"):
        fetch(joiner, donor.metadata())
    assert time.monotonic() - started_s < 4.0  # the limit is 5 s
    timer.join()


def test_without_the_token_nothing_is_served(transports):
    donor, _ = transports
    offer(donor, {"w": torch.ones(1)})
    stranger = StateTransport("127.0.0.1", "guess", timedelta(seconds=5))
    try:
        with pytest.raises(OSError, match="401"):
            fetch(stranger, donor.metadata())
    finally:
        stranger.shutdown()


def test_code_in_a_state_is_not_run(transports):
    class Evil:
        def __reduce__(self):
            return (print, ("run!",))

    donor, joiner = transports
    offer(donor, {"w": Evil()})
    with pytest.raises(Exception, match="[Ww]eights.only|Unsupported"):
        fetch(joiner, donor.metadata())


def test_a_group_either_gives_up_waiting_or_is_overwritten_by_a_heal(monkeypatch):
    monkeypatch.setattr(manager, "CHECK_INTERVAL_S", 0.01)
    monkeypatch.setattr(torchft.Manager, "__init__", lambda self: None)

    def waiting():
        made = manager.Manager(while_waiting=Mock(side_effect=JobFailed))
        made._quorum_future = Future()
        return made

    healing = waiting()
    healing.begin_overwrite()
    threading.Timer(0.1, healing._quorum_future.set_result, (None,)).start()
    healing.wait_quorum()

    with pytest.raises(JobFailed):
        (gave_up := waiting()).wait_quorum()
    with pytest.raises(RuntimeError, match="stopped waiting"):
        gave_up.begin_overwrite()


# Rendezvous ---------------------------------------------------------------------------------


class Lighthouse:
    def __init__(self):
        self.result = SimpleNamespace(
            replica_ids=["a:1", "b:1"], quorum_id=1, max_step=0, heal=False
        )

    def _quorum(self, **kwargs):
        return SimpleNamespace(**vars(self.result))


def test_a_joiner_gives_up_on_a_silent_donor_before_the_timeout():
    joiner = StateTransport("127.0.0.1", TOKEN, timedelta(seconds=600), stall_s=0.1)
    try:
        with socket.create_server(("127.0.0.1", 0)) as silent, pytest.raises(TimeoutError):
            url = f"http://127.0.0.1:{silent.getsockname()[1]}/state/"
            joiner.recv_checkpoint(0, url, 1, timedelta(seconds=600))
    finally:
        joiner.shutdown()


def test_the_id_is_stable_while_members_and_lighthouse_are():
    lighthouse = Lighthouse()
    client = RendezvousClient(lighthouse)
    first = client._quorum().quorum_id
    lighthouse.result.max_step = 9
    assert client._quorum().quorum_id == first
    assert client.latest.lighthouse_quorum_id == 1


def test_a_quorum_with_a_replaced_member_is_skipped():
    lighthouse, asked = Lighthouse(), []

    def any_replaced(members):
        asked.append(members)
        lighthouse.result.replica_ids = ["a:1"]
        return "b:1" in members

    client = RendezvousClient(lighthouse, any_replaced=any_replaced)
    assert [client._quorum().replica_ids for _ in range(2)] == [["a:1"], ["a:1"]]
    assert asked == [["a:1", "b:1"], ["a:1"]]  # not in every step


def test_all_members_skip_an_incomplete_quorum_under_the_same_keys():
    def keys_of(step):
        lighthouse, keys = Lighthouse(), []

        def is_complete(key, members):
            keys.append(key)
            if len(keys) == 2:
                lighthouse.result.replica_ids = ["a:1", "b:1", "c:1"]
            return "c:1" in members

        client = RendezvousClient(lighthouse, is_complete=is_complete)
        assert client._quorum(step=step).replica_ids == ["a:1", "b:1", "c:1"]
        return keys

    assert keys_of(0) == keys_of(5) and len(set(keys_of(0))) == 3


def test_a_restarted_lighthouse_never_repeats_an_id():
    lighthouse = Lighthouse()
    client = RendezvousClient(lighthouse)
    first = client._quorum().quorum_id
    lighthouse.result.quorum_id = 2
    second = client._quorum().quorum_id
    # Ids start over and the members changed: stock torchft would reuse the key of id 1.
    lighthouse.result.quorum_id, lighthouse.result.replica_ids = 1, ["a:1", "b:2"]
    lighthouse.result.max_step = 5
    third = client._quorum().quorum_id
    assert len({first, second, third}) == 3


def test_who_was_missed_out_under_an_id_that_repeats_reconfigures_with_the_others():
    """A restarted lighthouse: "a" commits alone under id 1, then both meet under id 2, which they
    had before."""
    lighthouse = Lighthouse()
    ours, other = RendezvousClient(lighthouse), RendezvousClient(lighthouse)
    lighthouse.result.quorum_id, lighthouse.result.max_step = 2, 5
    before = ours._quorum(step=5).quorum_id
    assert other._quorum(step=5).quorum_id == before
    lighthouse.result.quorum_id, lighthouse.result.replica_ids = 1, ["a:1"]
    other._quorum(step=5)
    lighthouse.result.quorum_id, lighthouse.result.replica_ids = 2, ["a:1", "b:1"]
    lighthouse.result.max_step = 7
    after = ours._quorum(step=5).quorum_id
    assert after == other._quorum(step=7).quorum_id != before
    lighthouse.result.max_step = 8
    assert ours._quorum(step=8).quorum_id == other._quorum(step=0).quorum_id == after


def test_members_that_change_under_an_equal_id_reconfigure():
    lighthouse = Lighthouse()
    client = RendezvousClient(lighthouse)
    first = client._quorum().quorum_id
    lighthouse.result.replica_ids = ["a:1", "b:2"]
    assert client._quorum().quorum_id != first


def test_all_members_compute_the_same_id():
    assert rendezvous_id(["a", "b"], 3, 7) == rendezvous_id(["a", "b"], 3, 7)
    assert rendezvous_id(["a", "b"], 3, 7) != rendezvous_id(["a", "b"], 3, 8)
