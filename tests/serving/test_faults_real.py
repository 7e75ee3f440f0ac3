"""Real SGLang engines that die or lose their caller, and how soon serving acts on that."""

from __future__ import annotations

import os
import signal
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import httpx
import psutil
import pytest
from serving_role import (
    TOKEN,
    ServingRole,
    end_sessions,
    living,
    serving_role,
    start_serving,
    tree_of,
    two_real_engines,
)
from tombstone import Tombstone

from torchtitan_rl_ft.base.host.footprint import IPC_PREFIXES, SHM
from torchtitan_rl_ft.base.run_folder import ProcessId
from torchtitan_rl_ft.job.chaos import faults

pytestmark = [pytest.mark.extended, pytest.mark.alone, pytest.mark.timeout(150)]

LONG = {"max_new_tokens": 480, "ignore_eos": True}


def test_an_abandoned_request_ends_in_the_engine_too(real_serving: ServingRole) -> None:
    real_serving.generate("the first pass of an engine is slow", n=48)
    address = real_serving.folder.role("serving")
    assert address is not None
    body = {
        "request_id": "abandoned",
        "input_ids": [3, 4, 5],
        "n": 48,
        "sampling": LONG,
        "timeout_s": 60,
    }
    headers = {"Authorization": f"Bearer {TOKEN}"}
    with pytest.raises(httpx.ReadTimeout):
        httpx.post(f"{address.url}/v1/generate", json=body, headers=headers, timeout=0.5)
    took = real_serving.until(lambda: real_serving.status()["in_flight"] == 0, 10)
    assert took < 2.0
    took += real_serving.until(lambda: not running_requests(real_serving), 10)
    assert took < 2.0


def running_requests(role: ServingRole) -> int:
    """Requests that SGLang itself counts."""
    loads = [role.ask_engine(e, "/v1/loads")["loads"][0] for e in role.engines()]
    return sum(load["num_running_reqs"] + load["num_waiting_reqs"] for load in loads)


@pytest.fixture
def patient(tmp_path: Path) -> Iterator[ServingRole]:
    """A role that does not take a stopped engine for hung."""
    with two_real_engines(tmp_path, allowed_stall_s=300.0) as role:
        yield role


def test_a_killed_engine_is_replaced_and_loses_no_request(patient: ServingRole) -> None:
    first, second = patient.engines()
    before = patient.status()["version"]
    drawn = patient.status()["drawn_tokens"]
    victims = tree_of(second["pid"])
    with ThreadPoolExecutor(16) as threads, ExitStack() as held:
        asked = [
            threads.submit(patient.generate, f"kill-{i}", n=4, sampling=LONG) for i in range(16)
        ]
        patient.until(lambda: patient.status()["drawn_tokens"] > drawn)
        patient.until(lambda: patient.engines()[1]["in_flight"] > 0)
        os.kill(second["pid"], signal.SIGKILL)
        killed = time.monotonic()
        patient.until(lambda: patient.engines()[1]["state"] != "serving", 5)
        assert time.monotonic() - killed < 1.0
        patient.until(lambda: exits_of(patient, second["pid"]) != [], 10)
        tombstone = Tombstone(second["url"])
        # The replacement is held in its start, however long the survivor takes.
        patient.until(lambda: patient.engines()[1]["pid"] not in (None, second["pid"]))
        held.enter_context(faults.stopped(ProcessId.of(patient.engines()[1]["pid"])))
        samples = [s for future in asked for s in future.result()]
        assert len(samples) == 64
        assert all(len(s["output_ids"]) == 480 for s in samples)
        # The check at the end of a rollout, versions that are published while the new one boots,
        # and requests.
        began = time.monotonic()
        checked = patient.client.post("/v1/check", {"timeout_s": 5}, deadline_s=10)
        assert time.monotonic() - began < 5.0
        assert checked == {"checked": 1, "retired": []}  # the survivor is all there is
        for step in (7, 8):
            published = patient.publish(step, scale=1 + step / 100, wait="first")
            assert published["installed"] == [0]
            assert {s["engine"] for s in patient.generate(f"beside-{step}")} == {"engine-0"}
        patient.client.post("/v1/check", {"timeout_s": 5}, deadline_s=10)
    version = patient.status()["version"]
    patient.until_served(version)
    tombstone.close()
    assert tombstone.visits == []
    now_first, now_second = patient.engines()
    assert (now_first["pid"], now_first["url"]) == (first["pid"], first["url"])
    assert now_second["pid"] != second["pid"]
    assert now_second["restarts"] == second["restarts"] + 1
    assert not living(victims)
    [exit_event] = exits_of(patient, second["pid"])
    assert exit_event["data"]["signal"] == signal.SIGKILL
    assert exit_event["data"]["last_lines"]
    # Out of routing; dead, forgotten, started, up, installed at the newest version, proved, only
    # then serving.
    assert version == before + 2
    life = [e for e in patient.events() if e.get("data", {}).get("subject") == "engine-1"]
    [*_, last] = [e for e in life[: life.index(exit_event)] if e["kind"] == "transition"]
    assert last["data"]["new"] == "retired"
    life = life[life.index(exit_event) :]
    order = [(e["kind"], e["data"].get("new"), e.get("version")) for e in life]
    assert [o for o in order if o[0] in ("exit", "spawn", "ready", "install", "transition")] == [
        ("exit", None, None),
        ("spawn", None, None),
        ("ready", None, None),
        ("transition", "stale", None),
        ("transition", "installing", None),
        ("install", None, version),
        ("transition", "serving", version),
    ]
    info = patient.ask_engine(now_second, "/model_info")
    assert info["weight_version"] == str(version)


def exits_of(role: ServingRole, pid: int) -> list[dict]:
    return [e for e in role.events("exit") if e["data"]["pid"] == pid]


def test_killed_workers_are_noticed_at_once(real_serving: ServingRole) -> None:
    """The scheduler of one engine, the detokenizer of the other: the servers are still up."""
    workers = ["sglang::scheduler", "sglang::detokenizer"]
    engines = real_serving.engines()
    trees = set[int]().union(*(tree_of(e["pid"]) for e in engines))
    for engine, worker in zip(engines, workers, strict=True):
        [child] = [
            c
            for c in psutil.Process(engine["pid"]).children(recursive=True)
            if " ".join(c.cmdline()).startswith(worker)
        ]
        child.kill()
    pids = {e["pid"] for e in engines}
    assert real_serving.until(lambda: not pids & {e["pid"] for e in real_serving.engines()}) < 2.0
    exits = real_serving.events("exit")
    for engine, worker in zip(engines, workers, strict=True):
        [cause] = [e["cause"] for e in exits if e["data"]["pid"] == engine["pid"]]
        assert worker in cause
    assert real_serving.generate("waits for a new engine")
    real_serving.until_served(real_serving.status()["version"])
    assert not living(trees)


def process_of(engine: dict[str, Any]) -> ProcessId:
    return ProcessId(engine["pid"], engine["start_time"])


def scheduler_of(engine: dict[str, Any]) -> ProcessId:
    [found] = [
        p.pid
        for p in psutil.Process(engine["pid"]).children(recursive=True)
        if " ".join(p.cmdline()).startswith("sglang::scheduler")
    ]
    return ProcessId.of(found)


def test_a_real_engine_that_dies_in_an_update_holds_nobody_up(real_serving: ServingRole) -> None:
    """Its scheduler is stopped, so that the death falls into the update for certain."""
    real_serving.publish(200, scale=1.2)
    survivor, victim = real_serving.engines()
    before = real_serving.status()["version"]
    faults.stop(scheduler_of(victim), whole_tree=False)
    with ThreadPoolExecutor(1) as threads:
        publishing = threads.submit(real_serving.publish, 201, scale=1.3)
        real_serving.until(lambda: real_serving.engines()[0]["version"] == before + 1, 20)
        assert real_serving.engines()[1]["state"] == "installing"
        faults.kill(process_of(victim))
        killed = time.monotonic()
        answer = publishing.result(timeout=30)
        assert time.monotonic() - killed < 5.0
    assert answer == {"version": before + 1, "installed": [0]}
    samples = real_serving.generate("after a death in an update")
    assert {(s["engine"], v) for s in samples for v in s["versions"]} == {("engine-0", before + 1)}
    real_serving.until_served(before + 1)
    first, second = real_serving.engines()
    assert (first["pid"], first["restarts"]) == (survivor["pid"], survivor["restarts"])
    assert second["pid"] != victim["pid"]


def shared_memory() -> set[str]:
    return {p.name for p in SHM.iterdir() if p.name.startswith(IPC_PREFIXES)}


def test_engines_outlive_a_killed_role_and_versions_go_on(tmp_path: Path) -> None:
    """In the middle of requests; then a standby engine takes over; then nothing is left."""
    before = shared_memory()
    settings = {"engines": 1, "standby_engines": 1}
    role = start_serving(tmp_path, **settings)
    try:
        role.until(lambda: role.states() == ["stale", "standby"])
        assert role.publish(0)["version"] == 1
        engines = role.engines()
        trees = set().union(*(tree_of(e["pid"]) for e in engines))
        assert len(trees) >= 6
        with ThreadPoolExecutor(1) as threads:
            lost = threads.submit(role.generate, "lost", n=24, sampling=LONG, timeout_s=5)
            role.until(lambda: running_requests(role) >= 24, 10)
            role.process.kill()
            role.process.wait(10)
            assert lost.exception() is not None
    except BaseException:
        role.process.kill()
        end_sessions(tmp_path)  # the engines would outlive a failed test too
        raise
    finally:
        role.process.kill()
        role.client.close()
    killed = time.monotonic()
    with serving_role(tmp_path, **settings) as again:
        again.until(lambda: again.states() == ["serving", "standby"])
        print(f"serving again {time.monotonic() - killed:.2f} s after the role was started")
        assert [e["pid"] for e in again.engines()] == [e["pid"] for e in engines]
        assert living(trees) == trees
        installs = again.events("install")
        assert [e["data"]["load_ms"] > 0 for e in installs] == [True, False]  # proved, not loaded
        assert running_requests(again) == 0
        assert {v for s in again.generate("a") for v in s["versions"]} == {1}
        assert again.publish(0)["version"] == 1
        assert again.publish(1, scale=1.1)["version"] == 2

        os.kill(engines[0]["pid"], signal.SIGKILL)
        took = again.until(lambda: again.engines()[1]["state"] == "serving")
        print(f"the standby engine serves {took:.2f} s after the kill")
        assert took < 5.0  # 0.3 s on an idle machine
        shown = again.engines()
        assert [e["duty"] for e in shown] == ["standby", "active"]
        assert (shown[1]["pid"], shown[1]["version"]) == (engines[1]["pid"], 2)
        assert {s["engine"] for s in again.generate("b")} == {"engine-1"}
        trees |= set().union(*(tree_of(e["pid"]) for e in again.engines() if e["pid"]))
        assert again.client.post("/v1/shutdown", {}, deadline_s=30) == {}
        assert again.process.wait(10) == 0
    assert not living(trees)
    assert shared_memory() - before == set()
    assert not list((tmp_path / "serving").glob("engine-*"))
