"""Decides which episodes of a group get `environment.error_reward`, and its default. No effects."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence

from torchtitan_rl_ft.rewards.scores import Score
from torchtitan_rl_ft.rewards.weighted import ENVIRONMENT
from torchtitan_rl_ft.rollout.episode import Episode


def blame(episodes: Sequence[Episode], scores: Sequence[Mapping[str, Score]]) -> None:
    """Mark the scored episodes that lack a reward because of the model. `scores` has the results of
    each one, by the name of the reward."""
    paid = [e.collected for e in episodes if e.transcript and e.transcript.outcome == "done"]
    for episode, own in zip(episodes, scores, strict=True):
        if failed := [score for score in own.values() if score.error]:
            episode.blamed = any(score.cause == "response" for score in failed)
        elif not (episode.cut_short and ENVIRONMENT in own):
            episode.blamed = False
        elif any(score.value is not None for name, score in own.items() if name != ENVIRONMENT):
            episode.blamed = any(paid)  # otherwise these functions are the only judges
        else:  # a task without an end has only its step rewards
            truncated = episode.sample.finish_reason == "length" and not episode.collected
            episode.blamed = bool(paid) or truncated or episode.collected is None


def with_error_rewards(
    rewards: Sequence[float], episodes: Sequence[Episode], error_reward: float | None
) -> list[float]:
    """Replace the rewards of the blamed episodes. By default, a failure does not cancel the costs
    of earlier steps either."""
    rewards = [
        (min(0.0, e.collected or 0.0) if error_reward is None else error_reward) if e.blamed else r
        for r, e in zip(rewards, episodes, strict=True)
    ]
    return ranked_last(rewards, episodes) if error_reward is None else rewards


def ranked_last(rewards: Sequence[float], episodes: Sequence[Episode]) -> list[float]:
    """Lower the blamed episodes to the lowest reward of the others. Without others, all get the
    same, because failing early must not pay."""
    pairs = list(zip(rewards, episodes, strict=True))
    others = [r for r, e in pairs if not e.blamed and math.isfinite(r)]
    lowest = min(others or filter(math.isfinite, rewards), default=0.0)
    return [min(r, lowest) if e.blamed else r for r, e in pairs]
