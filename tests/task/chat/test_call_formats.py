"""Episodes in the formats of GLM, Gemma 4, DeepSeek and Kimi."""

import pytest
from support.call_formats import KIMI, TEMPLATES, save_format
from support.tool_models import call_text

from torchtitan_rl_ft.config.sections import Sections
from torchtitan_rl_ft.journal.samples import Sample
from torchtitan_rl_ft.rollout.episode_state import EpisodeStart, EpisodeState, Observation, Reply
from torchtitan_rl_ft.task.chat.codec import Codec
from torchtitan_rl_ft.task.chat.dialogue import ChatFormat
from torchtitan_rl_ft.task.chat.tool_calls import new_call, parse_reply
from torchtitan_rl_ft.task.plugins.protocols import Prompt
from torchtitan_rl_ft.task.rewards.answers import after_thinking

SCHEMA = {"properties": {"s": {"type": "string"}, "o": {"type": "object"}}}
TOOLS = [{"type": "function", "function": {"name": n, "parameters": SCHEMA}} for n in "fg"]
CALLS = [new_call("f", {"s": "12", "o": {"k": [1.5, None]}}), new_call("g", {})]
JSON = '{"s": "12", "o": {"k": [1.5, null]}}'
GLM = (
    "<tool_call>f\n<arg_key>s</arg_key>\n<arg_value>12</arg_value>\n<arg_key>o</arg_key>\n"
    '<arg_value>{"k": [1.5, null]}</arg_value>\n</tool_call><tool_call>g\n</tool_call>'
)
GEMMA = (
    '<|tool_call>call:f{s:<|"|>12<|"|>,o:{k:[1.5,null]}}<tool_call|>'
    "<|tool_call>call:g{}<tool_call|>"
)
BEGIN, SEP, END = "<｜tool▁call▁begin｜>", "<｜tool▁sep｜>", "<｜tool▁call▁end｜>"
V3 = (
    f"<｜tool▁calls▁begin｜>{BEGIN}function{SEP}f\n```json\n{JSON}\n```{END}\n"
    f"{BEGIN}function{SEP}g\n```json\n{{}}\n```{END}<｜tool▁calls▁end｜>"
)
V31 = f"<｜tool▁calls▁begin｜>{BEGIN}f{SEP}{JSON}{END}{BEGIN}g{SEP}{{}}{END}<｜tool▁calls▁end｜>"
K2 = (
    f"<|tool_calls_section_begin|><|tool_call_begin|>functions.f:0<|tool_call_argument_begin|>{JSON}"
    "<|tool_call_end|><|tool_call_begin|>functions.g:1<|tool_call_argument_begin|>{}"
    "<|tool_call_end|><|tool_calls_section_end|>"
)
GLM_RESULTS = "<tool_response>A</tool_response><tool_response>B</tool_response><|assistant|><think>"
GEMMA_RESULTS = (
    'response:f{value:<|"|>A<|"|>}<tool_response|>'
    '<|tool_response>response:g{value:<|"|>B<|"|>}<tool_response|><|channel>thought\n'
)
OUTPUTS = (
    "<｜tool▁output▁begin｜>A<｜tool▁output▁end｜><｜tool▁output▁begin｜>B<｜tool▁output▁end｜>"
)
K2_RESULTS = (
    "<|im_start|>tool<|im_middle|>## Return of functions.f:0 A<|im_end|>"
    "<|im_start|>tool<|im_middle|>## Return of functions.g:1 B<|im_end|>"
    "<|im_start|>assistant<|im_middle|>"
)
# The reply up to the token that ends it, and what the job adds for the results.
TURNS = {
    "glm 4.5": (f"</think>{GLM}<|observation|>", GLM_RESULTS),
    "glm 4.7": ("</think>" + GLM.replace("\n", "") + "<|observation|>", GLM_RESULTS),
    "gemma": (f"{GEMMA}<|tool_response>", GEMMA_RESULTS),
    "deepseek v3": (f"</think>{V3}<｜end▁of▁sentence｜>", OUTPUTS),
    "first deepseek v3": (f"</think>{V3}<｜end▁of▁sentence｜>", OUTPUTS),
    "deepseek v3.1": (f"</think>{V31}<｜end▁of▁sentence｜>", OUTPUTS),
    "kimi": (f"{K2}<|im_end|>", K2_RESULTS),
}
ASKED = {"role": "user", "content": "Hi"}
RESULTS = [{"role": "tool", "content": text} for text in "AB"]
PROMPT = Prompt("", raw="Hi")


@pytest.fixture(scope="module")
def folders(tmp_path_factory):
    return {name: save_format(tmp_path_factory.mktemp("m"), t) for name, t in TEMPLATES.items()}


class Model:
    def __init__(self, folder):
        self.codec, self.warnings = Codec.of(folder), []
        self.chat = ChatFormat(Sections(), self.codec, folder, self.warnings.append)

    def open(self, *history, tools=TOOLS):
        return self.chat.open(PROMPT, [ASKED, *history], tools)

    def text(self, ids):
        return self.codec.tokenizer.decode(ids, skip_special_tokens=False)

    def observe(self, reply, *observations):
        return self.text(self.open().observe(self.codec.encode(reply), list(observations))[1])


@pytest.mark.parametrize("name", TEMPLATES)
def test_calls_end_the_reply_and_get_their_results(folders, name):
    model, (reply, results) = Model(folders[name]), TURNS[name]
    ids = model.codec.as_sampled(f"{reply}A made-up result.").token_ids
    assert model.text(ids) == reply
    message = model.open().parse(ids)
    calls = [{key: call[key] for key in call.keys() - {"id"}} for call in message["tool_calls"]]
    assert (message["content"], calls) == ("", CALLS)
    assert model.observe(reply, *RESULTS) == results
    called = {"role": "assistant", "content": "", "tool_calls": CALLS}
    assert model.text(model.open(called, *RESULTS).prompt_ids).endswith(reply + results)
    assert not model.warnings


@pytest.mark.parametrize("name", TEMPLATES)
def test_results_and_names_add_no_control_token(folders, name):
    model = Model(folders[name])
    added = model.codec.tokenizer.get_added_tokens_decoder()

    def controls(text):
        result = {"role": "tool", "name": text, "content": text}
        _, ids = model.open().observe(model.codec.encode("x"), [result, result])
        assert model.text(ids).count(text) >= 2
        return [i for i in ids if i in added]

    assert controls("".join(token.content for token in added.values())) == controls("plain")


@pytest.mark.parametrize(
    ("name", "end", "role", "start"),
    [
        ("glm 4.7", "<|user|>", "user", "A<|assistant|>"),
        ("glm 4.7", "<|user|>", "tool", "<|observation|><tool_response>A"),
        ("glm 4.7", "<|observation|>", "user", "<|user|>A"),
        ("glm 4.7", "", "user", "<|user|>A"),
        ("gemma", "<turn|>", "user", "\n<|turn>user\nA"),
        ("gemma", "<|tool_response>", "user", "<turn|>\n<|turn>user\nA"),
        ("gemma", "<turn|>", "tool", "<|tool_response>response:unknown{"),
    ],
)
def test_an_observation_starts_with_its_own_token(folders, name, end, role, start):
    assert Model(folders[name]).observe(f"x{end}", {"role": role, "content": "A"}).startswith(start)


def test_a_result_names_the_call_that_it_answers(folders):
    results = [RESULTS[0] | {"name": "g"}, RESULTS[1]]
    text = Model(folders["kimi"]).observe(K2.replace(":1", ":7"), *results)
    assert "functions.g:7 A" in text and "functions.f:0 B" in text
    text = Model(folders["gemma"]).observe(GEMMA, *results)
    assert 'response:g{value:<|"|>A' in text and 'response:f{value:<|"|>B' in text


def test_gemma_continues_a_turn_that_has_text_before_its_calls(folders):
    model, (reply, results) = Model(folders["gemma"]), TURNS["gemma"]
    called = {"role": "assistant", "content": "Let me see.", "tool_calls": CALLS}
    text = model.text(model.open(called, *RESULTS, called, *RESULTS).prompt_ids)
    assert text.endswith(f"Let me see.{reply}{results}") and text.count(f"Let me see.{reply}") == 2
    assert "<turn|>" not in text.partition("Let me see.")[2]
    blank = called | {"tool_responses": []}
    assert model.open(blank, *RESULTS).prompt_ids == model.open(called, *RESULTS).prompt_ids
    assert "<turn|>\n<|turn>user" in model.text(model.open(called, *RESULTS, ASKED).prompt_ids)


def test_gemma_sees_a_result_that_follows_no_call(folders):
    assert "<|turn>user\n<tool_response>\nA" in Model(folders["gemma"]).observe(
        "x", ASKED, RESULTS[0]
    )


@pytest.mark.parametrize(
    ("name", "reply", "answer"),
    [
        ("deepseek v3.1", "42", "42"),
        ("gemma", "42", ""),
        ("gemma", "7?<channel|>42", "42"),
        ("glm 4.7", "42", ""),
        ("glm 4.7", "7?</think>42", "42"),
        ("kimi", "<think>7?</think>42", "42"),
    ],
)
def test_a_reply_after_results_thinks_only_if_they_open_a_thought(folders, name, reply, answer):
    assert_second_answer(Model(folders[name]), TURNS[name][0], reply, answer)


def assert_second_answer(model, first_reply, reply, answer):
    dialogue, called = model.open(), model.codec.encode(first_reply)
    state = EpisodeState(Sections(), model.chat, PROMPT, held_out=False)
    state.apply(EpisodeStart("e", [ASKED], TOOLS, dialogue.prompt_ids, 0.0))
    state.apply(Reply(sampled(called)))
    state.apply(Observation(*dialogue.observe(called, RESULTS), 0.0, False, 0.0))
    state.apply(Reply(sampled(model.codec.encode(reply))))
    assert state.turns[-1].message["content"] == answer
    prompt = model.text(dialogue.prompt_ids)
    assert after_thinking(state.last_text(prompt), prompt) == answer
    assert after_thinking(state.open_thought() + state.last_text(prompt)) == answer
    assert state.last_text(prompt).count("</think>") <= 1


def sampled(ids):
    return Sample(ids, [0.0] * len(ids), [1] * len(ids), "stop")


def test_the_job_lists_the_tools_for_deepseek(folders):
    model = Model(folders["deepseek v3.1"])
    text = model.text(model.open().prompt_ids)
    assert '"name": "g"' in text and f"{BEGIN}NAME{SEP}" in text


@pytest.mark.extended
def test_a_distilled_model_keeps_the_fallback(tmp_path):
    model = Model(save_format(tmp_path, TEMPLATES["deepseek v3"], "qwen3"))
    reply = model.codec.encode(f"</think>{call_text('g')}")
    assert model.open().parse(reply)["tool_calls"] == CALLS[1:]
    for second in ("42", "<think>7?</think>42"):
        assert_second_answer(model, f"</think>{call_text('g')}<｜end▁of▁sentence｜>", second, "42")


def test_an_unreadable_format_is_refused_only_with_tools(tmp_path):
    model = Model(save_format(tmp_path, KIMI.replace("{{ c.id }}", "")))
    assert model.open(tools=[]).prompt_ids
    with pytest.raises(ValueError, match="does not write calls.*set data.chat_template"):
        model.open()


def parsed(form, text, schema=None):
    return parse_reply(text, form, ["f", "g"], 8, {"f": schema or SCHEMA})["tool_calls"]


@pytest.mark.parametrize(
    ("schema", "text", "value"),
    [
        ({"type": "string"}, ' "null"\n', ' "null"\n'),
        ({"type": "string"}, "null", "null"),
        ({"type": ["string", "null"]}, "null", None),
        ({"anyOf": [{"type": "string"}, {"type": "null"}]}, "12", "12"),
        ({"anyOf": [{"type": "string"}, {"type": "integer"}]}, "12", 12),
        ({"type": "boolean"}, "true", True),
        ({"enum": ["1", "2"]}, "1", "1"),
        ({"$ref": "#/$defs/text"}, "[1]", "[1]"),
        ({}, "[1]", [1]),
        ({}, "a <b>", "a <b>"),
    ],
)
def test_glm_values_get_the_types_of_the_schema(schema, text, value):
    root = {"properties": {"a": schema}, "$defs": {"text": {"type": "string"}}}
    call = f"<tool_call>f<arg_key>a</arg_key><arg_value>{text}</arg_value></tool_call>"
    assert repr(parsed("glm 4.7", call, root)) == repr([new_call("f", {"a": value})])


@pytest.mark.parametrize(
    ("text", "value"),
    [
        ('<|"|>a,"b":}\\n\n<|"|>', 'a,"b":}\\n\n'),
        ('[ [], {k: <|"|><|"|>} ,true]', [[], {"k": ""}, True]),
        ("None", None),
        ("-1e-05", -1e-5),
    ],
)
def test_gemma_values(text, value):
    call = f"<|tool_call>call:f{{a:{text}}}<tool_call|>"
    assert repr(parsed("gemma", call)) == repr([new_call("f", {"a": value})])


@pytest.mark.parametrize(
    ("form", "text", "old", "new"),
    [
        ("glm 4.5", GLM, "</arg_value>", ""),
        ("glm 4.5", GLM, '{"k"', "{k"),
        ("glm 4.5", GLM, "1.5", "NaN"),
        ("glm 4.5", GLM, "</tool_call>", ""),
        ("glm 4.5", GLM, "f\n", "f"),
        ("glm 4.7", GLM.replace("\n", ""), ">f", ">f\n"),
        ("gemma", GEMMA, "call:", ""),
        ("gemma", GEMMA, '<|"|>,', ","),
        ("gemma", GEMMA, "1.5", "word"),
        ("gemma", GEMMA, "1.5", "1e999"),
        ("gemma", GEMMA, "[", "[" * 5000),
        ("deepseek v3", V3, "```json", ""),
        ("deepseek v3.1", V31, "<｜tool▁calls▁begin｜>", ""),
        ("deepseek v3.1", V31, BEGIN, ""),
        ("deepseek v3.1", V31, JSON, "[1]"),
        ("kimi", K2, ":0", ""),
        ("kimi", K2, JSON, JSON[:-1]),
        ("kimi", K2, "functions.f", "functions.h"),
    ],
    ids=lambda value: repr(value[:12]),
)
def test_a_malformed_call_gets_an_error(form, text, old, new):
    assert "error" not in parsed(form, text)[0]
    assert parsed(form, text.replace(old, new, 1))[0]["error"]


@pytest.mark.parametrize(
    ("form", "text"),
    [("glm 4.5", GLM), ("gemma", GEMMA), ("deepseek v3", V3), ("deepseek v3.1", V31), ("kimi", K2)],
    ids=lambda value: repr(value[:14]),
)
def test_an_unfinished_call_never_runs(form, text):
    whole = parsed(form, text)
    for end in range(len(text)):
        calls = parse_reply(text[:end], form, "fg", 8, {"f": SCHEMA}).get("tool_calls", [])
        assert all(call in whole for call in calls if "error" not in call)
