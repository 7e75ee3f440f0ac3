"""Group-normalised advantages (GRPO, arXiv 2402.03300, section 4.1.2: outcome supervision)."""

from __future__ import annotations

import inspect
import warnings
from typing import Literal

import numpy as np

from torchtitan_rl_ft.config.errors import ConfigError
from torchtitan_rl_ft.config.sections import RLSection
from torchtitan_rl_ft.plugins import loading

STD_EPSILON = 1e-6

AdvantageNorm = Literal["std", "none", "rloo"]


def group_advantages(rewards: np.ndarray, norm: AdvantageNorm) -> np.ndarray:
    """Advantages of the samples of one prompt, [S] float32 from rewards [S].

    "std":  A_i = (r_i - mean(r)) / (std(r) + 1e-6), std over the group as a population;
    "none": A_i = r_i - mean(r), without the division that favours prompts of little spread
    (Dr. GRPO, arXiv 2503.20783, section 3.1);
    "rloo": A_i = r_i - the mean of the other rewards (RLOO, arXiv 2402.14740).

    A missing reward (NaN or infinite) is left out of mean and std and gets 0. Where there is no
    signal (fewer than two rewards, or all equal) every advantage is exactly 0. Always finite.
    """
    rewards = np.asarray(rewards, dtype=np.float64)
    known = np.isfinite(rewards)
    values = rewards[known]
    advantages = np.zeros(rewards.shape, np.float64)
    # Compare the rewards themselves: the mean of equal numbers can differ from them by a rounding
    # error, which the division by an equally tiny std would amplify.
    if len(values) >= 2 and values.min() != values.max():
        centred = values - values.mean()
        if norm == "std":
            centred = centred / (values.std() + STD_EPSILON)
        elif norm == "rloo":
            centred = centred * len(values) / (len(values) - 1)
        advantages[known] = centred
    return advantages.astype(np.float32)


class OwnAdvantages:
    """`rl.advantage_function`, tried on made-up prompt groups. Raises ConfigError."""

    KEY = "rl.advantage_function"

    def __init__(self, spec: str, samples: int) -> None:
        self._spec = spec
        self._function = loading.function(self.KEY, spec)
        self._undefined_sizes = {0}
        self.warning = ""
        self._try(np.arange(samples) % 2.0, np.zeros(samples))
        for scored in range(1, samples):
            try:
                with warnings.catch_warnings(action="ignore"):
                    self._try(np.arange(1, scored + 1) % 2.0, np.zeros(scored))
            except ConfigError as e:
                self._undefined_sizes.add(scored)
                if scored > 1:  # one sample has no signal for the built-in advantages either
                    self.warning = f"groups with only {scored} judged samples get advantage 0: {e}"

    def _try(self, *groups: np.ndarray) -> None:
        for rewards in groups:
            self(rewards, np.arange(len(rewards)) + 1, np.zeros(len(rewards), bool))

    def __call__(
        self, rewards: np.ndarray, lengths: np.ndarray, truncated: np.ndarray
    ) -> np.ndarray:
        """The function sees only the samples that have a reward. The others get 0, and so does
        a group with too few of them for the function, such as one for a standard deviation."""
        known = np.isfinite(rewards)
        advantages = np.zeros(len(rewards), np.float32)
        if known.sum() in self._undefined_sizes:
            return advantages
        where = f"{self.KEY} = {self._spec!r} on the rewards {rewards[known].tolist()}"
        offered = {"lengths": lengths[known], "truncated": truncated[known].astype(bool)}
        try:
            named = offered.keys() & inspect.signature(self._function).parameters
            values = rewards[known].astype(np.float64)
            found = np.asarray(self._function(values, **{k: offered[k] for k in named}), np.float32)
        except Exception as e:  # the user's code
            raise ConfigError(f"{where}: {loading.describe_error(e)}") from e
        if found.shape != values.shape or not np.isfinite(found).all():
            raise ConfigError(f"{where} gave {found.tolist()}: return one finite number for each")
        advantages[known] = found
        return advantages


def own_advantages(rl: RLSection) -> OwnAdvantages | None:
    """Raises ConfigError."""
    spec = rl.advantage_function
    return OwnAdvantages(spec, rl.samples_per_prompt) if spec else None


def has_signal(rewards: np.ndarray) -> bool:
    """True when the group's advantages are not all zero."""
    return bool(np.any(group_advantages(rewards, "none")))
