"""Defines the interfaces of a user's own loss function and advantage function.

Importing this module does not import torch, so that any script can use these types.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple, Protocol

if TYPE_CHECKING:
    import numpy as np
    import torch
    from numpy.typing import ArrayLike


class TokenInputs(NamedTuple):
    """The argument of a `LossFunction`: five tensors of one shape, with an element for each token.

    Below, `r` is the token's probability under the policy in training, divided by its probability
    before the batch's first update. With `rl.clip_against = "engine"`, the divisor is the
    probability with which the engine sampled the token. With `rl.loss = "gspo"`, `r` is the
    geometric mean over the sample's trained tokens. With `rollout.top_p` or `rollout.top_k`, all
    probabilities are normalized over the tokens that the engine could choose from.

    Attributes:
        logprob: The token's log-probability under the policy in training.
        advantage: The token's advantage, without a gradient.
        ratio: `r`, but at most `rl.ratio_cap`.
        clipped_ratio: `r`, clipped to the range from 1 - `rl.clip_ratio_low` to
            1 + `rl.clip_ratio_high`.
        engine_logprob: The token's log-probability when the engine sampled it, without a gradient.
    """

    logprob: torch.Tensor
    advantage: torch.Tensor
    ratio: torch.Tensor
    clipped_ratio: torch.Tensor
    engine_logprob: torch.Tensor


class LossFunction(Protocol):
    """A function that computes the policy loss of each token. `rl.loss_function` names it.

    The trainer does the rest: it applies `rl.trust_region` and `rl.max_sample_ratio`, corrects for
    the engine's probabilities, adds the KL and entropy terms, masks the untrained tokens, and
    averages. Options after the function's name, as in `file.py:name?beta=0.1`, become keyword
    arguments.

    Example:
        ```python
        from torchtitan_rl_ft import TokenInputs


        def ppo(t: TokenInputs):
            return -(t.ratio * t.advantage).minimum(t.clipped_ratio * t.advantage)
        ```
    """

    def __call__(self, tokens: TokenInputs, /) -> torch.Tensor:
        """Compute the loss of each token. One token's loss must not depend on other tokens.

        Args:
            tokens: An arbitrary part of the batch, which may include padding.

        Returns:
            A tensor with the shape of `tokens.logprob`. It and its gradient must be finite, also
            for an advantage of 0 and a ratio of 1.
        """
        ...


class AdvantageFunction(Protocol):
    """A function that turns the rewards of one prompt's samples into their advantages.
    `rl.advantage_function` names it.

    Add a parameter `lengths` to get an array with each sample's number of sampled tokens. Add a
    parameter `truncated` to get one that says whether each sample was cut off. Add `scores` to get
    a dict with an array of unweighted scores for each reward function's name, which has NaN where
    the function gave none. Options after the function's name, as in `file.py:name?scale=2`, become
    keyword arguments. If the function raises, the job ends with exit code 2.

    Example:
        ```python
        import numpy as np


        def above_median(rewards: np.ndarray) -> np.ndarray:
            return rewards - np.median(rewards)
        ```
    """

    def __call__(self, rewards: np.ndarray, /) -> ArrayLike:
        """Compute the advantages of one prompt group.

        Args:
            rewards: The rewards of the group's samples, as float64. Unscored samples are left out.

        Returns:
            One finite number for each reward.
        """
        ...
