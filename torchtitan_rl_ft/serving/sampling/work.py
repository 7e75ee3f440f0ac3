"""A request inside the router, divided into parts that go to engines independently."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine, Hashable, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

from torchtitan_rl_ft.journal.samples import GenerateRequest, RequestFailed
from torchtitan_rl_ft.serving.engines.engine import Engine, Incident
from torchtitan_rl_ft.serving.engines.image_files import ImageFiles
from torchtitan_rl_ft.serving.engines.samples import Draft
from torchtitan_rl_ft.serving.sampling.progress import Progress
from torchtitan_rl_ft.serving.sampling.stopping import Stopper


class Parts:
    """The tasks that complete the parts of one request. The first error ends all of them."""

    def __init__(self) -> None:
        self._tasks: set[asyncio.Task[None]] = set()
        self._over: asyncio.Future[asyncio.Task[None]] = asyncio.Future()

    def start(self, part: Coroutine[Any, Any, None]) -> None:
        if self._over.done():
            return part.close()
        self._tasks.add(task := asyncio.create_task(part))
        task.add_done_callback(self._ended)

    async def join(self) -> None:
        """Wait for all parts, including those that start meanwhile. Raises the first error."""
        try:
            (await self._over).result()
        finally:
            for task in self._tasks:
                task.cancel()
            await asyncio.gather(*self._tasks, return_exceptions=True)

    def _ended(self, task: asyncio.Task[None]) -> None:
        self._tasks.discard(task)
        if (task.cancelled() or task.exception() or not self._tasks) and not self._over.done():
            self._over.set_result(task)


@dataclass(eq=False, kw_only=True)
class RoutedWork:
    """One part of a request across its attempts. Each sample belongs to exactly one part, and the
    first part begins with all of them."""

    request: GenerateRequest
    progress: Progress
    parts: Parts
    prompt: Hashable
    request_prefixes: Sequence[int]
    arrived_s: float
    max_new_tokens: int
    stopper: Stopper | None
    images: Callable[[], ImageFiles] | None
    streamed: bool
    """Whether its answers can take several messages. Only then do they show how far they are."""
    continues: bool
    """Whether an unfinished sample keeps its tokens when its attempt ends."""
    interruptible: bool
    """Whether another engine would continue a running sample with the same tokens."""

    indices: list[int]
    """The samples of this part."""
    target: int | None = None
    """The slot to which it is moving."""
    was_withdrawn: bool = False
    """Whether it has moved from a queue before."""
    left_stall: Incident | None = None
    """The incident of the engine that was set aside while it held these samples, if they moved."""
    failures: int = 0
    aborts: int = 0
    fault: str = "no engine serves, or none has room"
    not_finite: list[Sequence[Engine]] = field(default_factory=list)
    """The engines or pairs that have answered with such a log-prob."""

    @property
    def drafts(self) -> list[Draft]:
        """Those of the whole request."""
        return self.progress.drafts

    @property
    def missing(self) -> list[int]:
        """The indices of its unfinished samples."""
        return [i for i in self.indices if self.drafts[i].finish_reason is None]

    @property
    def lengths(self) -> dict[int, int]:
        """The number of tokens in each of its samples, by index."""
        return {i: len(self.drafts[i].output_ids) for i in self.indices}

    @property
    def tokens(self) -> int:
        """The number of tokens in its unfinished samples."""
        return sum(len(self.drafts[i].output_ids) for i in self.missing)

    @property
    def prompt_was_read(self) -> bool:
        """Whether an engine has prefilled the prompt, for any part."""
        return any(draft.output_ids for draft in self.drafts)

    @property
    def prefixes(self) -> Sequence[int]:
        """The keys of its own episodes, and that of the prompt (affinity.py)."""
        keys = self.request_prefixes
        return [*(keys[i] for i in self.indices), keys[-1]] if len(keys) > 1 else keys

    def context_tokens(self, samples: int) -> int:
        """The length of its first `samples` unfinished samples together, each with the prompt."""
        prompt = len(self.request.input_ids)
        return sum(prompt + len(self.drafts[i].output_ids) for i in self.missing[:samples])

    def split_off(self, indices: Sequence[int], target: int | None = None) -> RoutedWork:
        """Hand these samples to a new part."""
        self.indices = sorted({*self.indices}.difference(indices))
        return replace(self, indices=list(indices), target=target, failures=0, not_finite=[])

    def restart(self) -> int:
        """Discard the tokens of its unfinished samples and return their number."""
        return sum(self.drafts[i].cut(0) for i in self.missing)

    def error(self, *, tried: bool) -> RequestFailed:
        request = self.request
        waited = "" if tried else f"{request.timeout_s:g} s without progress, "
        missing = sum(draft.finish_reason is None for draft in self.drafts)
        return RequestFailed(
            f"request {request.request_id}: {missing} of {request.n} samples not "
            f"generated after {waited}{self.failures} failures and {self.aborts} aborts "
            f"({self.fault})",
            tried,
        )
