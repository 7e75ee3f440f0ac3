"""What the blocking client sends, and how it downloads."""

import asyncio
import contextlib
import random

import msgspec
import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer
from images import Policy

from torchtitan_rl_ft.base.rpc.client import (
    DOWNLOAD_BYTES,
    RoleClient,
    RoleRefused,
    RoleUnreachable,
    call,
)
from torchtitan_rl_ft.base.rpc.server import make_app
from torchtitan_rl_ft.weights.messages import CopyRequest, Upload


async def test_a_large_request_is_the_same_json_as_any_other():
    async def echo(request: web.Request) -> web.Response:
        return web.json_response([request.content_type, await request.json()])

    request = CopyRequest(Upload("relay-0", "id", "/é"), Policy.random(1).manifest, "trainer", 1.5)
    async with TestServer(make_app("secret", [web.post(request.route, echo)])) as server:
        url = f"http://{server.host}:{server.port}"
        with contextlib.closing(RoleClient("serving", lambda: url, "secret")) as client:
            body = msgspec.to_builtins(request)
            plain = await asyncio.to_thread(client.post, request.route, body, deadline_s=30)
            assert await asyncio.to_thread(call, client, request, 30) == plain


async def download(handler, deadline_s=30, **fields):
    async with TestServer(make_app("secret", [web.route("*", "/bytes", handler)])) as server:
        url = f"http://{server.host}:{server.port}"
        with contextlib.closing(RoleClient("rollout", lambda: url, "secret", 0.01)) as client:
            return await asyncio.to_thread(
                client.download, "/bytes", deadline_s=deadline_s, **fields
            )


def breaking_off(data, lengths):
    """Sends the next of `lengths` bytes in each response, and finally all."""

    async def handler(request):
        assert await request.json() == {"places": [1]}
        response = web.StreamResponse(headers={"Content-Length": str(len(data))})
        await response.prepare(request)
        await response.write(data[: next(lengths, None)])
        request.transport.close()
        return response

    return handler


@pytest.mark.parametrize("size", [0, 1, DOWNLOAD_BYTES, 3 * DOWNLOAD_BYTES + 5])
async def test_a_download_that_breaks_off_starts_again(size):
    data, lengths = random.Random(size).randbytes(size), iter([0, size // 2, size - 1][: 3 * size])
    assert await download(breaking_off(data, lengths), body={"places": [1]}) == data
    assert not list(lengths)


async def test_a_download_that_never_ends_whole_gives_no_bytes():
    with pytest.raises(RoleUnreachable, match="rollout did not answer POST /bytes"):
        await download(breaking_off(b"ab", iter(lambda: 1, 0)), 0.2, body={"places": [1]})


@pytest.mark.parametrize(("text", "said"), [('{"error": "gone"}', "gone"), ("?", "status 409: ?")])
async def test_a_refused_download_has_the_status_and_the_reason(text, said):
    async def refuse(request):
        return web.Response(status=409, text=text)

    with pytest.raises(RoleRefused) as refusal:
        await download(refuse)
    assert (refusal.value.status, str(refusal.value)) == (409, said)
