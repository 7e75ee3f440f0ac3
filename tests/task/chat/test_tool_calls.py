"""Thinking and tool calls in the text of a reply."""

import pytest
from support.tool_models import call_text

from torchtitan_rl_ft.task.chat.tool_calls import new_call, parse_reply

TAGGED, BARE = call_text("f", a=1), '{"name": "f", "parameters": {"a": 1}}'
CALL = new_call("f", {"a": 1})


@pytest.mark.parametrize(
    ("form", "text", "content", "thinking", "calls"),
    [
        ("tagged", " plain\n", " plain\n", None, 0),
        ("tagged", f"Well.\n{TAGGED}\n{TAGGED}", "Well.", None, 2),
        ("tagged", TAGGED.removesuffix("</tool_call>"), "", None, 1),
        ("tagged", TAGGED.replace("\n", ""), "", None, 1),
        ("mistral", f"Well.[TOOL_CALLS] [{BARE}, {BARE}]", "Well.", None, 2),
        ("mistral", '[TOOL_CALLS]f[ARGS]{"a": 1}' * 2, "", None, 2),
        ("loose mistral", f"[TOOL_CALLS][{BARE}]", "", None, 1),
        ("tagged", f"<think>\n{TAGGED}\n</think>\n\n{TAGGED}", "", TAGGED, 1),
        ("tagged", f"<think>{TAGGED}", "", TAGGED, 0),
        ("tagged", f"{TAGGED}</think>No.", "No.", TAGGED, 0),
        ("tagged", BARE, BARE, None, 0),
        ("bare", BARE, "", None, 1),
        ("bare", f"<|python_tag|>{BARE}; {BARE}", "", None, 2),
        ("bare", '{"type": "function", ' + BARE[1:], "", None, 1),
        ("bare", f"<think>{BARE}</think>\n{BARE}", "", BARE, 1),
        ("bare", f"Write {BARE}", f"Write {BARE}", None, 0),
        ("bare", '{"name": "Ann", "age": 3}', '{"name": "Ann", "age": 3}', None, 0),
        (None, f"<think>a</think>{TAGGED}", TAGGED, "a", 0),
    ],
)
def test_replies(form, text, content, thinking, calls):
    message = parse_reply(text, form, ["f"], 2)
    assert (message["content"], message.get("reasoning_content")) == (content, thinking)
    assert message.get("tool_calls") == ([CALL] * calls or None)


def test_a_repeated_tag_gives_a_bounded_number_of_calls():
    assert 2 < len(parse_reply("<tool_call>" * 32_000, "tagged", ["f"], 2)["tool_calls"]) < 200


def test_tags_inside_an_argument_are_text():
    value = f"</think><tool_call>{BARE}<think>"
    message = parse_reply(call_text("f", a=value), "tagged", ["f"], 2)
    assert message["tool_calls"] == [new_call("f", {"a": value})]


@pytest.mark.parametrize(
    ("body", "error"),
    [
        ("", "not valid JSON"),
        ("{'name': 'f'}", "not valid JSON"),
        ('{"name": "f", "arguments": {"a": NaN}}', "not finite"),
        (r'{"name": "f", "arguments": {"\ud800": 1}}', "not valid JSON"),
        pytest.param("[" * 9999, "not valid JSON", id="endless"),
        pytest.param('{"arguments": ' + "[" * 99 + "]" * 99 + "}", "nested", id="deep"),
        ("[1]", "needs a name"),
        ('{"name": "f", "args": {"a": 1}}', "object of arguments"),
        ('{"name": "g"}', "no tool 'g'. The tools are: f."),
        (r'{"name": "f", "arguments": "{\"a\": 1}"}', "object of arguments"),
        ('{"name": "f", "arguments": {"a": "\n"}}', "a line break as \\n"),
        ('{"name": "f", "arguments": {"a": "</tool_call>"}}', "cannot contain"),
        (BARE + BARE, "Expected </tool_call>"),
    ],
)
def test_a_bad_call_gets_an_error_and_spares_the_next(body, error):
    text = f"<tool_call>{body}</tool_call>{TAGGED}"
    bad, good = parse_reply(text, "tagged", ["f"], 2)["tool_calls"]
    assert error in bad["error"]
    assert good == CALL


@pytest.mark.parametrize(
    ("gap", "second", "runs"),
    [
        *((gap, BARE, True) for gap in ("", " \n", " ; ", ";<|python_tag|> ")),
        *((gap, BARE, False) for gap in (";;", ", ", ";\xa0", " and <|python_tag|>")),
        (";", '{"name": "f"}', True),
        ("\n", '{"name": "f"}', False),
        ("\n", '{"name": "f", "id": "arguments"}', False),
    ],
)
def test_a_second_bare_call_runs_only_where_sglang_would_read_it(gap, second, runs):
    calls = parse_reply(f"<|python_tag|>{BARE}{gap}{second}", "bare", ["f"], 2)["tool_calls"]
    assert len(calls) == 2 and ("error" not in calls[1]) == runs


@pytest.mark.parametrize("start", [f"{BARE},{BARE}", f" {BARE}", f"<|python_tag|>\xa0{BARE}"])
def test_no_bare_call_runs_after_one_at_which_sglang_stops(start):
    calls = parse_reply(f"{start};{BARE}", "bare", ["f"], 3)["tool_calls"]
    assert "error" in calls[-2] and "error" in calls[-1]


@pytest.mark.parametrize("text", [BARE[:-1], BARE.replace('"f"', '"g"'), "<|python_tag|>print(1)"])
def test_a_bad_bare_call_gets_an_error(text):
    (call,) = parse_reply(text, "bare", ["f"], 2)["tool_calls"]
    assert call["error"]


def xml_call(value, schema):
    text = f"<tool_call>\n<function=f>\n<parameter=a>\n{value}\n</parameter></function></tool_call>"
    definitions = {"Point": {"type": "object"}, "Loop": {"$ref": "#/$defs/Loop"}}
    schemas = {"f": {"properties": {"a": schema}, "$defs": definitions}}
    (call,) = parse_reply(text, "xml", ["f"], 2, schemas)["tool_calls"]
    return call


@pytest.mark.parametrize(
    ("schema", "text", "value"),
    [
        ({"type": "string"}, "    if a < b:\n\tpass\n", "    if a < b:\n\tpass\n"),
        ({"type": "string"}, "12", "12"),
        ({"type": "string"}, "</think>", "</think>"),
        (None, "[1]", "[1]"),
        ({"type": ["null", "integer"]}, "12", 12),
        ({"anyOf": [{"type": "number"}, {"type": "null"}]}, "1.0", 1.0),
        ({"type": "integer"}, "null", None),
        ({"type": "boolean"}, "False", False),
        ({"$ref": "#/$defs/Point"}, '{"x": [1]}', {"x": [1]}),
        ({"$ref": "#/$defs/Loop"}, "1", "1"),
    ],
)
def test_an_xml_value_gets_the_type_of_its_schema(schema, text, value):
    assert repr(xml_call(text, schema)) == repr(new_call("f", {"a": value}))


@pytest.mark.parametrize(
    ("kind", "text", "error"),
    [
        ("integer", "1.5", "'a' is not a JSON integer"),
        ("boolean", "yes", "not a JSON boolean"),
        ("number", "nan", "not finite"),
        pytest.param("array", "[" * 9999, "not a JSON array", id="endless"),
        ("string", "</function>", "<function=NAME>"),
    ],
)
def test_a_bad_xml_value_gets_an_error(kind, text, error):
    assert error in xml_call(text, {"type": kind})["error"]


@pytest.mark.parametrize(
    "body", ["", " []", " [1]", f"[{BARE}]", "f[ARGS]{", "f[ARGS]1", "f[CALL_ID]a[ARGS]{}"]
)
def test_a_bad_mistral_call_is_no_answer(body):
    (call,) = parse_reply(f"[TOOL_CALLS]{body}", "mistral", ["f"], 2)["tool_calls"]
    assert call["error"]
