"""Gives a folder of Moonlight or Kimi K2 a tokenizer.json, without running the model's own code.

    python examples/convert_tiktoken.py FOLDER

It reads tiktoken.model and tokenization_*.py, and takes the custom class out of
tokenizer_config.json.
"""

import argparse
import ast
import json
from pathlib import Path

from tokenizers import AddedToken
from transformers.convert_slow_tokenizer import TikTokenConverter


def split_pattern(folder: Path) -> str:
    """The regular expression that the tokenizer's class has as `pat_str = "|".join([...])`."""
    for file in sorted(folder.glob("tokenization_*.py")):
        for node in ast.walk(ast.parse(file.read_bytes())):
            match node:
                case ast.Assign([ast.Name("pat_str")], ast.Call(args=[ast.List() as parts])):
                    return "|".join(ast.literal_eval(parts))
    raise SystemExit(f"{folder} has no tokenization_*.py that sets pat_str: download that file")


def convert(folder: Path) -> None:
    for name in ("tiktoken.model", "config.json", "tokenizer_config.json"):
        if not (folder / name).is_file():
            raise SystemExit(f"{folder} has no {name}: download the model's whole folder")
    settings_file = folder / "tokenizer_config.json"
    settings = json.loads(settings_file.read_bytes())
    size = json.loads((folder / "config.json").read_bytes())["vocab_size"]
    tokenizer = TikTokenConverter(str(folder / "tiktoken.model"), split_pattern(folder)).converted()
    # The special tokens follow the others. Reserved ones fill the gaps, so each keeps its id.
    named = settings["added_tokens_decoder"]
    for i in range(tokenizer.get_vocab_size(), size):
        token = named.get(str(i), {"content": f"<|reserved_token_{i}|>", "special": True})
        added = AddedToken(token["content"], normalized=False, special=token["special"])
        tokenizer.add_tokens([added])
    tokenizer.save(str(folder / "tokenizer.json"))
    settings.pop("auto_map", None)
    settings["tokenizer_class"] = "PreTrainedTokenizerFast"
    settings_file.unlink()  # it may be a link into Hugging Face's cache
    settings_file.write_text(json.dumps(settings, indent=2))


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description="Write tokenizer.json from tiktoken.model.")
    parser.add_argument("folder", type=Path, help="the model's folder")
    convert(parser.parse_args().folder)
