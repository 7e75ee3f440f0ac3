"""What a job has trained on, in a form that can be stored and compared."""

import hashlib

import numpy as np

from torchtitan_rl_ft.rollout.dumps import load_dump

DUMPS = ("--rollout.save_debug_rollout_data", "rollouts/{rollout_id}.safetensors")


def sample_digests(run, step) -> list[str]:
    """A hash of the prompt and response tokens of each sample. The job needs `DUMPS`."""
    arrays = load_dump(run / DUMPS[1].format(rollout_id=step)).batch.arrays
    samples = np.split(arrays["tokens"], arrays["sample_offsets"][1:-1])
    return [hashlib.sha256(tokens.tobytes()).hexdigest()[:16] for tokens in samples]
