"""Each of our parsers turns any text into a value, or into its own error.

The texts are made of the words of the parser's syntax, since random characters rarely get past its
first check.
"""

import contextlib
import io
import json
import typing
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from torchtitan_rl_ft.base.events.log import parse_event
from torchtitan_rl_ft.base.limits import is_too_deep
from torchtitan_rl_ft.config.derived.plugin_spec import PluginSpec, reward_specs
from torchtitan_rl_ft.config.errors import ConfigError
from torchtitan_rl_ft.config.loading.command_line import split_overrides
from torchtitan_rl_ft.config.loading.file_values import file_values
from torchtitan_rl_ft.config.loading.toml_file import parse_toml
from torchtitan_rl_ft.config.schema.keys import load_schema
from torchtitan_rl_ft.job.chaos import plan, trace
from torchtitan_rl_ft.task.chat.call_tokens import CALL_TOKENS
from torchtitan_rl_ft.task.chat.tool_calls import CallForm, parse_reply
from torchtitan_rl_ft.task.data.columns import Columns
from torchtitan_rl_ft.task.data.formats.csv_rows import read_csv
from torchtitan_rl_ft.task.data.formats.json_rows import read_json
from torchtitan_rl_ft.task.data.messages import as_prompt, structure
from torchtitan_rl_ft.task.data.prompt_template import fill, parse_template
from torchtitan_rl_ft.task.data.records import BadRow, DataError, DataFile, ReadOptions
from torchtitan_rl_ft.task.rewards.answers import final_answer, references, same_text
from torchtitan_rl_ft.task.rewards.literals import same_literal

SEEDED = settings(derandomize=True, database=None, max_examples=120)
DEEP = ["[" * 150 + "]" * 150, "[" * 600 + "]" * 600, "[" * 3000, '{"a":' * 3000]
ODD = [*DEEP, "9" * 5000, "\0", "\ufeff", "²", "é", "\\", " ", "\n", "1e999", "-1"]
JSON = [*'{}[]:,"', '"a"', "1", "null", "NaN", '"\\ud83d"', '{"a": 1}']


def texts(*words, joint=""):
    return st.lists(st.sampled_from(words) | st.sampled_from([*words, *ODD]), max_size=10).map(
        joint.join
    )


def inside(frames, *words):
    """Texts in the place of @ in a valid input."""
    return st.builds(
        lambda frame, text: frame.replace("@", text), st.sampled_from(["@", *frames]), texts(*words)
    )


def read(reader, name, text, whole_rows):
    options = ReadOptions(max_row_bytes=100_000, whole_rows=whole_rows)
    with contextlib.suppress(DataError):
        for record in reader(DataFile(Path(name), name), io.StringIO(text), text, options):
            assert isinstance(record.row, dict | BadRow) and record.number > 0


@SEEDED
@given(
    inside(
        ["[@]", "{@}", '{"prompt": @}', '{\n"data": [@]}', '{"columns": [1], "data": [@]}'],
        *JSON,
        "//",
        "```",
        '{"prompt": "q"}',
    ),
    st.sampled_from(["a.json", "a.jsonl"]),
    st.booleans(),
)
def test_json_rows(text, name, whole_rows):
    read(read_json, name, text, whole_rows)


@SEEDED
@given(
    inside(
        ["question,answer\n@", "@\nid;size\n1;2", "sep=@\na"],
        *',;|\t"\n',
        "prompt",
        "# ",
        "```",
        "1",
    ),
    st.sampled_from(["a.csv", "a.tsv"]),
    st.booleans(),
)
def test_csv_rows(text, name, whole_rows):
    read(read_csv, name, text, whole_rows)


@SEEDED
@given(inside(["[@]", '[{"role": "user", "content": @}]', "[{'from': 'human', @}]"], *JSON, *"'()"))
def test_structures_in_cells(text):
    assert not is_too_deep(structure(text))
    with contextlib.suppress(BadRow):
        assert isinstance(as_prompt(text, "prompt"), str | list)


@SEEDED
@given(inside(["[@]", "{@}", '[{"name": @}]', '{"a": @}'], *JSON, "'", "true", "none", "nan"))
def test_command_line_values(text):
    schema = load_schema()
    for key in {(key.type.base, key.type.item): key for key in schema.all_keys()}.values():
        with contextlib.suppress(ConfigError):
            (override,), _ = split_overrides(schema, [f"--{key.path}={text}"])
            assert key.type.accept(override.value) == override.value


@SEEDED
@given(
    inside(
        ["[rollout]\nengine_args = @", "[environment.options]\na = @", "[rl]\nseed = @", "[@]"],
        *JSON,
        *"=.'",
        "a",
        "a." * 600,
        "a." * 2000,
        "0x" + "f" * 5000,
    )
)
def test_toml(text):
    with contextlib.suppress(ConfigError):
        values = file_values(parse_toml("job.toml", text.encode()))
        assert not is_too_deep(values, 102)


@SEEDED
@given(inside(["a.py:f?x=@", "@:f", "a:f,@"], *JSON, *"?&=%+", "a.py", "math"))
def test_plugin_specs(text):
    for spec in map(PluginSpec.parse, reward_specs(text)):
        assert spec.valid in (True, False) and not any(map(is_too_deep, spec.keywords.values()))


@SEEDED
@given(
    inside(
        ["{q@}", "{items@}", "{q} {@}", "{{@}}"],
        *"{}?:!|.[]'0A",
        "q",
        "items",
        "json",
        "shown",
        "\\boxed",
    )
)
def test_prompt_templates(text):
    row = {"q": "Why?", "items": ["a", {"b": 1}]}
    with contextlib.suppress(DataError, BadRow):
        assert isinstance(fill(parse_template(text, Columns("a.csv", [row])), row), str)


FORMS = [form for forms in typing.get_args(CallForm) for form in typing.get_args(forms)]
CALLS = {
    "tagged": '<tool_call>{"name": "f", "arguments": {"a": @}}</tool_call>',
    "xml": "<tool_call><function=f><parameter=a>@</parameter></function></tool_call>",
    "bare": '{"name": "f", "parameters": {"a": @}}',
    "mistral": '[TOOL_CALLS]f[ARGS]{"a": @}',
    "loose mistral": '[TOOL_CALLS][{"name": "f", "arguments": @}]',
}


@pytest.mark.parametrize("form", FORMS)
@settings(SEEDED, max_examples=30)
@given(st.data())
def test_tool_calls(form, data):
    if tokens := CALL_TOKENS.get(form):
        body = tokens.body.replace("NAME", "f").replace("ARGUMENTS", "@")
        frames = [
            tokens.start + each + tokens.end
            for each in ("@", body, "f<arg_key>a</arg_key><arg_value>@</arg_value>", "call:f{a:@}")
        ]
    else:
        frames = [CALLS[form]]
    text = data.draw(inside(frames, *JSON, *frames, "<think>", "</think>", '<|"|>'))
    kind = data.draw(st.sampled_from(["string", "integer", "number", "array", "object"]))
    message = parse_reply(text, form, ["f"], 4, {"f": {"properties": {"a": {"type": kind}}}})
    json.dumps(message, allow_nan=False, ensure_ascii=False).encode()  # as the journal stores it
    assert not is_too_deep(message)


ANSWERS = inside(
    ["[@]", "\\boxed{@}", "2024-01-@"],
    *"{}[]',$:-",
    "4:30",
    "pm",
    "2024-01-05",
    "east",
    "answer is ",
    "\\text",
    "####",
)


@SEEDED
@given(ANSWERS, ANSWERS)
def test_answer_literals(reference, response):
    assert same_literal(reference, response) in (True, False, None)
    assert same_text(reference, final_answer(response)) in (True, False)
    assert all(isinstance(text, str) for text in references(reference))


@SEEDED
@given(
    inside(
        [
            "kill engine-@ at step 2",
            "kill rollout at step @",
            "slow rollout @% for 1 s at step 1",
            "stop rollout for @ s after 1 s",
            "corrupt trainer-0.@ weights with bit 3 in step 1",
            "corrupt trainer-0 weights with bit @ in step 1",
        ],
        *"01. ",
        "nan",
        "kill ",
        "any engine",
        " at step ",
        " plus ",
    )
)
def test_fault_plans(text):
    with contextlib.suppress(plan.FaultInvalid):
        assert isinstance(plan.parse(text), plan.Fault)


FAULT = '{"deed": "kill rollout", "after_s": 1, "start_s": 1, "step": 1, "step_s": 1}'
TRACE = f'{{"format": "{trace.FORMAT}", "faults": [{FAULT}]}}'


@SEEDED
@given(text=inside([TRACE.replace(part, "@", 1) for part in (FAULT, "rollout", " 1")], *JSON))
def test_fault_traces(tmp_path_factory, text):
    (path := tmp_path_factory.getbasetemp() / "trace.json").write_text(text)
    with contextlib.suppress(trace.TraceInvalid):
        assert all(fault.fault("step") for fault in trace.load(path))


@SEEDED
@given(
    inside(
        ["{@}", '{"kind": @}', '{"kind": "warning", "name": "a", "mono_s": 1, "wall_s": @}'], *JSON
    )
)
def test_event_lines(text):
    event = parse_event(text.encode())
    assert event is None or isinstance(event.to_json(), dict)
