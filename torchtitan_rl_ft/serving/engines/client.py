"""The HTTP client for one SGLang server.

Serving sends every request to an engine through this client: samples, health probes, weight
updates, and the release of memory. The client never retries; its callers decide what a failure
means for the engine.
"""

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

from torchtitan_rl_ft.base.concurrency.fairness import turn
from torchtitan_rl_ft.base.rpc.json_body import JsonBody
from torchtitan_rl_ft.journal.samples import encode
from torchtitan_rl_ft.serving.engines.image_files import UPLOADS, ImageFiles
from torchtitan_rl_ft.serving.engines.samples import AnswerInvalid
from torchtitan_rl_ft.serving.engines.streaming import (
    DONE,
    EventSplitter,
    decode_event,
    stream_refusal,
)

Take = Callable[[dict[str, Any]], None]
"""A callback that is given each message of a /generate response, in order."""

MEMORY = ("weights", "kv_cache", "cuda_graph")
"""The kinds of memory that an engine can release, by their tags in sglang/srt/constants.py."""

NOWHERE = "2.2.2.2"
"""SGLang's FAKE_BOOTSTRAP_HOST, which is never contacted. If a request names this host, a prefill
or decode engine answers it alone, without transferring a KV cache."""

PROBE_PREFIX = "probe-"
"""The request id of every health probe starts with this prefix."""

READ_BYTES = 32 * 1024
"""A stream is parsed in pieces of at most this size, so that other tasks can run in between."""

ROUTES_READ_BYTES = 256 * 1024
"""The same for a stream with routes, in which one message can exceed READ_BYTES. Smaller pieces
would be copied several times, and aiohttp would pause its socket for each."""

BYTES_PER_TOKEN = 64
"""One token takes about this many bytes in a stream. The work of parsing is estimated with it, to
decide when to let other tasks run."""


class EngineUnreachable(Exception):
    """The engine gave no complete answer: the connection was refused or lost, or time ran out."""


class EngineTimeout(EngineUnreachable):
    """The engine did not answer in time. After a short timeout, the engine may just be busy."""


class EngineRefused(Exception):
    """The engine answered with an error. `status` is the HTTP status, and `message` is its text."""

    def __init__(self, status: int, message: str) -> None:
        super().__init__(f"status {status}: {message}")
        self.status = status
        self.message = message


class EngineClient:
    """Sends requests to one engine, each with a timeout and without retries.

    Every method that sends a request may raise EngineUnreachable, EngineRefused or AnswerInvalid. A
    request with images may also raise ImageLost, if an image file cannot be read.

    Args:
        name: The engine's name in error messages.
        half: Whether this is a prefill or decode engine, which does half of each request. SGLang
            requires `bootstrap_host` and `bootstrap_room`, which pair the two halves, in every
            request to such an engine.
        admin_key: The key for requests that control the engine. Without it, they carry `api_key`.
        api_key: The key for generation and for read-only requests.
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
        self._http = http
        self.url = url
        self.name = name
        self._disaggregated = half
        self._admin_headers = _bearer(admin_key or api_key)
        self._headers = _bearer(api_key)
        self._fenced = False
        self._uploads = asyncio.Semaphore(UPLOADS)
        self.released: set[str] = set()
        """The kinds of memory, out of MEMORY, that the engine has been told to release."""

    def fence(self) -> None:
        """Cut this client off from its engine, which serving has retired.

        Another process may take over the engine's address. So later requests fail with
        EngineUnreachable, and responses that are still on their way are discarded.
        """
        self._fenced = True

    async def answers(self, timeout_s: float) -> bool:
        """Return whether any HTTP server answers at the engine's address, even with an error.

        The request carries no key, because another program may have taken the port.
        """
        limit = aiohttp.ClientTimeout(total=timeout_s)
        try:
            async with self._http.get(self.url + "/model_info", timeout=limit):
                return True
        except (aiohttp.ClientError, OSError):
            return False

    async def model_info(self, timeout_s: float) -> dict[str, Any]:
        return await self._json("GET", "/model_info", timeout_s=timeout_s)

    async def server_info(self, timeout_s: float) -> dict[str, Any]:
        """Return the server's settings, the size of its KV cache, and its version of SGLang."""
        info = await self._json("GET", "/server_info", timeout_s=timeout_s)
        with self._parsing("server info"):
            return dict(info)

    async def warming_up(self, timeout_s: float) -> bool:
        """Return whether SGLang is still running the warm-up request that it sends to itself.

        The result is also True while generation is suspended for a weight update, because SGLang
        answers /ready with 503 in both cases.
        """
        try:
            await self._bytes("GET", "/ready", None, timeout_s)
        except EngineRefused as e:
            return e.status == 503
        return False

    async def generate(self, body: dict[str, Any], take: Take, timeout_s: float) -> None:
        """Send `body` to /generate, and call `take` with each message of the response.

        A response that is not streamed has one message per sample. If `take` raises an exception,
        the request is aborted and the exception propagates.
        """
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
        """Send a streaming `body` to /generate, and call `take` with each message as it arrives.

        The connection is never reused. SGLang closes a connection two seconds after an invalid
        request, even if another request is using it by then.
        """
        limit = aiohttp.ClientTimeout(total=timeout_s)
        read_bytes = ROUTES_READ_BYTES if body.get("return_routed_experts") else READ_BYTES
        with self._network_errors("/generate", f"not done in {timeout_s:.3g} s"):
            response = await self._send(
                "POST",
                "/generate",
                body,
                headers={"Connection": "close", **self._headers},
                timeout=limit,
                read_bufsize=read_bytes,
            )
            async with response:
                if response.status != 200:
                    raise EngineRefused(response.status, _error_text(await response.read()))
                events = EventSplitter()
                while data := await response.content.read(read_bytes):
                    await turn(len(data) // BYTES_PER_TOKEN)
                    self._check_fence("/generate")
                    for event in events.feed(data):
                        if event == DONE:
                            return
                        take(self._parse_event(event))
        raise EngineUnreachable(f"{self.name} /generate: the answer broke off")

    def _parse_event(self, event: bytes) -> dict[str, Any]:
        """Decode one server-sent event of /generate into a message.

        Raises:
            EngineRefused: The event reports an error.
            AnswerInvalid: The event is malformed.
        """
        try:
            message = decode_event(event)
            refusal = stream_refusal(message)
        except (ValueError, TypeError, KeyError, AttributeError) as e:
            raise AnswerInvalid(f"{self.name} /generate: not understood: {event[:100]!r}") from e
        if refusal is not None:
            raise EngineRefused(*refusal)
        return message

    async def probe(self, timeout_s: float) -> None:
        """Check the engine's health by having it generate one token.

        A healthy idle engine takes about 10 ms. An engine that has suspended generation does not
        answer. SGLang's own /health_generate takes a second, and accepts any message from the
        scheduler as a sign of health, whereas this method requires the answer to its own request.
        """
        rid = PROBE_PREFIX + uuid.uuid4().hex
        body = {
            "rid": rid,
            "input_ids": [0],
            # The probe samples from the full distribution. With greedy, top-p or top-k sampling, it
            # would change the tokens that SGLang draws for seeded requests in the same batch.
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

    async def prefilled_tokens(self, timeout_s: float) -> int:
        """Return how many prompt tokens the engine has computed since its start, over all ranks.

        The scheduler publishes this count after each chunk of a prefill, and the server reads it
        without asking the scheduler. So the answer comes even while a probe has to wait.
        """
        answer = await self._json("GET", "/v1/loads?include=core", timeout_s=timeout_s)
        with self._parsing("prefilled tokens"):
            return sum(int(rank["total_prefill_uncached_tokens"]) for rank in answer["loads"])

    # Weights ------------------------------------------------------------------------------

    async def pause(self, mode: str, timeout_s: float) -> None:
        """Suspend generation until `resume` is called, so that the weights can be replaced.

        Args:
            mode: What happens to running requests. With `retract`, their KV cache is recomputed
                afterwards. With `in_place`, they keep it. With `abort`, they end with the tokens
                that they have.
        """
        await self._json("POST", "/pause_generation", {"mode": mode}, timeout_s=timeout_s)

    async def resume(self, timeout_s: float) -> None:
        """Continue the generation that `pause` has suspended."""
        await self._json("POST", "/continue_generation", {}, timeout_s=timeout_s)

    async def abort(self, request_id: str, timeout_s: float) -> None:
        """End one sample early. `request_id` is the id that SGLang puts into the sample's messages.

        The sample's last message still delivers the tokens that have not been sent yet.
        """
        await self._bytes("POST", "/abort_request", {"rid": request_id}, timeout_s)

    async def abort_all(self, timeout_s: float) -> None:
        """End all of the engine's requests, whether they are running or waiting."""
        body = {"rid": "", "abort_all": True}
        await self._bytes("POST", "/abort_request", body, timeout_s)

    async def load(
        self, path: str, version_number: int, flush_cache: bool, timeout_s: float
    ) -> None:
        """Have the engine load the weights in the folder `path`, and label them `version_number`.

        With `flush_cache`, the engine also empties its prefix cache, and reports an error if it
        cannot. That happens if requests have kept their cache through `pause` with mode `in_place`.
        """
        body = {
            "model_path": path,
            "weight_version": str(version_number),
            "flush_cache": flush_cache,
        }
        answer = await self._json("POST", "/update_weights_from_disk", body, timeout_s=timeout_s)
        if answer.get("success") is not True:
            raise AnswerInvalid(f"{self.name}: update not confirmed: {answer}")

    async def flush(self, timeout_s: float) -> None:
        """Empty the engine's prefix cache. The engine refuses this while requests are running."""
        await self._bytes("POST", "/flush_cache", None, timeout_s)

    async def held_version(self, timeout_s: float) -> int | None:
        """Return the number of the version that the engine claims to hold, or None if it still has
        the weights that it started with."""
        version = (await self.model_info(timeout_s)).get("weight_version")
        if isinstance(version, str) and version.isdigit():
            return int(version)
        return None

    async def checksums(self, timeout_s: float) -> list[dict[str, str]]:
        """Return, for each rank of the engine, the checksum of every parameter by SGLang's name."""
        body = {"action": "checksum"}
        answer = await self._json("POST", "/weights_checker", body, timeout_s=timeout_s)
        with self._parsing("checksums"):
            ranks = [dict(rank["checksums"]) for rank in answer["ranks"]]
        if not ranks:
            raise AnswerInvalid(f"{self.name}: no rank reported checksums")
        return ranks

    # Memory -------------------------------------------------------------------------------

    async def queues(self, timeout_s: float) -> dict[str, int]:
        """Return the length of each scheduler queue, by SGLang's name and summed over the ranks.

        The result includes the transfer queues of prefill and decode engines, whose requests SGLang
        counts as neither running nor waiting.
        """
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
        """Have a colocated engine free its weights, KV cache and CUDA graphs for the trainer.

        The engine must be idle, or it refuses.
        """
        self.released = set(MEMORY)
        await self._bytes("POST", "/release_memory_occupation", {"tags": list(MEMORY)}, timeout_s)

    async def resume_memory(self, kinds: Iterable[str], timeout_s: float) -> None:
        """Have the engine reallocate those `kinds` of memory that it has released.

        The weights come back without their values, so a load must follow, unless the engine keeps a
        backup of them on the host.
        """
        tags = [kind for kind in kinds if kind in self.released]
        if tags:
            self.released -= set(tags)
            await self._bytes("POST", "/resume_memory_occupation", {"tags": tags}, timeout_s)

    # Profiles -----------------------------------------------------------------------------

    async def start_profile(self, folder: str, name: str, timeout_s: float) -> None:
        """Start SGLang's profiler. `stop_profile` then writes the traces into `folder`, with `name`
        as the prefix of their files.

        Do not call this again before `stop_profile`, because SGLang would refuse it.
        """
        # With stacks and shapes, writing the traces would take longer than the profiled steps.
        body = {
            "output_dir": folder,
            "profile_id": name,
            "with_stack": False,
            "record_shapes": False,
        }
        await self._bytes("POST", "/start_profile", body, timeout_s)

    async def stop_profile(self, timeout_s: float) -> None:
        """Stop the profiler, and wait until the traces are written. The engine computes nothing
        during that time."""
        await self._bytes("POST", "/stop_profile", None, timeout_s)

    # Transport ----------------------------------------------------------------------------

    @contextlib.contextmanager
    def _network_errors(self, path: str, timeout_text: str) -> Generator[None]:
        """Turn a timeout in the block into EngineTimeout, and a connection error into
        EngineUnreachable."""
        try:
            yield
        except TimeoutError:
            raise EngineTimeout(f"{self.name} {path}: {timeout_text}") from None
        except (aiohttp.ClientError, OSError) as e:
            raise EngineUnreachable(f"{self.name} {path}: {type(e).__name__}: {e}") from e

    @contextlib.contextmanager
    def _parsing(self, what: str) -> Generator[None]:
        """Raise AnswerInvalid if the block fails because an answer has an unexpected structure."""
        try:
            yield
        except (KeyError, TypeError, ValueError, AttributeError) as e:
            raise AnswerInvalid(f"{self.name}: {what} not understood: {e}") from e

    async def _json(
        self, method: str, path: str, body: dict[str, Any] | None = None, *, timeout_s: float
    ) -> Any:
        """Send a request, and return its decoded answer, or None if the answer is empty."""
        data = await self._bytes(method, path, body, timeout_s)
        try:
            return json.loads(data) if data.strip() else None
        except ValueError as e:
            raise AnswerInvalid(f"{self.name} {path}: not JSON: {data[:100]!r}") from e

    async def _bytes(
        self, method: str, path: str, body: dict[str, Any] | None, timeout_s: float
    ) -> bytes:
        """Send a request with the key that its route needs, and return the body of the answer."""
        limit = aiohttp.ClientTimeout(total=timeout_s)
        headers = self._admin_headers if is_admin_request(method, path) else self._headers
        with self._network_errors(path, f"no answer in {timeout_s:.3g} s"):
            response = await self._send(method, path, body, headers=headers, timeout=limit)
            async with response:
                data = await response.read()
                self._check_fence(path)
                if response.status != 200:
                    raise EngineRefused(response.status, _error_text(data))
                return data

    async def _send(
        self, method: str, path: str, body: dict[str, Any] | None, **options: Any
    ) -> aiohttp.ClientResponse:
        """Send a request, and return as soon as the response's headers have arrived.

        At most `UPLOADS` requests with images are sent at a time, which limits the memory that
        their image files take.
        """
        has_images = body is not None and "image_data" in body
        async with self._uploads if has_images else contextlib.nullcontext():
            payload = None if body is None else await _payload(body)
            self._check_fence(path)
            return await self._request(method, path, payload, **options)

    async def _request(
        self, method: str, path: str, payload: JsonBody | None, **options: Any
    ) -> aiohttp.ClientResponse:
        return await self._http.request(method, self.url + path, data=payload, **options)

    def _check_fence(self, path: str) -> None:
        if self._fenced:
            raise EngineUnreachable(f"{self.name} {path}: this engine is retired")


def is_admin_request(method: str, path: str) -> bool:
    """Return whether a request controls the engine, and so has to carry the admin key."""
    return method == "POST" and path != "/generate"


async def _payload(body: dict[str, Any]) -> JsonBody:
    """Encode a request's body with its image files, without blocking the event loop for long."""
    prompts = body.get("input_ids", ())
    batch_tokens = sum(len(prompt) for prompt in prompts if not isinstance(prompt, int))
    await turn(batch_tokens)
    files = body.get("image_data")
    if isinstance(files, ImageFiles):
        body = body | {"image_data": msgspec.Raw(await asyncio.to_thread(files.to_json))}
    return JsonBody(_encode(body))


def _encode(body: dict[str, Any]) -> bytes:
    """Encode `body` as JSON, with msgspec for the tokens and images and `json` for the rest.

    msgspec is faster, but it would silently turn a sampling parameter that is NaN or infinite into
    null.
    """
    small_fields = body.keys() - {"input_ids", "image_data"}
    encoded = {name: msgspec.Raw(json.dumps(body[name])) for name in small_fields}
    return encode(body | encoded)


def _bearer(key: str) -> dict[str, str]:
    return {"Authorization": f"Bearer {key}"} if key else {}


def _error_text(data: bytes) -> str:
    """Return the message of an error response, cut to 500 characters.

    SGLang's error bodies have four forms: {"error": {"message": text}}, {"error": text},
    {"message": text} and {"detail": text}. Any other body, such as an empty one, is returned as it
    is.
    """
    text = data.decode(errors="replace")
    try:
        body = json.loads(text)
        error = body.get("error", body)
        if isinstance(error, str):
            return error[:500]
        message = error.get("message", error.get("detail"))
        return str(text if message is None else message)[:500]
    except (ValueError, AttributeError):
        return text[:500]
