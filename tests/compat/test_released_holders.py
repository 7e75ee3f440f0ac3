"""The holder routes of release 5b6c6ea, in plain JSON, on real weight servers with fake engines."""

import asyncio
import hashlib
import json
import os
import signal
import subprocess
import sys
from base64 import b64decode, b64encode
from pathlib import Path

import pytest
import server_site
from aiohttp import web
from images import Policy
from policies import tiny_model, write_policy
from serving_pool import TOKEN, open_pool
from xxhash import xxh3_128_hexdigest

from torchtitan_rl_ft.rpc import server as rpc
from torchtitan_rl_ft.serving.policy import holder_directory, transfers
from torchtitan_rl_ft.weights.image import Image
from torchtitan_rl_ft.weights.manifest import read_and_verify

pytestmark = pytest.mark.timeout(180)
LIMIT_S = 60
SLOW_MACHINE = {"install_timeout_s": LIMIT_S, "engine_start_timeout_s": LIMIT_S}


class Weights:
    def __init__(self, pool, step):
        self.folder, _ = write_policy(
            pool.folder.path / "own", pool.model, step, scale=1 + step / 9
        )
        policy = Policy.read(self.folder)
        self.data, self.header = policy.data, policy.manifest.image.header
        self.key = policy.manifest.version.to_json()
        layout = hashlib.sha256(self.header).hexdigest()
        self.image = self.key | {"layout_digest": layout, "nbytes": len(self.data)}
        self.name = f"step-{step}-{self.key['token'][:8]}"
        self.all = [0, len(self.data)]
        middle = len(self.data) // 8 * 4
        self.halves = [len(self.header), middle], [middle, len(self.data)]


class Client:
    def __init__(self, pool):
        self.pool, self.serving = pool, pool.url

    @property
    def relays(self):
        return [relay["url"] for relay in self.pool.service.status()["relays"]]

    def folder(self, relay):
        return self.pool.service.weight_servers.setup.memory / f"relay-{relay}"

    async def ask(self, method, url, status, **arguments):
        headers = {"Authorization": f"Bearer {TOKEN}"}
        async with self.pool.http.request(method, url, headers=headers, **arguments) as response:
            assert response.status == status, await response.text()
            return await response.json()

    async def get(self, url, route, status=200, **query):
        return await self.ask("GET", f"{url}/v1/{route}", status, params=query)

    async def post(self, url, route, body, status=200, **more):
        return await self.ask("POST", f"{url}/v1/{route}", status, json=body | more)

    async def offer(self, url, weights, part):
        """What a rank does. Returns its file."""
        header = b64encode(weights.header).decode()
        path = (await self.post(url, "reserve", weights.key, header=header))["file"]
        with open(path, "r+b") as file:
            assert file.read(len(weights.header)) == weights.header
            file.seek(part[0])
            file.write(weights.data[slice(*part)])
        offer = {"file": path, "ranges": [part], "assets": str(weights.folder)}
        assert await self.post(url, "offer", weights.key | offer) == {"known": True}
        return Path(path)

    async def publish(self, weights, status=200, **more):
        waits = {"wait": "all", "wait_relays": "all", "deadline_s": LIMIT_S}
        return await self.post(self.serving, "publish", weights.image | waits, status, **more)

    async def published(self, step):
        weights = Weights(self.pool, step)
        await self.offer(self.relays[0], weights, weights.all)
        await self.publish(weights)
        return weights

    async def published_by_trainer(self, step):
        weights = Weights(self.pool, step)
        policy = Policy.read(weights.folder)
        uploads = await self.post(self.serving, "reserve", policy.reserve_body())
        waits = {"wait": "all", "wait_relays": "all"}
        await self.post(self.serving, "publish", policy.upload(uploads) | waits)
        return weights, policy.manifest

    async def fetch(self, url, weights, status=200, **more):
        return await self.post(url, "fetch", weights.image | {"timeout_s": LIMIT_S}, status, **more)

    async def report(self, name, status=200, **more):
        process = {"url": self.serving, "pid": 1, "start_time": 5.0, "host": "here"}
        body = {"name": name, "kind": "relay", "held": [], **process} | more
        return await self.post(self.serving, "holders", body, status)

    async def lease(self, name, weights, status=200, **more):
        body = weights.key | {"name": name, "missing": [weights.all], "timeout_s": 0}
        return (await self.post(self.serving, "holders/lease", body, status, **more)).get("leases")

    async def give_back(self, lease, **outcome):
        assert await self.post(self.serving, "holders/returned", outcome, lease=lease["id"]) == {}


@pytest.fixture(scope="module")
def model(tmp_path_factory):
    return tiny_model(tmp_path_factory.mktemp("model") / "m")


@pytest.fixture
async def client(request, tmp_path, model, monkeypatch):
    monkeypatch.setattr(holder_directory, "SILENT_S", 600)
    weights = {"holders": getattr(request, "param", 1), "stall_timeout_s": LIMIT_S}
    async with open_pool(tmp_path, model, weights=weights, engines=1, **SLOW_MACHINE) as pool:
        client = Client(pool)
        await pool.until(lambda: all(client.relays), LIMIT_S)
        await pool.until(lambda: "starting" not in pool.working_states(), LIMIT_S)
        yield client


async def test_ranks_reserve_offer_and_publish(client):
    (relay,) = client.relays
    for step in range(1, 6):
        weights = Weights(client.pool, step)
        file = await client.offer(relay, weights, weights.halves[0])
        assert "not published yet" in (await client.publish(weights, 503, deadline_s=0.05))["error"]
        await client.offer(relay, weights, weights.halves[1])
        await client.publish(weights, 409, layout_digest="another")
        expected = {"version": step, "installed": [0], "relays": ["relay-0"]}
        assert [await client.publish(weights) for _ in range(2)] == [expected] * 2
        assert file.read_bytes() == weights.data
        assert (client.folder(0) / weights.name / "model.safetensors").samefile(file)
    names = list(file.parents[1].glob("step-*"))
    assert sum(not name.is_symlink() for name in names) <= 2
    assert sum(name.is_symlink() for name in names) <= 2

    damaged = Weights(client.pool, 6)
    with open(await client.offer(relay, damaged, damaged.all), "r+b") as late:
        late.seek(-4, 2)
        late.write(b"late")
    assert "checksum" in (await client.publish(damaged, 503))["error"]
    await client.published(6)
    assert client.pool.service.version == 6


@pytest.mark.parametrize("client", [2], indirect=True)
async def test_fetch_and_status(client):
    first, second = client.relays
    weights = Weights(client.pool, 1)
    await client.fetch(second, weights, 502, timeout_s=0.01)
    one, again, _ = await asyncio.gather(
        client.fetch(second, weights), client.fetch(second, weights), client.published(1)
    )
    sent = len(weights.data) - len(weights.header)
    assert one == again and one["seconds"] > 0 and one["bytes_from"] == {"relay-0": sent}
    assert Path(one["path"], "model.safetensors").read_bytes() == weights.data
    manifest = Path(one["path"], "manifest.json").read_bytes()
    assert one["manifest_digest"] == hashlib.sha256(manifest).hexdigest()
    assert await client.fetch(second, weights, manifest_digest=one["manifest_digest"]) == one
    await client.fetch(second, weights, 422, manifest_digest="another")

    assert (await client.get(first, "status"))["pushes"] == {"done": 1, "failed": 0, "bytes": sent}
    status = await client.get(second, "status")
    assert (status["name"], status["kind"]) == ("relay-1", "relay")
    assert status["held"] == [weights.image | {"whole": True}]
    assert status["fetches"] == {"done": 1, "failed": 0, "abandoned": 0}
    assert status["receiver"] == {"open": 0, "agent_ahead": True}
    for name in ("pid", "descriptors", "threads", "rss_bytes", "private_bytes"):
        assert status["process"][name] > 0

    split = Weights(client.pool, 2)
    for url, half in zip(client.relays, split.halves, strict=True):
        await client.offer(url, split, half)
    assert (await client.publish(split))["relays"] == ["relay-0", "relay-1"]


async def test_fetch_serves_the_manifest_of_every_release(client):
    (relay,) = client.relays
    weights, own = await client.published_by_trainer(1)
    (buffer,) = client.folder(0).glob("step-*")
    assert (await client.fetch(relay, weights, manifest_digest=own.digest))["path"] == str(buffer)
    assert not any(path.is_dir() for path in buffer.iterdir())
    assert list(client.folder(0).glob("step-*")) == [buffer]

    default = Path((await client.fetch(relay, weights))["path"])
    assert (client.folder(0) / weights.name).samefile(default)
    both = (default / "manifest.json").read_bytes()
    tensors = json.loads(both)["tensors"]
    for name, span in own.image.tensors.items():
        entry, raw = tensors[name], weights.data[span.start : span.end]
        assert entry["sha256"] == hashlib.sha256(raw).hexdigest()
        assert tuple(map(tuple, entry["xxh3"])) == own.tensors[name].xxh3

    plain = b64decode((await client.get(relay, "assets", **weights.key))["files"]["manifest.json"])
    for manifest in (both, plain, own.to_bytes()):
        digest = hashlib.sha256(manifest).hexdigest()
        answer = await client.fetch(relay, weights, manifest_digest=digest)
        path = Path(answer["path"])
        assert (path / "manifest.json").read_bytes() == manifest
        assert answer["manifest_digest"] == read_and_verify(path).digest == digest
        assert (path / "model.safetensors").samefile(buffer / "model.safetensors")

    for step in (2, 3):  # the second recycles the buffer
        await client.published_by_trainer(step)
    assert not default.exists() and not (client.folder(0) / weights.name).exists()
    assert len(list(client.folder(0).rglob("manifest.json"))) == 2


async def test_damaged_bytes_get_no_sha256(client):
    (relay,), (weights, _) = client.relays, await client.published_by_trainer(1)
    (file,) = client.folder(0).glob("step-*/model.safetensors")
    with open(file, "r+b") as late:
        late.seek(-4, 2)
        late.write(b"late")
    assert "checksum" in (await client.fetch(relay, weights, 502))["error"]
    await client.get(relay, "assets", 502, **weights.key)


@pytest.mark.parametrize("client", [2], indirect=True)
async def test_assets_belong_to_their_version_on_every_relay(client):
    first, second = client.relays
    weights, name, mine = Weights(client.pool, 1), "generation_config.json", b'{"top_k": 7}'
    (weights.folder / name).write_bytes(mine)
    await client.offer(first, weights, weights.all)
    assert await client.publish(weights) == await client.publish(weights)
    for relay in (0, 1):
        folder = client.folder(relay) / weights.name
        assert (folder / name).read_bytes() == mine
        assert (folder / "model.safetensors").read_bytes() == weights.data

    (described,) = (await client.post(second, "describe", {}))["copies"]
    assert list(described[1]["assets"]) == [name]  # the other files are the job's
    pid = (await client.get(second, "status"))["process"]["pid"]
    os.kill(pid, signal.SIGKILL)
    await client.pool.until(lambda: client.relays[1] not in (None, second), LIMIT_S)
    second = client.relays[1]
    assert (await client.post(second, "describe", {}))["copies"] == [described]
    for digest in (None, described[0]["digest"]):
        answer = await client.fetch(second, weights, manifest_digest=digest)
        assert Path(answer["path"], name).read_bytes() == mine
    assert b64decode((await client.get(second, "assets", **weights.key))["files"][name]) == mine

    for step in (2, 3):  # the second recycles the buffer
        later = await client.published(step)
        files = (await client.get(second, "assets", **later.key))["files"]
        assert b64encode(mine).decode() not in files.values()
        assert mine not in [f.read_bytes() for f in (client.folder(1) / later.name).iterdir()]


async def test_pieces_assets_and_push_of_a_version_that_a_trainer_published(client, tmp_path):
    (relay,), weights = client.relays, Weights(client.pool, 1)
    policy = Policy.read(weights.folder)
    uploads = await client.post(client.serving, "reserve", policy.reserve_body())
    await client.post(client.serving, "publish", policy.upload(uploads))

    ranges = [[0, len(weights.header) + 5], weights.halves[1]]
    asked = b"".join(weights.data[a:b] for a, b in ranges)
    for more, expected in (({}, weights.data), ({"ranges": ranges}, asked)):
        listed = await client.post(relay, "pieces", weights.key | more)
        assert b64decode(listed["header"]) == weights.header
        assert b"".join(weights.data[a:b] for a, b, _ in listed["pieces"]) == expected
        assert all(xxh3_128_hexdigest(weights.data[a:b]) == x for a, b, x in listed["pieces"])

    files = (await client.get(relay, "assets", **weights.key))["files"]
    for name in ("config.json", "manifest.json"):
        assert b64decode(files[name]) == (weights.folder / name).read_bytes()

    nixl = (await client.get(relay, "status"))["nixl"]
    push = weights.image | {"ranges": ranges, "nixl": nixl, "stall_timeout_s": LIMIT_S}
    for status, wrong in [
        (404, {"step": 9}),
        (412, {"nixl": "nixl 0.1"}),
        (412, {"layout_digest": "another"}),
        (400, {"nbytes": 1}),
        (400, {"ranges": [[0, len(weights.data) + 1]]}),
    ]:
        await client.post(relay, "push", push | wrong, status, agent="", address=0)
    command = [sys.executable, "-m", "compat.push_receiver", relay, TOKEN, json.dumps(push)]
    command.append(tmp_path / "received")
    tests = Path(__file__).parents[1]
    output = await asyncio.to_thread(subprocess.check_output, command, cwd=tests, timeout=LIMIT_S)
    answer, notes = json.loads(output.splitlines()[-1])
    assert answer == {"bytes": len(asked)} and notes == [x[:2] for x in listed["pieces"]]
    received = (tmp_path / "received").read_bytes()
    assert b"".join(received[a:b] for a, b in ranges) == asked


async def test_a_users_source_supplies_part_of_a_version(client, tmp_path, monkeypatch):
    monkeypatch.setattr(server_site, "SECRET", TOKEN)
    (relay,), weights = client.relays, Weights(client.pool, 1)
    async with server_site.server_site(tmp_path) as site:
        source = (await site.start("source")).client.url
        await client.offer(relay, weights, weights.halves[0])
        (weights.folder / "generation_config.json").write_text('{"top_k": 7}')
        await client.offer(source, weights, weights.halves[1])
        pieces = (await client.post(source, "pieces", weights.key))["pieces"]
        held, key = weights.image | {"whole": False}, list(weights.key.values())
        for told, known in ((held, []), (held | {"pieces": pieces}, [key]), (held, [key])):
            answer = await client.report("mine", kind="source", url=source, held=[told])
            assert answer == {"keep": [], "known": known}
        assert (await client.publish(weights))["installed"] == [0]
    fetched = await client.fetch(relay, weights)
    assert Path(fetched["path"], "model.safetensors").read_bytes() == weights.data
    assert Path(fetched["path"], "generation_config.json").read_text() == '{"top_k": 7}'
    sizes = [end - start for start, end in weights.halves]
    assert fetched["bytes_from"] == {"relay-0": sizes[0], "mine": sizes[1]}


async def test_a_users_source_need_not_serve_assets_but_must_not_fail(
    client, tmp_path, monkeypatch
):
    monkeypatch.setattr(server_site, "SECRET", TOKEN)
    weights, status = Weights(client.pool, 1), 500

    async def forward(request):
        route, body = request.match_info["route"], await request.json()
        return web.json_response(await client.post(source, route, body))

    async def assets(_):
        return rpc.error_response(status, "no assets")

    routes = [web.post("/v1/{route}", forward), web.get("/v1/assets", assets)]
    url, runner = await rpc.start(rpc.make_app(TOKEN, routes))
    try:
        async with server_site.server_site(tmp_path) as site:
            source = (await site.start("source")).client.url
            await client.offer(source, weights, weights.all)
            await client.report("mine", url=url, held=[weights.image | {"whole": True}])
            late = await client.publish(weights, 503, deadline_s=3)
            assert "the assets of mine" in late["error"]
            status = 404
            assert (await client.publish(weights))["installed"] == [0]
    finally:
        await runner.cleanup()


async def test_reports_and_leases(client, monkeypatch):
    monkeypatch.setattr(transfers, "FIRST_BACKOFF_S", 600)
    old, weights = await client.published(1), await client.published(2)
    for name in "ab":
        assert await client.report(name) == {"keep": [list(weights.key.values())], "known": []}
    await client.report("a", 409, start_time=4.0)
    await client.report("relay-0", 409)
    await client.lease("a", old, 410)
    await client.lease("a", weights, 404, step=3)
    await client.lease("a", weights, 400, missing=[[5, 5]])

    await client.lease("a", weights)
    (lease,) = await client.lease("a", weights)  # which ends the first
    expected = {"url": client.relays[0], "name": "relay-0", "ranges": [weights.all]}
    assert lease == {"id": lease["id"], **expected}
    assert await client.lease("b", weights) == []
    waiting = asyncio.create_task(client.lease("b", weights, timeout_s=30))
    await client.give_back(lease, ok=False, cause="it stalled")
    (lease,) = await waiting
    relay, *users = (await client.get(client.serving, "holders"))["holders"]
    assert (relay["gives_to"], relay["failing"], relay["used"]) == ("b", ["a"], 3)
    fields = {"name", "kind", "url", "pid", "start_time", "host", "silent_s", "held"}
    assert [fields <= holder.keys() for holder in (relay, *users)] == [True] * 3
    await client.give_back(lease, ok=True)
    assert await client.lease("a", weights) == []

    await client.report("b", held=[weights.image | {"whole": True}])
    assert [lease["name"] for lease in await client.lease("a", weights)] == ["b"]
    wanted = (await client.get(client.serving, "holders"))["wanted"]
    assert wanted == [weights.image | {"relays": ["relay-0", "b"]}]
    monkeypatch.setattr(holder_directory, "SILENT_S", 0)
    assert await client.lease("a", weights) == []


async def test_invalid_requests_change_nothing(client):
    (relay,), weights = client.relays, Weights(client.pool, 1)
    file = await client.offer(relay, weights, weights.halves[0])
    too_large = Image({"w": ("F32", [1 << 41])}).header
    for status, header in ((400, b"text"), (400, weights.header + b" "), (507, too_large)):
        await client.post(relay, "reserve", weights.key, status, header=b64encode(header).decode())
    offer = weights.key | {"file": str(file), "ranges": [weights.halves[1]]}
    await client.post(relay, "offer", offer, 404, step=2)
    await client.post(relay, "offer", offer, 404, file="elsewhere")
    await client.post(relay, "offer", offer, 400, ranges=[[-1, 4]])
    await client.post(relay, "pieces", offer, 400)
    await client.get(relay, "assets", 400)
    await client.get(relay, "assets", 404, step=2, token="other")
    await client.report("a", 400, kind="other")
    assert (await client.get(relay, "status"))["held"] == [weights.image | {"whole": False}]
    assert list(file.parents[1].glob("step-*")) == [file.parent]
