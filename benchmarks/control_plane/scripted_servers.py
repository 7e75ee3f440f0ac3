"""An engine and a weight server that compute and store nothing.

They answer after random delays, as real ones do. Answers that arrive together would share one
wake-up of the control plane, and hide its cost.
"""

from __future__ import annotations

import asyncio
import functools
import json
import random
import secrets
from typing import Any

import msgspec
from aiohttp import web

from torchtitan_rl_ft.weights.manifest import Manifest
from torchtitan_rl_ft.weights.server import messages

LOAD_S, TRANSFER_S, MESSAGE_S = 0.5, 0.1, 0.3
"""The longest delay of an install, of a transfer, and between a request's streamed messages."""

STREAM_INTERVAL = 32
PARAMETERS = 300
TOKEN = 5


def _checksums(path: str) -> dict[str, str]:
    return dict.fromkeys((f"parameter.{i}" for i in range(PARAMETERS)), path[-16:])


async def _delay(longest_s: float) -> None:
    await asyncio.sleep(random.uniform(longest_s / 5, longest_s))


class Engine:
    """The routes of SGLang that a step uses."""

    def __init__(self) -> None:
        self._version, self._path = "default", ""

    async def handle(self, request: web.BaseRequest) -> web.StreamResponse:
        body = await request.json() if request.can_read_body else {}
        match request.path:
            case "/generate" if body.get("stream"):
                return await self._stream(request, body["sampling_params"])
            case "/generate":  # a probe
                return web.json_response({"meta_info": {"id": body["rid"]}})
            case "/update_weights_from_disk":
                await _delay(LOAD_S)
                self._version, self._path = body["weight_version"], body["model_path"]
            case "/weights_checker":
                return web.json_response({"ranks": [{"checksums": _checksums(self._path)}]})
        return web.json_response({"success": True, "weight_version": self._version})

    async def _stream(self, request: web.BaseRequest, sampling: Any) -> web.StreamResponse:
        samples = sampling if isinstance(sampling, list) else [sampling] * sampling["n"]
        length = samples[0]["max_new_tokens"]
        response = web.StreamResponse()
        await response.prepare(request)
        for done in range(STREAM_INTERVAL, length + 1, STREAM_INTERVAL):
            await _delay(MESSAGE_S)
            meta = {
                "finish_reason": {"type": "length"} if done == length else None,
                "weight_version": self._version,
                "completion_tokens": done,
                "output_token_logprobs": [[-0.5, TOKEN, None]] * STREAM_INTERVAL,
            }
            message = {"output_ids": [TOKEN] * STREAM_INTERVAL, "meta_info": meta}
            events = (json.dumps(message | {"index": i}) for i in range(len(samples)))
            await response.write("".join(f"data: {event}\n\n" for event in events).encode())
        await response.write_eof(b"data: [DONE]\n\n")
        return response


async def weight_server(request: web.BaseRequest) -> web.Response:
    """Every upload and every transfer yields a complete copy."""
    answer: Any = {}
    match request.path:
        case messages.Describe.route:
            answer = messages.Description([], "")
        case messages.Reserve.route:
            answer = secrets.token_hex(8), ""
        case messages.Commit.route:
            copy = _copy(body := msgspec.json.decode(await request.read(), type=_Upload))
            answer = messages.Committed(copy, [_checksums(copy.path) for _ in body.layouts])
        case messages.Receive.route:
            await _delay(TRANSFER_S)
            answer = _copy(msgspec.json.decode(await request.read(), type=_Upload))
    return web.Response(body=msgspec.json.encode(answer))


class _Upload(msgspec.Struct):
    """The fields of `Commit` and `Receive` that matter here."""

    id: str | None
    manifest: msgspec.Raw
    layouts: list[Any] = []


def _copy(upload: _Upload) -> messages.Copy:
    manifest, id = _manifest(bytes(upload.manifest)), upload.id or secrets.token_hex(8)
    digest, chunks = manifest.digest, set(range(len(manifest.chunks)))
    return messages.Copy(id, f"/{digest}", manifest.version, digest, chunks, manifest.nbytes, True)


@functools.lru_cache(maxsize=2)
def _manifest(text: bytes) -> Manifest:
    return msgspec.json.decode(text, type=Manifest)
