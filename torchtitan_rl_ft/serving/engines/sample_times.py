"""Times an engine's work on a sample, for the trace of a run."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from torchtitan_rl_ft.journal.samples import LegTrace


@dataclass(slots=True)
class LegTimes:
    """The times of one leg, on the router's clock.

    The first message of a stream marks the first token. The last has the queue time, and may
    have the time of the first token, which a response that is not streamed needs.
    """

    sent_s: float
    first_s: float | None = None
    end_s: float | None = None
    queue_s: float | None = None

    def record(self, now_s: float, message: Mapping[str, Any], ended: bool) -> None:
        """Record the arrival of a message."""
        meta = message["meta_info"]
        if self.first_s is None and not ended:
            self.first_s = now_s
        if ended:
            self.end_s = now_s
            self.queue_s = _seconds(meta.get("queue_time"))
            latency_s = _seconds(meta.get("first_token_latency"))
            if latency_s is not None and self.first_s is None:
                self.first_s = min(now_s, self.sent_s + latency_s)

    def to_json(self, engine: str, tokens: int, since_s: float, now_s: float) -> LegTrace:
        """The times relative to `since_s`. A leg without a last message ends at `now_s`."""
        first_ms = None if self.first_s is None else _ms(self.first_s - since_s)
        queue_ms = None if self.queue_s is None else _ms(self.queue_s)
        end_s = now_s if self.end_s is None else self.end_s
        sent_ms, end_ms = _ms(self.sent_s - since_s), _ms(end_s - since_s)
        return engine, sent_ms, first_ms, end_ms, tokens, queue_ms


def _seconds(value: Any) -> float | None:
    return float(value) if isinstance(value, int | float) and value >= 0 else None


def _ms(seconds: float) -> float:
    return round(seconds * 1e3, 1)
