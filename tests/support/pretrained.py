"""The pretrained model of the examples and the tutorial."""

import pytest
from huggingface_hub import hf_hub_download
from huggingface_hub.errors import LocalEntryNotFoundError


def require_smollm2():
    """Downloads 270 MB once."""
    try:
        hf_hub_download("HuggingFaceTB/SmolLM2-135M-Instruct", "model.safetensors")
    except LocalEntryNotFoundError:
        pytest.skip("SmolLM2 is not cached, and the Hub cannot be reached")
