"""The tensors of a model that are published and exported, but not trained."""

from __future__ import annotations

from pathlib import Path

import torch
from safetensors import SafetensorError, safe_open

from torchtitan_rl_ft.models.families import read_architecture
from torchtitan_rl_ft.models.files import weight_files
from torchtitan_rl_ft.models.hf_config import ModelConfigError


def carried_tensors(folder: str | Path) -> dict[str, torch.Tensor]:
    """A vision tower, for example. The tensors map the files, so the ranks of a host share their
    memory. Raises ModelConfigError, OSError."""
    model, found = read_architecture(folder), {}
    for name in weight_files(Path(folder)) if model.carried else ():
        with safe_open(Path(folder, name), framework="pt") as file:
            for stored in file.offset_keys():
                released = model.released_name(stored)
                if released.startswith(model.carried):
                    found[released] = file.get_tensor(stored)
    return found


def carry_the_same(first: str | Path, second: str | Path) -> bool | None:
    """Whether two models agree in the carried tensors that both have, at the precision of an
    export. None if they cannot be read here, or have none in common."""
    try:
        ours, theirs = carried_tensors(first), carried_tensors(second)
    except (ModelConfigError, OSError, SafetensorError):
        return None
    names = ours.keys() & theirs.keys()
    if not names:
        return None
    return all(torch.equal(ours[n].bfloat16(), theirs[n].bfloat16()) for n in names)
