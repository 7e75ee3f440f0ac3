"""Computes the advantages of a prompt group's samples from their rewards.

The built-in methods compare each reward with the others of its group (GRPO, arXiv 2402.03300,
section 4.1.2: outcome supervision). A user can supply a function instead. sealing.py calls either
for each group of a batch.
"""

from __future__ import annotations

import warnings
from collections.abc import Sequence
from typing import Literal

import numpy as np

from torchtitan_rl_ft.config.derived.set_rewards import reward_names
from torchtitan_rl_ft.config.errors import ConfigError
from torchtitan_rl_ft.config.sections import Sections
from torchtitan_rl_ft.task.plugins import loading
from torchtitan_rl_ft.task.plugins.parameters import asked_for
from torchtitan_rl_ft.task.rewards.scores import GroupScores, RewardLog, all_scores

STD_EPSILON = 1e-6

OVERLONG = "overlong/penalty"
PENALIZED = "error_reward/fraction"
"""These two entries of a group's reward log have a value for each sample."""

AdvantageNorm = Literal["std", "none", "rloo"]


def group_advantages(rewards: np.ndarray, norm: AdvantageNorm) -> np.ndarray:
    """Return the advantages of one prompt's samples, [S] float32, from their rewards, [S].

    `norm` selects the formula:

    * "std": A_i = (r_i - mean(r)) / (std(r) + 1e-6), with the population standard deviation.
    * "none": A_i = r_i - mean(r). This omits the division, which favours prompts whose rewards vary
      little (Dr. GRPO, arXiv 2503.20783, section 3.1).
    * "rloo": A_i = r_i - the mean of the other rewards (RLOO, arXiv 2402.14740).

    A sample whose reward is NaN or infinite is left out of the mean and the standard deviation, and
    gets advantage 0. If fewer than two rewards remain, or all are equal, every advantage is exactly
    0. The result is always finite.
    """
    rewards = np.asarray(rewards, dtype=np.float64)
    known = np.isfinite(rewards)
    values = rewards[known]
    advantages = np.zeros(rewards.shape, np.float64)
    # Test for equal rewards directly. The mean of equal numbers can differ from them by a rounding
    # error, and the division by an equally tiny standard deviation would amplify that error.
    if len(values) >= 2 and values.min() != values.max():
        centred = values - values.mean()
        if norm == "std":
            centred = centred / (values.std() + STD_EPSILON)
        elif norm == "rloo":
            centred = centred * len(values) / (len(values) - 1)
        advantages[known] = centred
    return advantages.astype(np.float32)


class OwnAdvantages:
    """Wraps the user's `rl.advantage_function`, and checks its results.

    The constructor loads the function that `spec` names, and tries it on made-up rewards. It raises
    ConfigError if the function fails for a full group of `samples` rewards. If it fails only for a
    smaller group, groups of that size get advantage 0, and `warning` says so. `names` are those of
    the job's reward functions.
    """

    KEY = "rl.advantage_function"

    def __init__(self, spec: str, samples: int, names: Sequence[str] = ()) -> None:
        self._spec, self._names = spec, names
        self._function = loading.function(self.KEY, spec)
        self._asked = asked_for(
            self._function, 1, dict.fromkeys(("lengths", "truncated", "scores"))
        )
        # The function cannot handle groups with these numbers of scored samples.
        self._undefined_sizes = {0}
        self.warning = ""
        self._try(np.arange(samples) % 2.0, np.zeros(samples))
        for scored in range(1, samples):
            try:
                with warnings.catch_warnings(action="ignore"):
                    self._try(np.arange(1, scored + 1) % 2.0, np.zeros(scored))
            except ConfigError as e:
                self._undefined_sizes.add(scored)
                # A single sample needs no warning, because the built-in methods give it 0 too.
                if scored > 1:
                    self.warning = f"groups with only {scored} scored samples get advantage 0: {e}"

    def _try(self, *groups: np.ndarray) -> None:
        """Call the function on each array of made-up rewards. Raises ConfigError if it fails."""
        for rewards in groups:
            scores = dict.fromkeys(self._names, rewards.tolist())
            self(rewards, np.arange(len(rewards)) + 1, np.zeros(len(rewards), bool), scores)

    def __call__(
        self,
        rewards: np.ndarray,
        lengths: np.ndarray,
        truncated: np.ndarray,
        scores: GroupScores | None,
    ) -> np.ndarray:
        """Return the advantages of one group's samples, [S] float32.

        The user's function sees only the samples that have a reward, and the others get 0. All get
        0 if too few are scored for the function, as when it takes the standard deviation of one
        value, or if it asks for `scores` and the journal has none for the group. Raises ConfigError
        if the function raises, or does not return one finite number per sample.
        """
        known = np.isfinite(rewards)
        advantages = np.zeros(len(rewards), np.float32)
        if known.sum() in self._undefined_sizes or (scores is None and "scores" in self._asked):
            return advantages
        where = f"{self.KEY} = {self._spec!r} on the rewards {rewards[known].tolist()}"
        by_name = all_scores(self._names, scores or {}, len(rewards))
        offered = {
            "lengths": lengths[known],
            "truncated": truncated[known].astype(bool),
            "scores": {name: np.array(own, np.float64)[known] for name, own in by_name.items()},
        }
        values, extras = rewards[known].astype(np.float64), {k: offered[k] for k in self._asked}
        try:
            found = np.asarray(self._function(values, **extras), np.float32)
        except Exception as e:
            # The function is the user's code, which may raise any exception.
            raise ConfigError(f"{where}: {loading.describe_error(e)}") from e
        if found.shape != values.shape or not np.isfinite(found).all():
            raise ConfigError(f"{where} gave {found.tolist()}: return one finite number for each")
        advantages[known] = found
        return advantages


def with_penalties_in(scores: GroupScores, rewards: np.ndarray, log: RewardLog) -> GroupScores:
    """Add what the `rewards` have besides the functions' scores, so that an advantage function
    which reads only `scores` favours neither a failure nor an overlong sample.

    For a sample with an error reward, each function's score is that reward or the function's
    lowest score in the group, whichever is lower.
    """
    found = {name: list(own) for name, own in scores.items()}
    penalized = np.flatnonzero(log.get(PENALIZED, ()))
    for own in found.values():
        given = [score for score in own if score is not None]
        if given:
            for i in penalized:
                own[i] = min(float(rewards[i]), *given)
    return {**found, OVERLONG: log[OVERLONG]} if OVERLONG in log else found


def own_advantages(config: Sections) -> OwnAdvantages | None:
    """Return the user's advantage function, or None if the job sets none.

    Raises ConfigError if it cannot be loaded, or fails on made-up rewards.
    """
    spec, samples = config.rl.advantage_function, config.rl.samples_per_prompt
    names = reward_names(config) + [OVERLONG] * bool(config.rl.overlong_buffer_tokens)
    return OwnAdvantages(spec, samples, names) if spec else None


def has_signal(rewards: np.ndarray) -> bool:
    """Return whether a group with these rewards has any advantage that is not zero, so that the
    model can learn from it."""
    return bool(np.any(group_advantages(rewards, "none")))
