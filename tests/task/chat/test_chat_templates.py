"""Chat templates render as in transformers."""

import json

import pytest
from data_files import turn, write
from tokenizers.processors import TemplateProcessing

from torchtitan_rl_ft.models.tiny import BOS, EOS, PAD, tiny_tokenizer
from torchtitan_rl_ft.task.chat.chat_template import ChatTemplate

TEMPLATE = """{{ bos_token }}|{{ pad_token }}|{{ unk_token }}|{{ strftime_now('%C') }}
{% if tools is not none %}{{ tools | tojson(indent=1) }}{% endif %}{{ documents }}
{% for m in messages %}
    {% if m.role == 'system' %}{{ m | tojson }}{% continue %}{% endif %}
    {% generation %}
é {{ m.role }}: {{ m.content | trim if trimmed else m.content }}{{ eos_token }}
    {% endgeneration %}
{% endfor %}
{% if add_generation_prompt %}assistant:{% endif %}
{% if enable_thinking is defined and not enable_thinking %}<think></think>{% endif %}
"""
CHAT = [turn("system", "<é> & 'a'"), turn("user", " q ")]


@pytest.mark.timeout(120)
@pytest.mark.parametrize(
    "config",
    [
        {"tokenizer_class": "PreTrainedTokenizerFast", "bos_token": None, "eos_token": EOS},
        {"tokenizer_class": "PreTrainedTokenizerFast", "added_tokens_decoder": {}},
        {"tokenizer_class": "LlamaTokenizerFast"},
        {"tokenizer_class": "Qwen2Tokenizer", "unk_token": None},
        {"tokenizer_class": "GPT2Tokenizer", "bos_token": {"__type": "AddedToken", "content": BOS}},
    ],
)
def test_same_text_as_transformers(tmp_path, config):
    from transformers import AutoTokenizer

    config = {**config, "chat_template": [{"name": "default", "template": TEMPLATE}]}
    write(tmp_path / "tokenizer.json", tiny_tokenizer().to_str())
    write(tmp_path / "tokenizer_config.json", json.dumps(config))
    write(tmp_path / "special_tokens_map.json", json.dumps({"pad_token": {"content": PAD}}))
    ours = ChatTemplate.of(tmp_path).render
    theirs = AutoTokenizer.from_pretrained(tmp_path).apply_chat_template
    begun = [*CHAT, turn("assistant", "So ")]
    for args in ({}, {"enable_thinking": False, "trimmed": True}, {"tools": [{"z": "<", "a": 1}]}):
        assert ours(CHAT, args) == theirs(CHAT, tokenize=False, add_generation_prompt=True, **args)
        expected = theirs(begun, tokenize=False, continue_final_message=True, **args)
        assert ours(begun, args) == expected


@pytest.mark.timeout(120)
@pytest.mark.parametrize("as_files", [True, False])
def test_named_templates_are_chosen_as_in_transformers(tmp_path, as_files):
    from transformers import AutoTokenizer, PreTrainedTokenizerFast

    compact = "{{ tools | tojson(false, none, (',', ':'), true) }}{{ image_token }}"
    PreTrainedTokenizerFast(
        tokenizer_object=tiny_tokenizer(),
        chat_template={name: name + compact + TEMPLATE for name in ("default", "tool_use", "rag")},
        extra_special_tokens={"image_token": PAD},
    ).save_pretrained(tmp_path, save_jinja_files=as_files)
    ours = ChatTemplate.of(tmp_path).render
    theirs = AutoTokenizer.from_pretrained(tmp_path).apply_chat_template
    tools, documents = [{"z": "é", "a": None}], [{"text": "t"}]
    for args in (
        {},
        {"tools": []},
        {"tools": tools, "eos_token": "!"},
        {"tools": tools, "documents": documents, "chat_template": "rag"},
        {"add_generation_prompt": False, "continue_final_message": True},
        {"add_generation_prompt": False, "continue_final_message": False},
    ):
        given = {"add_generation_prompt": True} | args
        for chat in (CHAT, [*CHAT, turn("assistant", "So ")]):
            assert ours(chat, given) == theirs(chat, tokenize=False, **given)


@pytest.mark.parametrize(("added", "start"), [("$A", ""), (f"$A {EOS}", ""), (f"{BOS} $A", BOS)])
def test_plain_text_starts_with_bos_if_the_tokenizer_adds_it(tmp_path, added, start):
    tokenizer = tiny_tokenizer()
    special = [(token, tokenizer.token_to_id(token)) for token in (BOS, EOS)]
    tokenizer.post_processor = TemplateProcessing(single=added, special_tokens=special)
    chat = ChatTemplate.of(tmp_path, tokenizer)
    assert chat.user_turn("12") == chat.user_turn(start + "12") == start + "12"
