"""The rewards and the filter of a prompt group."""

from __future__ import annotations

from collections.abc import Sequence

from torchtitan_rl_ft.rewards.functions import RewardFailed
from torchtitan_rl_ft.rewards.weighted import Judged, WeightedRewards
from torchtitan_rl_ft.rollout.protocols import GroupFilter, Prompt, Response


class Judge:
    def __init__(self, rewards: WeightedRewards, group_filter: GroupFilter | None = None) -> None:
        self._rewards, self._filter = rewards, group_filter

    async def judge(self, prompt: Prompt, responses: Sequence[Response]) -> Judged:
        """Raises RewardFailed."""
        return await self._rewards.judge(prompt, responses)

    def reason_to_drop(self, prompt: Prompt, rewards: Sequence[float]) -> str | None:
        """What the filter says; None without one. Raises RewardFailed."""
        if self._filter is None:
            return None
        try:
            return self._filter(prompt, rewards)
        except Exception as e:  # the user's code
            raise RewardFailed(f"filter: {type(e).__name__}: {e}") from e

    async def close(self) -> None:
        await self._rewards.close()
