"""The serving role over real SGLang engines."""

from __future__ import annotations

import asyncio
import json
import os
import subprocess
import sys
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import aiohttp
import httpx
import psutil
import pytest
import transcript
from policies import tiny_model, token_of, write_policy
from serving_role import (
    FAKES,
    TOKEN,
    ServingRole,
    living,
    start_serving,
    tree_of,
)

from torchtitan_rl_ft.base.concurrency.changes import Changes
from torchtitan_rl_ft.base.events.log import EventList
from torchtitan_rl_ft.base.exit_codes import ExitCode
from torchtitan_rl_ft.base.rpc.client import RoleRefused
from torchtitan_rl_ft.base.run_folder import SECRET_ENV
from torchtitan_rl_ft.base.version import Version
from torchtitan_rl_ft.journal.samples import GenerateRequest, Sample
from torchtitan_rl_ft.serving.engines.client import EngineClient
from torchtitan_rl_ft.serving.sampling.router import Router
from torchtitan_rl_ft.weights.installer import Installer
from torchtitan_rl_ft.weights.proof import EngineLayout, Proof, make_proofs
from torchtitan_rl_ft.weights.transports.base import NumberedVersion
from torchtitan_rl_ft.weights.transports.disk import DiskTransport

pytestmark = [pytest.mark.extended, pytest.mark.timeout(150)]

LONG = {"max_new_tokens": 480, "ignore_eos": True}


def ask_many(role: ServingRole, names: list[str], **fields: object) -> list[list[dict]]:
    with ThreadPoolExecutor(len(names)) as threads:
        return list(threads.map(lambda n: role.generate(n, **fields), names))


def test_engines_serve_what_was_published_and_proved(real_serving: ServingRole) -> None:
    version = real_serving.publish(1, scale=1.01)["version"]
    shown = real_serving.client.get("/v1/version", after=version - 1, timeout_s=5, deadline_s=10)
    assert shown == {"version": version, "step": 1, "token": token_of(1), "serving": 2}
    assert real_serving.status()["proof"] == "exact"
    for engine in real_serving.engines():
        info = real_serving.ask_engine(engine, "/model_info")
        assert info["weight_version"] == str(version)
    samples = [s for g in ask_many(real_serving, [f"d1-{i}" for i in range(4)]) for s in g]
    assert {s["engine"] for s in samples} == {"engine-0", "engine-1"}
    for sample in samples:
        assert sample["versions"] == [version] * 8
        assert len(sample["logprobs"]) == len(sample["output_ids"]) == 8
        assert sample["finish_reason"] == "length"


def test_seeds_give_the_same_tokens_whatever_the_order(real_serving: ServingRole) -> None:
    one = real_serving.generate("s1", n=4, seeds=[11, 12, 13, 14])
    two = real_serving.generate("s2", n=4, seeds=[14, 13, 12, 11])
    assert [s["output_ids"] for s in one] == [s["output_ids"] for s in reversed(two)]
    assert len({tuple(s["output_ids"]) for s in one}) == 4
    free = real_serving.generate("s3", n=4)
    assert len({tuple(s["output_ids"]) for s in free}) == 4
    again = real_serving.generate("s3", n=4)
    assert again == free  # one request, asked twice


def test_later_turns_find_their_prefix_in_the_engines_cache(real_serving: ServingRole) -> None:
    def cached_tokens(url: str, ids: list[int]) -> int:
        body = {"input_ids": ids, "sampling_params": {"max_new_tokens": 1}, "return_logprob": True}
        answer = httpx.post(url + "/generate", json=body, headers=real_serving.key, timeout=60)
        return answer.json()["meta_info"]["cached_tokens"]

    homes = set()
    for key, row in (("a", [15, 14] * 20), ("b", [14, 15] * 20)):
        engines = set()
        for turn, seeds in enumerate(([1, 2], [2], [2])):
            *_, reply = real_serving.generate(
                f"{key}.{turn}", input_ids=row, n=len(seeds), seeds=seeds, affinity=key
            )
            row = [*row, *reply["output_ids"], 7, 8, 9]
            engines.add(reply["engine"])
        [home] = engines
        cached = {
            f"engine-{e['slot']}": cached_tokens(e["url"], row) for e in real_serving.engines()
        }
        assert cached.pop(home) == len(row) - 4  # but the last sampled token and the observation
        assert max(cached.values()) < 4
        homes.add(home)
    assert len(homes) == 2


def test_an_answer_ends_with_the_end_token(real_serving: ServingRole) -> None:
    sampling = {"max_new_tokens": 64, "temperature": 1.0}
    samples = real_serving.generate("e1", n=8, sampling=sampling)
    stopped = [s for s in samples if s["finish_reason"] == "stop"]
    assert stopped
    assert all(s["output_ids"][-1] == 2 and 2 not in s["output_ids"][:-1] for s in stopped)


def test_bad_requests_name_what_is_wrong(real_serving: ServingRole) -> None:
    cases = [
        ({"input_ids": [3, 99]}, "the model's vocabulary is 0..15"),
        ({"input_ids": [3] * 600}, "model's (maximum )?context length"),
        ({"sampling": {"no_such": 1}}, "unknown field `no_such`"),
        ({"sampling": {"n": 2}}, "set by n and seeds"),
        ({"seeds": [1]}, "1 seeds for 2 samples"),
        ({"n": 0}, r">= 1 - at `\$.n`"),
        ({"timeout_s": 0}, "timeout_s must be a positive number"),
    ]
    for i, (fields, message) in enumerate(cases):
        with pytest.raises(RoleRefused, match=message) as refused:
            real_serving.generate(f"bad-{i}", **fields)
        assert refused.value.status == 400
    assert real_serving.states() == ["serving", "serving"]


def test_every_route_needs_the_token(real_serving: ServingRole) -> None:
    address = real_serving.folder.role("serving")
    assert address is not None
    assert address.url.startswith("http://127.0.0.1:")
    routes = [("GET", "status"), ("GET", "version"), ("POST", "publish"), ("POST", "generate")]
    for method, route in [*routes, ("POST", "shutdown"), ("GET", "no/such")]:
        response = httpx.request(method, f"{address.url}/v1/{route}")
        assert response.status_code == 401
    holders = [
        file
        for file in real_serving.folder.path.rglob("*")
        if file.is_file() and TOKEN.encode() in file.read_bytes()
    ]
    [kept] = holders  # for the next job of the session
    assert (kept.name, kept.parent.parent.name) == ("token", "sessions")
    assert kept.stat().st_mode & 0o777 == 0o600


ADMIN_ROUTES = (
    *(f"update_weights_from_{source}" for source in ("disk", "tensor", "distributed", "ipc")),
    *("begin_weight_update", "end_weight_update", "init_weights_update_group"),
    *("update_weight_version", "weights_checker", "get_weights_by_name"),
    *("load_lora_adapter", "load_lora_adapter_from_tensors", "unload_lora_adapter"),
    *("pause_generation", "continue_generation", "abort_request", "slow_down", "flush_cache"),
    *("release_memory_occupation", "resume_memory_occupation", "set_internal_state"),
)


def test_admin_routes_need_the_engines_own_key(real_serving: ServingRole) -> None:
    with httpx.Client(base_url=real_serving.engines()[0]["url"], trust_env=False) as http:
        for route in ADMIN_ROUTES:
            for headers in ({}, {"Authorization": f"Bearer {real_serving.admin_key(1)}"}):
                assert http.post(route, json={}, headers=headers).status_code == 401, route
        own = {"Authorization": f"Bearer {real_serving.admin_key(0)}"}
        assert http.post("continue_generation", json={}, headers=own).status_code == 200


def test_an_engine_on_loopback_needs_a_key(real_serving: ServingRole) -> None:
    with httpx.Client(base_url=real_serving.engines()[0]["url"], trust_env=False) as http:
        body = {"input_ids": [3, 4], "sampling_params": {"max_new_tokens": 1}}
        assert http.post("generate", json=body).status_code == 401
        assert http.post("generate", json=body, headers=real_serving.key).status_code == 200


@pytest.mark.parametrize("admin", [False, True])
def test_a_key_is_only_in_the_sessions_private_file(real_serving: ServingRole, admin: bool) -> None:
    engine = real_serving.engines()[0]
    key = real_serving.admin_key(0) if admin else real_serving.api_key
    for route in ("/server_info", "/model_info"):
        assert key not in str(real_serving.ask_engine(engine, route))
    assert key not in str([psutil.Process(pid).cmdline() for pid in tree_of(engine["pid"])])
    assert key not in str(real_serving.status())
    files = (f for f in real_serving.folder.path.rglob("*") if f.is_file())
    [kept] = (f for f in files if key.encode() in f.read_bytes())
    assert (kept.name, kept.stat().st_mode & 0o777) == ("engines.json", 0o600)


def test_engines_listen_only_on_loopback(real_serving: ServingRole) -> None:
    tree = tree_of(real_serving.engines()[0]["pid"])
    sockets = [c for pid in tree for c in psutil.Process(pid).net_connections("tcp")]
    assert {c.laddr.ip for c in sockets if c.status == psutil.CONN_LISTEN} == {"127.0.0.1"}


def test_a_running_answer_spans_versions(real_serving: ServingRole) -> None:
    status = real_serving.status()
    before, drawn, wasted = (status[k] for k in ("version", "drawn_tokens", "wasted_tokens"))
    published = threading.Event()

    def ask(i: int) -> list[dict[str, Any]]:
        """One answer after the other: some are under way whenever the version changes."""
        samples: list[dict[str, Any]] = []
        while not (samples and published.is_set()):
            samples += real_serving.generate(f"span-{i}-{len(samples)}", n=4, sampling=LONG)
        return samples

    with ThreadPoolExecutor(8) as threads:
        asked = [threads.submit(ask, i) for i in range(8)]
        try:
            real_serving.until(lambda: real_serving.status()["in_flight"] == 32, 20)
            real_serving.until(lambda: real_serving.status()["drawn_tokens"] > drawn + 32 * 32, 20)
            answer = real_serving.publish(2, scale=1.02)
        finally:
            published.set()
        samples = [s for future in asked for s in future.result()]
    assert answer == {"version": before + 1, "installed": [0, 1]}
    for sample in samples:
        versions = sample["versions"]
        assert len(versions) == 480
        assert versions == sorted(versions)
        assert set(versions) <= {before, before + 1}
    assert any((s["min_version"], s["max_version"]) == (before, before + 1) for s in samples)
    assert real_serving.status()["wasted_tokens"] == wasted


def test_an_added_engine_serves_and_leaves_without_a_loss(real_serving: ServingRole) -> None:
    role, before = real_serving, real_serving.status()
    faults_before = role.events("fault")
    assert role.client.post("/v1/scale", {"engines": 3}, deadline_s=10)["previous"] == 2
    role.until_served(before["version"])
    tree, names = tree_of(role.engines()[2]["pid"]), [f"scale-{i}" for i in range(3)]
    with ThreadPoolExecutor(1) as threads:
        asked = threads.submit(ask_many, role, names, sampling=LONG)
        role.until(lambda: role.engines()[2]["in_flight"])
        role.client.post("/v1/scale", {"engines": 2}, deadline_s=10)
    assert [len(s["output_ids"]) for group in asked.result() for s in group] == [480] * 6
    role.until(lambda: role.states() == ["serving"] * 2)
    assert role.status()["wasted_tokens"] == before["wasted_tokens"]
    assert role.events("fault") == faults_before and not living(tree)


@pytest.mark.parametrize("mode", ["retract", "in_place", "abort"])
def test_installs_in_each_pause_mode(real_serving: ServingRole, mode: str) -> None:
    """On one engine, beside the role, with 16 long requests; a publish afterwards brings it back
    under the role."""
    url = real_serving.engines()[0]["url"]
    start = {"retract": 100, "in_place": 110, "abort": 120}[mode]

    async def run() -> tuple[list[Sample], Router]:
        async with aiohttp.ClientSession() as http:
            keys = {"admin_key": real_serving.admin_key(0), "api_key": real_serving.api_key}
            client, told = EngineClient(http, url, "engine-0", **keys), asyncio.Semaphore(0)
            router = router_of_one(client, start, told.release)
            installer = Installer(DiskTransport(), mode, 20.0)
            releases = [await prepared(real_serving, mode, start, i) for i in range(3)]
            await installer.install(client, *releases[0], None)
            asked = [asyncio.create_task(router.generate(long(seed))) for seed in range(16)]
            for release, proof in releases[1:]:
                for _ in asked:  # each has told something
                    await told.acquire()
                took = await installer.install(client, release, proof, None)
                assert took.paused_s < 10
            return [s for answer in await asyncio.gather(*asked) for s in answer], router

    samples, router = asyncio.run(run())
    assert len(samples) == 16
    for sample in samples:
        assert sample.finish_reason == "length"
        assert len(sample.output_ids) == 480
        assert sample.versions == sorted(sample.versions)
        assert len(set(sample.versions)) >= 2
    assert router.wasted_tokens == 0
    if mode == "abort":
        assert router.continued_tokens >= 16
    else:
        assert router.continued_tokens == 0
    step = {"retract": 4, "in_place": 5, "abort": 6}[mode]
    assert real_serving.publish(step, scale=1.1)["installed"] == [0, 1]


async def prepared(
    role: ServingRole, mode: str, start: int, i: int
) -> tuple[NumberedVersion, Proof]:
    path, digest = write_policy(role.folder.path / mode, role.model, i, scale=1 + i / 50)
    layout = EngineLayout("float32", 1, on_cpu=True)
    proof = (await asyncio.to_thread(make_proofs, path, [layout]))[1][layout]
    return NumberedVersion(start + i, Version(i, token_of(i)), str(path), digest), proof


def long(seed: int) -> GenerateRequest:
    return GenerateRequest(f"r{seed}", [3, 4], 1, LONG, [seed], 60.0)


class StandInEngine(SimpleNamespace):
    """The balancer keeps engines as weak keys, which a plain SimpleNamespace cannot be."""

    __eq__, __hash__ = object.__eq__, object.__hash__


def router_of_one(client: EngineClient, version: int, told: Callable[[], None]) -> Router:
    """A router that knows one engine, which serves whatever happens. `told`: it told tokens."""
    engine = StandInEngine(
        slot=0,
        name=client.name,
        source=f"{client.name}@1",
        client=client,
        version=version,
        group=SimpleNamespace(name="policy"),
        gone=asyncio.Event(),
        in_flight=0,
        begin=lambda samples: None,
        end=lambda samples: None,
        made_progress=lambda now_s: told(),
        plan=SimpleNamespace(unit=0, role=None, external_url=None),
        state=None,
        history=SimpleNamespace(watched_mono_s=0.0),
    )
    engine.engines = (engine,)
    pool: Any = SimpleNamespace(servers=lambda group: [engine])
    return Router(pool, Changes(), EventList(), 60.0, 32, {"policy": set()})


def test_transcript_of_the_real_engine(real_serving: ServingRole, tmp_path: Path) -> None:
    """SGLang still gives the recorded answers that the fake engine is checked against."""
    role = real_serving
    weights, _ = write_policy(tmp_path, role.model, 77, scale=1.5)
    found = transcript.replay(role.engines()[0]["url"], weights, role.admin_key(0))
    expected = json.loads(transcript.RECORDED.read_text())
    for name, answer in expected.items():
        assert without_state(found[name]) == without_state(answer), name
    assert role.publish(7, scale=1.2)["installed"] == [0, 1]  # back under the role


def without_state(answer: dict) -> dict:
    """Versions before the first update and checksums depend on what was served before."""
    return {k: v for k, v in answer.items() if k not in ("version", "versions", "sums")}


# Roles of their own -----------------------------------------------------------------------------


def test_a_model_without_tokenizer_is_refused_at_once(tmp_path: Path) -> None:
    model = tiny_model(tmp_path / "model")
    (model / "tokenizer.json").unlink()
    given = {"run": str(tmp_path), "model": str(model), "rollout": {}}
    done = subprocess.run(
        [sys.executable, str(FAKES / "serving_host.py"), json.dumps(given)],
        capture_output=True,
        text=True,
        timeout=30,
        env={**os.environ, SECRET_ENV: TOKEN},
    )
    assert done.returncode == 2
    assert done.stderr.strip().endswith(
        "holds no tokenizer (tokenizer.json): SGLang cannot start from it"
    )


def test_an_engine_that_refuses_its_arguments_ends_the_role_with_its_words(tmp_path: Path) -> None:
    role = start_serving(tmp_path, engines=1, engine_args=["--no-such-argument"], max_restarts=2)
    assert role.process.wait(60) == ExitCode.CONFIG  # a restart would meet it again
    role.client.close()
    text = role.log()
    assert "rollout.min_engines is 1" in text
    assert "engine-0 refused its command line (rollout.engine_args)" in text
    assert "unrecognized arguments: --no-such-argument" in text
    assert "attempt_1.log" in text
