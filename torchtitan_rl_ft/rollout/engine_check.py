"""Checks all engines before each batch is sealed, and after the final evaluation."""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Callable

from torchtitan_rl_ft.base.events import types as ev
from torchtitan_rl_ft.base.events.log import EventSink
from torchtitan_rl_ft.base.liveness import clock
from torchtitan_rl_ft.base.rpc.serving import Usage
from torchtitan_rl_ft.config.derived.handover import handover_timeout_s
from torchtitan_rl_ft.config.sections import RolloutSection
from torchtitan_rl_ft.rollout.background import Background
from torchtitan_rl_ft.rollout.serving_client import (
    GenerationFailed,
    ServingClient,
    ServingUnavailable,
)

logger = logging.getLogger(__name__)

VERDICT_S = 1.0
"""Added to the probes' timeout, for serving to retire the engines that failed."""

LONGEST_S = 30.0
"""The longest time that a batch waits. An engine that is silent for this long gets no requests,
and serving finishes its check without holding up the trainers."""


class EngineCheck:
    """The engines of a `colocated` job also free their memory, so that trainers do not wait for
    them inside a quorum. If serving does not answer, each request costs a timeout and a warning."""

    def __init__(
        self,
        serving: ServingClient,
        events: EventSink,
        health_check_timeout_s: float,
        *,
        colocated: RolloutSection | None = None,
        on_usage: Callable[[Usage], None] | None = None,
    ) -> None:
        self._serving, self._events, self._colocated = serving, events, colocated
        self._on_usage = on_usage
        self._timeout_s = min(health_check_timeout_s + VERDICT_S, LONGEST_S)
        self._task: asyncio.Task[None] | None = None
        self.took_s = 0.0
        """The duration of the last check."""

    async def run(self) -> None:
        started_s = clock.real()
        try:
            await self._serving.check(self._timeout_s)
        except (ServingUnavailable, GenerationFailed) as e:
            logger.info("engines not checked: %s", e)
        rollout = self._colocated
        if rollout is not None:
            try:
                await self._serving.free_memory(
                    rollout.install_timeout_s, handover_timeout_s(rollout)
                )
            except (ServingUnavailable, GenerationFailed) as e:
                ev.emit(self._events, ev.Warn, cause=f"memory of engines not released: {e}")
        if self._on_usage is not None:
            # No batch waits or warns for the sake of metrics.
            with contextlib.suppress(ServingUnavailable, GenerationFailed):
                self._on_usage(await self._serving.take_usage())
        self.took_s = clock.real() - started_s

    def poll(self, background: Background) -> bool:
        """Start a check unless one was started. Returns True once for each finished check."""
        if self._task is None:
            self._task = background.start(self.run())
        if not self._task.done():
            return False
        task, self._task = self._task, None
        task.result()
        return True
