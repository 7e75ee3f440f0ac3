"""Loads a model's tokenizer so that it gives the tokens of transformers' `apply_chat_template`.

transformers does not use `tokenizer.json` as stored, and takes seconds to import. This module
repeats its changes; tests compare the two. Every function raises ModelConfigError.
"""

from __future__ import annotations

from pathlib import Path
from typing import Any

from tokenizers import AddedToken, Regex, Tokenizer, models, normalizers, pre_tokenizers

from torchtitan_rl_ft.models.hf_config import HFConfig, ModelConfigError, optional_json

STANDARD_TOKENS = tuple(f"{n}_token" for n in ("bos", "eos", "unk", "sep", "pad", "cls", "mask"))

_END_OF_TEXT = "<|endoftext|>"
# Special tokens that transformers' tokenizer classes assume when the files name none.
_CLASS_TOKENS = {
    "LlamaTokenizer": {"bos_token": "<s>", "eos_token": "</s>", "unk_token": "<unk>"},
    "Qwen2Tokenizer": dict.fromkeys(("eos_token", "unk_token", "pad_token"), _END_OF_TEXT),
    "Qwen3_5Tokenizer": dict.fromkeys(("eos_token", "unk_token", "pad_token"), _END_OF_TEXT),
    "GPT2Tokenizer": dict.fromkeys(("bos_token", "eos_token", "unk_token"), _END_OF_TEXT),
}
_QWEN2_WORD = (
    r"(?i:'s|'t|'re|'ve|'m|'ll|'d)|[^\r\n\p{L}\p{N}]?\p{L}+|\p{N}| ?[^\s\p{L}\p{N}]+[\r\n]*"
    r"|\s*[\r\n]+|\s+(?!\S)|\s+"
)
_QWEN3_5_WORD = (  # combining marks belong to their letters
    r"(?i:'s|'t|'re|'ve|'m|'ll|'d)|[^\r\n\p{L}\p{N}]?[\p{L}\p{M}]+|\p{N}"
    r"| ?[^\s\p{L}\p{M}\p{N}]+[\r\n]*|\s*[\r\n]+|\s+(?!\S)|\s+"
)
# By `model_type`: the class that replaces the one in the files, or stands in if they name none.
_FORCED_CLASS = {
    "mistral": "TokenizersBackend",
    "phi3": "TokenizersBackend",
    "qwen2": "Qwen2Tokenizer",
    "qwen3_5": "Qwen3_5Tokenizer",
}
_DEFAULT_CLASS = {
    "qwen3": "Qwen2Tokenizer",
    "qwen3_moe": "Qwen2Tokenizer",
    "qwen3_5_text": "Qwen3_5Tokenizer",
}
_TOKEN_FIELDS = ("content", "single_word", "lstrip", "rstrip", "normalized", "special")


def load_tokenizer(folder: Path) -> Tokenizer:
    """The tokenizer for prompts and responses. It never truncates, pads or drops merges."""
    tokenizer, settings = stored_tokenizer(folder), _settings(folder)
    tokenizer.no_truncation()
    tokenizer.no_padding()
    tokenizer.encode_special_tokens = bool(settings.get("split_special_tokens"))
    if isinstance(model := tokenizer.model, models.BPE):
        model.dropout = None
        _apply_class(tokenizer, settings)
    try:
        _add_tokens(tokenizer, folder, settings)
    except (AttributeError, TypeError, ValueError) as e:
        raise ModelConfigError(
            f"{folder}: the added tokens of tokenizer_config.json, special_tokens_map.json or "
            f"added_tokens.json are malformed ({e}); save the tokenizer again with transformers"
        ) from e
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
    settings = _settings(folder)
    named = _named(_CLASS_TOKENS.get(settings["tokenizer_class"], {}) | settings)
    return {name: _text(token) for name, token in named.items()}


def _settings(folder: Path) -> dict[str, Any]:
    """`tokenizer_config.json`, with the class that `AutoTokenizer` chooses."""
    settings = optional_json(folder / "tokenizer_config.json")
    if "added_tokens_decoder" not in settings:  # the older layout
        settings |= optional_json(folder / "special_tokens_map.json")
    config = optional_json(folder / "config.json")
    name = settings.get("tokenizer_class") or config.get("tokenizer_class")
    family = str(config.get("model_type"))
    name = _FORCED_CLASS.get(family) or name or _DEFAULT_CLASS.get(family)
    return settings | {"tokenizer_class": str(name).removesuffix("Fast")}


def _apply_class(tokenizer: Any, settings: HFConfig) -> None:
    """These classes keep only the file's vocabulary and merges. A class that does not fit the
    vocabulary would lose every space, so the file stands then (DeepSeek's Llama models)."""
    name, prefix = settings["tokenizer_class"], settings.get("add_prefix_space")
    byte_level = tokenizer.token_to_id("▁") is None  # SentencePiece's space
    if name not in _CLASS_TOKENS or byte_level == (name == "LlamaTokenizer"):
        return
    tokenizer.normalizer, tokenizer.model.ignore_merges = None, False
    if name == "LlamaTokenizer":
        scheme = "never" if prefix is False else "always" if settings.get("legacy") else "first"
        tokenizer.pre_tokenizer = pre_tokenizers.Metaspace(prepend_scheme=scheme, split=False)
    elif name == "GPT2Tokenizer":
        tokenizer.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=bool(prefix))
    else:
        word = _QWEN2_WORD if name == "Qwen2Tokenizer" else _QWEN3_5_WORD
        words = pre_tokenizers.Split(Regex(word), behavior="isolated")
        as_bytes = pre_tokenizers.ByteLevel(add_prefix_space=bool(prefix), use_regex=False)
        tokenizer.normalizer = normalizers.NFC()
        tokenizer.pre_tokenizer = pre_tokenizers.Sequence([words, as_bytes])


def _add_tokens(tokenizer: Tokenizer, folder: Path, settings: dict[str, Any]) -> None:
    """Add what only the other files list, in transformers' order, which decides the ids."""
    assumed = _CLASS_TOKENS.get(settings["tokenizer_class"], {})
    # An assumed token outside the vocabulary has no embedding.
    assumed = {k: text for k, text in assumed.items() if tokenizer.token_to_id(text) is not None}
    extra = settings.get("extra_special_tokens") or settings.get("additional_special_tokens")
    special = [*_named(assumed | settings).values(), *(extra if isinstance(extra, list) else [])]
    if "added_tokens_decoder" in settings:
        listed = {int(i): _token(t) for i, t in settings["added_tokens_decoder"].items()}
    else:
        texts, older = set(map(_text, special)), optional_json(folder / "added_tokens.json")
        listed = {i: AddedToken(text, special=text in texts) for text, i in older.items()}
        listed |= tokenizer.get_added_tokens_decoder()
    tokenizer.add_tokens([listed[i] for i in sorted(listed)])
    known = {token.content for token in tokenizer.get_added_tokens_decoder().values()}
    tokenizer.add_tokens([_token(t, special=True) for t in special if _text(t) not in known])


def _named(settings: HFConfig) -> dict[str, Any]:
    tokens = {k: settings.get(k) for k in (*STANDARD_TOKENS, *settings) if k.endswith("_token")}
    if isinstance(extra := settings.get("extra_special_tokens"), dict):
        tokens |= extra
    return {name: token for name, token in tokens.items() if isinstance(_text(token), str)}


def _text(token: Any) -> Any:
    return token.get("content") if isinstance(token, dict) else token


def _token(stored: Any, **changes: Any) -> AddedToken:
    fields = (stored if isinstance(stored, dict) else {"content": stored}) | changes
    return AddedToken(**{k: fields[k] for k in _TOKEN_FIELDS if k in fields})
