"""The pretrained model of the examples and the tutorial."""

import pytest
from huggingface_hub import hf_hub_download
from huggingface_hub.errors import LocalEntryNotFoundError


def require_smollm2():
    """Downloads 270 MB once."""
    require_model("HuggingFaceTB/SmolLM2-135M-Instruct")


def require_model(name):
    try:
        hf_hub_download(name, "model.safetensors")
    except LocalEntryNotFoundError:
        pytest.skip(f"{name} is not cached, and the Hub cannot be reached")
