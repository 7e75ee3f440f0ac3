"""Small sealed batches for the trainer's unit tests."""

import numpy as np

from torchtitan_rl_ft.journal.records import SealedBatch


def sealed(samples, weights=None):
    """samples: (prompt ids, response ids, advantage, log-prob per response token)"""
    tokens, offsets, prompts, logprobs, mask, versions = [], [0], [], [], [], []
    for prompt, response, _, lp in samples:
        tokens += [*prompt, *response]
        offsets.append(len(tokens))
        prompts.append(len(prompt))
        logprobs += [0.0] * len(prompt) + list(lp)
        mask += [0] * len(prompt) + [1] * len(response)
        versions += [-1] * len(prompt) + [1] * len(response)
    mask = np.array(mask, np.uint8)
    if weights is None:
        weights = mask / mask.sum()
    return SealedBatch(
        1,
        {
            "tokens": np.array(tokens, np.int32),
            "sample_offsets": np.array(offsets, np.int64),
            "prompt_lens": np.array(prompts, np.int32),
            "logprobs": np.array(logprobs, np.float32),
            "loss_mask": mask,
            "versions": np.array(versions, np.int32),
            "weights": np.asarray(weights, np.float32),
            "advantages": np.array([s[2] for s in samples], np.float32),
            "rewards": np.zeros(len(samples), np.float32),
            "group_ids": np.zeros(len(samples), np.int64),
        },
        {},
    )


SAMPLES = [
    ([1, 2], [3, 4, 5], 1.0, [-1.0, -2.0, -3.0]),
    ([1, 2, 6], [7], -0.5, [-2.5]),
    ([1], [8, 9], 0.0, [-2.0, -2.2]),
]
