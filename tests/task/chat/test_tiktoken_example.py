"""examples/convert_tiktoken.py, on a small folder in the layout of Moonlight's."""

import base64
import json
import runpy
from pathlib import Path

import pytest

from torchtitan_rl_ft.models.files import check_tokenizer
from torchtitan_rl_ft.models.hf_config import ModelConfigError
from torchtitan_rl_ft.task.chat.codec import Codec

pytestmark = pytest.mark.extended

SCRIPT = Path(__file__).parents[3] / "examples" / "convert_tiktoken.py"
PARTS = [r"[\p{Han}]+", r" ?[\p{L}&&[^\p{Han}]]+(?i:'s)?", r"\p{N}{1,3}", r"\s+(?!\S)", r"[\s\S]"]
WORDS = ["th", "the", " the", "12", "123", "34", "'s", "  ", b"\xe6\x9c", "月", "e月"]
RANKS = {bytes([i]): i for i in range(256)}
RANKS |= {w if isinstance(w, bytes) else w.encode(): i for i, w in enumerate(WORDS, 256)}
SPECIAL = {"[EOS]": len(RANKS) + 1, "<|im_end|>": len(RANKS) + 4, "<think>": len(RANKS) + 6}
TEXT = "the  the's 12345 the月亮 é😀\n\n<think>x<|im_end|>[EOS]"


@pytest.fixture
def folder(tmp_path, monkeypatch):
    monkeypatch.setenv("TIKTOKEN_CACHE_DIR", "")
    lines = (f"{base64.b64encode(token).decode()} {i}\n" for token, i in RANKS.items())
    (tmp_path / "tiktoken.model").write_text("".join(lines))
    code = f"raise SystemExit('ran')\nclass Own:\n    pat_str = '|'.join({PARTS!r})\n"
    (tmp_path / "tokenization_own.py").write_text(code)
    config = {"model_type": "deepseek_v3", "vocab_size": len(RANKS) + 8}
    config["auto_map"] = {"AutoConfig": "configuration_deepseek.DeepseekV3Config"}
    (tmp_path / "config.json").write_text(json.dumps(config))
    added = {i: {"content": text, "special": text != "<think>"} for text, i in SPECIAL.items()}
    settings = {
        "added_tokens_decoder": added,
        "additional_special_tokens": ["<|im_end|>"],
        "auto_map": {"AutoTokenizer": ["tokenization_own.Own", None]},
        "tokenizer_class": "TikTokenTokenizer",
        "eos_token": "[EOS]",
        "chat_template": "{% for m in messages %}{{ m.content }}<|im_end|>{% endfor %}",
    }
    (tmp_path / "tokenizer_config.json").write_text(json.dumps(settings))
    return tmp_path


def convert(folder):
    runpy.run_path(str(SCRIPT))["convert"](folder)


@pytest.mark.timeout(200)
def test_the_job_and_sglang_get_the_tokens_of_tiktoken(folder):
    import tiktoken
    from sglang.srt.hf_transformers.tokenizer import get_tokenizer

    convert(folder)
    original = tiktoken.Encoding(
        "own", pat_str="|".join(PARTS), mergeable_ranks=RANKS, special_tokens=SPECIAL
    )
    ids, codec = original.encode(TEXT, allowed_special="all"), Codec.of(folder)
    assert codec.encode(TEXT) == ids
    assert codec.end_ids == (SPECIAL["<|im_end|>"], SPECIAL["[EOS]"])
    assert codec.response_text(ids) == TEXT.removesuffix("<|im_end|>[EOS]")
    served = get_tokenizer(str(folder), trust_remote_code=False)
    assert served.encode(TEXT) == ids and served.decode(ids) == TEXT


def test_a_job_names_the_script(folder):
    with pytest.raises(ModelConfigError, match="run the project's examples/convert_tiktoken.py"):
        check_tokenizer(folder)
    convert(folder)
    check_tokenizer(folder)


@pytest.mark.parametrize("name", ["tiktoken.model", "tokenization_own.py"])
def test_a_missing_file_is_named(folder, name):
    (folder / name).unlink()
    with pytest.raises(SystemExit, match=f"has no {name[:12]}"):
        convert(folder)
    assert not (folder / "tokenizer.json").exists()
