"""What transformers makes of a model's files. `queries.py` runs this file, or imports it."""

from __future__ import annotations

import copy
import json
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import Any


def text_model(fields: Mapping[str, Any], **options: Any) -> Any:
    """The decoder, without its output layer, that these fields of a config.json describe."""
    from transformers import AutoConfig, AutoModel

    own = {key: copy.deepcopy(value) for key, value in fields.items() if key != "auto_map"}
    return AutoModel.from_config(AutoConfig.for_model(**own), **options)


def shapes(folder: Path) -> dict[str, list[int]]:
    """The shape of each parameter and stored buffer of the decoder."""
    import torch

    with torch.device("meta"):
        model = text_model(json.loads((folder / "config.json").read_bytes()))
    return {name: list(tensor.shape) for name, tensor in model.state_dict().items()}


def tokenizer(folder: Path) -> dict[str, Any]:
    """`AutoTokenizer`'s result. Most classes keep only the vocabulary of `tokenizer.json`. One that
    does not fit it would lose every space, so the file stands then (DeepSeek's Llama models)."""
    from transformers import AutoTokenizer, PreTrainedTokenizerFast

    found: Any = AutoTokenizer.from_pretrained(folder, trust_remote_code=False)
    named = found.special_tokens_map
    if type(found) is not PreTrainedTokenizerFast:
        stored = PreTrainedTokenizerFast.from_pretrained(folder)
        if not _fits(getattr(found, "backend_tokenizer", None), stored.backend_tokenizer):
            found = stored
    return {
        "tokenizer": found.backend_tokenizer.to_str(),
        "named": named,
        "splits_special": bool(found.split_special_tokens),
    }


def _fits(rebuilt: Any, stored: Any) -> bool:
    def keeps_spaces(each: Any) -> bool:
        return "a b" in each.decode(each.encode("a b").ids)

    same_kind = rebuilt is not None and type(rebuilt.model) is type(stored.model)
    return same_kind and (keeps_spaces(rebuilt) or not keeps_spaces(stored))


def reply(function: str, folder: Path) -> dict[str, Any]:
    """The `answer` of a function, or its `error`."""
    try:
        return {"answer": {"shapes": shapes, "tokenizer": tokenizer}[function](folder)}
    except Exception as e:  # transformers and tokenizers raise many types, also plain Exception
        return {"error": f"{type(e).__name__}: {e}"}


if __name__ == "__main__":
    _, asked, source, target = sys.argv
    sys.modules["fla"] = None  # type: ignore[assignment]  # its import initializes CUDA
    if asked == "tokenizer":  # transformers then starts as if torch were not installed
        sys.modules["torch"] = None  # type: ignore[assignment]
    Path(target).write_text(json.dumps(reply(asked, Path(source))))
