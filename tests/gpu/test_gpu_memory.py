"""A trainer's real peak with full micro-batches, against the estimate that chose their size."""

import lone_trainer
import numpy as np
import pytest
from card_parts import GIB
from gpu_job import TIMEOUT_S
from pretrained import require_smollm2
from sealed_batches import sealed

pytestmark = [pytest.mark.gpu, pytest.mark.timeout(TIMEOUT_S)]

PROMPT, RESPONSE, SAMPLES = 32, 992, 96
KEYS = {
    "model.hf_assets_path": "HuggingFaceTB/SmolLM2-135M-Instruct",
    "training.seq_len": PROMPT + RESPONSE,
    "rl.groups_per_step": SAMPLES // 8,
    "rl.samples_per_prompt": 8,
    "rollout.max_prompt_tokens": PROMPT,
    "rollout.max_response_tokens": RESPONSE,
}
LEAST_SHARE = 0.6
"""With an estimate that is further above the peak, jobs would waste their GPUs."""


def test_the_estimate_holds_full_micro_batches_and_is_not_far_above_them(tmp_path):
    require_smollm2()
    tokens = np.random.default_rng(0).integers(3, 40_000, (SAMPLES, PROMPT + RESPONSE))
    batch = sealed([(row[:PROMPT], row[PROMPT:], 1.0, [-12.0] * RESPONSE) for row in tokens])
    found = lone_trainer.compute(tmp_path, KEYS, batch, 16 * GIB, updates=1)
    peak, estimate = found.peak_bytes / GIB, found.estimated_bytes / GIB
    print(f"trainer's allocator: peak {peak:.2f} GiB, estimate {estimate:.2f} GiB")
    assert max(found.micro_batches) > 0.95 * found.full_micro_batch
    assert LEAST_SHARE * estimate < peak <= estimate
