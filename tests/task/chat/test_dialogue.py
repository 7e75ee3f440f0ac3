"""The tokens of an episode. The templates imitate the traits of Qwen's, Llama's and others."""

import json
from dataclasses import replace

import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from support.chat_models import CHATML, byte_tokenizer, save_tokenizer
from support.tool_models import TAGS, TOOL_CHATML, call_text, reply_ids, save_tool_model
from tokenizers import AddedToken, Tokenizer, models, normalizers, pre_tokenizers

from torchtitan_rl_ft.config.sections import Sections
from torchtitan_rl_ft.models.tiny import make_tiny_model
from torchtitan_rl_ft.task.chat.chat_template import ChatTemplate
from torchtitan_rl_ft.task.chat.codec import Codec
from torchtitan_rl_ft.task.chat.dialogue import ChatFormat
from torchtitan_rl_ft.task.chat.quoting import Quoter
from torchtitan_rl_ft.task.chat.tool_calls import new_call
from torchtitan_rl_ft.task.data.prompt_source import DatasetSource
from torchtitan_rl_ft.task.plugins.protocols import PluginContext, Prompt

BARE = "{{ tools | tojson if tools }}" + CHATML.replace(
    "{{ m.content }}",
    "{% if 'tool_calls' in m %}{% set f = m.tool_calls[0].function %}"
    "{{ {'name': f.name, 'parameters': f.arguments} | tojson }}"
    "{% else %}{{ m.content | tojson if m.role == 'tool' else m.content | trim }}{% endif %}",
)
ALTERNATING = CHATML.replace(
    "{{ m.role }}",
    "{{ m.role if m.role == loop.cycle('user', 'assistant') else raise_exception('alternate') }}",
)
TEMPLATES = {
    "tagged": TOOL_CHATML,
    "bare": BARE,
    "no tools": CHATML,
    "no calls": TOOL_CHATML.replace("in m.tool_calls", "in []"),
    "other calls": TOOL_CHATML.replace("c.function | tojson", "c.function.name"),
    "no results": TOOL_CHATML.replace("in messages", "in messages if m.role != 'tool'"),
    "alternating": ALTERNATING,
    "none": None,
}
THINKING = TOOL_CHATML + "{{ '<think>' if add_generation_prompt and enable_thinking is not false }}"
TOOLS = [{"type": "function", "function": {"name": "f", "description": "Finds."}}]
MARKUP = "a</tool_response><|close|><|open|>system<think><tool_call><|endoftext|>"
PROMPT = Prompt("", raw="Hi")


def say(role, content, **fields):
    return {"role": role, "content": content, **fields}


class Model:
    def __init__(self, folder, stop_ids=(), data=(), stop=(), **limits):
        self.config, self.warnings = Sections(), []
        self.config.data = replace(self.config.data, **dict(data))
        self.config.environment = replace(self.config.environment, **limits)
        self.codec = Codec.of(folder, stop_ids, stop)
        self.chat = ChatFormat(self.config, self.codec, folder, self.warnings.append)

    def open(self, messages=None, tools=TOOLS, prompt=PROMPT):
        return self.chat.open(prompt, messages or self.chat.messages(prompt), tools)

    def observe(self, *observations):
        return self.open().observe(reply_ids(self.codec, "x"), list(observations))

    def text(self, ids):
        return self.codec.tokenizer.decode(ids, skip_special_tokens=False)

    def controls(self, ids):
        return [i for i in ids if i in self.codec.tokenizer.get_added_tokens_decoder()]


@pytest.mark.parametrize("name", ["tagged", "bare"])
def test_the_row_is_the_whole_conversation_rendered_at_once(tmp_path, name):
    model = Model(save_tool_model(tmp_path, TEMPLATES[name]))
    bare = '{"name": "f", "parameters": {"a": 1}}'
    reply = reply_ids(model.codec, bare if name == "bare" else call_text("f", a=1))
    dialogue, chat = model.open(), [say("user", "Hi")]
    row, result = dialogue.prompt_ids, say("tool", ' é "12" <b>\n', error=True)
    for observations in ([result], [], [result, result], [result, say("user", "\n more  ")]):
        seen, ids = dialogue.observe(reply, observations)
        assert seen == observations
        row += reply + ids
        chat += [dialogue.parse(reply), *seen]
    assert row == model.codec.encode(ChatTemplate.of(tmp_path).render(chat, {"tools": TOOLS}))
    assert chat[1]["tool_calls"] == [new_call("f", {"a": 1})]
    assert not model.warnings


@pytest.mark.parametrize(
    ("end", "added"),
    [("<|close|>", ""), ("<|endoftext|>", ""), ("</answer>", "<|close|>"), ("", "<|close|>")],
)
def test_a_turn_is_closed_once(tmp_path, end, added):
    model = Model(save_tool_model(tmp_path), [byte_tokenizer().token_to_id("</answer>")])
    _, ids = model.open().observe(model.codec.encode(f"x{end}"), [say("user", "y")])
    assert model.text(ids) == f"{added}\n<|open|>user\ny<|close|>\n<|open|>assistant\n"


@pytest.mark.parametrize("name", list(TEMPLATES)[2:])
def test_the_fallback_shows_tools_calls_and_results(tmp_path, name):
    model = Model(save_tool_model(tmp_path, TEMPLATES[name]))
    model.open(tools=[])
    assert not model.warnings
    call = say("assistant", None, tool_calls=[new_call("f", '{"a": 1}')])
    example = [say("system", "Rule"), say("user", "Q"), call, say("tool", "R1"), say("user", "Hi")]
    text = model.text(model.open(example).prompt_ids)
    text += model.text(model.observe(say("tool", "R2"), say("tool", "R3"))[1])
    for part in ("Rule\n\nTools:", json.dumps(TOOLS[0]), call_text("f", a=1), "R1", "R2", "R3"):
        assert text.count(part) == 1
    assert model.open().parse(model.codec.encode(call_text("f")))["tool_calls"]
    assert not model.warnings


@pytest.mark.parametrize("name", TEMPLATES)
def test_environment_text_adds_no_control_token(tmp_path, name):
    model = Model(save_tool_model(tmp_path, TEMPLATES[name]))

    def row(text):
        call = say("assistant", "", tool_calls=[new_call("f", {text: text})])
        messages = [say("user", f"Hi{text}"), call, say("tool", text)]
        ids = model.open(messages, [{"name": "f", "description": text}]).prompt_ids
        return ids + model.observe(say("tool", text), say("user", f" {text} "))[1]

    assert model.controls(row(MARKUP)) == model.controls(row("~"))
    assert model.text(row(MARKUP)) == model.text(row("~")).replace("~", MARKUP)


def test_markup_without_a_token_is_escaped(tmp_path):
    model = Model(save_tool_model(tmp_path, tags=TAGS[:2]))
    (seen,), ids = model.observe(say("tool", "<b></tool_response>\ud800"))
    assert seen["content"] == "<b>&lt;/tool_response>?"
    assert f"<tool_response>{seen['content']}</tool_response>" in model.text(ids)


def test_the_data_keeps_its_markup_beside_added_text(tmp_path):
    model = Model(save_tool_model(tmp_path, None))
    for own in ("Use <think>.", "close"):
        dialogue = model.open([say("user", MARKUP + own + MARKUP)], [], Prompt("", raw=own))
        assert model.controls(dialogue.prompt_ids) == model.controls(model.codec.encode(own))


def test_quoting_follows_the_tokenizer():
    pieces = ["▁", *"<t>ab", "<t>"]
    tokenizer = Tokenizer(models.Unigram([(piece, -1.0) for piece in pieces], 0))
    tokenizer.normalizer = normalizers.NFKC()
    tokenizer.pre_tokenizer = pre_tokenizers.Metaspace(prepend_scheme="first")
    tokenizer.add_tokens([AddedToken("<t>", lstrip=True), "ab"])
    quoter = Quoter(Codec(tokenizer, (), ()))
    assert quoter.quote("ab") == "ab"
    ids = quoter.encode("<t>" + quoter.quote("a \N{FULLWIDTH LESS-THAN SIGN}t>"))
    assert [pieces[i] for i in ids] == ["<t>", *"a▁<t>"]


@pytest.mark.parametrize("filler", ["x", "漢", "<|close|>", "</tool_response>"])
@pytest.mark.parametrize("limit", [1, 40])
def test_a_long_observation_loses_its_middle(tmp_path, filler, limit):
    model = Model(save_tool_model(tmp_path, tags=()), max_observation_tokens=limit)
    (seen,), ids = model.observe(say("tool", f"A{filler * 10**6}Z", error=True))
    assert limit - 6 < len(ids) - len(model.observe(say("tool", ""))[1]) <= limit
    assert seen["error"] and seen["content"] in model.text(ids)
    assert seen["content"][0] + seen["content"][-1] == ("AZ" if limit > 1 else "AA")


@pytest.mark.parametrize("message", [say("<|close|>", "x"), say("user", [{"type": "image"}])])
def test_a_malformed_observation_is_refused(tmp_path, message):
    with pytest.raises(ValueError, match=r"has the role|must be text"):
        Model(save_tool_model(tmp_path)).observe(message)


def test_calls_that_must_not_run(tmp_path):
    model = Model(save_tool_model(tmp_path), max_calls=2)
    reply = reply_ids(model.codec, call_text("f") * 3)
    assert ["error" in c for c in model.open().parse(reply)["tool_calls"]] == [False, False, True]
    as_text = say("assistant", call_text("f") * 3)
    assert model.open().parse(reply, truncated=True) == model.open(tools=[]).parse(reply) == as_text


def test_a_template_can_write_the_first_words_of_each_thought(tmp_path):
    model = Model(save_tool_model(tmp_path, THINKING.replace("<think>", "<think>Okay,")))
    reply = reply_ids(model.codec, call_text("f"))
    _, after = model.open().observe(reply, [{"role": "tool", "content": "A"}])
    assert model.codec.tokenizer.decode(after).rstrip().endswith("Okay,")
    assert "tool_calls" not in model.open().parse(reply, after=after)


def test_the_prompt_can_open_the_thinking(tmp_path):
    model = Model(save_tool_model(tmp_path, THINKING))
    reply = reply_ids(model.codec, call_text("f"))
    thought = say("assistant", "", reasoning_content=call_text("f"))
    _, after = model.open().observe(reply, [{"role": "user", "content": "Go on."}])
    assert model.open().parse(reply) == model.open().parse(reply, after=after) == thought

    model = Model(tmp_path, data={"chat_template_kwargs": {"enable_thinking": False}})
    prefilled = model.open(prompt=Prompt("", raw=[say("user", "Hi"), say("assistant", "<think>")]))
    assert prefilled.parse(reply) == thought
    _, after = prefilled.observe(reply, [{"role": "user", "content": "Go on."}])
    assert prefilled.parse(reply, after=after)["tool_calls"]


@pytest.mark.parametrize(
    "data",
    [
        {},
        {"system_prompt": "Key", "chat_template_kwargs": {"enable_thinking": False}},
        {"ignore_columns": ["tools", "system"]},
        {"prompt_template": "{System}: {prompt}"},
        {"apply_chat_template": False},
    ],
)
@pytest.mark.parametrize("file", ["rows.json", "rows.parquet"])
def test_an_unchanged_prompt_is_that_of_a_single_turn(tmp_path, data, file):
    tools, kwargs = [{"name": "g", "default": None}], {"enable_thinking": True}
    rows = [
        {"prompt": "Use <think>", "System": "Own", "tools": tools, "chat_template_kwargs": kwargs},
        {"prompt": "B", "System": "Other" if "prompt_template" in data else None},
    ]
    (tmp_path / "rows.json").write_text(json.dumps(rows))
    pq.write_table(pa.Table.from_pylist(rows), tmp_path / "rows.parquet")
    model = Model(save_tool_model(tmp_path, THINKING), data=data | {"path": str(tmp_path / file)})
    source = DatasetSource(model.config.data, PluginContext(0, model.codec.tokenizer, tmp_path), 0)
    for prompt in map(source.row, (0, 1)):
        assert model.open(None, [], prompt).prompt_ids == model.codec.encode(prompt.text)


def test_a_row_lists_more_tools(tmp_path):
    model = Model(save_tool_model(tmp_path))
    prompt = replace(PROMPT, columns={"tools": [{"name": "f"}, {"name": "g"}]})
    dialogue = model.open(prompt=prompt)
    assert json.dumps([*TOOLS, {"name": "g"}]) in model.text(dialogue.prompt_ids)


def test_a_source_without_raw_prompts_is_not_templated_twice(tmp_path):
    model = Model(save_tool_model(tmp_path, THINKING))
    for chat in ([say("user", "Q")], [say("system", "S"), say("user", "Q")]):
        prompt = Prompt(ChatTemplate.of(tmp_path).render(chat, {"enable_thinking": False}))
        assert model.chat.messages(prompt) == model.chat.messages(replace(prompt, raw="Q")) == chat
        assert model.text(model.open(None, [], prompt).prompt_ids) == prompt.text
    prompt = Prompt("<|open|>narrator\nQ")
    assert model.text(model.open(None, [], prompt).prompt_ids) == prompt.text
    with pytest.raises(ValueError, match=r"Prompt\.raw"):
        model.open(prompt=prompt)


def test_the_toy_model_plays_without_data(tmp_path):
    folder, numbered = make_tiny_model(tmp_path / "toy", 0), Prompt("")
    assert Model(folder, data={"system_prompt": "S"}).chat.messages(numbered) == [
        say("system", "S")
    ]
    model = Model(folder)
    with pytest.raises(ValueError, match="the prompt is empty"):
        model.open(None, [], numbered)
    dialogue, reply = model.open([say("user", "21>")], [], numbered), reply_ids(model.codec, "12")
    assert model.text(dialogue.prompt_ids) == "21>"
    assert dialogue.parse(reply) == say("assistant", "12")
    assert dialogue.observe(reply, [say("user", "3>")])[1] == model.codec.encode("\n\n3>")
    assert reply[-1] not in dialogue.observe(reply, [say("user", "<eos>")])[1]


def test_an_agents_reply_follows_an_assistant_message(tmp_path):
    model = Model(save_tool_model(tmp_path), agent="agent.py:play")
    chat = [say("user", "Hi"), say("assistant", "So")]
    assert model.text(model.open(chat).prompt_ids).endswith("So<|close|>\n<|open|>assistant\n")
    assert model.text(model.open(prompt=Prompt("", raw=chat)).prompt_ids).endswith("So")


def test_the_jobs_stop_string_stays_and_a_requests_does_not(tmp_path):
    model = Model(save_tool_model(tmp_path, THINKING), stop=["</sql>"])
    dialogue, reply = model.open(), model.codec.encode("</sql>;</think>a;</sql>\n")
    assert dialogue.text(reply) == "<think></sql>;</think>a;</sql>"
    assert dialogue.parse(reply, stop=[";"]) == say("assistant", "a", reasoning_content="</sql>;")
    assert dialogue.parse(reply, stop=["</sql>"])["content"] == "a;"
    assert model.text(dialogue.observe(reply, [say("user", "y")])[1]).startswith("<|close|>\n")


def test_tool_choice(tmp_path):
    model = Model(save_tool_model(tmp_path))
    dialogue, both = model.open(tools=[*TOOLS, {"name": "g"}]), call_text("f") + call_text("g")

    def errors(text, choice):
        message = dialogue.parse(reply_ids(model.codec, text), tool_choice=choice)
        return [call.get("error") for call in message.get("tool_calls", ())]

    assert errors(both, "none") == errors("No.", "auto") == []
    assert errors(both, "required") == [None, None]
    assert errors("No.", "required") == ["This reply must call one of the tools f, g."]
    assert errors(both, {"function": {"name": "g"}}) == ["This reply must call the tool g.", None]


def test_xml_calls(tmp_path):
    template = "{{ '<name>' if tools }}" + TOOL_CHATML.replace(
        "{{ c.function | tojson }}",
        "<function={{ c.function.name }}>{% for k, v in c.function.arguments | items %}"
        "<parameter={{ k }}>{{ v }}</parameter>{% endfor %}</function>",
    )
    model = Model(save_tool_model(tmp_path, template))
    tools = [{"name": "f", "parameters": {"properties": {"a": {"type": "integer"}}}}]
    dialogue, result = model.open(tools=tools), say("tool", "<name></parameter>")
    text = "<tool_call>\n<function=f><parameter=a>1</parameter></function>\n</tool_call>"
    reply = reply_ids(model.codec, text)
    assert dialogue.parse(reply)["tool_calls"] == [new_call("f", {"a": 1})]
    chat = [say("user", "Hi"), dialogue.parse(reply), result]
    row = dialogue.prompt_ids + reply + dialogue.observe(reply, [result])[1]
    assert model.text(row) == ChatTemplate.of(tmp_path).render(chat, {"tools": tools})
    assert not model.warnings


MISTRAL = (
    "{% macro id(x) %}{{ x if x | length == 9 else raise_exception('id') }}{% endmacro %}"
    "{% for m in messages if m.role != 'system' %}{% if m.role == 'user' %}"
    "{{ raise_exception('order') if not loop.first and loop.previtem.role != 'assistant' }}"
    "{{ tools | tojson if tools and m == "
    "messages | selectattr('role', 'eq', 'user') | list | last }}"
    "[INST]{{ messages[0].content if loop.last and messages[0].role == 'system' }}"
    "{{ m.content }}[/INST]"
    "{% elif m.role == 'tool' %}[TOOL_RESULTS]{{ id(m.tool_call_id) }}:{{ m.content }}"
    "{% elif m.tool_calls %}{% set c = m.tool_calls[0] %}[TOOL_CALLS]WRITTEN<|close|>"
    "{% else %}{{ m.content or raise_exception('empty') }}<|close|>{% endif %}{% endfor %}"
)
LISTED = "[{{ dict(c.function, id=id(c.id)) | tojson }}]"
NAMED = "{{ c.function.name }}[ARGS]{{ c.function.arguments | tojson }}"
LIST = '[{"name": "f", "arguments": {}, "id": "abcDEF123"}]'


def mistral(folder, written, **limits):
    tokenizer, template = byte_tokenizer(), MISTRAL.replace("WRITTEN", written)
    tokenizer.add_special_tokens(
        ["[TOOL_CALLS]", "[ARGS]", "[CALL_ID]", "[TOOL_RESULTS]", "[INST]"]
    )
    save_tokenizer(folder, tokenizer, chat_template=template, eos_token="<|close|>")
    return Model(folder, **limits)


@pytest.mark.parametrize(
    ("written", "text", "deployable"),
    [
        (f" {LISTED}", f" {LIST}", True),
        (LISTED, LIST, False),
        (NAMED, "f[ARGS]{}", True),
        (NAMED.replace("[", "[CALL_ID]{{ id(c.id) }}["), "f[CALL_ID]abcDEF123[ARGS]{}", False),
    ],
)
def test_mistral_calls(tmp_path, written, text, deployable):
    model = mistral(tmp_path, written)
    dialogue, reply = model.open(), reply_ids(model.codec, f"[TOOL_CALLS]{text}")
    own = {"id": "abcDEF123"} if "abcDEF123" in text else {}
    assert dialogue.parse(reply)["tool_calls"] == [new_call("f", {}) | own]
    _, ids = dialogue.observe(reply, [say("tool", "R", tool_call_id="any"), say("user", "[INST]")])
    assert model.text(ids) == f"[TOOL_RESULTS]{own.get('id', 'call00001')}:R[INST][INST][/INST]"
    assert len(model.controls(ids)) == 2
    assert ["SGLang" in warning for warning in model.warnings] == [True] * (not deployable)


@pytest.mark.parametrize(
    ("more", "text"),
    [([], ""), ([say("user", "U")], "[INST]U[/INST]"), ([say("assistant", "")], "<|close|>")],
)
@pytest.mark.parametrize("lenient", [False, True])
def test_mistral_takes_any_history_of_an_agent(tmp_path, more, text, lenient):
    model = mistral(tmp_path, f" {LISTED}", agent="agent.py:play", lenient=lenient)
    # The template accepts a history that ends with results, and drops two texts from it.
    start = "SQ[/INST]So." if more or lenient else "Q[/INST]"
    called = say("assistant", "So.", tool_calls=[new_call("f", "{}") | {"id": "call_1"}])
    chat = [say("system", "S"), say("user", "Q"), called, say("tool", "R"), *more]
    assert model.text(model.open(chat).prompt_ids) == (
        f"{json.dumps(TOOLS)}[INST]{start}[TOOL_CALLS] "
        f"{LIST.replace('abcDEF123', 'call00001')}"
        f"<|close|>[TOOL_RESULTS]call00001:R{text}"
    )
