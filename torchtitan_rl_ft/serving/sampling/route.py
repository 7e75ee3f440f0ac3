"""POST /v1/generate."""

from __future__ import annotations

import asyncio
from collections import OrderedDict
from collections.abc import Callable
from typing import Any

from aiohttp import web

from torchtitan_rl_ft.config.groups import POLICY
from torchtitan_rl_ft.rpc.server import RequestError, json_body
from torchtitan_rl_ft.samples import GenerateRequest, Held
from torchtitan_rl_ft.serving.sampling.answers import Answer, Told
from torchtitan_rl_ft.serving.sampling.progress import Account, Progress
from torchtitan_rl_ft.serving.sampling.sampler import Sampler
from torchtitan_rl_ft.serving.session.admission import Admission

MAX_SAMPLES = 4096
KEPT_ANSWERS = 256
RESERVED_SAMPLING = ("n", "sampling_seed")


class GenerateRoute:
    def __init__(self, sampler: Sampler, admission: Admission, version: Callable[[], int]) -> None:
        self._sampler, self._admission, self._version = sampler, admission, version
        self._answers: OrderedDict[str, Answer] = OrderedDict()

    async def handle(self, request: web.Request) -> web.StreamResponse:
        """A repeated request joins the first one, or gets its samples while their version is the
        current one, instead of generating again. When every caller has gone, so does the request,
        also in the engine. A caller that wants to be told of unfinished samples gets a stream of
        lines as soon as there is something to tell."""
        asked = _generate_request(await json_body(request))
        admission = self._admission
        if not await admission.opened(asked.timeout_s):
            raise RequestError(503, f"no request was taken: {admission.closed}")
        answer = self._answers.get(asked.request_id)
        if answer is None or not answer.serves(asked, self._version()):
            progress = Progress(asked)
            answer = Answer(
                asked, progress, asyncio.create_task(self._sampler.generate(asked, progress))
            )
            self._answers[asked.request_id] = answer
            self._forget_old()
        if asked.partial_interval_tokens:
            told = Told(
                request, Account(answer.progress, asked, self._sampler.stream_interval_tokens)
            )
            return await told.of(answer)
        return web.json_response(await answer.result(request))

    def _forget_old(self) -> None:
        for request_id, answer in list(self._answers.items()):
            if len(self._answers) <= KEPT_ANSWERS:
                return
            if answer.done:
                del self._answers[request_id]


def _generate_request(body: dict[str, Any]) -> GenerateRequest:
    n = _field(body, "n", int)
    if not 1 <= n <= MAX_SAMPLES:
        raise RequestError(400, f"n is {n}: 1 to {MAX_SAMPLES}")
    seeds = body.get("seeds")
    if seeds is not None:
        seeds = _integers(body, "seeds")
        if len(seeds) != n:
            raise RequestError(400, f"{len(seeds)} seeds for {n} samples")
    sampling = body.get("sampling", {})
    if not isinstance(sampling, dict):
        raise RequestError(400, "sampling is an object of SGLang's sampling parameters")
    for name in RESERVED_SAMPLING:
        if name in sampling:
            raise RequestError(400, f"sampling.{name} is set by n and seeds")
    group = body.get("group", POLICY)
    if not isinstance(group, str):
        raise RequestError(400, "group is the name of a group of engines")
    _check_lengths(sampling)
    return GenerateRequest(
        _field(body, "request_id", str),
        _integers(body, "input_ids"),
        n,
        sampling,
        seeds,
        _number(body, "timeout_s"),
        group,
        _held(body, n),
        _partial_interval_tokens(body),
        body.get("trace") is True,
    )


def _partial_interval_tokens(body: dict[str, Any]) -> int:
    value = body.get("partial_interval_tokens", 0)
    if type(value) is not int or value < 0:
        raise RequestError(400, f"partial_interval_tokens is {value!r}: an integer from 0 on")
    return value


def _held(body: dict[str, Any], n: int) -> tuple[Held, ...]:
    given = body.get("held") or []
    try:
        held = tuple(
            Held(
                [int(i) for i in h["output_ids"]],
                [float(x) for x in h["logprobs"]],
                [int(v) for v in h["versions"]],
                None if h["finish_reason"] is None else str(h["finish_reason"]),
            )
            for h in given
        )
    except (KeyError, TypeError, ValueError) as e:
        raise RequestError(400, f"held is not understood: {type(e).__name__}: {e}") from e
    if len(held) not in (0, n):
        raise RequestError(400, f"held has {len(held)} entries for {n} samples")
    for h in held:
        if not len(h.output_ids) == len(h.logprobs) == len(h.versions):
            raise RequestError(400, "held has a sample whose lists differ in length")
        if h.versions and min(h.versions) < 1:
            raise RequestError(400, "held has a version below 1: those of the policy count from 1")
    return held


def _check_lengths(sampling: dict[str, Any]) -> None:
    """Of the sampling parameters that the router reads itself, when a sample goes on."""
    for name in ("max_new_tokens", "min_new_tokens"):
        if name in sampling and (type(sampling[name]) is not int or sampling[name] < 0):
            raise RequestError(400, f"sampling.{name} is {sampling[name]!r}: an integer from 0 on")
    if sampling.get("stop_token_ids") is not None:
        _integers(sampling, "stop_token_ids")


def _field(body: dict[str, Any], name: str, kind: type) -> Any:
    value = body.get(name)
    if not isinstance(value, kind) or isinstance(value, bool):
        raise RequestError(400, f"{name} is missing or no {kind.__name__}")
    return value


def _number(body: dict[str, Any], name: str) -> float:
    value = body.get(name)
    if not isinstance(value, int | float) or isinstance(value, bool) or not value > 0:
        raise RequestError(400, f"{name} is missing or no positive number")
    return float(value)


def _positive(body: dict[str, Any], name: str) -> int:
    if (value := _field(body, name, int)) <= 0:
        raise RequestError(400, f"{name} is {value}: a positive number")
    return value


def _integers(body: dict[str, Any], name: str) -> list[int]:
    values = body.get(name)
    if not isinstance(values, list) or not all(type(v) is int for v in values):
        raise RequestError(400, f"{name} is missing or no list of integers")
    return values
