"""Tracks which policy the engines serve."""

from __future__ import annotations

from collections.abc import Callable

from torchtitan_rl_ft.liveness import clock
from torchtitan_rl_ft.rollout.serving_client import (
    UNAVAILABLE_RETRY_S,
    GenerationFailed,
    ServedPolicy,
    ServingClient,
    ServingUnavailable,
    pause,
)
from torchtitan_rl_ft.version import Version

POLL_S = 20.0


class PolicyWatch:
    def __init__(self, client: ServingClient, on_change: Callable[[ServedPolicy], None]) -> None:
        self._client = client
        self._on_change = on_change
        self.current: ServedPolicy | None = None
        """The newest policy that an engine has served."""
        self.seen_s = 0.0
        """When `current` was first seen, by `clock.now`."""
        self.unavailable: str | None = None
        """Why the last poll failed."""

    def serving(self, version: Version) -> ServedPolicy | None:
        """The current policy, if it has the weights `version`."""
        if self.current is not None and self.current.version == version:
            return self.current
        return None

    async def run(self) -> None:
        """Long-poll serving until cancelled."""
        failures = 0
        while True:
            after = self.current.number if self.current is not None else -1
            try:
                found = await self._client.policy(after, POLL_S)
            except (ServingUnavailable, GenerationFailed) as e:
                self.unavailable = str(e)
                await pause(failures, longest_s=UNAVAILABLE_RETRY_S)
                failures += 1
                continue
            self.unavailable = None
            failures = 0
            if found is None:
                await pause(0)  # serving may answer early; avoid a busy loop
            else:
                self.current = found
                self.seen_s = clock.now()
                self._on_change(found)
