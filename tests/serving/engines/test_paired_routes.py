"""A prefill and a decode engine each report a part of a sample's routes, in any order."""

import asyncio
from types import SimpleNamespace
from unittest import mock

import pytest

from torchtitan_rl_ft.serving.engines.pair import PairedClient

BODY = {"input_ids": [3], "sampling_params": {"n": 2}, "return_routed_experts": True}


def message(sample, tokens, routes):
    meta = {"completion_tokens": tokens} | ({"routed_experts": routes} if routes else {})
    return {"index": sample, "meta_info": meta}


def engine(messages, after, done):
    async def generate(body, take, timeout_s):
        await after.wait()
        for each in messages:
            take(each)
        done.set()

    client = SimpleNamespace(url="http://127.0.0.1:1", generate=generate)
    return mock.Mock(client=client, version=1)


@pytest.mark.parametrize("first", ["prefill", "decode"])
def test_the_prompts_routes_come_with_each_samples_first_token(first):
    async def answer():
        start, middle, end, taken = asyncio.Event(), asyncio.Event(), asyncio.Event(), []
        early, late = (start, middle), (middle, end)
        prefilled = [message(1, 1, b"BB"), message(0, 1, b"AA")]
        decoded = [message(0, 1, b""), message(1, 2, b"b"), message(0, 3, b"aa")]
        prefill = engine(prefilled, *(early if first == "prefill" else late))
        decode = engine(decoded, *(late if first == "prefill" else early))
        start.set()
        await PairedClient(prefill, decode).generate(BODY, taken.append, 10)
        return sorted(taken, key=lambda each: each["index"])

    assert asyncio.run(answer()) == [
        message(0, 1, b"AA"),
        message(0, 3, b"aa"),
        message(1, 2, b"BBb"),
    ]
