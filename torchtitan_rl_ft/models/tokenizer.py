"""Loads a model's tokenizer so that it gives the tokens of transformers' `apply_chat_template`.

transformers does not use `tokenizer.json` as stored. Every function raises ModelConfigError.
"""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

from tokenizers import Tokenizer, models

from torchtitan_rl_ft.base.exit_codes import is_transient
from torchtitan_rl_ft.models.hf_config import HFConfig, ModelConfigError, optional_json
from torchtitan_rl_ft.models.queries import Query

STANDARD_TOKENS = tuple(f"{n}_token" for n in ("bos", "eos", "unk", "sep", "pad", "cls", "mask"))

_OLDER_FILES = ("special_tokens_map.json", "added_tokens.json")
_CONFIG_FIELDS = ("model_type", "model_name", "tokenizer_class", "transformers_version")
_UNUSED_SETTINGS = ("auto_map", "chat_template", "clean_up_tokenization_spaces", "model_max_length")


def load_tokenizer(folder: Path) -> Tokenizer:
    """The tokenizer for prompts and responses. It never truncates, pads or drops merges."""
    answer = _answer(folder)
    if answer is None:
        tokenizer = stored_tokenizer(folder)
    else:
        tokenizer = Tokenizer.from_str(answer["tokenizer"])
        tokenizer.encode_special_tokens = answer["splits_special"]
    tokenizer.no_truncation()
    tokenizer.no_padding()
    model = tokenizer.model
    if isinstance(model, models.BPE):
        model.dropout = None
    return tokenizer


def stored_tokenizer(folder: Path) -> Tokenizer:
    """`tokenizer.json` alone, which identifies a vocabulary. Do not encode with it."""
    file = folder / "tokenizer.json"
    if not file.is_file():
        raise ModelConfigError(
            f"the model directory {folder} has no tokenizer.json: put the model's tokenizer "
            "there (Hugging Face's fast format), or set model.hf_assets_path to a directory that "
            "has one"
        )
    try:
        return Tokenizer.from_file(str(file))
    except Exception as e:  # the library raises plain Exception
        raise ModelConfigError(f"{file} is not a tokenizer: {e}") from e


def named_tokens(folder: Path) -> dict[str, str]:
    """The text of `eos_token` and its like, as a chat template sees them."""
    answer = _answer(folder)
    if answer is not None:
        return dict(answer["named"])
    return {name: text for name, text in _settings(folder).items() if name in STANDARD_TOKENS}


def tokenizer_query(folder: Path) -> Query | None:
    """What to ask transformers, or None if the files leave nothing for it to decide."""
    settings, config = _settings(folder), optional_json(folder / "config.json")
    parts = {name: part for name in _OLDER_FILES if (part := optional_json(folder / name))}
    if not (folder / "tokenizer.json").exists() or (
        not parts and _is_plain(folder, settings, config)
    ):
        return None
    parts["config.json"] = {key: config[key] for key in _CONFIG_FIELDS if key in config}
    parts["tokenizer_config.json"] = settings
    files = {name: json.dumps(part).encode() for name, part in parts.items()}
    try:
        files["tokenizer.json"] = (folder / "tokenizer.json").read_bytes()
    except OSError as e:
        raise ModelConfigError(f"{e.filename} cannot be read: {e.strerror}") from None
    return Query("tokenizer", files, f"the tokenizer files of {folder}")


def _answer(folder: Path) -> dict[str, Any] | None:
    query = tokenizer_query(folder)
    try:
        return query.answer() if query else None
    except ModelConfigError as e:
        stored_tokenizer(folder)  # its error is more exact
        if is_transient(e):
            raise
        raise ModelConfigError(f"{e}; save the tokenizer again with transformers") from None


def _settings(folder: Path) -> dict[str, Any]:
    settings = optional_json(folder / "tokenizer_config.json")
    for key, token in settings.items():
        if key.endswith("_token") and isinstance(token, dict):
            token.setdefault("__type", "AddedToken")  # which a hand-edited file may lack
    return {key: value for key, value in settings.items() if key not in _UNUSED_SETTINGS}


def _is_plain(folder: Path, settings: HFConfig, config: HFConfig) -> bool:
    """Whether the files are like the built-in model's, which therefore starts without transformers:
    they choose the generic class, and only give names to tokens of `tokenizer.json`."""
    others = {key: value for key, value in settings.items() if key not in STANDARD_TOKENS}
    generic = others == {"tokenizer_class": "PreTrainedTokenizerFast"}
    if not generic or config.get("model_type") not in (None, "qwen3"):
        return False
    added = [t.content for t in stored_tokenizer(folder).get_added_tokens_decoder().values()]
    return all(settings[name] in added for name in settings.keys() - others.keys())
