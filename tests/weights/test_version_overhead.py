"""What a version costs each process, counted in real weight servers over real NIXL."""

from __future__ import annotations

import asyncio
from collections import Counter
from contextlib import asynccontextmanager
from types import SimpleNamespace

import pytest
from images import Policy
from policies import tiny_model, write_policy
from serving_pool import TOKEN, FakeCommands, open_pool
from watched_server import Watch, on_parse

from torchtitan_rl_ft.base.concurrency.changes import Changes
from torchtitan_rl_ft.base.events.log import EventList
from torchtitan_rl_ft.base.run_folder import ProcessId
from torchtitan_rl_ft.config.sections.weights import WeightsSection
from torchtitan_rl_ft.serving.policy.weight_server import ServerSetup, WeightServer
from torchtitan_rl_ft.serving.policy.weight_servers import WeightServers
from torchtitan_rl_ft.supervisor.restarts import ParkingTimes
from torchtitan_rl_ft.weights import manifest
from torchtitan_rl_ft.weights.chunk_set import ChunkSet
from torchtitan_rl_ft.weights.messages import PublishRequest, Upload
from torchtitan_rl_ft.weights.proof import EngineLayout
from torchtitan_rl_ft.weights.server.client import ServerError
from torchtitan_rl_ft.weights.server.messages import Committed, Copy

pytest.importorskip("nixl_cu13", reason="weights over UCX need the extra ucx")
pytestmark = pytest.mark.timeout(300)

LIMIT_S = 120.0


@pytest.fixture(scope="module")
def model(tmp_path_factory):
    return tiny_model(tmp_path_factory.mktemp("model") / "m")


@pytest.fixture(scope="module")
def policies(tmp_path_factory, model):
    folder = tmp_path_factory.mktemp("trainer")
    return [Policy.read(write_policy(folder, model, n, scale=1 + n / 10)[0]) for n in range(6)]


@pytest.fixture
def watch(tmp_path, monkeypatch):
    return Watch(tmp_path, monkeypatch)


@asynccontextmanager
async def serving(run, model, engines=0, **weights):
    weights = {"ucx_devices": "lo", **weights}
    async with open_pool(
        run, model, weights=weights, engines=engines, install_timeout_s=LIMIT_S
    ) as pool:
        await pool.until(lambda: all(s.client for s in pool.service.weight_servers.all), LIMIT_S)
        await pool.until(lambda: "starting" not in pool.states(), LIMIT_S)
        yield pool


async def publish(pool, policy, nodes=(0,), copies=0):
    """Returns once all servers have the version. Serving drops the local `copies`."""

    async def post(route, body):
        headers = {"Authorization": f"Bearer {TOKEN}"}
        async with pool.http.post(pool.url + route, json=body, headers=headers) as response:
            assert response.status == 200, await response.text()
            return await response.json()

    body = policy.upload(await post("/v1/reserve", policy.reserve_body(nodes)))
    upload = {"server": "relay-0", "id": "unknown", "file": ""}
    copy = {"upload": upload, "manifest": body["manifest"], "writer": "w", "deadline_s": LIMIT_S}
    others = (post("/v1/copy", copy) for _ in range(copies))
    await asyncio.gather(post("/v1/publish", body | {"wait": "none"}), *others)
    servers, digest = pool.service.weight_servers.all, policy.manifest.digest
    await pool.until(lambda: all(server.holds(digest) for server in servers), LIMIT_S)


def holds_intact(pool, policy):
    servers = pool.service.weight_servers.all
    return all(policy.is_in(server.holds(policy.manifest.digest).path) for server in servers)


@pytest.mark.parametrize("proof", ["witness", pytest.param("exact", marks=pytest.mark.extended)])
async def test_each_node_parses_verifies_and_registers_once(
    tmp_path, model, policies, watch, monkeypatch, proof
):
    """Two nodes write half of each version, and a third only receives. Three more groups send
    serving the same manifest."""
    if proof == "witness":
        monkeypatch.setattr(
            FakeCommands, "layout", lambda *_: EngineLayout("float32", 2, on_cpu=True)
        )
    names, parsed_here = [f"relay-{n}" for n in range(3)], []
    async with serving(tmp_path, model, holders=3, stall_timeout_s=30.0) as pool:
        with monkeypatch.context() as patches:
            patches.setattr(manifest, "ITEM_BYTES", on_parse(parsed_here.append))
            for policy in policies:
                await publish(pool, policy, nodes=(0, 1), copies=3)
        assert holds_intact(pool, policies[-1]) and not pool.seen("warn")
        assert {event["proof"] for event in pool.seen("publish")} == {proof}

    off_the_loop = [False] * sum(len(policy.manifest.tensors) for policy in policies)
    assert parsed_here == off_the_loop
    for name in names:
        assert [on_loop for (on_loop,) in watch.seen(name, "parse")] == off_the_loop

    hashed = [Counter(watch.seen(name, "hash")) for name in names]
    chunks = [[(c.checksum, c.start, c.end - c.start) for c in p.manifest.chunks] for p in policies]
    every = Counter(chunk for version in chunks for chunk in version)
    received = [Counter(c for v in chunks for c in v[1 - n :: 2]) for n in (0, 1)] + [every]
    assert all(own >= got for own, got in zip(hashed, received, strict=True))
    if proof == "witness":
        assert all(own <= every for own in hashed)
    else:  # one node verifies the bytes that it has derived the checksums from
        assert sum(hashed, Counter()) == sum(received, every)

    nbytes = len(policies[0].data)
    for name in names:
        registered = watch.seen(name, "register")
        assert len(registered) == len(set(registered)), "once by each agent"
        assert len({address for _, address, _ in registered}) <= 4, "two buffers and two windows"
        assert len({agent for agent, _, _ in registered}) <= 3, "one sender and two windows"
        # A writer may send its own half before it has allocated the rest.
        assert sum(size < nbytes for *_, size in registered) <= (0 if name == "relay-2" else 2)


async def test_nodes_commit_together_and_a_failure_loses_no_other_copy(tmp_path, monkeypatch):
    policy, nodes = Policy.random(1), 8
    everyone = asyncio.Barrier(nodes)

    async def commit(server, make_request, *_):
        await everyone.wait()
        if server.name == "relay-0":
            raise ServerError("the upload was abandoned", 404)
        await asyncio.sleep(0.01)
        request, held = make_request(), policy.manifest
        chunks = ChunkSet.of(request.chunks)
        return Committed(Copy(request.id, "", held.version, held.digest, chunks, 0, False), [])

    monkeypatch.setattr(WeightServer, "call_across_restarts", commit)
    setup = ServerSetup(WeightsSection(holders=nodes), "s", TOKEN, tmp_path, ProcessId.current)
    shared = SimpleNamespace(
        changes=Changes(),
        events=EventList(),
        parking=ParkingTimes.of(),
        http=None,
        process_launcher=None,
        progress=0,
    )
    servers = WeightServers(setup, shared)
    uploads = [(Upload(f"relay-{n}", "id", ""), policy.all_chunks[n::nodes]) for n in range(nodes)]
    request = PublishRequest(
        step=1, token="", deadline_s=LIMIT_S, manifest=policy.manifest, uploads=uploads
    )
    with pytest.raises(ServerError, match="abandoned"):
        await asyncio.wait_for(servers.commit(request, policy.manifest, []), 20)
    assert [len(server.copies) for server in servers.all] == [0] + [1] * (nodes - 1)


@pytest.mark.parametrize(
    ("register_s", "limits"),
    [(2.5, {"stall_timeout_s": 2.0}), pytest.param(20, {}, marks=pytest.mark.extended)],
    ids=["short", "default-limits"],
)
async def test_a_slow_registration_is_no_stall(
    tmp_path, model, policies, watch, register_s, limits
):
    sender, receiver = "relay-0", "relay-1"
    async with serving(tmp_path, model, holders=2, ucx_tls="tcp", **limits) as pool:

        async def registrations_for(step):
            await publish(pool, policies[step])
            assert holds_intact(pool, policies[step])
            return [len(watch.seen(name, "register")) for name in (sender, receiver)]

        watch.set(sender, register_s=register_s)
        assert await registrations_for(0) == [1, 1]
        watch.set(sender)
        watch.set(receiver, register_s=register_s)
        assert await registrations_for(1) == [2, 2]
        watch.set(sender, register_s=register_s)
        assert await registrations_for(2) == await registrations_for(3) == [2, 2]
        assert not pool.seen("warn")

        # A failure ends the registrations on both sides, so that no late write can land.
        watch.set(sender, register_s=register_s, failures=1)
        watch.set(receiver)
        assert await registrations_for(4) == [3, 3]
        watch.set(sender, failures=2)
        watch.set(receiver, register_s=register_s)
        assert await registrations_for(5) == [5, 4], "the new agent had only the other buffer"
        causes = [event["cause"].rpartition(": ")[2] for event in pool.seen("warn")]
        assert causes == ["the link is down"] * 2 and not pool.seen("exit")


async def test_a_node_that_registers_holds_up_no_other(tmp_path, model, policies, watch):
    """Only relay-0 has the version. relay-1 is first to ask for it, and registers until the end."""
    async with serving(tmp_path, model, holders=3, stall_timeout_s=30.0) as pool:
        _, cold, warm = servers = pool.service.weight_servers.all
        watch.set(cold.name, registers=False)
        publishing = asyncio.create_task(publish(pool, policies[0]))
        await pool.until(lambda: warm.holds(policies[0].manifest.digest), LIMIT_S)
        assert not publishing.done()
        watch.set(cold.name)
        await publishing
        assert holds_intact(pool, policies[0]) and not pool.seen("warn")
        assert all(server.client for server in servers)


async def test_a_receiver_leaves_a_sender_that_registers(tmp_path, model, policies, watch):
    """relay-1 gets the version last. It asks relay-0 first, which has never sent one."""
    policy = policies[0]
    async with serving(tmp_path, model, holders=3) as pool:
        cold, empty, writer = pool.service.weight_servers.all
        watch.set(empty.name, registers=False)
        publishing = asyncio.create_task(publish(pool, policy, nodes=(2,)))
        await pool.until(lambda: cold.holds(policy.manifest.digest), LIMIT_S)
        watch.set(cold.name, registers=False)
        watch.set(empty.name)
        await publishing
        await pool.until(lambda: len(watch.seen(cold.name, "register")) == 2, LIMIT_S)  # to send
        (fetch,) = pool.seen("fetch", subject=empty.name)
        assert list(fetch["bytes_from"]) == [writer.name] and not pool.seen("warn")


@pytest.mark.extended
async def test_a_node_needs_room_for_only_two_versions(tmp_path, model, policies, watch):
    """Its engine keeps loading the first version, so each later one has to replace its predecessor,
    which is still the current one when it begins to arrive."""
    watch.set("relay-1", room=int(2.1 * len(policies[0].data)))
    async with serving(tmp_path, model, engines=2, holders=2) as pool:
        await pool.fault(1, sync_s=LIMIT_S)
        await publish(pool, policies[0])
        await pool.until(lambda: pool.service.pool.slots[1].engine.loading, LIMIT_S)
        for policy in policies[1:]:
            await publish(pool, policy)
            assert holds_intact(pool, policy)
            held = pool.service.status()["relays"][1]["holds"]
            assert held == [0, policy.manifest.version.step]
        assert all("weights.memory_folder" in event["cause"] for event in pool.seen("warn"))
        assert not pool.seen("exit") and not pool.seen("fault")
