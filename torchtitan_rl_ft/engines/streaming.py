"""Parses the server-sent events of SGLang 0.5.23's /generate."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any, TypedDict

import msgspec

from torchtitan_rl_ft.engines.samples import ABORTED

DONE = b"[DONE]"
_FIELD = b"data: "


class EventSplitter:
    """Splits incoming bytes into events. An event can be of any length: an abort in SGLang's queue
    repeats all log-probs of a sample."""

    def __init__(self) -> None:
        self._rest = bytearray()

    def feed(self, data: bytes) -> Iterator[bytes]:
        start = 0
        while (end := data.find(b"\n", start)) >= 0:  # SGLang sends an event as one line
            line, start = data[start:end], end + 1
            if self._rest:
                line = b"".join((self._rest, line))
                self._rest.clear()
            if line.startswith(_FIELD):
                yield line[len(_FIELD) :]
        self._rest += data[start:]


class _Meta(TypedDict, total=False):
    finish_reason: Any
    completion_tokens: Any
    output_token_logprobs: list[tuple[Any, Any, Any]] | None
    weight_version: Any
    weight_versions: Any
    queue_time: Any
    first_token_latency: Any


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
