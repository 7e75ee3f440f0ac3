"""Parses the server-sent events of SGLang's /generate."""

from __future__ import annotations

import io
from collections.abc import Callable
from typing import Any, TypedDict

import msgspec

from torchtitan_rl_ft.serving.engines.samples import ABORTED

DONE = b"[DONE]"


class EventSplitter:
    """Splits incoming bytes into events. An event can be of any length: an abort in SGLang's queue
    repeats all log-probs of a sample."""

    def __init__(self) -> None:
        self._rest = bytearray()

    def feed(self, data: bytes) -> list[bytes]:
        if b"\n" not in data:
            self._rest += data
            return []
        lines = io.BytesIO(data).readlines()  # SGLang sends an event as one line
        if self._rest:
            lines[0] = bytes(self._rest) + lines[0]
            self._rest.clear()
        if not data.endswith(b"\n"):
            self._rest += lines.pop()
        return [line[6:-1] for line in lines if line[:6] == b"data: "]


class _Meta(TypedDict, total=False):
    id: Any
    finish_reason: Any
    prompt_tokens: Any
    cached_tokens: Any
    completion_tokens: Any
    output_token_logprobs: list[tuple[Any, Any, Any]] | None
    output_token_sampling_logprobs: list[float | None]
    output_sampling_mask_logprobs: list[bytes | list[tuple[float | None, int]]]
    weight_version: Any
    weight_versions: Any
    queue_time: Any
    first_token_latency: Any
    routed_experts: bytes


class _Message(TypedDict, total=False):
    index: Any
    output_ids: Any
    meta_info: _Meta
    error: Any


decode_event: Callable[[bytes], Any] = msgspec.json.Decoder(_Message).decode
"""Decodes only the fields that serving reads. Raises ValueError."""


def stream_refusal(message: dict[str, Any]) -> tuple[int, str] | None:
    """(HTTP status, text) if the message refuses the request. SGLang sends an error object for an
    invalid request, and an abort with a status when its scheduler gives up."""
    error = message.get("error")
    if error is not None:
        return int(error["code"]), str(error["message"])
    finish = message["meta_info"]["finish_reason"]
    if finish is None or finish["type"] != ABORTED or finish.get("status_code") is None:
        return None
    text = str(finish["message"])
    # A request that is aborted between prefill and decode is reported as a failed transfer.
    return None if "Aborted by " in text else (int(finish["status_code"]), text)
