"""What serving needs to know about a model folder, also of families that cannot be trained."""

from __future__ import annotations

from pathlib import Path

from torchtitan_rl_ft.models.families.wrapped import WRAPPED
from torchtitan_rl_ft.models.hf_config import HFConfig, ModelConfigError, integer, read_hf_config

_LANGUAGE_MODEL = ("thinker_config", "llm_config", "language_config", "text_config")
"""Where multimodal models describe their language model, in SGLang's order of preference."""


def text_config(config: HFConfig) -> HFConfig:
    """The fields of a config.json, completed by those of its nested language model and by the
    defaults of its family."""
    for key in _LANGUAGE_MODEL:
        nested = config.get(key)
        if isinstance(nested, dict):
            return {**text_config(nested), **{k: v for k, v in config.items() if v is not None}}
    family = WRAPPED.get(str(config.get("model_type")))
    return {**family.defaults, **config} if family else config


def context_length(config: HFConfig) -> int:
    """The longest sample that an engine computes correctly. Raises ModelConfigError."""
    family = WRAPPED.get(str(config.get("model_type")))
    return family(config).max_positions if family else integer(config, "max_position_embeddings")


def vocabulary_size(folder: Path) -> int:
    """The number of valid token ids. Raises ModelConfigError."""
    size = text_config(read_hf_config(folder)).get("vocab_size")
    if size is not None:
        return int(size)
    from torchtitan_rl_ft.models.tokenizer import load_tokenizer  # slow to import

    try:  # a config.json may leave out what is its class's default
        return load_tokenizer(folder).get_vocab_size()
    except ModelConfigError as e:
        raise ModelConfigError(f"{folder}: config.json has no vocab_size, and {e}") from e


def check_unquantized(folder: Path) -> None:
    """Engines cannot load a policy version into quantized weights. Raises ModelConfigError."""
    config = text_config(read_hf_config(folder))
    signs = [key for key in ("quantization_config", "compression_config") if config.get(key)]
    signs += [file.name for file in folder.glob("hf_quant_config.json")]
    if signs:
        raise ModelConfigError(
            f"the model is quantized ({signs[0]}), which only a frozen engine group supports: use "
            "the unquantized model"
        )
