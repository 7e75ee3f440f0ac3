"""Reads `engine_args` as SGLang's parser does, without importing it."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator, Sequence
from decimal import Decimal
from pathlib import Path

import yaml

DEGREES = {
    "tensor": ("--tp-size", "--tensor-parallel-size"),
    "pipeline": ("--pp-size", "--pipeline-parallel-size"),
    "copies": ("--dp-size", "--data-parallel-size"),
    "attention_groups": ("--attn-dp-size", "--attention-data-parallel-size"),
    "context": ("--attn-cp-size", "--attention-context-parallel-size"),
    "expert": ("--ep-size", "--expert-parallel-size"),
    "expert_copies": ("--moe-dp-size", "--moe-data-parallel-size"),
}
"""The names of each parallel size. config/planning/engine_sharding.py says what they mean."""

_WHOLE_NAMES = ("--", "--model")
"""These begin other options, but never abbreviate them."""

_QUANTIZED_FORMATS = ("bitsandbytes", "flash_rl", "gguf")
_MODELOPT = ("--modelopt-quant", "--modelopt-checkpoint-restore-path", "--quantize-and-serve")
_FACTORS = {"": 1, "k": 10**3, "M": 10**6, "Ki": 2**10, "Mi": 2**20}


def option(words: Sequence[str], names: Sequence[str]) -> str | None:
    """The last value of an option on a command line, which may abbreviate it or use `=`."""
    found = None
    for word, following in zip(words, [*words[1:], ""], strict=False):
        given, equals, value = word.partition("=")
        is_name = given.startswith("--") and given not in _WHOLE_NAMES
        if is_name and any(name.startswith(given) for name in names):
            found = value if equals else following
    return found


class SGLangArguments:
    """The options of a command line and of its `--config` file."""

    def __init__(self, words: Sequence[str]) -> None:
        """Raises ValueError if the `--config` file cannot be read."""
        self._words = list(words)
        if "--config" in words[:-1]:
            self._words[:0] = _file_words(Path(words[words.index("--config") + 1]))

    @classmethod
    def if_readable(cls, words: Sequence[str]) -> SGLangArguments | None:
        """None if the `--config` file cannot be read, which `rules.engine_arguments` reports."""
        try:
            return cls(words)
        except ValueError:
            return None

    def value(self, *names: str) -> str | None:
        """The last value under any of an option's names, or None. For a flag, only "not None" has
        a meaning."""
        return option(self._words, names)

    def quantization(self) -> str | None:
        """The option that quantizes the weights, or None."""
        method = self.value("--quantization")
        if method not in (None, "unquant"):
            return f"--quantization {method}"
        load_format = self.value("--load-format")
        if load_format in _QUANTIZED_FORMATS:
            return f"--load-format {load_format}"
        if "quantization_config" in (self.value("--json-model-override-args") or ""):
            return "--json-model-override-args with a quantization_config"
        return next((name for name in _MODELOPT if self.value(name) is not None), None)

    def draft_model(self) -> str | None:
        """The option that adds a draft model for speculative decoding, or None."""
        algorithm = self.value("--speculative-algorithm")
        if algorithm is not None and algorithm.upper() not in ("NGRAM", "NONE"):
            return f"--speculative-algorithm {algorithm}"
        path = "--speculative-draft-model-path"
        return path if self.value(path) is not None else None

    def drafts_ngrams(self) -> bool:
        return (self.value("--speculative-algorithm") or "").upper() == "NGRAM"

    def context_length(self) -> int | None:
        """None if it is not given, or invalid, which SGLang reports."""
        text = (self.value("--context-length") or "").strip()
        found = re.fullmatch(r"(\d+(?:\.\d+)?)(Ki|Mi|k|M|)", text)
        return int(Decimal(found[1]) * _FACTORS[found[2]]) if found else None


def _file_words(path: Path) -> Iterator[str]:
    try:
        options = yaml.safe_load(path.read_bytes()) or {}
    except OSError as e:
        raise ValueError(f"the --config file {path} cannot be read: {e.strerror}") from None
    except yaml.YAMLError:  # its message quotes the file, which may hold a key
        raise ValueError(f"the --config file {path} is not valid YAML") from None
    if not isinstance(options, dict):
        raise ValueError(f"the --config file {path} must map options to values")
    for key, value in options.items():
        if value is not False and value != []:
            yield f"--{key}"
            for item in value if isinstance(value, list) else [value]:
                yield json.dumps(item, default=str) if isinstance(item, dict) else str(item)
