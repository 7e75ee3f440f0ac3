"""The HTTP client through which the rollout role reaches the serving role.

It sends requests for samples, polls the served policy, and turns each failure into an exception
that says whether the request or serving is at fault. The module also derives the samples' seeds.
"""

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

from torchtitan_rl_ft.base.concurrency.fairness import turn
from torchtitan_rl_ft.base.concurrency.repeats import doubled
from torchtitan_rl_ft.base.liveness.stall_limit import stall_limit
from torchtitan_rl_ft.base.rpc.client import Request
from torchtitan_rl_ft.base.rpc.json_body import JsonBody
from torchtitan_rl_ft.base.rpc.serving import (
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
from torchtitan_rl_ft.base.version import Version
from torchtitan_rl_ft.config.derived.groups import POLICY
from torchtitan_rl_ft.journal.chunk_stream import ChunkReader
from torchtitan_rl_ft.journal.samples import (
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
from torchtitan_rl_ft.models.images.packs import ImageLost
from torchtitan_rl_ft.weights.messages import PublishRequest

GRACE_S = 10.0
"""The extra time that the client waits beyond a request's own timeout, for the response to
arrive."""

JUST_ANSWERED_S = 1.0
"""A health check skips an engine that has sent a token within this many seconds."""

CHECK_GRACE_S = 1.0

PROFILE_TIMEOUT_S = 180.0
"""How long the engines may take to start their profilers, or to stop them and write the traces."""

UNAVAILABLE_RETRY_S = 0.5
"""The longest wait between retries while serving is unavailable. It is short because a killed
serving role is back in 1 to 2 s."""

ADDRESS_S = 0.1
"""How long serving's address is used before it is read from disk again."""

LARGE_BODIES = 3
"""The most large requests that may be on their way to serving at once. A request is large if it
carries many tokens of unfinished samples. After a fault, all groups send such requests together."""

SEED_BITS = 31

OnChunks = Callable[[Sequence[SampleChunk]], None]


class ServingUnavailable(Exception):
    """Serving is down, does not answer, or has no engine.

    The prompt is not at fault, so the caller should retry without counting a failure.
    """


class GenerationFailed(Exception):
    """Serving was reached, but it returned an error or unusable samples, or timed out."""


class RequestInvalid(GenerationFailed):
    """Serving or an engine refused the request as invalid, so a retry would be refused too."""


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
    """Calls the routes of the serving role.

    Every method can raise ServingUnavailable or GenerationFailed. Those that send prompts also
    raise ImageLost if an image of the prompt is missing from the run folder.

    Args:
        session: The HTTP session to use.
        find_url: Returns serving's address, or None if it has none yet. It is called again
            after ADDRESS_S, because a restarted role has a new port.
        secret: The credential for the run's HTTP routes.
        on_awaited: Called by `policy` while serving waits for the trainers to publish weights, with
            serving's description of that wait.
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
        self._url: str | None = None
        self._url_read_s = 0.0
        self._on_awaited = on_awaited
        self._headers = {"Authorization": f"Bearer {secret}", "Content-Type": "application/json"}
        self._large_bodies = asyncio.Semaphore(LARGE_BODIES)
        self.newest: Version | None = None
        """The weights that the engines were serving or loading at the last call of `policy`."""

    async def generate(
        self, request: GenerateRequest, on_chunks: OnChunks = ignore_chunks
    ) -> list[Sample]:
        """Generate the samples of `request`, and return them once all are finished.

        `on_chunks` receives new tokens while the samples grow, and is never called after this
        returns. A call with an empty list is a heartbeat: the samples have grown, but no tokens are
        sent yet.
        """
        timeout_s = request.timeout_s + GRACE_S
        answer = await self._request(request.route, request, timeout_s, on_chunks)
        if request.group != POLICY:
            return [_frozen_sample(fields) for fields in answer["samples"]]
        return checked_samples(answer, request.n)

    async def policy(self, after: int, timeout_s: float) -> ServedPolicy | None:
        """Wait until the engines serve a version number above `after`, and return that policy.

        Return None if that does not happen within `timeout_s`.
        """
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
        """Have serving probe its engines, except those that have just sent tokens.

        Return the slots of the engines that it found dead.
        """
        request = TimedRequest(timeout_s, JUST_ANSWERED_S)
        return (await self._call(request, timeout_s + CHECK_GRACE_S)).retired

    async def take_usage(self) -> Usage:
        """Return how much the engines have worked since the previous call, for the metrics."""
        return await self._call(TakeUsage(), CHECK_GRACE_S)

    async def examine(self, request: Examine) -> Examined:
        """Have every engine continue the same prompts, so that a wrong engine can be found."""
        return await self._call(request, request.timeout_s + GRACE_S)

    async def retire_wrong(self, sources: list[str]) -> None:
        """Have serving stop the wrong engines named in `sources`, and clear serving's cache of
        finished samples, which may come from them."""
        await self._call(RetireWrong(sources), GRACE_S)

    async def free_memory(self, timeout_s: float, wait_s: float) -> None:
        """Make the engines free their device memory for the trainers that share their devices.

        Args:
            timeout_s: How long a running engine may take before serving retires it.
            wait_s: How long to wait for all engines. After that, this raises GenerationFailed.
        """
        freed = await self._call(ReleaseRequest(timeout_s, wait_s), wait_s + GRACE_S)
        if freed.pending:
            raise GenerationFailed(f"an engine still has its memory after {wait_s:g} s")

    async def profile(self, action: Literal["start", "stop"], folder: Path) -> list[int]:
        """Start or stop the engines' profilers, and return the slots of the engines that did so."""
        return (await self._call(Profile(action, str(folder)), PROFILE_TIMEOUT_S)).slots

    async def publish(self, request: PublishRequest) -> int:
        """Publish weights, and return their version number."""
        return (await self._call(request, request.deadline_s + GRACE_S)).version

    async def _call[Answer](self, request: Request[Answer], timeout_s: float) -> Answer:
        """Send a typed request to its route, and decode the answer as the type `request.answer`."""
        answer = await self._request(request.route, request, timeout_s)
        return msgspec.convert(answer, request.answer)

    async def _request(
        self, path: str, body: object, timeout_s: float, on_chunks: OnChunks = ignore_chunks
    ) -> Any:
        """Send `body` to `path` as a POST, or send a GET if `body` is None. Return the decoded
        answer.

        `timeout_s` limits the time in which no bytes arrive, not the duration of the request. HTTP
        and network errors are raised as ServingUnavailable, GenerationFailed or ImageLost.
        """
        answer: Any
        response: aiohttp.ClientResponse | None = None

        def received_bytes() -> int | None:
            return None if response is None else response.content.total_bytes

        limit = stall_limit(timeout_s, received_bytes)
        try:
            async with contextlib.AsyncExitStack() as stack:
                held_tokens = count_tokens(getattr(body, "held", None))
                is_large = held_tokens > MANY_HELD_TOKENS
                # A request with many tokens of unfinished samples holds the semaphore only until
                # serving's response headers arrive, which serving sends as soon as it has read the
                # body.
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
        """Send the request to serving's current address, and return once the headers arrive."""
        now_s = asyncio.get_running_loop().time()
        if self._url is None or now_s - self._url_read_s >= ADDRESS_S:
            self._url, self._url_read_s = self._find_url(), now_s
        if self._url is None:
            raise ServingUnavailable("the serving role has not come up")
        return await self._session.request(
            "GET" if body is None else "POST",
            self._url + path,
            data=None if body is None else JsonBody(encode(body, packed=True)),
            headers=self._headers,
            timeout=aiohttp.ClientTimeout(),
        )


async def _read_stream(response: aiohttp.ClientResponse, on_chunks: OnChunks) -> Any:
    """Read a streamed response: pass its partial samples to `on_chunks`, and return its last line,
    which has the result."""
    reader = ChunkReader()
    async for data in response.content.iter_any():
        for chunks in reader.feed(data):
            on_chunks(chunks)
        if reader.result is not None:
            return reader.result
    raise aiohttp.ClientPayloadError("the answer broke off")


def checked_samples(answer: object, n: int) -> list[Sample]:
    """Decode and return the `n` samples of a response from serving.

    Raises GenerationFailed if their number is wrong, or if one is malformed, unfinished or without
    a policy version, and so cannot be trained on.
    """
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
    """Decode a sample from a frozen model, such as a judge or a teacher.

    Serving sends null as the policy versions of such a sample. Each token gets FROZEN_VERSION
    instead.
    """
    ids = msgspec.convert(fields["output_ids"], list[int] | bytes)
    tokens = len(ids) // Column("i").itemsize if isinstance(ids, bytes) else len(ids)
    given = {key: value for key, value in fields.items() if value is not None}
    versions = Column("i", [FROZEN_VERSION] * tokens).tobytes()
    return msgspec.convert(given | {"versions": versions}, Sample)


def sample_seed(run_seed: int, epoch: int, index: int, sample: int) -> int:
    """Return the sampling seed of one sample of the prompt at `index`.

    The seed differs between epochs and between the samples of a prompt, but a retry gets the same
    seed again.
    """
    text = f"{run_seed}|{epoch}|{index}|{sample}".encode()
    return int.from_bytes(hashlib.sha256(text).digest()[:4], "big") >> (32 - SEED_BITS)


def sequence_label(prompts: Sequence[Sequence[int]]) -> int:
    """Return a number that tells an episode's newest sequence of tokens from its earlier sequences,
    so that `sequence_seed` can give each sequence its own seed.

    `prompts` has the prompt of each sequence so far, with the newest last. The first sequence gets
    0. A later sequence's label depends on its prompt and on how often that prompt has occurred. It
    does not depend on the sequence's position, because an agent's parallel requests can arrive in
    any order.
    """
    *earlier, own = prompts
    if not earlier:
        return 0
    return 1 + earlier.count(own) + zlib.crc32(array("i", own))


def sequence_seed(seed: int, label: int) -> int:
    """Return the seed for the sequence with this `label` in the episode with this `seed`.

    Each sequence needs its own seed, or an agent that asks the same question again would get the
    same reply. The turns within a sequence can share a seed, because SGLang's random draws depend
    on both the seed and the token's position.
    """
    return sample_seed(seed, 0, 0, label) if label else seed


async def pause(attempt: int, *, longest_s: float = 5.0) -> None:
    """Sleep before a retry: 0.2 s for `attempt` 0, and twice as long for each later attempt, up to
    `longest_s`."""
    await asyncio.sleep(doubled(0.2, attempt, longest_s))
