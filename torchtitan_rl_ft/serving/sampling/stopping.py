"""Ends a sample at its first stop string, whichever engines have written it.

An engine looks only at the last few tokens that it has sampled itself. It misses a string that
another engine began, or that has unusually many tokens, and it also stops inside thinking. So the
whole text decides after each attempt: the sample is cut, or goes on.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping, Sequence

from torchtitan_rl_ft.journal.samples import GenerateRequest
from torchtitan_rl_ft.serving.engines.samples import Draft
from torchtitan_rl_ft.serving.sampling.continuation import finish_if_complete
from torchtitan_rl_ft.task.chat.last_turn import LastTurn
from torchtitan_rl_ft.task.chat.stop_strings import StopStrings, decode
from torchtitan_rl_ft.task.chat.thinking import END_TAGS

MAX_ENGINE_STRINGS = 32
"""SGLang refuses more."""


class Stopper:
    """For one request. `last_turn` is that of the model which answers it."""

    def __init__(self, request: GenerateRequest, last_turn: LastTurn) -> None:
        self._request = request
        self._tokenizer, self._end_ids = last_turn.tokenizer, last_turn.end_ids
        stop = request.stop_rules().stop or []
        self._stops = StopStrings(
            [stop] if isinstance(stop, str) else stop,
            last_turn.thinking(request.input_ids),
            request.stop_in_thinking,
        )
        self._settled: dict[int, int] = {}  # the hash of each sample's tokens
        self._thinking: dict[int, str] = {}  # the start tag of each sample's open thought

    def for_engine(self, index: int) -> Sequence[str]:
        """A sample that was interrupted in a thought finishes that thought in one attempt."""
        opened = self._thinking.get(index)
        return [END_TAGS[opened]] if opened else self._stops.strings[:MAX_ENGINE_STRINGS]

    async def settle(self, drafts: Mapping[int, Draft]) -> int:
        """Correct where the drafts with these indices end, while no engine writes them. Returns the
        tokens removed."""
        removed = 0
        for index, draft in drafts.items():
            if not draft.output_ids:
                self._thinking.pop(index, None)
                self._settled.pop(index, None)
            elif self._settled.get(index) != hash(draft.output_ids.tobytes()):
                length, self._thinking[index] = await asyncio.to_thread(self._read, draft)
                if length is not None:
                    removed += draft.cut(length)
                    draft.finish_reason = "stop"
                elif draft.finish_reason == "stop" and not self._stops.count_in_thinking:
                    draft.finish_reason = None
                    finish_if_complete(draft, self._request, self._end_ids)
                self._settled[index] = hash(draft.output_ids.tobytes())
        return removed

    def _read(self, draft: Draft) -> tuple[int | None, str]:
        """The length at the first stop string, or else the start tag of an open thought."""
        stops, ids = self._stops, draft.output_ids.tolist()
        length = stops.length(self._tokenizer, ids)
        if length or stops.count_in_thinking:
            return length, ""
        return None, stops.thinking.after(decode(self._tokenizer, ids)).opened
