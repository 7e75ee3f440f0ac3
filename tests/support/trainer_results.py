"""What the real trainers of a run have trained, and their gradient."""

import numpy as np
from safetensors.numpy import load_file

from torchtitan_rl_ft.trainer.train_dumps import load_train_dump

TRAINED = "trained/{rollout_id}.safetensors"


def gradient(run_folder):
    """The whole gradient of step 1, as one vector, the same in all groups and ranks."""
    found = []
    for file in sorted(run_folder.glob("gradients-*-1.safetensors")):
        tensors = load_file(file)
        found.append(np.concatenate([tensors[k].ravel() for k in sorted(tensors)]))
    assert found and all(np.array_equal(found[0], other) for other in found)
    return found[0].astype(np.float64)


def trained(run_folder, step):
    return load_train_dump(run_folder / TRAINED.format(rollout_id=step))
