"""Records from serving's chunks to a trainer, across restarts and from older journals.

tests/simulation/generation/ has serving's side, with faults and episodes.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
from pathlib import Path

import numpy as np
import pytest
import record_kinds
from rollout_parts import MEMBER, Host, ScriptedServing
from waiting import until

from torchtitan_rl_ft.base.rpc import server
from torchtitan_rl_ft.base.rpc.client import RoleClient, RoleRefused
from torchtitan_rl_ft.journal import service
from torchtitan_rl_ft.journal.client import LedgerClient
from torchtitan_rl_ft.journal.reach import Reach
from torchtitan_rl_ft.journal.read_only import read_journal
from torchtitan_rl_ft.journal.samples import NOT_SAMPLED, Sample
from torchtitan_rl_ft.journal.token_records import SampleRecords, Track
from torchtitan_rl_ft.models.token_records import kinds
from torchtitan_rl_ft.rollout.dump_writer import DumpSettings
from torchtitan_rl_ft.rollout.dumps import ModelIdentity, load_dump
from torchtitan_rl_ft.rollout.group_records import NO_RECORDS
from torchtitan_rl_ft.rollout.replay import DumpReplay, DumpSource

BOTH = record_kinds.BOTH


@pytest.fixture(autouse=True)
def known_kinds(monkeypatch):
    monkeypatch.setattr(kinds, "KINDS", [*map(type, BOTH)])


class Streaming(ScriptedServing):
    """Streams each token with its records, in which `writer` stands. Requests after the first
    `finishes` stop before their last token."""

    def __init__(self, writer, finishes=1000):
        super().__init__()
        self.writer, self.finishes, self.stopped = writer, finishes, 0

    async def generate(self, request, on_chunks=None):
        samples = await super().generate(request)
        self.finishes -= 1
        stops = self.finishes < 0
        for index, sample in enumerate(samples):
            held = len(request.held[index].output_ids) if request.held else 0
            for at in range(held, len(sample.output_ids) - stops):
                on_chunks([self._chunk(request, sample, index, at)])
        if stops:
            self.stopped += 1
            await asyncio.Event().wait()
        version = self.served.number
        return [Sample([], [], [], "stop", "", version, version, omitted=3) for _ in samples]

    def _chunk(self, request, sample, index, at):
        columns = sample.output_ids, sample.logprobs, sample.versions
        chunk = Sample(*(column[: at + 1] for column in columns)).chunk(index, at)
        before, tracks = [*request.input_ids, *sample.output_ids[:at]], {}
        for kind in request.record_kinds():
            body = kind.request_fields(None if at else request.records_from)
            meta = record_kinds.fields(body, before, chunk.output_ids, self.writer, not at)
            rows = kind.parse(meta, chunk.output_ids)
            tracks[kind.key] = Track.of(rows, at + 1 - len(rows))
        chunk.records = SampleRecords(tracks)
        return chunk


@contextlib.asynccontextmanager
async def running(folder, serving, needed=BOTH, **settings):
    host = Host(folder, serving, partial_interval_tokens=1, record_kinds=needed, **settings)
    host.publish()
    loop = asyncio.create_task(host.loop.run())
    try:
        yield host
    finally:
        loop.cancel()
        await asyncio.wait([loop])
        host.close()


async def interrupted(folder, needed):
    """Leave one accepted group, and two whose samples lack their last token."""
    async with running(folder, Streaming(writer=1, finishes=1), needed) as host:
        await until(lambda: host.serving.stopped == 2 and host.journal.accepted())
        await host.pool.partials.flush()


def check(batch, writers_of):
    """`writers_of(sample)` has the writers of its earlier tokens, and of its last one."""
    offsets = batch.arrays["sample_offsets"]
    for sample in range(batch.n_samples):
        own = slice(offsets[sample], offsets[sample + 1])
        tokens, (earlier, last) = batch.arrays["tokens"][own].tolist(), writers_of(sample)
        sampled = np.flatnonzero(batch.arrays["versions"][own] != NOT_SAMPLED).tolist()
        record_kinds.check(batch, sample, tokens, sampled, [earlier] * (len(tokens) - 1) + [last])


def files(folder: Path, kind: str) -> list[Path]:
    return sorted((folder / "journal/batches" / kind).glob("*"))


def discards(host):
    return [event for event in host.events.events if event.get("cause") == NO_RECORDS]


async def test_a_restart_keeps_the_records_of_finished_and_unfinished_samples(tmp_path):
    await interrupted(tmp_path, BOTH)
    with read_journal(tmp_path / "journal") as rows:  # what a mirror takes
        unsealed = [*files(tmp_path, "records"), *files(tmp_path, "partials")[-2:]]
        assert Reach(rows).unsealed_record_files() == unsealed and len(unsealed) == 3
    async with running(tmp_path, Streaming(writer=2)) as host:
        check(await host.batch(), lambda sample: (1, 1 if sample < 4 else 2))
        assert not discards(host)
        await until(lambda: not files(tmp_path, "partials"))


@pytest.mark.parametrize("earlier", [(), BOTH[:1], (record_kinds.Choices(most=4), BOTH[1])])
async def test_samples_that_lack_a_kind_are_generated_again(tmp_path, earlier):
    await interrupted(tmp_path, earlier)
    async with running(tmp_path, Streaming(writer=2)) as host:
        batch = await host.batch()
        check(batch, lambda sample: (2, 2))
        assert len(discards(host)) == 3 and {*batch.arrays["group_ids"]} == {1, 2, 3}


async def test_samples_whose_files_are_lost_or_damaged_are_generated_again(tmp_path):
    await interrupted(tmp_path, BOTH)
    *_, damaged, lost = files(tmp_path, "partials")
    damaged.write_bytes(bytes(damaged.stat().st_size))
    for path in (lost, *files(tmp_path, "records")):
        path.unlink()
    async with running(tmp_path, Streaming(writer=2)) as host:
        check(await host.batch(), lambda sample: (2, 2))


async def test_a_job_that_needs_none_continues_samples_that_have_records(tmp_path):
    await interrupted(tmp_path, BOTH)
    async with running(tmp_path, Streaming(writer=2), ()) as host:
        batch = await host.batch()
        assert not batch.record_places() and "record_files" not in batch.arrays
        assert all(request.held and not request.records for request in host.serving.requests)


async def test_a_job_that_needs_none_stores_nothing_for_them(tmp_path):
    await interrupted(tmp_path, ())
    assert not list((tmp_path / "journal/batches").iterdir())
    with read_journal(tmp_path / "journal") as rows:
        assert not rows("SELECT name FROM sqlite_master WHERE sql LIKE '%records%'")


async def test_samples_that_arrive_without_records_are_never_accepted(tmp_path):
    async with running(tmp_path, ScriptedServing(), max_failures=1) as host:
        await until(lambda: host.journal.counts()["dropped"])
        assert all("lacks records" in reason for reason in host.journal.counts()["dropped"])
        assert not host.journal.accepted() and not host.journal.plan


async def test_a_trainer_downloads_records_until_their_batch_is_freed(tmp_path):
    async with running(tmp_path, Streaming(writer=1), steps=2) as host:
        await host.batch()
        url, runner = await server.start(server.make_app("secret", service.routes(host.ledger)))
        client = LedgerClient(RoleClient("rollout", lambda: url, "secret"), MEMBER)
        try:
            batch = await asyncio.to_thread(client.batch, host.journal.head())
            read = functools.partial(client.records, batch.batch_id)
            await asyncio.to_thread(check, batch.reading_records(read), lambda sample: (1, 1))
            await host.train()
            await host.train()
            host.journal.free_through(2)
            host.journal.sweeper.wait()
            assert [path.name[0] for path in files(tmp_path, "records")] == ["4", "5", "6"]
            with pytest.raises(RoleRefused, match="batch 1 is freed"):
                await asyncio.to_thread(read, batch.record_places())
        finally:
            await runner.cleanup()


async def test_the_audit_and_a_rollback_find_damaged_records(tmp_path):
    async with running(tmp_path, Streaming(writer=1)) as host:
        await host.batch()
        assert host.journal.audit().problems == []
        path = files(tmp_path, "records")[1]
        path.write_bytes(path.read_bytes()[:-8] + b"damaged!")
        (problem,) = host.journal.audit().problems
        assert str(path) in problem
    with read_journal(tmp_path / "journal") as rows:
        assert Reach(rows).record_files(1, 1) == files(tmp_path, "records")
        assert str(path) in Reach(rows).batch_damage(1)


@pytest.mark.parametrize("share", [1, 0.6])
async def test_a_dump_brings_its_records_to_another_run(tmp_path, share):
    template = str(tmp_path / "dumps/{rollout_id}.safetensors")
    dumps = DumpSettings(template, tmp_path, ModelIdentity("tiny", 1, ""), 0, required=True)
    async with running(tmp_path, Streaming(writer=1), dumps=dumps) as host:
        await until(dumps.path(1).exists)
    check(load_dump(dumps.path(1)).batch, lambda sample: (1, 1))

    host = Host(tmp_path / "other", ScriptedServing())
    source = DumpSource(template, tmp_path / "other", 1, share, 0, "token", 64)
    replay = asyncio.create_task(DumpReplay(host.ledger, source, host.events).run())
    batch = await host.batch()
    assert batch.n_samples == 4 * round(3 * share)
    check(batch, lambda sample: (1, 1))
    replay.cancel()
    host.close()
