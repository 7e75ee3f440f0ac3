"""An engine and a weight server that compute and store nothing.

They answer after random delays, as real ones do. Answers that arrive together would share one
wake-up of the control plane, and hide its cost.
"""

from __future__ import annotations

import asyncio
import base64
import contextlib
import functools
import random
import secrets
import time
from typing import Any

import msgspec
import numpy as np
from aiohttp import web

from benchmarks.real_size import routes
from benchmarks.real_size.load import CYCLE, current

from torchtitan_rl_ft.weights.chunk_set import ChunkSet
from torchtitan_rl_ft.weights.manifest import Manifest, decode_manifest
from torchtitan_rl_ft.weights.server import messages

LOAD_S, TRANSFER_S = 0.5, 0.1
"""The longest delay of an install and of a transfer."""

STREAM_INTERVAL = 32
PARAMETERS = 300


def _block_ids(block: int) -> list[int]:
    return list(CYCLE[block * STREAM_INTERVAL :][:STREAM_INTERVAL])


@functools.cache
def _block_routes(block: int) -> bytes:
    return base64.b64encode(routes.rows(_block_ids(block)))


@functools.cache
def _message_template(block: int) -> bytes:
    """An event with SGLang's fields and the tokens of one block of `CYCLE`."""
    ids = _block_ids(block)
    logprobs = np.random.default_rng(block).exponential(0.5, len(ids)).astype(np.float32).tolist()
    meta = {
        "id": "%(id)b",
        "finish_reason": msgspec.Raw(b"%(finish)b"),
        "prompt_tokens": 3,
        "weight_version": "%(version)b",
        "num_retractions": 0,
        "input_token_logprobs": [[None, 3, None]],
        "output_token_logprobs": [[-p, i, None] for p, i in zip(logprobs, ids, strict=True)],
        "output_token_logprobs_length": msgspec.Raw(b"%(done)d"),
        "reasoning_tokens": 0,
        "completion_tokens": msgspec.Raw(b"%(done)d"),
        "cached_tokens": 0,
        "cached_tokens_details": None,
        "dp_rank": None,
    }
    if current().routes:
        meta["routed_experts"] = "%(routes)b"
    message = {"text": "word" * len(ids), "output_ids": ids, "meta_info": meta}
    return b"data: %b\n\n" % msgspec.json.encode(message | {"index": msgspec.Raw(b"%(index)d")})


def _message(
    rid: str, index: int, sampling: dict[str, Any], done: int, version: bytes, aborted: bool
) -> bytes:
    left, finish = sampling["max_new_tokens"] - done, b"null"
    if aborted or not left:
        span = b'{"version":"%b","start":0,"end":%d}' % (version, done)
        finish = b'{"type":"%b"},"weight_versions":[%b]' % (b"abort" if left else b"length", span)
    block = (sampling["sampling_seed"] - left // STREAM_INTERVAL) % (len(CYCLE) // STREAM_INTERVAL)
    values = {b"index": index, b"done": done, b"version": version, b"finish": finish}
    if current().routes:
        values[b"routes"] = _block_routes(block)
        if inputs := sampling.pop("recorded_inputs", None):
            values[b"routes"] = base64.b64encode(routes.rows(inputs + _block_ids(block)))
    return _message_template(block) % (values | {b"id": rid.encode()})


def _checksums(path: str) -> dict[str, str]:
    return dict.fromkeys((f"parameter.{i}" for i in range(PARAMETERS)), path[-16:])


async def _delay(longest_s: float) -> None:
    await asyncio.sleep(random.uniform(longest_s / 5, longest_s))


class Engine:
    """The routes of SGLang that a step uses."""

    def __init__(self) -> None:
        self._version, self._path = "default", ""
        self._aborted: set[str] = set()

    async def handle(self, request: web.BaseRequest) -> web.StreamResponse:
        fields = msgspec.json.decode(
            await request.content.read() or b"{}", type=dict[str, msgspec.Raw]
        )
        body = {key: msgspec.json.decode(raw) for key, raw in fields.items() if key != "input_ids"}
        match request.path:
            case "/generate" if body.get("stream"):
                if (start := body.get("routed_experts_start_len", -1)) >= 0:
                    inputs = msgspec.json.decode(fields["input_ids"])
                    for sampling, ids in zip(body["sampling_params"], inputs, strict=True):
                        sampling["recorded_inputs"] = ids[start + 1 :]
                return await self._stream(request, body["sampling_params"])
            case "/generate":  # a probe
                return web.json_response({"meta_info": {"id": body["rid"]}})
            case "/abort_request":
                self._aborted.add(body["rid"])
            case "/update_weights_from_disk":
                await self.load(body["model_path"])
                self._version = body["weight_version"]
            case "/weights_checker":
                ranks = [{"checksums": checksums} for checksums in await self.checksums()]
                return web.json_response({"ranks": ranks})
        return web.json_response({"success": True, "weight_version": self._version})

    async def load(self, path: str) -> None:
        await _delay(LOAD_S)
        self._path = path

    async def checksums(self) -> list[dict[str, str]]:
        return [_checksums(self._path)]

    async def _stream(self, request: web.BaseRequest, samples: Any) -> web.StreamResponse:
        """One write for each sample and message, as in SGLang."""
        period_s = current().samples * STREAM_INTERVAL / current().tokens_per_s
        due_s = time.monotonic() + random.uniform(0, period_s)
        running, done = {secrets.token_hex(16): sample for sample in enumerate(samples)}, 0
        response, version = web.StreamResponse(), self._version.encode()
        with contextlib.suppress(ConnectionError):  # serving has cancelled the request
            await response.prepare(request)
            while running:
                await asyncio.sleep(max(0.0, due_s - time.monotonic()))
                due_s, done = due_s + period_s, done + STREAM_INTERVAL
                for rid, (index, sampling) in list(running.items()):
                    if (aborted := rid in self._aborted) or done >= sampling["max_new_tokens"]:
                        del running[rid]
                    await response.write(_message(rid, index, sampling, done, version, aborted))
            await response.write_eof(b"data: [DONE]\n\n")
        return response


_manifests: dict[str, Manifest] = {}
"""By digest. All servers share them, so that this process parses each once."""


async def weight_server(request: web.BaseRequest) -> web.Response:
    """Every upload and every transfer yields a complete copy."""
    body, digest, answer = await request.content.read(), request.url.name, {}
    match request.path:
        case messages.Describe.route:
            answer = messages.Description([], "")
        case messages.Reserve.route:
            answer = secrets.token_hex(8), ""
        case messages.Commit.route | messages.Receive.route:
            if (upload := msgspec.json.decode(body, type=_Upload)).manifest not in _manifests:
                return web.Response(status=messages.UNKNOWN_MANIFEST)
            answer = copy = _copy(upload)
            if request.path == messages.Commit.route:
                answer = messages.Committed(copy, [_checksums(copy.path) for _ in upload.layouts])
            elif upload.chunks != ChunkSet().hex():
                await _delay(TRANSFER_S)
            else:  # the receiver only prepares its buffer
                answer = msgspec.structs.replace(copy, chunks=ChunkSet(), nbytes=0, complete=False)
        case path if path == messages.MANIFEST_ROUTE.format(digest=digest):
            _manifests[digest] = _manifests.get(digest) or decode_manifest(body, path)
    return web.Response(body=messages.encode_answer(answer))


class _Upload(msgspec.Struct):
    """The fields of `Commit` and `Receive` that matter here."""

    id: str | None
    manifest: str
    chunks: list[int] | str
    layouts: list[Any] = []


def _copy(upload: _Upload) -> messages.Copy:
    manifest, id = _manifests[upload.manifest], upload.id or secrets.token_hex(8)
    digest, chunks = manifest.digest, manifest.all_chunks
    return messages.Copy(id, f"/{digest}", manifest.version, digest, chunks, manifest.nbytes, True)
