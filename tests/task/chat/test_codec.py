"""Prompts get the tokens of transformers; responses end with their turn and keep their tags."""

import json

import pytest
from chat_models import CHATML, byte_tokenizer, save_tokenizer
from tokenizers import Tokenizer, models, normalizers
from tokenizers.processors import TemplateProcessing

from torchtitan_rl_ft.models.hf_config import ModelConfigError
from torchtitan_rl_ft.models.tokenizer import load_tokenizer
from torchtitan_rl_ft.task.chat.chat_template import ChatTemplate
from torchtitan_rl_ft.task.chat.codec import Codec

TEXT = "less   12 cafe\u0301 <new> <other> </answer> user"
ID = byte_tokenizer().token_to_id
NEW = byte_tokenizer().get_vocab_size()


def assert_same_tokens(folder):
    from transformers import AutoTokenizer

    chat = [{"role": "user", "content": TEXT}]
    theirs = AutoTokenizer.from_pretrained(folder).apply_chat_template(
        chat, add_generation_prompt=True
    )
    assert Codec.of(folder).encode(ChatTemplate.of(folder).render(chat)) == theirs["input_ids"]


@pytest.mark.timeout(120)
@pytest.mark.parametrize(
    ("settings", "files"),
    [
        ({}, {}),
        ({"tokenizer_class": "GPT2Tokenizer"}, {}),
        ({"tokenizer_class": "GPT2TokenizerFast", "add_prefix_space": True}, {}),
        ({"tokenizer_class": "Qwen2Tokenizer"}, {}),
        ({}, {"config": {"model_type": "qwen2"}}),
        ({}, {"config": {"model_type": "qwen3"}}),
        ({"tokenizer_class": None}, {"config": {"model_type": "qwen3"}}),
        ({"tokenizer_class": None}, {"config": {"model_type": "llama"}}),
        ({"add_prefix_space": True, "add_bos_token": True, "bos_token": "<fill>"}, {}),
        ({"split_special_tokens": True}, {}),
        ({"added_tokens_decoder": {NEW: {"content": "<new>", "lstrip": True}}}, {}),
        ({"added_tokens_decoder": {NEW - 1: {"content": "</answer>", "rstrip": True}}}, {}),
        ({"additional_special_tokens": ["<new>"], "pad_token": "<other>"}, {}),
        ({"extra_special_tokens": ["<other>", "<new>"]}, {}),
        ({"extra_special_tokens": {"a_token": "<new>"}, "b_token": "<other>"}, {}),
        ({}, {"special_tokens_map": {"pad_token": {"content": "<new>", "rstrip": True}}}),
        ({}, {"special_tokens_map": {"additional_special_tokens": ["<new>"]}}),
        ({}, {"added_tokens": {"<new>": NEW + 1, "<other>": NEW}}),
    ],
)
def test_a_prompt_has_the_tokens_of_transformers(tmp_path, settings, files):
    tokenizer = byte_tokenizer()
    tokenizer.enable_truncation(8)
    tokenizer.enable_padding(length=200, pad_id=ID("<fill>"), pad_token="<fill>")
    tokenizer.post_processor = TemplateProcessing(
        single="<fill> $A", special_tokens=[("<fill>", ID("<fill>"))]
    )
    for name, content in files.items():
        (tmp_path / f"{name}.json").write_text(json.dumps(content))
    assert_same_tokens(save_tokenizer(tmp_path, tokenizer, **settings))


@pytest.mark.timeout(120)
@pytest.mark.parametrize("settings", [{}, {"legacy": True}, {"add_prefix_space": False}])
@pytest.mark.parametrize("family", [None, "mistral", "phi3"])
def test_sentencepiece_spaces_are_those_of_transformers(tmp_path, settings, family):
    if family:
        (tmp_path / "config.json").write_text(json.dumps({"model_type": family}))
    tokens = ["<unk>", "<s>", "</s>", "▁", *(f"<0x{i:02X}>" for i in range(256))]
    tokenizer = Tokenizer(models.BPE({t: i for i, t in enumerate(tokens)}, [], byte_fallback=True))
    tokenizer.normalizer = normalizers.Sequence(
        [normalizers.Prepend("▁"), normalizers.Replace(" ", "▁")]
    )
    tokenizer.add_special_tokens([*tokens[:3], "<|close|>"])
    save_tokenizer(tmp_path, tokenizer, tokenizer_class="LlamaTokenizer", **settings)
    assert_same_tokens(tmp_path)


@pytest.mark.timeout(120)
@pytest.mark.parametrize("named", [None, "Qwen2Tokenizer"])
@pytest.mark.parametrize("family", ["qwen3_5", "qwen3_5_text", "qwen3_moe"])
def test_combining_marks_are_split_as_in_transformers(tmp_path, family, named):
    from transformers import AutoTokenizer

    (tmp_path / "config.json").write_text(json.dumps({"model_type": family}))
    ours = load_tokenizer(save_tokenizer(tmp_path, tokenizer_class=named)).pre_tokenizer
    theirs = AutoTokenizer.from_pretrained(tmp_path).backend_tokenizer.pre_tokenizer
    assert ours.pre_tokenize_str(TEXT) == theirs.pre_tokenize_str(TEXT)


def test_dropout_and_a_class_of_another_vocabulary_are_ignored(tmp_path):
    tokenizer = byte_tokenizer()
    tokenizer.model.dropout = 1.0
    codec = Codec.of(save_tokenizer(tmp_path, tokenizer, tokenizer_class="LlamaTokenizer"))
    assert codec.encode(TEXT) == byte_tokenizer().encode(TEXT).ids


@pytest.mark.parametrize("tokens", [[], {"x": {}}, {"300": {"content": 3}}])
def test_malformed_added_tokens_are_one_error(tmp_path, tokens):
    with pytest.raises(ModelConfigError, match="refuses the tokenizer files .* save the tokenizer"):
        Codec.of(save_tokenizer(tmp_path, added_tokens_decoder=tokens))


@pytest.mark.parametrize(
    ("after_content", "closing"),
    [
        ("<|close|>", ["<|close|>"]),
        (" \n<|close|>", ["<|close|>"]),
        ("{{ '<fill>' if m.role == 'assistant' else '<|close|>' }}", ["<fill>"]),
        ("{{ '</answer>' if m.role == 'assistant' }}<|close|>", ["<|close|>"]),
        ("{{ eos_token }}", []),
        ("\n###", []),
        ("{{ raise_exception('one turn only') }}", []),
    ],
)
def test_a_response_ends_where_the_template_closes_its_turn(tmp_path, after_content, closing):
    save_tokenizer(tmp_path, chat_template=CHATML.replace("<|close|>", after_content))
    assert Codec.of(tmp_path).end_ids == tuple(map(ID, [*closing, "<|endoftext|>"]))


def test_a_response_keeps_tags_but_no_end_or_padding_tokens(tmp_path):
    codec = Codec.of(save_tokenizer(tmp_path, eos_token="<|close|>", pad_token="<fill>"))
    response = codec.as_sampled("<answer>8<fill></answer><|endoftext|><|close|>more")
    assert response.text == "<answer>8</answer>" and response.token_ids[-1] == ID("<|close|>")


@pytest.mark.parametrize(
    ("stop", "text"), [("</answer>", "8</answer>"), ("<fill>", "8"), (".", "8.")]
)
def test_a_users_stop_token_stays_if_it_is_text_or_a_tag(tmp_path, stop, text):
    assert Codec.of(save_tokenizer(tmp_path), [ID(stop)]).as_sampled(f"8{stop}9").text == text
