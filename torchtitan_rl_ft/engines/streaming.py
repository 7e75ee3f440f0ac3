"""Parses the server-sent events of SGLang 0.5.23's /generate."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from torchtitan_rl_ft.engines.samples import ABORTED

DONE = b"[DONE]"
_FIELD = b"data: "
_END = b"\n\n"


class EventSplitter:
    """Splits incoming bytes into events. An event can be of any length: an abort in SGLang's queue
    repeats all log-probs of a sample."""

    def __init__(self) -> None:
        self._rest = bytearray()

    def feed(self, data: bytes) -> Iterator[bytes]:
        if self._rest:
            seen = len(self._rest) - 1
            self._rest += data
            if self._rest.find(_END, seen) < 0:
                return
            data = bytes(self._rest)
        *whole, rest = data.split(_END)
        self._rest[:] = rest
        for event in whole:
            if event.startswith(_FIELD):
                yield event[len(_FIELD) :]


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
