"""Tracks which tokens of a request the engines have generated and which its callers have."""

from __future__ import annotations

from torchtitan_rl_ft.base.concurrency.changes import Changes
from torchtitan_rl_ft.journal.samples import GenerateRequest, Sample, SampleChunk
from torchtitan_rl_ft.serving.engines.samples import Draft


class Progress:
    """The growing samples of one request."""

    def __init__(self, request: GenerateRequest) -> None:
        self.drafts = [Draft.copy_of(sample) for sample in request.held or [Sample()] * request.n]
        self.changes = Changes()
        for draft in self.drafts:
            draft.sent = len(draft.output_ids)
        self.max_lag = 0
        """The number of unsent tokens at which a chunk is due. 0 if no caller streams."""

    def grew(self, draft: Draft) -> None:
        """Wake the callers if a chunk may be due."""
        if draft.revised or 0 < self.max_lag <= len(draft.output_ids) - draft.sent:
            self.changes.notify()

    @property
    def unsent_tokens(self) -> int:
        return sum(max(0, len(draft.output_ids) - draft.sent) for draft in self.drafts)


class CallerView:
    """How much of each sample one caller has received."""

    def __init__(
        self, progress: Progress, request: GenerateRequest, stream_interval_tokens: int
    ) -> None:
        held = request.held or [Sample()] * request.n
        self._progress = progress
        self._lengths = [len(sample.output_ids) for sample in held]
        self._finished = [sample.finish_reason is not None for sample in held]
        self._revisions = [0] * request.n
        _, progress.max_lag = stream_limits(request.partial_interval_tokens, stream_interval_tokens)

    @property
    def due(self) -> bool:
        """Whether the caller is too far behind, or has tokens that were revised."""
        for i, draft in enumerate(self._progress.drafts):
            if len(draft.output_ids) - self._lengths[i] >= self._progress.max_lag:
                return True
            if draft.revised and self.valid_tokens(i) < self._lengths[i]:
                return True
        return False

    @property
    def behind(self) -> bool:
        """Whether the caller lacks any token."""
        drafts = enumerate(self._progress.drafts)
        return self.due or any(len(draft.output_ids) != self._lengths[i] for i, draft in drafts)

    def valid_tokens(self, index: int) -> int:
        """How many of the caller's tokens of a sample have not been revised since."""
        revised = self._progress.drafts[index].revised[self._revisions[index] :]
        return min([self._lengths[index], *revised])

    def catch_up(self) -> list[SampleChunk]:
        """The chunks that bring the caller up to date. They count as sent."""
        chunks = []
        for i, draft in enumerate(self._progress.drafts):
            start = self.valid_tokens(i)
            length, finished = len(draft.output_ids), draft.finish_reason is not None
            if start == self._lengths[i] == length and finished == self._finished[i]:
                continue
            chunks += draft.chunks(i, start)
            self._revisions[i], self._finished[i] = len(draft.revised), finished
            self._lengths[i] = draft.sent = length
        return chunks


def stream_limits(partial_tokens: int, stream_tokens: int) -> tuple[int, int]:
    """Returns (tokens per engine message, unsent tokens at which a chunk is due).

    The caller stays fewer than `partial_tokens` behind, even with one message in transit and
    another building up in the engine.
    """
    interval = min(stream_tokens, max(1, partial_tokens // 4))
    return interval, max(1, partial_tokens - 2 * interval)
