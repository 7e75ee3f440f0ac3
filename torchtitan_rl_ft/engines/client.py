"""The HTTP interface of one SGLang 0.5.23 server."""

from __future__ import annotations

import asyncio
import contextlib
import json
import uuid
from collections import Counter
from collections.abc import Callable, Generator, Iterable
from typing import Any

import aiohttp
import msgspec

from torchtitan_rl_ft.concurrency.fairness import turn
from torchtitan_rl_ft.engines.image_files import UPLOADS, ImageFiles
from torchtitan_rl_ft.engines.samples import AnswerInvalid
from torchtitan_rl_ft.engines.streaming import DONE, EventSplitter, decode_event, stream_refusal
from torchtitan_rl_ft.rpc.json_body import JsonBody
from torchtitan_rl_ft.samples import encode

Take = Callable[[dict[str, Any]], None]
"""Receives the messages of a response, in order."""

MEMORY = ("weights", "kv_cache", "cuda_graph")
"""Kinds of an engine's memory (sglang/srt/constants.py)."""

NOWHERE = "2.2.2.2"
"""SGLang's FAKE_BOOTSTRAP_HOST: a prefill or decode engine answers alone, without a transfer."""

PROBE_PREFIX = "probe-"
"""Starts the request id of every health probe."""

READ_BYTES = 32 * 1024
"""The most of one stream that is parsed in one turn."""

BYTES_PER_TOKEN = 64  # about, in a stream


class EngineUnreachable(Exception):
    """The connection was refused or lost, or the request timed out."""


class EngineTimeout(EngineUnreachable):
    """The request timed out. A short timeout says little about the engine's health."""


class EngineRefused(Exception):
    """The engine answered with an error; `status` is the HTTP status."""

    def __init__(self, status: int, message: str) -> None:
        super().__init__(f"status {status}: {message}")
        self.status = status
        self.message = message


class EngineClient:
    """Sends requests to one engine, each with a timeout and without retries.

    Methods raise EngineUnreachable, EngineRefused and AnswerInvalid, and for images ImageLost.
    """

    def __init__(
        self,
        http: aiohttp.ClientSession,
        url: str,
        name: str,
        *,
        half: bool = False,
        admin_key: str = "",
        api_key: str = "",
    ) -> None:
        """`half` marks a prefill or decode engine, which needs a room in every request. `admin_key`
        opens the admin routes, and `api_key` all others; alone, it opens both."""
        self._http = http
        self.url = url
        self.name = name
        self._disaggregated = half
        self._admin_headers = _bearer(admin_key or api_key)
        self._headers = _bearer(api_key)
        self._fenced = False
        self._uploads = asyncio.Semaphore(UPLOADS)
        self.released: set[str] = set()
        """Kinds of memory that the engine has freed."""
        self.stream_headers = {"Connection": "close", **self._headers}

    def fence(self) -> None:
        """Stop using a retired engine. Another process may take over its address, so later requests
        fail and pending responses are discarded."""
        self._fenced = True

    async def answers(self, timeout_s: float) -> bool:
        """Whether an HTTP server answers at its address. Sends no key, because another program may
        have taken the port."""
        limit = aiohttp.ClientTimeout(total=timeout_s)
        try:
            async with self._http.get(self.url + "/model_info", timeout=limit):
                return True
        except (aiohttp.ClientError, OSError):
            return False

    async def model_info(self, timeout_s: float) -> dict[str, Any]:
        return await self._json("GET", "/model_info", timeout_s=timeout_s)

    async def warming_up(self, timeout_s: float) -> bool:
        """Whether SGLang's own first request is unfinished. Also true while it is paused."""
        try:
            await self._bytes("GET", "/ready", None, timeout_s)
        except EngineRefused as e:
            return e.status == 503
        return False

    async def generate(self, body: dict[str, Any], take: Take, timeout_s: float) -> None:
        """Call /generate and pass each message to `take`. A response that is not streamed has one
        message per sample. An exception from `take` aborts the request and propagates."""
        if body.get("stream"):
            await self.stream(body, take, timeout_s)
            return
        answer = await self._json("POST", "/generate", body, timeout_s=timeout_s)
        messages = answer if isinstance(answer, list) else [answer]
        for index, message in enumerate(messages):
            if not isinstance(message, dict):
                raise AnswerInvalid(f"{self.name} /generate: not understood: {message!r:.100}")
            take({**message, "index": index})

    async def stream(self, body: dict[str, Any], take: Take, timeout_s: float) -> None:
        """`generate` for a streaming `body`. The connection is not reused: SGLang closes it two
        seconds after an invalid request, even if another request is using it by then."""
        limit = aiohttp.ClientTimeout(total=timeout_s)
        with self._network_errors("/generate", f"not done in {timeout_s:.3g} s"):
            response = await self._send(
                "POST",
                "/generate",
                body,
                headers=self.stream_headers,
                timeout=limit,
                read_bufsize=READ_BYTES,
            )
            async with response:
                await self._check_headers(response)
                if response.status != 200:
                    raise EngineRefused(response.status, await _error_text(response))
                events = EventSplitter()
                while data := await response.content.read(READ_BYTES):
                    await turn(len(data) // BYTES_PER_TOKEN)
                    self._check_fence("/generate")
                    for event in events.feed(data):
                        if event == DONE:
                            return
                        take(self._parse_event(event))
        raise EngineUnreachable(f"{self.name} /generate: the answer broke off")

    async def _check_headers(self, response: aiohttp.ClientResponse) -> None:
        """Lets a subclass inspect the headers of a streamed response, whatever its status."""

    def _parse_event(self, event: bytes) -> dict[str, Any]:
        """Raises EngineRefused if the event is an error, AnswerInvalid if it is malformed."""
        try:
            message = decode_event(event)
            refusal = stream_refusal(message)
        except (ValueError, TypeError, KeyError, AttributeError) as e:
            raise AnswerInvalid(f"{self.name} /generate: not understood: {event[:100]!r}") from e
        if refusal is not None:
            raise EngineRefused(*refusal)
        return message

    async def probe(self, timeout_s: float) -> None:
        """Generate one token. A healthy idle engine takes about 10 ms; a paused one does not
        answer. SGLang's /health_generate takes a second and accepts any scheduler message, whereas
        this matches the response to the request."""
        rid = PROBE_PREFIX + uuid.uuid4().hex
        body = {
            "rid": rid,
            "input_ids": [0],
            # A greedy or truncated request changes what SGLang draws for the seeds in its batch.
            "sampling_params": {"max_new_tokens": 1, "temperature": 1.0, "top_p": 1.0, "top_k": -1},
            "log_metrics": False,
        }
        if self._disaggregated:
            body |= {"bootstrap_host": NOWHERE, "bootstrap_room": 0}
        answer = await self._json("POST", "/generate", body, timeout_s=timeout_s)
        answered_rid = None
        if isinstance(answer, dict):
            answered_rid = answer.get("meta_info", {}).get("id")
        if answered_rid != rid:
            raise AnswerInvalid(f"{self.name}: probe {rid} got the answer of {answered_rid}")

    # Weights ------------------------------------------------------------------------------

    async def pause(self, mode: str, timeout_s: float) -> None:
        """`retract`: running requests are recomputed; `in_place`: they keep their cache;
        `abort`: they end with what they have."""
        await self._json("POST", "/pause_generation", {"mode": mode}, timeout_s=timeout_s)

    async def resume(self, timeout_s: float) -> None:
        await self._json("POST", "/continue_generation", {}, timeout_s=timeout_s)

    async def abort(self, request_id: str, timeout_s: float) -> None:
        """End one sample, by the id in its messages. Its last message has its remaining tokens."""
        await self._bytes("POST", "/abort_request", {"rid": request_id}, timeout_s)

    async def abort_all(self, timeout_s: float) -> None:
        """End all requests, running and waiting."""
        body = {"rid": "", "abort_all": True}
        await self._bytes("POST", "/abort_request", body, timeout_s)

    async def load(
        self, path: str, version_number: int, flush_cache: bool, timeout_s: float
    ) -> None:
        """Load the weights in `path`. With `flush_cache`, it is an error if the cache cannot be
        flushed (requests still running in `in_place` mode)."""
        body = {
            "model_path": path,
            "weight_version": str(version_number),
            "flush_cache": flush_cache,
        }
        answer = await self._json("POST", "/update_weights_from_disk", body, timeout_s=timeout_s)
        if answer.get("success") is not True:
            raise AnswerInvalid(f"{self.name}: update not confirmed: {answer}")

    async def flush(self, timeout_s: float) -> None:
        """Empty the prefix cache. The engine refuses while requests are running."""
        await self._bytes("POST", "/flush_cache", None, timeout_s)

    async def held_version(self, timeout_s: float) -> int | None:
        """The published version that the engine says it holds; None for its start weights."""
        version = (await self.model_info(timeout_s)).get("weight_version")
        if isinstance(version, str) and version.isdigit():
            return int(version)
        return None

    async def checksums(self, timeout_s: float) -> list[dict[str, str]]:
        """Checksum of each parameter, by SGLang's parameter name, for each rank."""
        body = {"action": "checksum"}
        answer = await self._json("POST", "/weights_checker", body, timeout_s=timeout_s)
        with self._parsing("checksums"):
            ranks = [dict(rank["checksums"]) for rank in answer["ranks"]]
        if not ranks:
            raise AnswerInvalid(f"{self.name}: no rank reported checksums")
        return ranks

    # Memory -------------------------------------------------------------------------------

    async def queues(self, timeout_s: float) -> dict[str, int]:
        """The length of each scheduler queue, by SGLang's names and summed over ranks. Includes the
        queues of disaggregated engines, whose requests count as neither running nor waiting."""
        answer = await self._json("GET", "/v1/loads", timeout_s=timeout_s)
        lengths: Counter[str] = Counter()
        with self._parsing("queues"):
            for rank in answer["loads"]:
                lengths["running"] += int(rank["num_running_reqs"])
                lengths["waiting"] += int(rank["num_waiting_reqs"])
                for name in ("grammar", "paused", "retracted"):
                    lengths[name] += int(rank["queues"][name])
                for name, count in (rank.get("disaggregation") or {}).items():
                    if name.endswith("_queue_reqs"):
                        lengths[name.removesuffix("_reqs")] += int(count)
        return dict(lengths)

    @property
    def all_released(self) -> bool:
        return self.released == set(MEMORY)

    async def release_memory(self, timeout_s: float) -> None:
        """Free weights, KV cache and graphs. The engine must be idle, or its scheduler exits."""
        self.released = set(MEMORY)
        await self._bytes("POST", "/release_memory_occupation", {"tags": list(MEMORY)}, timeout_s)

    async def resume_memory(self, kinds: Iterable[str], timeout_s: float) -> None:
        """Reallocate those of `kinds` that were freed. The weights are then uninitialized."""
        tags = [kind for kind in kinds if kind in self.released]
        if tags:
            self.released -= set(tags)
            await self._bytes("POST", "/resume_memory_occupation", {"tags": tags}, timeout_s)

    # Profiles -----------------------------------------------------------------------------

    async def start_profile(self, folder: str, name: str, timeout_s: float) -> None:
        """Start profiling. Stopping writes the traces to `folder`, with `name` as their prefix.
        Do not start twice: SGLang would lose the first profile."""
        # Stacks and shapes make traces that take longer to write than the steps took.
        body = {
            "output_dir": folder,
            "profile_id": name,
            "with_stack": False,
            "record_shapes": False,
        }
        await self._bytes("POST", "/start_profile", body, timeout_s)

    async def stop_profile(self, timeout_s: float) -> None:
        """Returns when the traces are written; the engine computes nothing meanwhile."""
        await self._bytes("POST", "/stop_profile", None, timeout_s)

    # Transport ----------------------------------------------------------------------------

    @contextlib.contextmanager
    def _network_errors(self, path: str, timeout_text: str) -> Generator[None]:
        try:
            yield
        except TimeoutError:
            raise EngineTimeout(f"{self.name} {path}: {timeout_text}") from None
        except (aiohttp.ClientError, OSError) as e:
            raise EngineUnreachable(f"{self.name} {path}: {type(e).__name__}: {e}") from e

    @contextlib.contextmanager
    def _parsing(self, what: str) -> Generator[None]:
        try:
            yield
        except (KeyError, TypeError, ValueError, AttributeError) as e:
            raise AnswerInvalid(f"{self.name}: {what} not understood: {e}") from e

    async def _json(
        self, method: str, path: str, body: dict[str, Any] | None = None, *, timeout_s: float
    ) -> Any:
        data = await self._bytes(method, path, body, timeout_s)
        try:
            return json.loads(data) if data.strip() else None
        except ValueError as e:
            raise AnswerInvalid(f"{self.name} {path}: not JSON: {data[:100]!r}") from e

    async def _bytes(
        self, method: str, path: str, body: dict[str, Any] | None, timeout_s: float
    ) -> bytes:
        limit = aiohttp.ClientTimeout(total=timeout_s)
        headers = self._admin_headers if is_admin_request(method, path) else self._headers
        with self._network_errors(path, f"no answer in {timeout_s:.3g} s"):
            response = await self._send(method, path, body, headers=headers, timeout=limit)
            async with response:
                data = await response.read()
                self._check_fence(path)
                if response.status != 200:
                    raise EngineRefused(response.status, await _error_text(response))
                return data

    async def _send(
        self, method: str, path: str, body: dict[str, Any] | None, **options: Any
    ) -> aiohttp.ClientResponse:
        """Returns when the response's headers have arrived."""
        has_images = body is not None and "image_data" in body
        async with self._uploads if has_images else contextlib.nullcontext():
            payload = None if body is None else await _payload(body)
            self._check_fence(path)
            return await self._http.request(method, self.url + path, data=payload, **options)

    def _check_fence(self, path: str) -> None:
        if self._fenced:
            raise EngineUnreachable(f"{self.name} {path}: this engine is retired")


def is_admin_request(method: str, path: str) -> bool:
    """Whether a request of `EngineClient` changes the engine, and so carries the admin key."""
    return method == "POST" and path != "/generate"


async def _payload(body: dict[str, Any]) -> JsonBody:
    prompts = body.get("input_ids", ())
    batch_tokens = sum(len(prompt) for prompt in prompts if not isinstance(prompt, int))
    await turn(batch_tokens)
    files = body.get("image_data")
    if isinstance(files, ImageFiles):
        body = body | {"image_data": msgspec.Raw(await asyncio.to_thread(files.to_json))}
    return JsonBody(_encode(body))


def _encode(body: dict[str, Any]) -> bytes:
    """msgspec is faster on tokens, but would turn a parameter that is not finite into null."""
    small_fields = body.keys() - {"input_ids", "image_data"}
    encoded = {name: msgspec.Raw(json.dumps(body[name])) for name in small_fields}
    return encode(body | encoded)


def _bearer(key: str) -> dict[str, str]:
    return {"Authorization": f"Bearer {key}"} if key else {}


async def _error_text(response: aiohttp.ClientResponse) -> str:
    """SGLang has four shapes of error bodies: {"error": {"message"}}, {"error": text},
    {"message"} and {"detail"}; and empty ones."""
    text = await response.text()
    try:
        body = await response.json(content_type=None)
        error = body.get("error", body)
        if isinstance(error, str):
            return error[:500]
        message = error.get("message", error.get("detail"))
        return str(text if message is None else message)[:500]
    except (ValueError, AttributeError):
        return text[:500]
