"""Registration and verification in weight servers that run in this process, over a fake NIXL whose
calls a test can hold up."""

from __future__ import annotations

import asyncio
import contextlib
import ctypes
import itertools
import queue
import threading

import aiohttp
import msgspec
import pytest
from images import Policy, flip
from policies import tiny_model, write_policy
from server_site import LIMIT_S, SECRET, Server

from torchtitan_rl_ft.base.rpc import server as rpc
from torchtitan_rl_ft.base.run_folder import ProcessId
from torchtitan_rl_ft.config.sections.weights import WeightsSection
from torchtitan_rl_ft.weights.image import lie_within
from torchtitan_rl_ft.weights.server import agent, receiver
from torchtitan_rl_ft.weights.server import messages as m
from torchtitan_rl_ft.weights.server.app import WeightServerApp
from torchtitan_rl_ft.weights.server.client import ServerClient, ServerError
from torchtitan_rl_ft.weights.server.launch import ServerSettings

POLICY = Policy.random(1, chunk_bytes=1 << 16)


class Node(Server):
    """While `may_register` is clear, its registrations stand still. `pinned` has the live ones."""

    def __init__(self, settings):
        self.settings, self.pinned, self.registrations = settings, [], 0
        self.may_register = threading.Event()
        self.may_register.set()


class FakeAgent:
    def __init__(self, node, agents):
        self.node, self._agents, self._own, self.inbox = node, agents, [], queue.SimpleQueue()
        agents[self.metadata()] = self

    def register(self, address, ranges):
        self.node.registrations += 1
        assert self.node.may_register.wait(LIMIT_S)
        self._own.append(handle := [(address + start, address + end) for start, end in ranges])
        self.node.pinned.append(handle)
        return handle

    def deregister(self, handle):
        self._own.remove(handle)
        self.node.pinned.remove(handle)

    def close(self):
        for handle in list(self._own):
            self.deregister(handle)

    def metadata(self):
        return b"%d" % id(self)

    def add_peer(self, metadata):
        return self._agents[metadata]

    def write(self, local, remote, nbytes, peer, note):
        for side, at in (self, local), (peer, remote):
            assert any(lie_within([(at, at + nbytes)], ranges) for ranges in side._own)
        ctypes.memmove(remote, local, nbytes)
        peer.inbox.put(note)

    def is_done(self, handle):
        return True

    def release(self, handle):
        pass

    def notes(self):
        return [self.inbox.get() for _ in range(self.inbox.qsize())]


@pytest.fixture
def model(tmp_path):
    return tiny_model(tmp_path / "model")


@pytest.fixture
def stall_s():
    """Longer than a busy machine keeps a sender waiting."""
    return LIMIT_S / 2


@pytest.fixture
async def nodes(tmp_path, model, monkeypatch, stall_s):
    made, agents, weights = {}, {}, WeightsSection(ucx_devices="lo", stall_timeout_s=stall_s)
    monkeypatch.setattr(agent, "load", lambda *_: None)
    monkeypatch.setattr(agent, "make", lambda _, name, __: FakeAgent(made[name], agents))
    async with contextlib.AsyncExitStack() as stack:
        http = await stack.enter_async_context(aiohttp.ClientSession())
        for name in "abc":
            folder = str(tmp_path / "user" / "session" / name)
            settings = ServerSettings(name, 0, folder, str(model), ProcessId.current(), weights)
            node = made[name] = Node(settings)
            routes = WeightServerApp(settings, SECRET, http).routes()
            url, runner = await rpc.start(rpc.make_app(SECRET, routes), grace_s=0.1)
            node.client, node.http = ServerClient(http, url, SECRET), http
            stack.push_async_callback(runner.cleanup)
            stack.callback(node.may_register.set)
        yield list(made.values())


async def until(condition):
    async with asyncio.timeout(LIMIT_S):
        while not condition():
            await asyncio.sleep(0.005)


async def test_both_sides_register_at_the_same_time(nodes):
    a, b, _ = nodes
    await a.upload(POLICY)
    a.may_register.clear()
    b.may_register.clear()
    receiving = asyncio.create_task(b.receive(POLICY, a))
    await until(lambda: a.registrations and b.registrations)
    a.may_register.set()
    b.may_register.set()
    assert POLICY.is_in((await receiving).path)


async def test_chunks_that_a_sender_gains_meanwhile_do_not_delay_its_write(nodes):
    a, b, _ = nodes
    copy = await a.upload(POLICY, first := POLICY.all_chunks[:4])
    assert await a.client.call(m.Register(copy.id, LIMIT_S), bool, LIMIT_S)
    request = await b.request(POLICY, a)

    async def gain_then_send(send, answer, timeout_s):
        if isinstance(send, m.Send):
            POLICY.write(a.file(POLICY))
            await call(a.client, m.Commit(copy.id, POLICY.manifest, POLICY.all_chunks), dict, 60)
        return await call(a.client, send, answer, timeout_s)

    call = ServerClient.call
    with pytest.MonkeyPatch.context() as patches:
        patches.setattr(ServerClient, "call", lambda _, *arguments: gain_then_send(*arguments))
        await b.client.send_manifest(POLICY.manifest, LIMIT_S)
        request.manifest = POLICY.manifest.digest
        received = await call(b.client, request, m.Copy, LIMIT_S)
    assert (received.problem, received.chunks, a.registrations) == ("", set(first), 1)
    assert POLICY.is_in((await b.receive(POLICY, a)).path) and len(a.pinned) == 1


@pytest.mark.parametrize("stall_s", [2.0])
@pytest.mark.parametrize("patient", [False, True])
async def test_another_registration_is_no_stall(nodes, monkeypatch, patient):
    """The sender begins to register a second buffer between a receiver's `Register` and `Send`."""
    a, b, _ = nodes
    await a.upload(POLICY)
    request = msgspec.structs.replace(await b.request(POLICY, a), patient=patient)
    other, _ = await a.client.call(m.Reserve(2, len(POLICY.data)), tuple[str, str], LIMIT_S)
    call, sends = ServerClient.call, []

    async def register_then_send(client, message, answer, timeout_s):
        if isinstance(message, m.Send) and not sends:
            sends.append(message)
            a.may_register.clear()
            assert not await call(a.client, m.Register(other, 0.01), bool, LIMIT_S)
            try:
                return await call(client, message, answer, timeout_s)
            finally:
                a.may_register.set()
        return await call(client, message, answer, timeout_s)

    monkeypatch.setattr(ServerClient, "call", register_then_send)
    copy = await b.client.call(request, m.Copy, LIMIT_S)
    if not patient:
        assert (copy.problem, copy.nbytes) == (m.REGISTERING, 0)
        copy = await b.receive(POLICY, a)
    assert not copy.problem and POLICY.is_in(copy.path) and b.registrations == 1


async def test_an_earlier_registration_of_less_does_not_count(nodes):
    a, *_ = nodes
    copy = await a.upload(POLICY, POLICY.all_chunks[:4])
    a.may_register.clear()
    assert not await a.client.call(m.Register(copy.id, 0.01), bool, LIMIT_S)
    await until(lambda: a.registrations)
    POLICY.write(a.file(POLICY))
    await a.client.call(m.Commit(copy.id, POLICY.manifest, POLICY.all_chunks), dict, LIMIT_S)
    asyncio.get_running_loop().call_later(0.1, a.may_register.set)
    while not await a.client.call(m.Register(copy.id, LIMIT_S), bool, LIMIT_S):
        pass
    ((start, end),) = a.pinned[0]
    assert end - start >= POLICY.manifest.nbytes


async def test_a_receiver_gives_up_on_a_sender_that_never_registers(nodes, monkeypatch):
    monkeypatch.setattr(receiver, "REGISTER_S", 0.05)
    a, b, c = nodes
    for sender in a, c:
        await sender.upload(POLICY)
    a.may_register.clear()
    assert "the sender has not registered" in (await b.receive(POLICY, a)).problem
    await b.client.call(m.Ping(), dict, LIMIT_S)
    monkeypatch.setattr(receiver, "REGISTER_S", LIMIT_S)
    assert POLICY.is_in((await b.receive(POLICY, c)).path) and b.registrations == 1


async def test_a_receiver_that_never_registers_fails_its_ping(nodes, monkeypatch):
    monkeypatch.setattr(receiver, "REGISTER_S", 0.0)
    a, b, _ = nodes
    await a.upload(POLICY)
    b.may_register.clear()
    receiving = asyncio.create_task(b.receive(POLICY, a))
    await until(lambda: b.registrations)
    with pytest.raises(ServerError, match="NIXL has not registered") as failed:
        await b.client.call(m.Ping(), dict, LIMIT_S)
    assert failed.value.status == 500
    b.may_register.set()
    await receiving
    await b.client.call(m.Ping(), dict, LIMIT_S)


async def test_a_deleted_buffer_does_not_stay_pinned(nodes):
    a, b, c = nodes
    await a.upload(POLICY)
    copy = await b.receive(POLICY, a)
    await c.receive(POLICY, b)
    assert [len(node.pinned) for node in nodes] == [1, 2, 1]
    await b.client.call(m.Free([copy.id]), dict, LIMIT_S)
    await a.upload(larger := Policy.random(2, step=2))
    assert not a.pinned and not b.pinned
    assert larger.is_in((await c.receive(larger, a)).path) and len(c.pinned) == 1


async def test_a_busy_sender_unpins_a_deleted_buffer_later(nodes):
    a, *_ = nodes
    copy = await a.upload(POLICY)
    a.may_register.clear()
    assert not await a.client.call(m.Register(copy.id, 0.01), bool, LIMIT_S)
    await a.client.call(m.Free([copy.id]), dict, LIMIT_S)
    a.may_register.set()
    await until(lambda: a.pinned)
    async with asyncio.timeout(LIMIT_S):
        while a.pinned:
            await a.client.call(m.Ping(), dict, LIMIT_S)


async def test_a_sender_cannot_overwrite_verified_chunks(nodes):
    a, b, c = nodes
    await a.upload(POLICY, POLICY.all_chunks[:4])
    flip((await c.upload(POLICY)).path, POLICY, "layer.000")
    await b.receive(POLICY, a)
    request = await b.request(POLICY, c)
    for _ in range(2):
        request.chunks = POLICY.all_chunks
        copy = await b.client.call(request, m.Copy, LIMIT_S)
        assert not copy.problem and POLICY.is_in(copy.path)
    for request.chunks in [-1], [count := len(POLICY.all_chunks)], f"{1 << count:x}":
        with pytest.raises(ServerError, match="not in `manifest`"):
            await b.client.call(request, m.Copy, LIMIT_S)
    for request.chunks in "", "-1", "all":
        with pytest.raises(ServerError, match="invalid request"):
            await b.client.call(request, m.Copy, LIMIT_S)


async def test_chunks_can_be_requested_as_a_mask(nodes):
    a, b, _ = nodes
    await a.upload(POLICY)
    for mask, chunks in ("0", set()), ("1a", {1, 3, 4}):
        request = msgspec.structs.replace(await b.request(POLICY, a), chunks=mask)
        copy = await b.client.call(request, m.Copy, LIMIT_S)
        assert (copy.problem, copy.chunks) == ("", chunks)


@pytest.mark.parametrize(("writes", "stall_s"), [(3, 2.0), (None, LIMIT_S / 2)])
async def test_every_piece_of_a_batch_is_hashed(nodes, monkeypatch, writes):
    """Also those of the unfinished batch of a sender that stalls after a few writes."""
    a, b, _ = nodes
    policy = Policy.random(1, chunk_bytes=1 << 10)
    flip((await a.upload(policy)).path, policy, tensor := policy.manifest.chunks[0].tensor)
    data = memoryview(a.file(policy).read_bytes())
    sent = policy.manifest.chunks[:writes]
    intact = {index for index, chunk in enumerate(sent) if chunk.matches(data)}
    write, count = FakeAgent.write, itertools.count()

    def write_some(self, *arguments):
        if next(count) < len(sent):
            return write(self, *arguments)
        return "stuck"

    monkeypatch.setattr(receiver, "cut_pieces", lambda chunks, _: [{i: chunks[i]} for i in chunks])
    monkeypatch.setattr(FakeAgent, "write", write_some)
    monkeypatch.setattr(FakeAgent, "is_done", lambda _, handle: handle is None)
    copy = await b.receive(policy, a)
    assert len(policy.all_chunks) > 256 and copy.chunks == intact
    assert writes or f"tensor {tensor} {m.MISMATCH}" == copy.problem


@pytest.mark.parametrize("damaged", ["written", "received", "recycled"])
async def test_no_proof_comes_from_damaged_bytes(nodes, tmp_path, model, damaged):
    """What the node's ranks wrote is always verified, also if the buffer's last version was. What
    it has received is verified again if an exact proof is derived from it."""
    a, b, _ = nodes
    old, policy = (Policy.read(write_policy(tmp_path, model, n, scale=n)[0]) for n in (1, 2))
    await a.upload(old)
    await b.receive(old, a)
    await a.upload(policy)
    await b.upload(policy, own := policy.all_chunks[::2])
    copy = await b.receive(policy, a)
    assert not copy.problem
    tensor = policy.manifest.chunks[1 if damaged == "received" else 0].tensor
    if damaged == "recycled":
        old.write(b.file(policy), own)
    else:
        flip(copy.path, policy, tensor)
    layouts = [("float32", 1, True)] if damaged == "received" else []
    commit = m.Commit(copy.id, policy.manifest, [], layouts)
    copy = (await b.client.call(commit, m.Committed, LIMIT_S)).copy
    assert not copy.complete and f"tensor {tensor} in" in copy.problem


async def test_a_manifest_must_be_posted_and_have_its_digest(nodes):
    a, b, _ = nodes
    id, _ = await a.client.call(m.Reserve(1, len(POLICY.data)), tuple[str, str], LIMIT_S)
    with pytest.raises(ServerError) as unknown:
        await a.client.call(m.Commit(id, POLICY.manifest.digest, [0]), m.Committed, LIMIT_S)
    assert unknown.value.status == m.UNKNOWN_MANIFEST

    with pytest.raises(ServerError, match="has the digest"):
        route = m.MANIFEST_ROUTE.format(digest="0" * 64)
        await b.client._post(route, POLICY.manifest.to_bytes(), dict, LIMIT_S)
