"""Model folders that are only served: nested configurations and quantized weights."""

import json

import pytest

from torchtitan_rl_ft.models.hf_config import ModelConfigError
from torchtitan_rl_ft.models.served_model import check_unquantized, vocabulary_size
from torchtitan_rl_ft.models.tiny import tiny_tokenizer
from torchtitan_rl_ft.rollout.dumps import ModelIdentity
from torchtitan_rl_ft.serving.sampling.continuation import stop_tokens

TEXT = {"vocab_size": 99, "eos_token_id": 7}


@pytest.mark.parametrize(
    "config",
    [
        TEXT,
        {"text_config": TEXT, "eos_token_id": None},
        {"llm_config": TEXT},
        {"thinker_config": {"text_config": TEXT}},
    ],
)
def test_the_language_model_may_be_nested(tmp_path, config):
    (tmp_path / "config.json").write_text(json.dumps({"model_type": "vl", **config}))
    assert vocabulary_size(tmp_path) == 99
    assert stop_tokens(tmp_path) == {7}
    assert ModelIdentity.of(tmp_path, tiny_tokenizer()).vocab_size == 99


def test_without_a_vocabulary_size_the_tokenizer_gives_it(tmp_path):
    (tmp_path / "config.json").write_text('{"text_config": {"hidden_size": 8}}')
    with pytest.raises(ModelConfigError, match="has no vocab_size"):
        vocabulary_size(tmp_path)
    tiny_tokenizer().save(str(tmp_path / "tokenizer.json"))
    assert vocabulary_size(tmp_path) == tiny_tokenizer().get_vocab_size()


@pytest.mark.parametrize(
    ("file", "content"),
    [
        ("config.json", {"quantization_config": {"quant_method": "fp8"}}),
        ("config.json", {"text_config": {"compression_config": {"format": "int"}}}),
        ("hf_quant_config.json", {}),
    ],
)
def test_a_quantized_folder_is_recognized(tmp_path, file, content):
    (tmp_path / "config.json").write_text('{"quantization_config": null}')
    check_unquantized(tmp_path)
    (tmp_path / file).write_text(json.dumps(content))
    with pytest.raises(ModelConfigError, match="is quantized .* frozen"):
        check_unquantized(tmp_path)
