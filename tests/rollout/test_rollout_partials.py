"""Partial samples are streamed by serving, journaled, and resumed after a restart."""

from __future__ import annotations

import asyncio
import sqlite3
from pathlib import Path

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st
from journal_cases import seal
from rollout_parts import Host, Running, ScriptedServing

from torchtitan_rl_ft.base.events.log import EventList
from torchtitan_rl_ft.journal.database import FILE_NAME
from torchtitan_rl_ft.journal.samples import Column, GenerateRequest, Sample, SampleChunk
from torchtitan_rl_ft.journal.store import Journal, NewGroup
from torchtitan_rl_ft.journal.token_records import SampleRecords, Track
from torchtitan_rl_ft.models.token_records.rows import Records
from torchtitan_rl_ft.rollout.partials import PartialGroup
from torchtitan_rl_ft.rollout.serving_client import GenerationFailed, ServingUnavailable
from torchtitan_rl_ft.serving.sampling.progress import CallerView, Progress, stream_limits

# Serving tells ----------------------------------------------------------------------------------


steps = st.lists(
    st.one_of(
        st.tuples(st.just("grow"), st.integers(0, 2), st.integers(1, 32)),
        st.tuples(st.just("cut"), st.integers(0, 2), st.integers(0, 60)),
        st.tuples(st.just("revise"), st.integers(0, 2), st.integers(0, 60)),
        st.tuples(st.just("finish"), st.integers(0, 2), st.just(0)),
    ),
    max_size=40,
)


@given(steps, st.integers(1, 200), st.integers(0, 40))
def test_a_caller_has_all_but_less_than_the_interval(
    steps: list[tuple[str, int, int]], interval: int, begun: int
) -> None:
    held = (
        tuple(Sample([7] * begun, [-1.0] * begun, [1] * begun) for _ in range(3)) if begun else ()
    )
    request = GenerateRequest("r", [3], 3, {}, None, 1.0, "policy", held, interval)
    progress = Progress(request)
    message_tokens, _ = stream_limits(interval, 32)
    view, caller, counter = CallerView(progress, request, 32), PartialGroup(3), 0
    caller.load([sample.chunk(i, 0) for i, sample in enumerate(held)])
    for what, i, n in steps:
        draft = progress.drafts[i]
        if what == "grow":
            n = min(n, message_tokens)  # as an engine that is told how often to stream
            counter += 1
            draft.output_ids.extend([counter] * n)
            draft.logprobs.extend([-float(counter)] * n)
            draft.versions.extend([counter] * n)
        elif what == "cut":
            draft.cut(min(n, len(draft.output_ids)))
        elif what == "revise" and n < len(draft.versions):
            draft.versions[n:] = Column("i", [v + 1 for v in draft.versions[n:]])
            draft.revised.append(n)
        elif what == "finish":
            draft.finish_reason = "stop"
        if view.due:
            caller.add(view.catch_up())
        for mine, whole in zip(caller.samples, progress.drafts, strict=True):
            assert len(whole.output_ids) - len(mine.output_ids) + message_tokens < max(interval, 2)
            assert mine.output_ids == whole.output_ids[: len(mine.output_ids)]
    caller.add(view.catch_up())
    assert not view.due and not view.catch_up() and not view.behind
    for mine, whole in zip(caller.samples, progress.drafts, strict=True):
        for name in ("output_ids", "logprobs", "versions", "finish_reason"):
            assert getattr(mine, name) == getattr(whole, name)
    assert progress.unsent_tokens == 0


@pytest.mark.parametrize("revised", [0, 100])
def test_the_records_of_a_long_revised_tail_come_in_short_chunks(revised: int) -> None:
    """An engine's last message corrects the versions from a weight update on."""
    request = GenerateRequest("r", [3], 1, timeout_s=1.0, partial_interval_tokens=256)
    progress = Progress(request)
    view, caller, (draft,) = CallerView(progress, request, 32), PartialGroup(1), progress.drafts
    records = SampleRecords({"kind": Track.of(Records.fixed(np.arange(1005)[:, None]), -5)})
    draft.apply(SampleChunk(0, 0, range(1000), [-1.0] * 1000, [1] * 1000, None, records))
    caller.add(view.catch_up())
    draft.versions[revised:] = Column("i", [2] * (1000 - revised))
    draft.revised.append(revised)
    draft.finish_reason = "stop"
    chunks = view.catch_up()
    assert [len(chunk.output_ids) for chunk in chunks] == [256, 256, 256, 232 - revised]
    assert [chunk.finish_reason for chunk in chunks] == [None, None, None, "stop"]
    caller.add(chunks)
    assert caller.samples[0].chunk(0, 0) == draft.chunk(0, 0)
    assert caller.samples[0].records == draft.records == records


# The journal keeps ------------------------------------------------------------------------------


def chunks(*lengths: int, version: int = 1) -> list[SampleChunk]:
    """One growing sample."""
    found, start = [], 0
    for n in lengths:
        found.append(
            SampleChunk(0, start, list(range(start, start + n)), [-0.5] * n, [version] * n)
        )
        start += n
    return found


@pytest.fixture
def journal(tmp_path: Path):
    with Journal.open(tmp_path / "journal", events=EventList()) as journal:
        journal.issue([NewGroup({"n": i}, f"0:{i}") for i in range(3)], {"position": 3})
        yield journal


def test_partials_go_with_the_end_of_their_group(journal: Journal) -> None:
    three = chunks(3, 4, 5)
    journal.keep_partials({1: three[:2], 2: three})
    journal.keep_partials({1: three[2:]})
    assert journal.partial(1) == journal.partial(2) == three
    journal.accept(1, {"x": np.zeros(1)})
    journal.drop(2, "too old")
    assert journal.partial(1) == journal.partial(2) == []
    journal.keep_partials({1: three, 2: three})  # a writer that was late
    assert journal.partial(1) == journal.partial(2) == []


def test_a_torn_chunk_is_discarded_with_what_follows(tmp_path: Path, journal: Journal) -> None:
    journal.keep_partials({1: chunks(3, 4, 5)})
    with sqlite3.connect(tmp_path / "journal" / FILE_NAME) as db:
        db.execute("UPDATE partials SET logprobs = x'00000000' WHERE start = 3")
    partial = PartialGroup(1)
    partial.load(journal.partial(1))
    assert partial.held()[0].output_ids == [0, 1, 2]
    partial = PartialGroup(1)
    partial.load([p for p in chunks(3, 4, 5) if p.start != 3])  # a gap
    assert partial.held()[0].output_ids == [0, 1, 2]


def test_an_older_journal_gets_the_table(tmp_path: Path) -> None:
    with Journal.open(tmp_path / "journal", events=EventList()) as journal:
        journal.issue([NewGroup({}, "0:0")], {"position": 1})
    with sqlite3.connect(tmp_path / "journal" / FILE_NAME) as db:
        db.execute("DROP TABLE partials")
    with Journal.open(tmp_path / "journal", events=EventList()) as again:
        again.keep_partials({1: chunks(2)})
        assert again.partial(1) == chunks(2)


# Rollout goes on --------------------------------------------------------------------------------


class Growing(ScriptedServing):
    """Gives two tokens of each sample, then nothing more while `stuck`; at the end the rest."""

    def __init__(self) -> None:
        super().__init__()
        self.stuck = asyncio.Event()
        self.told: list[str] = []

    async def generate(self, request, on_chunks=None) -> list[Sample]:
        whole = await super().generate(request)
        if request.partial_interval_tokens and not request.held:
            on_chunks(
                [
                    SampleChunk(
                        i, 0, list(g.output_ids[:2]), list(g.logprobs[:2]), list(g.versions[:2])
                    )
                    for i, g in enumerate(whole)
                ]
            )
            self.told.append(request.request_id)
            await self.stuck.wait()
        for held, g in zip(request.held or (), whole, strict=False):
            assert g.output_ids[:2] == held.output_ids
            g.versions[:2] = held.versions
        return [
            Sample(g.output_ids, g.logprobs, v, "stop", "engine", min(v), max(v))
            for g, v in ((g, g.versions) for g in whole)
        ]


async def killed(folder: Path, serving: Growing, **settings) -> None:
    """Run a loop until the partial samples are in the journal, then stop it."""
    host = Host(folder, serving, partial_interval_tokens=1, **settings)
    running = asyncio.create_task(host.loop.run())
    host.publish()
    async with asyncio.timeout(10):
        while not all(host.journal.partial(g) for g in (1, 2, 3)):
            await asyncio.sleep(0.01)
    running.cancel()
    await asyncio.wait({running})
    host.close()
    serving.stuck.set()


async def test_a_restarted_loop_asks_only_for_the_rest(tmp_path: Path) -> None:
    serving = Growing()
    await killed(tmp_path, serving)
    first = serving.requests[:]
    host = Host(tmp_path, serving, partial_interval_tokens=1)
    running = asyncio.create_task(host.loop.run())
    await host.batch()
    again = serving.requests[len(first) :]
    assert [r.seeds for r in again] == [r.seeds for r in first]
    assert all(len(h.output_ids) == 2 for r in again for h in r.held) and again
    assert [e["tokens"] for e in host.kinds("partial")] == [8, 8, 8]
    assert not any(host.journal.partial(g) for g in (1, 2, 3))
    running.cancel()
    await asyncio.wait({running})
    host.close()


async def test_tokens_of_the_same_step_are_continued_by_a_new_version(tmp_path: Path) -> None:
    serving = Growing()
    await killed(tmp_path, serving)
    host = Host(tmp_path, serving, partial_interval_tokens=1)
    host.publish()  # the same step again, as after a restart: version 2
    async with Running(host):
        batch = await host.batch()
    assert set(batch.arrays["versions"].tolist()) == {-1, 1, 2}
    assert batch.meta["policy_age/max"] == 0


async def test_what_is_too_old_is_dropped_with_a_reason_and_drawn_anew(tmp_path: Path) -> None:
    serving = Growing()
    await killed(tmp_path, serving)
    host = Host(tmp_path, serving, partial_interval_tokens=1)
    host.journal.issue([], cursor=1000)
    seal(host.journal)  # other groups overtake them
    await host.train()
    before = len(serving.requests)
    running = asyncio.create_task(host.loop.run())
    batch = await host.batch()
    assert set(batch.arrays["versions"].tolist()) == {-1, 2}
    assert not any(r.held for r in serving.requests[before:])
    discards = [e for e in host.kinds("partial") if e["phase"] == "discard"]
    assert {e["cause"] for e in discards} == {"too old: policy age 1, at most 0"}
    assert [e["tokens"] for e in discards] == [8, 8, 8]
    running.cancel()
    await asyncio.wait({running})
    host.close()


async def test_a_lost_serving_role_costs_no_token_that_was_told(tmp_path: Path) -> None:
    class Broken(Growing):
        async def generate(self, request, on_chunks=None) -> list[Sample]:
            found = await super().generate(request, on_chunks)
            if not request.held:
                raise ServingUnavailable("the answer broke off")
            return found

    serving = Broken()
    serving.stuck.set()
    host = Host(tmp_path, serving, partial_interval_tokens=1)
    running = asyncio.create_task(host.loop.run())
    host.publish()
    await host.batch()
    assert [bool(r.held) for r in serving.requests] == [False] * 3 + [True] * 3
    assert not any(host.journal.partial(g) for g in (1, 2, 3))
    running.cancel()
    await asyncio.wait({running})
    host.close()


async def test_a_failure_starts_anew_where_nothing_came(tmp_path: Path) -> None:
    """The partial samples may be the cause of the failure."""
    serving = Growing()
    await killed(tmp_path, serving)
    serving.fail = lambda request: GenerationFailed("no") if request.held else None
    host = Host(tmp_path, serving, partial_interval_tokens=1)
    before = len(serving.requests)
    running = asyncio.create_task(host.loop.run())
    await host.batch()
    assert [bool(r.held) for r in serving.requests[before:]] == [True] * 3 + [False] * 3
    running.cancel()
    await asyncio.wait({running})
    host.close()
