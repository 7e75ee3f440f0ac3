"""A trainer gets its version's number at once, and serving verifies the weights meanwhile. Real
serving and weight servers, fake engines."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest
from policies import tiny_model
from safetensors.torch import load_file
from serving_pool import TOKEN, Pool, open_pool

from torchtitan_rl_ft.base.rpc.client import RoleClient
from torchtitan_rl_ft.base.version import Version
from torchtitan_rl_ft.serving.policy import incoming
from torchtitan_rl_ft.trainer.group_link import GroupLink
from torchtitan_rl_ft.trainer.publishing.publisher import PolicyPublisher, PublishSettings
from torchtitan_rl_ft.weights.image import WEIGHTS_FILE

pytestmark = [pytest.mark.extended, pytest.mark.timeout(120)]
either_transport = pytest.mark.parametrize("transport", ["memory", "disk"])


class Trainer:
    """While `proofs` is clear, serving stands still before it reads a version's bytes."""

    def __init__(self, pool: Pool, transport: Any, sync: bool) -> None:
        self.pool, self.proofs, self.waiting = pool, asyncio.Event(), asyncio.Event()
        self._weights = load_file(pool.model / WEIGHTS_FILE)
        settings = PublishSettings(transport, pool.model, 1 << 20, 0, sync)
        serving = RoleClient("serving", lambda: pool.url, TOKEN)
        self._publisher = PolicyPublisher(
            settings, self, serving, GroupLink(), pool.folder, lambda: None
        )

    def tensors(self) -> dict[str, Any]:
        self._weights = {name: tensor * 1.1 for name, tensor in self._weights.items()}
        return self._weights

    def publish(self, step: int) -> asyncio.Task[int]:
        return asyncio.create_task(asyncio.to_thread(self._publisher.publish, version(step)))

    def damage(self, step: int) -> None:
        on_disk = next(self.pool.folder.weights.glob(f"step-{step}-*"), None)
        folder = on_disk or Path(self.pool.service.weight_servers.locate(version(step)))
        with open(folder / WEIGHTS_FILE, "r+b") as file:
            file.seek(-4, 2)
            file.write(b"\x01\x02\x03\x04")

    async def until_served(self, number: int) -> None:
        await self.pool.until(lambda: self.pool.service.pool.serving(number))


def version(step: int) -> Version:
    return Version(step, f"{step:08}")


@asynccontextmanager
async def trainer_of(
    path: Path, transport: str, monkeypatch: Any, sync: bool = False
) -> AsyncIterator[Trainer]:
    async with open_pool(path, tiny_model(path / "m"), weights={}, engines=1) as pool:
        trainer = Trainer(pool, transport, sync)
        kind = incoming.IncomingFolder if transport == "disk" else incoming._IncomingUploads
        verify = kind.verify

        async def gated(*args: Any) -> Any:
            trainer.waiting.set()
            await trainer.proofs.wait()
            return await verify(*args)

        monkeypatch.setattr(kind, "verify", gated)
        first = trainer.publish(0)
        await trainer.waiting.wait()
        assert not (await asyncio.wait({first}, timeout=0.1))[0], "a job's first publish waits"
        trainer.proofs.set()
        await trainer.until_served(await first)
        trainer.proofs.clear()
        yield trainer


@either_transport
async def test_the_trainer_waits_for_neither_proof_nor_engine(tmp_path, transport, monkeypatch):
    async with trainer_of(tmp_path, transport, monkeypatch) as trainer:
        pool = trainer.pool
        assert await trainer.publish(1) == 2
        assert pool.service.version == 1
        assert {v for sample in await pool.generate() for v in sample.versions} == {1}
        third = trainer.publish(2)
        assert not (await asyncio.wait({third}, timeout=0.3))[0], "it gets one step ahead, not two"
        assert len(list(tmp_path.glob(f"memory/**/{WEIGHTS_FILE}"))) <= 2
        trainer.proofs.set()
        await trainer.until_served(await third)
        assert [(e["step"], e["proof"]) for e in pool.seen("publish")] == [
            (step, "exact") for step in range(3)
        ]
        assert not pool.seen("fault") and not pool.seen("warn")


@either_transport
async def test_damage_that_is_found_later_reaches_no_engine(tmp_path, transport, monkeypatch):
    async with trainer_of(tmp_path, transport, monkeypatch) as trainer:
        pool, releases = trainer.pool, trainer.pool.service.versions
        assert await trainer.publish(1) == 2
        trainer.damage(1)
        trainer.proofs.set()
        await pool.until(lambda: releases.awaits_publish == "lost version 2")
        assert pool.service.version == 1 and pool.states() == ["serving"]
        await trainer.until_served(await trainer.publish(1))
        assert releases.awaits_publish is None
        assert [e["version"] for e in pool.seen("install")] == [1, 3]
        assert "differs from its" in pool.seen("warn")[0]["cause"]


@pytest.mark.parametrize("damaged", [False, True])
async def test_in_sync_mode_engines_load_meanwhile_and_serve_afterwards(
    tmp_path, monkeypatch, damaged
):
    async with trainer_of(tmp_path, "memory", monkeypatch, sync=True) as trainer:
        pool, releases = trainer.pool, trainer.pool.service.versions
        number = await trainer.publish(1)
        while await next(pool.service.pool.engines).client.held_version(5) != number:
            await asyncio.sleep(0.02)
        await asyncio.sleep(0.2)
        assert pool.states() == ["installing"]
        if damaged:
            trainer.damage(1)
        trainer.proofs.set()
        if damaged:
            await pool.until(lambda: pool.seen("fault"))
            assert releases.awaits_publish == "lost version 2" and pool.states() == ["stale"]
            number = await trainer.publish(1)
        await trainer.until_served(number)
        installs = [(e["version"], e["proof"]) for e in pool.seen("install")]
        assert installs == [(1, "exact"), (3 if damaged else 2, "exact")]
        for took in pool.seen("install"):
            assert 0 < took["flush_ms"] < took["load_ms"] and took["predict_ms"] < took["prove_ms"]
        assert releases.awaits_publish is None
