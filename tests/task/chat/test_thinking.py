"""Rewards, stop strings and tool calls agree on where each family's thinking is."""

from dataclasses import replace

import pytest
from support.call_formats import TEMPLATES, save_format
from support.chat_models import byte_tokenizer, save_tokenizer
from support.tool_models import TOOL_CHATML, call_text, reply_ids

from torchtitan_rl_ft.config.sections import Sections
from torchtitan_rl_ft.task.chat.chat_template import ChatTemplate
from torchtitan_rl_ft.task.chat.codec import Codec
from torchtitan_rl_ft.task.chat.dialogue import ChatFormat
from torchtitan_rl_ft.task.chat.thinking import Thinking
from torchtitan_rl_ft.task.chat.tool_calls import new_call
from torchtitan_rl_ft.task.plugins.protocols import Prompt
from torchtitan_rl_ft.task.rewards.answers import exact_match

FAMILIES = [
    ("<think>", "</think>"),
    ("<seed:think>", "</seed:think>"),
    ("[THINK]", "[/THINK]"),
    ("<|channel>thought\n", "<channel|>"),
]
TOOLS = [{"type": "function", "function": {"name": name}} for name in "fg"]


def model(folder, special, opening=""):
    tokenizer = byte_tokenizer()
    tokenizer.add_special_tokens([tag.removesuffix("thought\n") for tag in special])
    template = f"{TOOL_CHATML}{{{{ '{opening}' if add_generation_prompt }}}}"
    save_tokenizer(folder, tokenizer, chat_template=template, eos_token="<|close|>")
    return Codec.of(folder, stop=["</answer>"])


def parsed(codec, text):
    chat, prompt = ChatFormat(Sections(), codec, codec.folder, print), Prompt("", raw="Hi")
    return chat.open(prompt, chat.messages(prompt), TOOLS).parse(reply_ids(codec, text))


@pytest.mark.parametrize("words", [None, "", " Okay, so let me see what the user wants."])
@pytest.mark.parametrize(("start", "end"), FAMILIES)
def test_nothing_counts_inside_a_thought(tmp_path, start, end, words):
    opening, written = ("", start) if words is None else (start + words, "")
    codec = model(tmp_path, (start, end), opening)
    prompt = Prompt(ChatTemplate.of(tmp_path).user_turn("Hi"), "42")
    thought = f"<answer>7</answer>? Or {call_text('f')}"
    answered = f"{written}{thought}{end}<answer>42</answer>"
    response = codec.as_sampled(f"{answered} Or 8.", codec.encode(prompt.text))
    assert response.text == answered and exact_match(prompt, response) == 1
    assert exact_match(prompt, replace(response, text=f"{written}<answer>42</answer>")) == 0

    unfinished = {"role": "assistant", "content": "", "reasoning_content": thought}
    assert parsed(codec, written + thought) == unfinished
    called = parsed(codec, f"{written}{thought}{end}{call_text('g')}")
    assert called == unfinished | {"tool_calls": [new_call("g", {})]}


MENTION = "Reason after <think>, as you always do."
TURNS = "{% for m in messages %}{{ m.role }}: {{ m.content }}\n{% endfor %}"
OTHER_TEMPLATES = {
    "words": TURNS + "{{ 'assistant:' if add_generation_prompt }}",
    "no generation prompt": (
        "{% for m in messages %}{{ m.content }}"
        "{{ ' Use <think> tags. [/INST]' if m.role == 'user' else '<|im_end|>' }}{% endfor %}"
    ),
    "an end without a generation prompt": (
        "{% for m in messages %}<|{{ m.role }}|>{{ m.content }}<|im_end|>{% endfor %}"
        "{{ '<|assistant|>' if add_generation_prompt else '<|endoftext|>' }}"
    ),
}


@pytest.mark.parametrize("name", [*TEMPLATES, *OTHER_TEMPLATES])
def test_only_the_assistants_last_turn_opens_a_thought(tmp_path, name):
    codec = Codec.of(save_format(tmp_path, (TEMPLATES | OTHER_TEMPLATES)[name]))
    earlier = zip(("user", "assistant", "user"), (MENTION, "<think>Hm", MENTION), strict=True)
    messages = [{"role": role, "content": content} for role, content in earlier]

    def opened(start):
        text = ChatTemplate.of(tmp_path).render(
            [*messages, {"role": "assistant", "content": start}]
        )
        return codec.response([], codec.encode(text), "length").open_thought

    starts = ("Okay, so", "<think>\nOkay, so", "<think>Easy.</think> It is")
    assert list(map(opened, starts)) == ["", "<think>", ""]


@pytest.mark.parametrize(("end", "opened"), [("", ""), (" <think>\n", "<think>")])
def test_a_prompt_without_turns_opens_a_thought_only_at_its_end(tmp_path, end, opened):
    codec = Codec.of(save_tokenizer(tmp_path, chat_template=None))
    assert codec.as_sampled("7", codec.encode(MENTION + end)).open_thought == opened


def test_another_familys_tag_can_be_a_heading(tmp_path):
    codec, text = model(tmp_path, FAMILIES[0]), "[THINK] Easy. [SAY] <answer>1</answer>"
    assert codec.as_sampled(f"{text} Or 2.").text == text
    message = parsed(codec, f"[THINK] Easy. {call_text('f')}")
    assert (message["content"], message["tool_calls"]) == ("[THINK] Easy.", [new_call("f", {})])


@pytest.mark.parametrize(
    ("text", "opened"),
    [
        ("[THINK]<think>[/THINK]", ""),
        ("[THINK]</think>", "[THINK]"),
        ("<think></think><think>", "<think>"),
    ],
)
def test_only_its_own_end_tag_closes_a_thought(text, opened):
    assert Thinking().after(text).opened == opened
