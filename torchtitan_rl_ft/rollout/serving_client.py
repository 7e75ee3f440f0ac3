"""The rollout role's client for the serving role."""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import zlib
from array import array
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Literal

import aiohttp
import msgspec

from torchtitan_rl_ft.concurrency.fairness import turn
from torchtitan_rl_ft.concurrency.repeats import doubled
from torchtitan_rl_ft.config.derived.groups import POLICY
from torchtitan_rl_ft.images.packs import ImageLost
from torchtitan_rl_ft.liveness.stall_limit import stall_limit
from torchtitan_rl_ft.rpc.client import Answer, Request
from torchtitan_rl_ft.rpc.json_body import JsonBody
from torchtitan_rl_ft.rpc.serving import (
    VERSION_ROUTE,
    Examine,
    Examined,
    Profile,
    ReleaseRequest,
    RetireWrong,
    TakeUsage,
    TimedRequest,
    Usage,
)
from torchtitan_rl_ft.samples import (
    FROZEN_VERSION,
    IMAGE_LOST,
    MANY_HELD_TOKENS,
    NDJSON,
    Column,
    GenerateRequest,
    Sample,
    SampleChunk,
    count_tokens,
    encode,
)
from torchtitan_rl_ft.version import Version
from torchtitan_rl_ft.weights.messages import PublishRequest

GRACE_S = 10.0
"""Added to a request's own timeout, for the response to arrive."""

JUST_ANSWERED_S = 1.0
CHECK_GRACE_S = 1.0

PROFILE_TIMEOUT_S = 180.0
"""For all engines to start profiling, or to write their traces."""

UNAVAILABLE_RETRY_S = 0.5
"""The longest pause between retries. A killed serving role is back in 1 to 2 s."""

LARGE_BODIES = 3
"""The most that serving has not acknowledged. After a fault, all groups resume at once."""

SEED_BITS = 31

OnChunks = Callable[[Sequence[SampleChunk]], None]


class ServingUnavailable(Exception):
    """Serving is down, silent or has no engine. The prompt is not at fault, so retry."""


class GenerationFailed(Exception):
    """Serving was reached, but returned an error, unusable samples, or nothing in time."""


class RequestInvalid(GenerationFailed):
    """Serving or an engine refused the request, and would do so again."""


@dataclass(frozen=True)
class ServedPolicy:
    """Weights that an engine serves, and the version number that serving gave them."""

    number: int
    version: Version


class _Samples(msgspec.Struct):
    samples: list[Sample]


def ignore_chunks(chunks: Sequence[SampleChunk]) -> None:
    pass


class ServingClient:
    """Methods raise ServingUnavailable and GenerationFailed, and for prompts ImageLost.

    `find_url` is called for each request, because a restarted role has a new port. While serving
    waits for a publish, `on_awaited` is called with its `awaits_publish` text.
    """

    def __init__(
        self,
        session: aiohttp.ClientSession,
        find_url: Callable[[], str | None],
        secret: str,
        on_awaited: Callable[[str], None] | None = None,
    ) -> None:
        self._session = session
        self._find_url = find_url
        self._on_awaited = on_awaited
        self._headers = {"Authorization": f"Bearer {secret}", "Content-Type": "application/json"}
        self._large_bodies = asyncio.Semaphore(LARGE_BODIES)
        self.newest: Version | None = None
        """The weights that the engines served or were loading at the last call of `policy`."""

    async def generate(
        self, request: GenerateRequest, on_chunks: OnChunks = ignore_chunks
    ) -> list[Sample]:
        """`on_chunks` receives the partial samples, and is not called after this returns. A call
        without chunks means that the samples grow."""
        timeout_s = request.timeout_s + GRACE_S
        answer = await self._request(request.route, request, timeout_s, on_chunks)
        if request.group != POLICY:
            return [_frozen_sample(fields) for fields in answer["samples"]]
        return checked_samples(answer, request.n)

    async def policy(self, after: int, timeout_s: float) -> ServedPolicy | None:
        """Wait until a version above `after` is served; None at the timeout."""
        path = f"{VERSION_ROUTE}?after={after}&timeout_s={timeout_s}"
        answer = await self._request(path, None, timeout_s + GRACE_S)
        awaited = answer.get("awaits_publish")
        if awaited and self._on_awaited is not None:
            self._on_awaited(awaited)
        self.newest = msgspec.convert(answer, Version) if answer.get("token") else None
        if not answer.get("serving") or answer["version"] <= after:
            return None
        return ServedPolicy(answer["version"], msgspec.convert(answer, Version))

    async def check(self, timeout_s: float) -> list[int]:
        """Probe the engines that have not just answered. Returns the slots of the dead ones."""
        request = TimedRequest(timeout_s, JUST_ANSWERED_S)
        return (await self._call(request, timeout_s + CHECK_GRACE_S)).retired

    async def take_usage(self) -> Usage:
        return await self._call(TakeUsage(), CHECK_GRACE_S)

    async def examine(self, request: Examine) -> Examined:
        return await self._call(request, request.timeout_s + GRACE_S)

    async def retire_wrong(self, sources: list[str]) -> None:
        await self._call(RetireWrong(sources), GRACE_S)

    async def free_memory(self, timeout_s: float, wait_s: float) -> None:
        """Make colocated engines free their device memory, and wait up to `wait_s` for that.
        `timeout_s` is the limit for an engine that is up."""
        freed = await self._call(ReleaseRequest(timeout_s, wait_s), wait_s + GRACE_S)
        if freed.pending:
            raise GenerationFailed(f"an engine still has its memory after {wait_s:g} s")

    async def profile(self, action: Literal["start", "stop"], folder: Path) -> list[int]:
        """Start or stop the engines' profilers. Returns the slots that did."""
        return (await self._call(Profile(action, str(folder)), PROFILE_TIMEOUT_S)).slots

    async def publish(self, request: PublishRequest) -> int:
        """Publish weights, and return their version number."""
        return (await self._call(request, request.deadline_s + GRACE_S)).version

    async def _call(self, request: Request[Answer], timeout_s: float) -> Answer:
        answer = await self._request(request.route, request, timeout_s)
        return msgspec.convert(answer, request.answer)

    async def _request(
        self, path: str, body: object, timeout_s: float, on_chunks: OnChunks = ignore_chunks
    ) -> Any:
        """POST `body`, or GET if it is None. `timeout_s` limits serving's silence."""
        answer: Any
        response: aiohttp.ClientResponse | None = None

        def received_bytes() -> int | None:
            return None if response is None else response.content.total_bytes

        limit = stall_limit(timeout_s, received_bytes)
        try:
            async with contextlib.AsyncExitStack() as stack:
                held_tokens = count_tokens(getattr(body, "held", None))
                is_large = held_tokens > MANY_HELD_TOKENS
                async with self._large_bodies if is_large else contextlib.nullcontext():
                    await turn(held_tokens)
                    await stack.enter_async_context(limit)
                    response = await stack.enter_async_context(await self._send(path, body))
                if response.content_type == NDJSON:
                    answer = await _read_stream(response, on_chunks)
                elif response.status == IMAGE_LOST:
                    answer = {"status": IMAGE_LOST, **await response.json()}
                elif response.ok:
                    answer = msgspec.json.decode(await response.read())
                else:
                    answer = {"status": response.status, "error": await response.text()}
        except TimeoutError as e:
            error = ServingUnavailable if isinstance(body, GenerateRequest) else GenerationFailed
            raise error(f"no answer from {path} within {timeout_s:.0f} s") from e
        except (aiohttp.ClientError, OSError) as e:
            raise ServingUnavailable(f"{path}: {type(e).__name__}: {e}") from e
        except ValueError as e:
            raise GenerationFailed(f"{path}: invalid response: {e}") from e
        if "error" not in answer:
            return answer
        if answer["status"] == IMAGE_LOST and isinstance(body, GenerateRequest | Examine):
            raise ImageLost(answer["error"])
        if answer["status"] == 503:
            raise ServingUnavailable(f"{path}: {answer['error'][:200]}")
        failure = RequestInvalid if answer["status"] == 400 else GenerationFailed
        raise failure(f"{path}: status {answer['status']}: {answer['error'][:200]}")

    async def _send(self, path: str, body: object) -> aiohttp.ClientResponse:
        if (url := self._find_url()) is None:
            raise ServingUnavailable("the serving role has not come up")
        return await self._session.request(
            "GET" if body is None else "POST",
            url + path,
            data=None if body is None else JsonBody(encode(body, packed=True)),
            headers=self._headers,
            timeout=aiohttp.ClientTimeout(),
        )


async def _read_stream(response: aiohttp.ClientResponse, on_chunks: OnChunks) -> Any:
    """Pass the chunks to `on_chunks` and return the last line. aiohttp's own readline would limit
    the length of a line."""
    parts: list[bytes] = []
    async for data in response.content.iter_any():
        *ends, rest = data.split(b"\n")
        for end in ends:
            line = msgspec.json.decode(b"".join([*parts, end]))
            parts.clear()
            if "partial" not in line:
                return line
            if line["partial"] is not None:
                on_chunks(msgspec.convert(line["partial"], list[SampleChunk]))
        parts.append(rest)
    raise aiohttp.ClientPayloadError("the answer broke off")


def checked_samples(answer: object, n: int) -> list[Sample]:
    """The `n` samples of a response. Raises GenerationFailed if one cannot be trained on."""
    try:
        samples = msgspec.convert(answer, _Samples).samples
    except msgspec.ValidationError as e:
        raise GenerationFailed(f"serving returned an invalid sample: {e}") from e
    if len(samples) != n:
        raise GenerationFailed(f"asked for {n} samples, got {len(samples)}")
    for sample in samples:
        if sample.finish_reason not in ("stop", "length"):
            raise GenerationFailed(f"a sample ended with {sample.finish_reason!r}")
        if not 1 <= sample.min_version <= sample.max_version:
            raise GenerationFailed("a sample has no policy version")
    return samples


def _frozen_sample(fields: dict[str, Any]) -> Sample:
    """Serving sends null for its versions. They become FROZEN_VERSION."""
    ids = msgspec.convert(fields["output_ids"], list[int] | bytes)
    tokens = len(ids) // Column("i").itemsize if isinstance(ids, bytes) else len(ids)
    given = {key: value for key, value in fields.items() if value is not None}
    versions = Column("i", [FROZEN_VERSION] * tokens).tobytes()
    return msgspec.convert(given | {"versions": versions}, Sample)


def sample_seed(run_seed: int, epoch: int, index: int, sample: int) -> int:
    """The seed of one sample. It differs for each visit of a prompt and is equal on a retry."""
    text = f"{run_seed}|{epoch}|{index}|{sample}".encode()
    return int.from_bytes(hashlib.sha256(text).digest()[:4], "big") >> (32 - SEED_BITS)


def row_label(prompts: Sequence[Sequence[int]]) -> int:
    """Tells the last of an episode's rows so far from the others, given their prompts. It is 0 for
    the first row. A later row's number is no part of it, because parallel requests may swap."""
    *earlier, own = prompts
    if not earlier:
        return 0
    return 1 + earlier.count(own) + zlib.crc32(array("i", own))


def row_seed(seed: int, label: int) -> int:
    """Each row of a sample has its own seed, or an agent that asks again would get the same reply.
    The turns of a row share it, because SGLang draws from seed and position."""
    return sample_seed(seed, 0, 0, label) if label else seed


async def pause(attempt: int, *, longest_s: float = 5.0) -> None:
    """Exponential backoff from 0.2 s, for `attempt` = 0, 1, ..."""
    await asyncio.sleep(doubled(0.2, attempt, longest_s))
