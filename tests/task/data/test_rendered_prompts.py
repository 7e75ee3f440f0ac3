"""A text prompt that is already a rendered chat reaches the model as it is."""

import json

import pytest
from support.chat_models import CHATML, byte_tokenizer, save_tokenizer
from support.tool_models import save_tool_model
from tokenizers import processors

from torchtitan_rl_ft.config.errors import ConfigError
from torchtitan_rl_ft.config.sections import Sections
from torchtitan_rl_ft.config.sections.data import DataSection
from torchtitan_rl_ft.task.chat.chat_template import ChatTemplate
from torchtitan_rl_ft.task.chat.codec import Codec
from torchtitan_rl_ft.task.chat.dialogue import ChatFormat
from torchtitan_rl_ft.task.data.prompt_source import DatasetSource
from torchtitan_rl_ft.task.plugins.protocols import PluginContext

BOS = "<|endoftext|>"
WORDS = "{% for m in messages %}{{ m.role }}: {{ m.content }}\n{% endfor %}assistant:"
TAGGED = {
    "chatml": CHATML,
    "bos": BOS + CHATML,
    "thinking": CHATML + "{{ '<think>' if add_generation_prompt }}",
    "own system": "{{ '<|open|>system\nHelp.<|close|>' if messages[0].role != 'system' }}" + CHATML,
    "brackets": BOS + "{% for m in messages %}"
    "{{ '[Q] ' ~ m.content ~ ' [/Q]' if m.role == 'user' else m.content }}{% endfor %}",
}
RENDERED = "<|open|>user\nWhy?<|close|>\n<|open|>assistant\n"


def opened(folder, template, prompts, **keys):
    tokenizer = byte_tokenizer()
    added = [(BOS, tokenizer.token_to_id(BOS))]
    tokenizer.post_processor = processors.TemplateProcessing(f"{BOS} $A", special_tokens=added)
    if template:
        save_tokenizer(folder, tokenizer, chat_template=template)
    rows = [json.dumps({"prompt": prompt, "answer": "1"}) for prompt in prompts]
    (folder / "rows.jsonl").write_text("\n".join(rows))
    data = DataSection(path=str(folder / "rows.jsonl"), **keys)
    return DatasetSource(data, PluginContext(0, tokenizer, folder), 0)


def texts(source):
    return [source.row(i).text for i in range(source.rows)]


@pytest.mark.parametrize("template", [*TAGGED.values(), WORDS], ids=[*TAGGED, "words"])
def test_rendered_chats_stay_as_they_are(tmp_path, template):
    chat = ChatTemplate(template)
    chats = ["user", "system user", "user assistant user"] + ["user assistant"] * (
        template != WORDS
    )
    prompts = [chat.render([{"role": r, "content": "So"} for r in c.split()]) for c in chats]
    prompts.append(chat.user_turn("No", {"add_generation_prompt": False}))
    source = opened(tmp_path, template, [*prompts, "Why?"])
    assert texts(source) == [*prompts, chat.user_turn("Why?")]
    assert not source.warnings


@pytest.mark.parametrize("template", [*TAGGED.values(), WORDS], ids=[*TAGGED, "words"])
def test_questions_about_special_tokens_get_the_template(tmp_path, template):
    prompts = ["What is <|open|>?", "<|open|> and <|close|> mean what?", f"{BOS} is what?"]
    prompts += [f"Explain {RENDERED}", "[Q] is a tag?", "user: 1\nassistant: 2\nWho is right?"]
    expected = list(map(ChatTemplate(template).user_turn, prompts))
    assert texts(opened(tmp_path, template, prompts)) == expected


def test_a_missing_bos_is_added(tmp_path):
    assert texts(opened(tmp_path, TAGGED["bos"], [RENDERED])) == [BOS + RENDERED]


def test_a_system_prompt_that_cannot_apply_is_named(tmp_path, caplog):
    with pytest.raises(ConfigError, match="line 1: .* data.system_prompt does not apply"):
        opened(tmp_path, CHATML, [RENDERED], system_prompt="Be brief.")
    source = opened(tmp_path, CHATML, [RENDERED], system_prompt="Be brief.", lenient=True)
    (warning,) = source.warnings
    assert "line 1" in warning and "data.system_prompt does not apply" in warning
    assert texts(source) == [RENDERED] and not caplog.messages
    included = f"<|open|>system\nBe brief.<|close|>\n{RENDERED}"
    assert not opened(tmp_path, CHATML, [included], system_prompt="Be brief.").warnings
    prompts = [RENDERED if n == 700 else str(n) for n in range(1000)]
    rare = opened(tmp_path, CHATML, prompts, system_prompt="Be brief.", lenient=True)
    assert rare.row(700).text == RENDERED
    assert sum("does not apply" in text for text in rare.warnings + caplog.messages) == 1


def test_an_episode_starts_from_a_rendered_prompt(tmp_path):
    codec = Codec.of(save_tool_model(tmp_path))
    prompts = [RENDERED, RENDERED + "Because", f"{RENDERED}So.<|close|>\n{RENDERED}"]
    source, dialogues = (
        opened(tmp_path, None, prompts),
        ChatFormat(Sections(), codec, tmp_path, print),
    )

    def start(row, tools):
        prompt = source.row(row)
        ids = dialogues.open(prompt, dialogues.messages(prompt), tools).prompt_ids
        return list(ids)

    assert [start(row, []) for row in range(3)] == list(map(codec.encode, prompts))
    tools = [{"type": "function", "function": {"name": "f", "parameters": {}}}]
    listed = f"<|open|>tools\n{json.dumps(tools)}<|close|>\n"
    assert start(0, tools) == codec.encode(listed + RENDERED)
    with pytest.raises(ValueError, match="already formatted"):
        start(1, tools)
