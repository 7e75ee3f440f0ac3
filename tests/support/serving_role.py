"""One pair of real SGLang engines behind a real serving role, for the tests of one file."""

from __future__ import annotations

import asyncio
import json
import os
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import httpx
import psutil
import pytest

FAKES = Path(__file__).parents[1] / "fakes"
sys.path.insert(0, str(FAKES))  # benchmarks import this file too

from policies import tiny_model, token_of, write_policy  # noqa: E402

from torchtitan_rl_ft.base.rpc.client import RoleClient  # noqa: E402
from torchtitan_rl_ft.base.run_folder import SECRET_ENV, RunFolder  # noqa: E402
from torchtitan_rl_ft.journal.chunk_stream import ChunkReader  # noqa: E402
from torchtitan_rl_ft.journal.samples import Sample  # noqa: E402
from torchtitan_rl_ft.models.token_records import kinds  # noqa: E402
from torchtitan_rl_ft.serving.engines.records import EngineRecord, EngineRecords, end_recorded  # noqa: E402

TOKEN = "token-of-the-integration-tests"


def tree_of(pid: int) -> set[int]:
    root = psutil.Process(pid)
    return {root.pid, *(c.pid for c in root.children(recursive=True))}


def living(pids: set[int]) -> set[int]:
    found = set()
    for pid in pids:
        try:
            if psutil.Process(pid).status() != psutil.STATUS_ZOMBIE:
                found.add(pid)
        except psutil.NoSuchProcess:
            continue
    return found


@dataclass
class ServingRole:
    """A serving role in a process of its own."""

    folder: RunFolder
    model: Path
    process: subprocess.Popen[bytes]
    client: RoleClient

    def status(self) -> dict[str, Any]:
        return self.client.get("/v1/status", deadline_s=10)

    def engines(self) -> list[dict[str, Any]]:
        return self.status()["engines"]

    def _records(self) -> list[EngineRecord]:
        [file] = (self.folder.path / "state").rglob("engines.json")
        return EngineRecords(file).read()

    def admin_key(self, slot: int) -> str:
        return next(r.admin_key for r in self._records() if r.slot == slot)

    @property
    def api_key(self) -> str:
        return next((r.api_key for r in self._records()), "none")

    @property
    def key(self) -> dict[str, str]:
        """The headers of a request to an engine itself."""
        return {"Authorization": f"Bearer {self.api_key}"}

    def ask_engine(self, engine: dict[str, Any], route: str) -> Any:
        answer = httpx.get(engine["url"] + route, headers=self.key, trust_env=False)
        return answer.raise_for_status().json()

    def states(self) -> list[str]:
        return [e["state"] for e in self.engines()]

    def publish(
        self, step: int, *, wait: str = "all", deadline_s: float = 60.0, **policy: Any
    ) -> dict[str, Any]:
        path, digest = write_policy(self.folder.weights, self.model, step, **policy)
        body = {
            "step": step,
            "token": policy.get("token") or token_of(step),
            "path": str(path),
            "manifest_digest": digest,
            "wait": wait,
            "deadline_s": deadline_s,
        }
        return self.client.post("/v1/publish", body, deadline_s=deadline_s + 5)

    def generate(self, name: str, **fields: Any) -> list[dict[str, Any]]:
        body = {
            "request_id": name,
            "input_ids": [3, 4, 5],
            "n": 2,
            "sampling": {"max_new_tokens": 8, "ignore_eos": True},
            "seeds": None,
            "timeout_s": 60.0,
            **fields,
        }
        return self.client.post("/v1/generate", body, deadline_s=max(70, body["timeout_s"] + 10))[
            "samples"
        ]

    def generate_with_routes(
        self, name: str, kind: Any, on_chunk: Any = None, **fields: Any
    ) -> list[Sample]:
        """The samples with their records of this `kind`, which only streamed chunks carry.
        `on_chunk` gets each chunk as it arrives."""
        body = {"request_id": name, "timeout_s": 200.0, "packed": True, **fields}
        body |= {"partial_interval_tokens": 4, "records": kinds.to_json([kind])}
        address, secret = self.folder.role("serving"), {"Authorization": f"Bearer {TOKEN}"}
        assert address is not None
        url, reader = f"{address.url}/v1/generate", ChunkReader()
        options = {"json": body, "headers": secret, "timeout": 210, "trust_env": False}
        samples = [Sample() for _ in range(body["n"])]
        with httpx.stream("POST", url, **options) as answer:
            assert answer.is_success, answer.read()
            lines = (chunks for data in answer.iter_bytes() for chunks in reader.feed(data))
            for chunk in (chunk for chunks in lines for chunk in chunks):
                assert samples[chunk.sample].apply(chunk)
                if on_chunk:
                    on_chunk(chunk)
        assert "samples" in (reader.result or ()), reader.result
        return samples

    def until(self, predicate: Any, timeout_s: float = 120.0) -> float:
        """Seconds until `predicate()` holds."""
        start = time.monotonic()
        while not predicate():
            if time.monotonic() - start > timeout_s:
                raise AssertionError(f"not within {timeout_s} s: {self.status()}")
            if self.process.poll() is not None:
                raise AssertionError(f"serving has ended: {self.log()[-2000:]}")
            time.sleep(0.05)
        return time.monotonic() - start

    def started(self) -> bool:
        """Whether each slot has ended a start. Before its first one, it shows as retired."""
        engines = self.engines()
        return all(e["state"] != "starting" and e["reason"] != "not started yet" for e in engines)

    def until_started(self, timeout_s: float = 120.0) -> float:
        return self.until(self.started, timeout_s)

    def until_served(self, version: int, timeout_s: float = 120.0) -> float:
        def served() -> bool:
            return all(e["state"] == "serving" and e["version"] == version for e in self.engines())

        return self.until(served, timeout_s)

    def log(self) -> str:
        return (self.folder.path / "role.log").read_text()

    def events(self, kind: str | None = None) -> list[dict[str, Any]]:
        lines = self.folder.events.read_text().splitlines()
        return [e for e in map(json.loads, lines) if kind in (None, e["kind"])]


def fake_engine_flags(folder):
    """For a job of real trainers. The fake engine makes up its log-probs."""
    program = fake_engine_program(folder)
    return "--rollout.engine_python", program, "--recovery.logprob_tolerance", "1000"


def fake_engine_program(folder: Path) -> str:
    """For `rollout.engine_python`: runs the fake engine whatever it is asked to run."""
    program = folder / "fake-python"
    command = f'exec {sys.executable} {FAKES / "fake_sglang.py"} "$@"'
    program.write_text(f"#!/bin/sh\nshift\n{command}\n")
    program.chmod(0o755)
    return str(program)


def start_serving(
    run: Path,
    *,
    model: Path | None = None,
    weights: dict[str, Any] | None = None,
    recovery: dict[str, Any] | None = None,
    max_restarts: int = 2,
    **rollout: Any,
) -> ServingRole:
    """A role that is ready; its engines come up meanwhile."""
    folder = RunFolder(run)
    model = model or tiny_model(folder.model)
    given = {
        "run": str(run),
        "model": str(model),
        "rollout": {"engines": 2, **rollout},
        "weights": weights or {},
        "recovery": {"role_max_restarts": max_restarts, **(recovery or {})},
    }
    with open(run / "role.log", "ab") as log:
        process = subprocess.Popen(
            [sys.executable, str(FAKES / "serving_host.py"), json.dumps(given)],
            env={
                **os.environ,
                SECRET_ENV: TOKEN,
                "OMP_NUM_THREADS": "1",
                "XDG_STATE_HOME": str(run / "state"),
            },
            stdout=log,
            stderr=subprocess.STDOUT,
        )

    def url() -> str | None:
        address = folder.role("serving")
        return address.url if address is not None and address.pid == process.pid else None

    role = ServingRole(folder, model, process, RoleClient("serving", url, TOKEN))
    end = time.monotonic() + 60
    while url() is None:
        if process.poll() is not None or time.monotonic() > end:
            process.kill()
            raise AssertionError(f"serving did not start: {role.log()[-2000:]}")
        time.sleep(0.02)
    return role


def end_sessions(run: Path) -> None:
    """End what a killed role has left: its engines, and its warden, which goes with the folder."""
    for session in (run / "state" / "torchtitan_rl_ft" / "sessions").glob("*"):
        for record in EngineRecords(session / "engines.json").read():
            asyncio.run(end_recorded(record, time.monotonic() + 5))
        shutil.rmtree(session, ignore_errors=True)


@contextmanager
def serving_role(run: Path, **rollout: Any) -> Iterator[ServingRole]:
    role = start_serving(run, **rollout)
    try:
        yield role
    finally:
        if role.process.poll() is None:
            role.process.send_signal(signal.SIGTERM)
            role.process.wait(30)
        role.client.close()


@contextmanager
def two_real_engines(run: Path, **recovery: Any) -> Iterator[ServingRole]:
    """A role whose engines serve a version, and may be killed many times."""
    limits = {"max_restarts": 19, "engine_start_timeout_s": 300.0}
    with serving_role(run, recovery=recovery, **limits) as role:
        role.until_started()
        role.publish(0)
        yield role


@pytest.fixture(scope="module")
def real_serving(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ServingRole]:
    with two_real_engines(tmp_path_factory.mktemp("serving")) as role:
        yield role
