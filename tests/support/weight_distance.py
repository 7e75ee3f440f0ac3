"""How far two trained models are apart, relative to how far training moved them."""

import math
from pathlib import Path

import torch
from safetensors.torch import load_file


def load_weights(folder):
    """The tensors of a Hugging Face model folder, by name."""
    files = sorted(Path(folder).glob("*.safetensors"))
    assert files, f"{folder} holds no weights"
    return {name: tensor for file in files for name, tensor in load_file(file).items()}


def share_of_update(initial, expected, actual) -> float:
    """|actual - expected| / |expected - initial| over the tensors of `expected`. It is 0 only if
    all values are equal."""

    def distance(other) -> float:
        pairs = ((torch.as_tensor(t), torch.as_tensor(other[n])) for n, t in expected.items())
        return math.hypot(*(float((a.double() - b.double()).norm()) for a, b in pairs))

    return distance(actual) / distance(initial)
