"""Serving with real weight servers and fake engines: what dies, freezes or is damaged never
corrupts a version and never blocks the rest."""

from __future__ import annotations

import asyncio
import math
import re
import shutil
import signal
import sys
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from images import Policy, flip
from policies import tiny_model, write_policy
from serving_pool import TOKEN, Pool, open_pool

from torchtitan_rl_ft.base.host import process
from torchtitan_rl_ft.base.run_folder import ProcessId
from torchtitan_rl_ft.serving.policy import weight_server
from torchtitan_rl_ft.serving.policy.published import PublishRefused
from torchtitan_rl_ft.supervisor.restarts import ParkingTimes
from torchtitan_rl_ft.supervisor.sidecar import SidecarFailed
from torchtitan_rl_ft.weights.image import WEIGHTS_FILE
from torchtitan_rl_ft.weights.messages import PublishRequest
from torchtitan_rl_ft.weights.server.launch import ServerSettings
from torchtitan_rl_ft.weights.server.memory import MappedFile
from torchtitan_rl_ft.weights.server.messages import Receive

pytestmark = [pytest.mark.extended, pytest.mark.timeout(120)]
needs_nixl = pytest.mark.skipif(not find_spec("nixl_cu13"), reason="needs the extra ucx")

HEADERS = {"Authorization": f"Bearer {TOKEN}"}
LIMIT_S = 40.0
NORM = "model.norm.weight"


@pytest.fixture(scope="module")
def model(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return tiny_model(tmp_path_factory.mktemp("model") / "m")


async def post(pool: Pool, route: str, body: dict[str, Any]) -> tuple[int, Any]:
    async with pool.http.post(pool.url + route, json=body, headers=HEADERS) as response:
        return response.status, await response.json()


async def get(pool: Pool, route: str) -> Any:
    async with pool.http.get(pool.url + route, headers=HEADERS) as response:
        return await response.json()


def policy(pool: Pool, step: int, **changes: Any) -> Policy:
    changes = {"scale": 1 + step / 10, **changes}
    return Policy.read(write_policy(pool.folder.path / "trainer", pool.model, step, **changes)[0])


async def upload(pool: Pool, written: Policy, nodes: tuple[int, ...] = (0,)) -> dict[str, Any]:
    status, reserved = await post(pool, "/v1/reserve", written.reserve_body(nodes))
    assert status == 200, reserved
    return written.upload(reserved)


async def publish(pool: Pool, step: int, nodes: tuple[int, ...] = (0,), **fields: Any) -> Any:
    body = await upload(pool, policy(pool, step), nodes)
    status, answer = await post(pool, "/v1/publish", {**body, **fields})
    assert status == 200, answer
    return answer


def servers(pool: Pool) -> list[dict[str, Any]]:
    return pool.service.status()["relays"]


def server_process(pool: Pool, index: int) -> ProcessId:
    return ProcessId(servers(pool)[index]["pid"], servers(pool)[index]["start_time"])


def kill_engine(pool: Pool, slot: int) -> None:
    process.kill(pool.service.pool.slots[slot].engine.process.id)


def folders(pool: Pool, pattern: str) -> list[Path]:
    return list(pool.folder.path.glob(f"memory/*/session/{pattern}/"))


async def ready(pool: Pool) -> None:
    await pool.until(lambda: not {"starting", "retired"} & set(pool.working_states()), LIMIT_S)
    await pool.until(lambda: all(server["url"] for server in servers(pool)), LIMIT_S)


async def served(pool: Pool, version: int, engines: int) -> None:
    await pool.until(lambda: len(pool.service.pool.serving(version)) == engines, LIMIT_S)


# One node -----------------------------------------------------------------------------------------


async def test_engines_load_the_file_that_the_trainer_wrote(tmp_path, model):
    async with open_pool(tmp_path, model, weights={}) as pool:
        await ready(pool)
        for step in (1, 2, 3, 4):
            body = await upload(pool, policy(pool, step))
            expected = (200, {"version": step, "installed": [0, 1], "relays": ["relay-0"]})
            assert await post(pool, "/v1/publish", body) == expected
            assert await post(pool, "/v1/publish", body) == expected
            written = Path(body["uploads"][0][0]["file"])
            assert pool.seen("publish", version=step)[0]["path"] == str(written.parent)
        assert len(folders(pool, "relay-0/*")) == 2
        assert {(e["transport"], e["proof"]) for e in pool.seen("install")} == {("memory", "exact")}
        assert pool.service.status()["transport"] == "memory" and servers(pool)[0]["holds"] == [
            3,
            4,
        ]
        directory = await get(pool, "/v1/holders")
        assert [(w["step"], w["relays"]) for w in directory["wanted"]] == [(4, ["relay-0"])]
        (holder,) = directory["holders"]
        assert holder.keys() >= {"name", "url", "pid", "start_time", "host", "silent_s"}
        assert (holder["used"], holder["gives_to"], holder["failing"]) == (0, None, [])
        nbytes = sum(tensor.nbytes for tensor in policy(pool, 4).manifest.tensors.values())
        held = [(h["step"], h["whole"], h["nbytes"]) for h in holder["held"]]
        assert held == [(3, True, nbytes), (4, True, nbytes)]
        assert (await publish(pool, 1))["version"] == 5, "a trainer went back to a checkpoint"
        assert await pool.publish(6) == (6, [0, 1]), "folders are still accepted"
        assert pool.seen("install")[-1]["transport"] == "disk"
    assert not list((tmp_path / "memory").iterdir())


async def test_dead_frozen_and_rival_writers_do_not_touch_what_is_served(tmp_path, model):
    async with open_pool(tmp_path, model, weights={}, engines=1) as pool:
        await ready(pool)
        frozen = await upload(pool, policy(pool, 1, scale=9.0))
        mapping = MappedFile(Path(frozen["uploads"][0][0]["file"]))
        rival = await upload(pool, policy(pool, 1, scale=5.0))
        assert (await publish(pool, 1))["version"] == 1
        assert (await post(pool, "/v1/publish", rival))[1]["version"] == 1
        assert policy(pool, 1).is_in(pool.seen("publish")[0]["path"]), "the first one counts"
        for step in (2, 3):
            await publish(pool, step)
        mapping.data[:] = bytes(mapping.nbytes)
        status, answer = await post(pool, "/v1/publish", frozen)
        assert status == 503 and "abandoned" in answer["error"]
        assert policy(pool, 3).is_in(pool.seen("publish")[-1]["path"])
        assert len(folders(pool, "relay-0/*")) == 2 and pool.service.version == 3


@pytest.mark.parametrize("signum", [signal.SIGKILL, signal.SIGSTOP])
async def test_a_publish_survives_the_loss_of_its_server(tmp_path, model, monkeypatch, signum):
    monkeypatch.setattr(weight_server, "SILENT_LIMIT_S", 3.0)
    async with open_pool(tmp_path, model, weights={}, engines=1) as pool:
        await ready(pool)
        await publish(pool, 1)
        body, victim = await upload(pool, policy(pool, 2)), server_process(pool, 0)
        process.kill(victim, signum)
        assert (await post(pool, "/v1/publish", body))[1]["installed"] == [0]
        assert not victim.alive() and servers(pool)[0]["holds"] == [1, 2]
        (exit_,) = pool.seen("exit")
        cause = "killed by SIGKILL" if signum == signal.SIGKILL else "no answer to /v1/ping"
        assert exit_["subject"] == "relay-0" and cause in exit_["cause"]
        assert not pool.seen("fault")


async def test_an_engine_that_is_loading_keeps_its_version_in_memory(tmp_path, model):
    async with open_pool(tmp_path, model, weights={}, install_timeout_s=20.0) as pool:
        await ready(pool)
        await pool.fault(1, sync_s=3.0)
        for step in (1, 2, 3, 4):
            await publish(pool, step, wait="first")
        assert servers(pool)[0]["holds"] == [1, 3, 4]
        await pool.fault(1, sync_s=0)
        await served(pool, 4, 2)
        assert not pool.seen("fault")


@pytest.mark.parametrize("damage", ["flipped", "removed"])
async def test_a_lost_version_is_requested_again_and_costs_no_engine(tmp_path, model, damage):
    async with open_pool(tmp_path, model, weights={}, engines=1, install_timeout_s=20.0) as pool:
        await ready(pool)
        await publish(pool, 1)
        [folder] = folders(pool, "relay-0/*")
        flip(folder, policy(pool, 1), NORM) if damage == "flipped" else shutil.rmtree(folder.parent)
        kill_engine(pool, 0)
        await pool.until(lambda: pool.service.versions.awaits_publish, LIMIT_S)
        (lost,) = [e["cause"] for e in pool.seen("fault") if "is lost" in e["cause"]]
        assert (NORM if damage == "flipped" else "no weight server has step 1") in lost
        assert not pool.service.pool.serving(1)
        assert (await publish(pool, 1))["version"] == 2
        await served(pool, 2, 1)
        assert len(pool.seen("exit", subject="engine-0")) == 1, "only the one that was killed"


@pytest.mark.parametrize("kept", [True, False])
async def test_a_restarted_serving_continues_from_memory_or_asks_again(tmp_path, model, kept):
    async with open_pool(tmp_path, model, weights={}, engines=1) as pool:
        await publish(pool, 1)
        shutil.copytree(tmp_path / "memory", tmp_path / "kept")
    if kept:
        shutil.copytree(tmp_path / "kept", tmp_path / "memory", dirs_exist_ok=True)
    async with open_pool(tmp_path, model, weights={}, engines=1) as pool:
        assert pool.service.version == 1, "it never falls back"
        if kept:
            await served(pool, 1, 1)
            assert not pool.seen("publish")
            return
        await pool.until(lambda: pool.service.versions.awaits_publish, LIMIT_S)
        answer = await get(pool, "/v1/version")
        assert (answer["serving"], answer["awaits_publish"]) == (0, "lost version 1")
        assert (await publish(pool, 1))["version"] == 2
        assert "awaits_publish" not in await get(pool, "/v1/version")


@pytest.mark.parametrize("code, told", [(1, "was started 5 times"), (2, "refused")])
async def test_a_server_that_never_comes_up_ends_serving(tmp_path, model, monkeypatch, code, told):
    monkeypatch.setattr("torchtitan_rl_ft.supervisor.restarts.START_BACKOFF_S", 0.01)
    monkeypatch.setattr(ServerSettings, "command", [sys.executable, "-c", f"exit({code})"])
    async with open_pool(tmp_path, model, weights={}, engines=1) as pool:
        with pytest.raises(SidecarFailed, match=told) as failed:
            await asyncio.wait_for(pool.service.run_until_failed(), LIMIT_S)
        assert failed.value.permanent == (code == 2)
        assert "relay-0 (weights.holders)" in str(failed.value)


async def test_invalid_requests_are_refused_and_change_nothing(tmp_path, model):
    async with open_pool(tmp_path, model, weights={}, engines=1) as pool:
        await ready(pool)
        await publish(pool, 1)
        other = await upload(pool, policy(pool, 2, change={NORM: np.zeros(3, np.float32)}))
        body = await upload(pool, policy(pool, 2))
        [(target, chunks)] = body["uploads"]
        for request, status, text in (
            (other, 409, f"tensor {NORM} is ('F32', [3]), in earlier versions"),
            ({**body, "step": 3}, 409, "the manifest holds step 2"),
            ({**body, "manifest": None, "uploads": []}, 409, "send a path or a manifest"),
            ({**body, "wait_relays": "some"}, 400, "wait_relays"),
            ({**body, "deadline_s": 0}, 400, "deadline_s"),
            ({**body, "uploads": [(target, [len(chunks)])]}, 400, "not in `manifest`"),
            ({**body, "uploads": [({**target, "server": "x"}, chunks)]}, 503, "no weight server x"),
            ({**body, "uploads": [(target, chunks[1:])]}, 503, "no weight server has step 2"),
        ):
            answer = await post(pool, "/v1/publish", request)
            assert answer[0] == status and text in answer[1]["error"], answer
        assert (await post(pool, "/v1/reserve", {"step": 1, "nbytes": 0}))[0] == 400
        async with pool.http.post(pool.url + "/v1/reserve", json={}) as response:
            assert response.status == 401
        assert pool.service.version == 1 and pool.states() == ["serving"]
        assert (await publish(pool, 2))["version"] == 2


async def test_a_serving_without_weight_servers_says_so(tmp_path, model):
    async with open_pool(tmp_path, model, engines=0) as pool:
        request = PublishRequest(step=1, token="t", deadline_s=5.0)
        with pytest.raises(PublishRefused, match="no weight servers"):
            await pool.service.versions.publish(request, lambda: None)


# Several nodes ------------------------------------------------------------------------------------


@pytest.fixture(params=["", pytest.param("lo", marks=needs_nixl)], ids=["patches", "nixl"])
def link(request):
    return {"ucx_devices": request.param}


async def test_unchanged_weights_travel_as_empty_patches_and_are_proven(tmp_path, model):
    async with open_pool(tmp_path, model, weights={"holders": 3}) as pool:
        await ready(pool)
        for step in (1, 2, 3):
            body = await upload(pool, written := policy(pool, step, scale=1.0), nodes=(0, 1))
            status, answer = await post(pool, "/v1/publish", {**body, "wait_relays": "all"})
            assert (status, answer["installed"]) == (200, [0, 1])
            (fetch,) = pool.seen("fetch", step=step, subject="relay-2")
            share = fetch["wire_bytes"] / written.manifest.nbytes
            assert share > 1 if step == 1 else 0 < share < 0.01
        assert {e["proof"] for e in pool.seen("install")} == {"exact"} and not pool.seen("warn")


async def test_each_node_gets_a_version_once_and_relays_it(tmp_path, model, link):
    async with open_pool(tmp_path, model, weights={"holders": 4, **link}) as pool:
        await ready(pool)
        answer = await publish(pool, 1, wait_relays="all")
        assert answer["installed"] == [0, 1] and len(answer["relays"]) == 4
        origins = {e["subject"]: set(e["bytes_from"]) for e in pool.seen("fetch")}
        assert origins.pop("relay-0") == {"trainer"} and len(origins) == 3
        assert set().union(*origins.values()) > {"relay-0"}, "a receiver became a sender"
        assert sum(h["used"] for h in (await get(pool, "/v1/holders"))["holders"]) == 3

        # The ranks of a group are on two nodes, so no server has the whole version at first.
        answer = await publish(pool, 2, nodes=(2, 3), wait_relays="all")
        assert answer["installed"] == [0, 1] and len(answer["relays"]) == 4
        assert all(map(policy(pool, 2).is_in, folders(pool, "*/step-2-*")))
        assert len(pool.seen("fetch", step=2)) == 4 and not pool.seen("warn")
        for step in (3, 4):
            await publish(pool, step, nodes=(step,), wait_relays="all")
        assert len(list(tmp_path.glob(f"memory/*/*/*/*/{WEIGHTS_FILE}"))) == 2 * 4


@pytest.mark.parametrize("damage", ["flipped", "removed"])
async def test_a_node_repairs_its_copy_from_another(tmp_path, model, link, damage):
    async with open_pool(
        tmp_path, model, weights={"holders": 2, **link}, install_timeout_s=20.0
    ) as pool:
        await ready(pool)
        await publish(pool, 1, wait_relays="all")
        [folder] = folders(pool, "relay-1/*")
        if damage == "flipped":
            flip(folder, policy(pool, 1), NORM)
        else:
            shutil.rmtree(folder)
            process.kill(server_process(pool, 1))
        kill_engine(pool, 1)
        await pool.until(lambda: len(pool.seen("install", subject="engine-1")) == 2, LIMIT_S)
        assert set(pool.seen("fetch", subject="relay-1")[1]["bytes_from"]) == {"relay-0"}
        assert any(NORM in e["cause"] for e in pool.seen("fault")) == (damage == "flipped")
        assert len(pool.seen("exit", subject="engine-1")) == 1


async def test_bytes_damaged_at_the_sender_reach_no_other_node(tmp_path, model, link):
    async with open_pool(tmp_path, model, weights={"holders": 2, **link}) as pool:
        await ready(pool)
        await publish(pool, 1, wait_relays="all")
        body = await upload(pool, written := policy(pool, 2), nodes=(0, 1))
        for target, _ in body["uploads"]:
            flip(Path(target["file"]).parent, written, NORM)
        assert (await post(pool, "/v1/publish", body))[0] == 503
        # The receiver notices, or the sender if its own copy is complete first.
        damage = re.compile(rf"tensor {NORM}( in \S+)? differs from its checksum")
        assert any(damage.search(e["cause"]) for e in pool.seen("warn"))
        assert len(pool.service.pool.serving(1)) == 2, "engines keep the old version"
        assert (await publish(pool, 2, nodes=(0, 1)))["installed"] == [0, 1]


@pytest.mark.parametrize("signum", [signal.SIGCONT, signal.SIGKILL])
async def test_a_frozen_node_delays_only_its_own_engine(tmp_path, model, link, signum):
    async with open_pool(
        tmp_path, model, weights={"holders": 3, **link}, install_timeout_s=30.0
    ) as pool:
        await ready(pool)
        process.kill(frozen := server_process(pool, 1), signal.SIGSTOP)
        for step in (1, 2, 3):
            assert (await publish(pool, step, wait="first"))["installed"] == [0]
        answer = await publish(pool, 3, wait="none", wait_relays="all")
        assert answer["relays"] == ["relay-0", "relay-2"]
        process.kill(frozen, signum)
        await served(pool, 3, 2)
        assert not pool.seen("exit", subject="engine-1") and not pool.seen("fault")


async def test_a_crawling_pull_keeps_no_sender_and_no_memory_from_others(
    tmp_path, model, monkeypatch
):
    call, began, ended = weight_server.WeightServer.call, asyncio.Event(), asyncio.Event()
    unlimited = set()

    async def crawl_to_relay_2(server, request, answer, timeout_s):
        if isinstance(request, Receive):
            if timeout_s == math.inf:
                unlimited.add("pull" if request.wanted else "allocation")
            if server.name == "relay-1":
                await began.wait()
            elif request.wanted:
                began.set()
                await ended.wait()
        return await call(server, request, answer, timeout_s)

    monkeypatch.setattr(weight_server.WeightServer, "call", crawl_to_relay_2)
    weights = {"holders": 3, "fetch_timeout_s": 1.0}
    async with open_pool(tmp_path, model, weights=weights, install_timeout_s=20.0) as pool:
        await ready(pool)
        for step in (1, 2, 3):
            assert (await publish(pool, step))["installed"] == [0, 1]
        assert [server["holds"] for server in servers(pool)] == [[1, 2, 3], [2, 3], []]
        ended.set()
        await pool.until(lambda: servers(pool)[2]["holds"] == [1, 3], LIMIT_S)
        assert unlimited == {"pull"} and not pool.seen("warn")


async def test_a_parked_server_is_replaced_by_another(tmp_path, model, link, monkeypatch):
    monkeypatch.setattr("torchtitan_rl_ft.supervisor.sidecar.MAX_STARTS", 1)
    parking = ParkingTimes(60, 0.2)
    async with open_pool(tmp_path, model, weights={"holders": 2, **link}, parking=parking) as pool:
        await ready(pool)
        process.kill(server_process(pool, 1))
        await pool.until(lambda: pool.seen("park", phase="parked", subject="relay-1"))
        answer = await publish(pool, 1, nodes=(1,), wait_relays="all")
        assert answer == {"version": 1, "installed": [0, 1], "relays": ["relay-0"]}
        await pool.service.scale(None)
        await pool.until(lambda: pool.seen("fetch", subject="relay-1"), LIMIT_S)
        assert pool.seen("park", phase="recovered", subject="relay-1")
        for index in (0, 1):
            process.kill(server_process(pool, index))
        with pytest.raises(SidecarFailed, match=r"no weight server is left: .*attempt_1\.log"):
            await pool.service.run_until_failed()
