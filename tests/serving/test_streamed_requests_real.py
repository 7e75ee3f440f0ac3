"""What real SGLang engines streamed is kept and continued."""

from __future__ import annotations

import asyncio
import os
import signal
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import aiohttp
import psutil
import pytest
from serving_role import ServingRole, serving_role

from torchtitan_rl_ft.journal.samples import GenerateRequest
from torchtitan_rl_ft.models.tiny import ALPHABET
from torchtitan_rl_ft.serving.engines.client import EngineClient
from torchtitan_rl_ft.serving.engines.samples import Draft, Leg
from torchtitan_rl_ft.serving.sampling.continuation import request_body

pytestmark = [pytest.mark.extended, pytest.mark.timeout(150)]

TOKENS = 240
"""So many that all samples of an engine run at once: it has room for 8,192."""

SAMPLING = {"max_new_tokens": TOKENS, "ignore_eos": True}
GROUPS, SAMPLES = 16, 4
LAST_BIT = 2e-6
"""A CPU's matrix product may differ by as much with the shape of the batch."""


@pytest.fixture(scope="module")
def real_serving(tmp_path_factory):
    """Two engines with equal shares. Otherwise a busy machine would decide how many samples each
    has, and the counts would include tokens that a sample brought from the other."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("EQUAL_SHARES", "1")
        with serving_role(tmp_path_factory.mktemp("serving")) as role:
            role.until_started()
            role.publish(0)
            yield role


def test_a_continued_sample_has_the_tokens_of_an_undisturbed_one(
    real_serving: ServingRole,
) -> None:
    """Equal weights, same seeds: whatever was drawn before, on either engine."""
    seeds = list(range(40, 48))
    asked = GenerateRequest("whole", [3, 4, 5], 8, SAMPLING, seeds, 60.0)
    whole = real_serving.generate("whole", n=8, sampling=SAMPLING, seeds=seeds)
    version = whole[0]["versions"][0]
    cuts = [1, 2, 31, 32, 33, 120, 238, 239]

    async def continued(url: str) -> list[Draft]:
        drafts = [
            Draft(s["output_ids"][:cut], s["logprobs"][:cut], s["versions"][:cut])
            for s, cut in zip(whole, cuts, strict=True)
        ]
        legs = [Leg(draft, "engine", version) for draft in drafts]
        async with aiohttp.ClientSession() as http:
            client = EngineClient(http, url, "engine", api_key=real_serving.api_key)
            body = request_body(asked, drafts, range(8), 32)
            await client.generate(body, lambda m: legs[m["index"]].take(m), 60.0)
        return drafts

    for engine in real_serving.engines():
        drafts = asyncio.run(continued(engine["url"]))
        assert [d.output_ids for d in drafts] == [s["output_ids"] for s in whole]
        for draft, sample in zip(drafts, whole, strict=True):
            assert draft.finish_reason == sample["finish_reason"] == "length"
            assert draft.logprobs == pytest.approx(sample["logprobs"], abs=LAST_BIT)


def test_a_stop_string_ends_a_sample_wherever_it_was_interrupted(real_serving: ServingRole) -> None:
    (whole,) = real_serving.generate("unstopped", n=1, sampling=SAMPLING, seeds=[7])
    ids, end = whole["output_ids"], 50
    sampling = SAMPLING | {"stop": "".join(ALPHABET[i] for i in ids[end - 6 : end])}
    drawn = real_serving.status()["drawn_tokens"]
    samples = real_serving.generate("stopped", n=1, sampling=sampling, seeds=[7])
    assert real_serving.status()["drawn_tokens"] - drawn == end  # the engine itself has stopped
    columns = "output_ids", "logprobs", "versions"
    held = [{key: whole[key][:cut] for key in columns} for cut in range(end - 7, end + 2)]
    samples += real_serving.generate("resumed", n=9, sampling=sampling, seeds=[7] * 9, held=held)
    assert [(s["output_ids"], s["finish_reason"]) for s in samples] == [(ids[:end], "stop")] * 10


def test_an_engine_killed_half_way_costs_no_token_that_it_told(real_serving: ServingRole) -> None:
    """64 samples in flight, one of two engines killed at half of a long generation, and the next
    version published at once: what it told is kept as it was, under the old version."""
    with ThreadPoolExecutor(GROUPS) as threads:
        groups = threads.map(lambda g: group(real_serving, "undisturbed", g), range(GROUPS))
        undisturbed = [sample for samples in groups for sample in samples]
    before = real_serving.status()
    victim = real_serving.engines()[1]
    with ThreadPoolExecutor(GROUPS) as threads:
        asked = [threads.submit(group, real_serving, "killed", g) for g in range(GROUPS)]
        half = GROUPS * SAMPLES // 2 * TOKENS // 2
        real_serving.until(lambda: tokens_held(real_serving, 1) > half, 60)
        on_victim = real_serving.engines()[1]["in_flight"]
        os.kill(victim["pid"], signal.SIGKILL)
        real_serving.publish(20, scale=1.3, wait="first")
        disturbed = [s for future in asked for s in future.result()]

    old, new = before["version"], before["version"] + 1
    assert len(disturbed) == GROUPS * SAMPLES
    for sample, whole in zip(disturbed, undisturbed, strict=True):
        assert len(sample["output_ids"]) == len(sample["logprobs"]) == TOKENS
        kept = sample["versions"].count(old)
        assert sample["versions"] == [old] * kept + [new] * (TOKENS - kept)
        assert sample["output_ids"][:kept] == whole["output_ids"][:kept]
        assert sample["logprobs"][:kept] == pytest.approx(whole["logprobs"][:kept], abs=LAST_BIT)

    moves = [e for e in real_serving.events("move") if e["data"]["request"].startswith("killed-")]
    assert {e["data"]["subject"] for e in moves} == {"engine-1"}
    assert sum(e["data"]["samples"] for e in moves) == on_victim  # one try each was enough
    assert on_victim == pytest.approx(GROUPS * SAMPLES / 2, abs=SAMPLES)
    status = real_serving.status()
    kept = status["continued_tokens"] - before["continued_tokens"]
    assert kept == sum(e["data"]["tokens"] for e in moves)
    assert status["wasted_tokens"] == before["wasted_tokens"]
    # Drawn twice is at most what the victim can have drawn, without what is kept.
    total = GROUPS * SAMPLES * TOKENS
    assert total + (total / 2 - kept) < 1.6 * total
    assert kept > total / 8
    real_serving.until_served(new)


def tokens_held(role: ServingRole, slot: int) -> int:
    """Of running requests, by SGLang's own count."""
    return role.ask_engine(role.engines()[slot], "/v1/loads")["loads"][0]["num_used_tokens"]


def group(role: ServingRole, name: str, g: int) -> list[dict[str, Any]]:
    seeds = [100 * g + i for i in range(SAMPLES)]
    return role.generate(f"{name}-{g}", n=SAMPLES, sampling=SAMPLING, seeds=seeds)


def test_a_lent_engine_loses_no_token_and_comes_back(real_serving: ServingRole) -> None:
    """In the middle of 64 samples its place is lent, then returned: every sample is that of an
    undisturbed run, and the newcomer serves the version that was published meanwhile."""
    with ThreadPoolExecutor(GROUPS) as threads:
        groups = threads.map(lambda g: group(real_serving, "before", g), range(GROUPS))
        undisturbed = [sample for samples in groups for sample in samples]
    before = real_serving.status()
    pids = [engine["pid"] for engine in real_serving.engines()]
    with ThreadPoolExecutor(GROUPS) as threads:
        asked = [threads.submit(group, real_serving, "lent", g) for g in range(GROUPS)]
        some = GROUPS * SAMPLES // 2 * TOKENS // 4
        real_serving.until(lambda: tokens_held(real_serving, 1) > some, 60)
        lent = real_serving.client.post(
            "/v1/lend", {"timeout_s": 20.0, "borrower": "trainer-1"}, deadline_s=40
        )
        samples = [s for future in asked for s in future.result()]
    slot = lent["slot"]
    assert lent == {"slot": slot, "devices": []} and real_serving.engines()[slot]["pid"] is None
    with pytest.raises(psutil.NoSuchProcess):
        psutil.Process(pids[slot])
    assert [s["output_ids"] for s in samples] == [s["output_ids"] for s in undisturbed]
    after = real_serving.status()
    assert after["wasted_tokens"] == before["wasted_tokens"]
    assert after["continued_tokens"] > before["continued_tokens"]
    # What the engine had drawn was all used: no token was drawn twice.
    drawn = after["drawn_tokens"] - before["drawn_tokens"]
    assert drawn == GROUPS * SAMPLES * TOKENS
    new = real_serving.publish(60, scale=1.2, wait="first")["version"]
    assert real_serving.client.post("/v1/return", {"slot": slot}, deadline_s=5) == {}
    real_serving.until_served(new)
