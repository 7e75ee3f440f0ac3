"""SGLang's parsers read the calls that we run, in seeded random replies with random mistakes."""

import json
import logging
import random

import pytest

from torchtitan_rl_ft.task.chat.call_tokens import CALL_TOKENS
from torchtitan_rl_ft.task.chat.tool_calls import parse_reply

pytestmark = pytest.mark.extended

REPLIES = 5000
# These can lose a good call beside a malformed one. gemma4 may never return from such a reply.
LOSE_CALLS = ("hermes", "llama3", "deepseekv3", "deepseekv31", "kimi_k2", "gemma4")
TEXTS = [
    "",
    "12",
    "null",
    "true",
    "  a\n\tb\n",
    'é "q" \\ / 😀',
    "}]",
    "<b>",
    "[1]",
    "</tool_call>",
]
NUMBERS = [0, -3, 2**70 + 1, 1.0, 2.5e-9, None]
PARAMETERS = {
    "text": ({"type": "string"}, TEXTS),
    "any": ({}, TEXTS + NUMBERS),
    "count": ({"type": ["null", "integer"]}, NUMBERS),
    "size": ({"anyOf": [{"type": "null"}, {"type": "number"}]}, NUMBERS),
    "either": ({"oneOf": [{"type": "integer"}, {"type": "string"}]}, TEXTS + NUMBERS),
    "level": ({"allOf": [{"enum": [1, 2]}]}, [1, 2]),
    "mixed": ({"enum": [1, None]}, [1, None]),
    "flag": ({"type": "boolean"}, [True, False, "True", "yes"]),
    "list": ({"items": {}}, [[], [1, "a", None], TEXTS[:-1]]),
    "table": ({"type": "object"}, [{}, {"name": "g", "parameters": {"a": [True]}}]),
}
SCHEMA = {"properties": {name: schema for name, (schema, _) in PARAMETERS.items()}}
SCHEMAS = {"f": SCHEMA, "g": {"anyOf": [SCHEMA]}}
NOISE = [
    *' \n;,{}[]"<>\\1',
    *("So.", "<tool_call>", "</tool_call>", "<|python_tag|>", "[TOOL_CALLS]", "[TOOL_CALLS] ["),
    *("[ARGS]", "[CALL_ID]", "<function=", "</function>", "<parameter=", "</parameter>"),
]
SECTION, SEP, QUOTE = "<｜tool▁calls▁begin｜>", "<｜tool▁sep｜>", '<|"|>'
LITERALS = ("12", "null", "true", "True", "[1]")
TOKEN_NOISE = {
    "glm 4.5": ["<arg_key>", "</arg_key>", "<arg_value>", "</arg_value>"],
    "glm 4.7": ["<arg_key>", "</arg_key>", "<arg_value>", "</arg_value>"],
    "gemma": ["<|tool_call>", "<tool_call|>", QUOTE, ":"],
    "deepseek v3": [SECTION, SEP, "<｜tool▁call▁end｜>", "\n```"],
    "deepseek v3.1": [SECTION, SEP, "<｜tool▁call▁begin｜>", "<｜tool▁call▁end｜>"],
    "kimi": ["<|tool_call_begin|>", "<|tool_call_end|>", "<|tool_call_argument_begin|>", ":"],
}


def as_gemma(value):
    """Without null and exponents, which SGLang delivers as strings."""
    if isinstance(value, dict):
        return f"{{{','.join(f'{key}:{as_gemma(item)}' for key, item in value.items())}}}"
    if isinstance(value, list):
        return f"[{','.join(map(as_gemma, value))}]"
    if isinstance(value, str):
        return QUOTE + value + QUOTE
    return json.dumps(0.5 if value in (None, 2.5e-9) else value)


def token_pieces(form, calls, gap):
    tokens = CALL_TOKENS[form]
    yield tokens.section[0]
    for n, (name, arguments) in enumerate(calls):
        yield tokens.start
        if form.startswith("glm"):
            yield from (name, "\n" * (form == "glm 4.5"))
            for key, value in arguments.items():
                if key in ("any", "either", "mixed") or value in LITERALS:
                    continue  # SGLang may give these another type
                text = value if isinstance(value, str) else json.dumps(value)
                yield from ("<arg_key>", key, "</arg_key>", gap)
                yield from ("<arg_value>", text, "</arg_value>", gap)
        elif form == "gemma":
            yield from ("call:", name, as_gemma(arguments))
        elif form == "kimi":
            yield from (f"functions.{name}:{n}", gap, tokens.mark, json.dumps(arguments), gap)
        elif form == "deepseek v3":
            yield from ("function", SEP, name, "\n```json\n", json.dumps(arguments), "\n```")
        else:
            yield from (name, SEP, json.dumps(arguments))
        yield from (tokens.end, gap)
    yield tokens.section[1]


def as_json(rng, name, arguments):
    fields = [("name", name), (rng.choice(["arguments", "parameters"]), arguments)]
    extras = [("id", "abcdef123"), ("arguments", json.dumps(arguments)), ("parameters", {"a": 1})]
    fields += rng.sample(extras, rng.random() < 0.2)
    return json.dumps(dict(fields[:: rng.choice([1, 1, -1])]), ensure_ascii=rng.random() < 0.5)


def pieces(rng, spelling, calls, gap):
    if spelling in CALL_TOKENS:
        yield from token_pieces(spelling, calls, gap)
        return
    if spelling == "listed":
        yield from ("[TOOL_CALLS]", " ", "[", ", ".join(as_json(rng, *c) for c in calls), "]")
        return
    for n, (name, arguments) in enumerate(calls):
        if spelling == "tagged":
            yield from ("<tool_call>", gap, as_json(rng, name, arguments), gap, "</tool_call>", gap)
        elif spelling == "bare":
            yield rng.choice([";", "; ", "\n", ""] if n else ["", "<|python_tag|>"])
            yield as_json(rng, name, arguments)
        elif spelling == "named":
            yield from ("[TOOL_CALLS]", name, "[ARGS]", json.dumps(arguments), gap)
        else:
            yield from ("<tool_call>", gap, f"<function={name}>", gap)
            for key, value in arguments.items():
                text = value if isinstance(value, str) else json.dumps(value)
                yield from (f"<parameter={key}>", gap, text, gap, "</parameter>", gap)
            yield from ("</function>", gap, "</tool_call>", gap)


def reply(rng, spelling, *, tidy):
    calls = [
        (
            name,
            {k: rng.choice(PARAMETERS[k][1]) for k in rng.sample([*PARAMETERS], rng.randrange(3))},
        )
        for name in rng.choices("fgh", [9, 9, 1], k=rng.choice([1, 1, 2, 3]))
    ]
    parts = [*pieces(rng, spelling, calls, "\n" if tidy else rng.choice(["\n", "\n", "", " "])), ""]
    for _ in range(0 if tidy else rng.randrange(3)):
        n, noise = rng.randrange(len(parts)), rng.choice(NOISE + 4 * TOKEN_NOISE.get(spelling, []))
        part, at = parts[n], rng.randint(0, len(parts[n]))
        parts[n] = rng.choice(["", noise + part, part[:at] + noise + part[at:], part * 2])
    return "".join(parts)


@pytest.mark.timeout(300)
@pytest.mark.parametrize(
    ("form", "spelling", "parser"),
    [
        ("tagged", "tagged", "hermes"),
        ("tagged", "tagged", "qwen"),  # needs the template's line breaks
        ("xml", "xml", "qwen3_coder"),
        ("bare", "bare", "llama3"),
        ("mistral", "listed", "mistral"),
        ("mistral", "named", "mistral"),
        ("glm 4.5", "glm 4.5", "glm"),
        ("glm 4.7", "glm 4.7", "glm47"),
        ("gemma", "gemma", "gemma4"),
        ("deepseek v3", "deepseek v3", "deepseekv3"),
        ("deepseek v3.1", "deepseek v3.1", "deepseekv31"),
        ("kimi", "kimi", "kimi_k2"),
    ],
)
def test_sglang_reads_the_same_calls(form, spelling, parser, caplog):
    from sglang.srt.entrypoints.openai.protocol import Function, Tool
    from sglang.srt.function_call.function_call_parser import FunctionCallParser

    caplog.set_level(logging.CRITICAL, "sglang")
    tools = [Tool(function=Function(name=name, parameters=s)) for name, s in SCHEMAS.items()]
    deployed, rng, compared = FunctionCallParser(tools, parser), random.Random(0), 0
    for _ in range(REPLIES):
        text = reply(rng, spelling, tidy=parser == "qwen")
        calls = parse_reply(text, form, SCHEMAS, 16, SCHEMAS).get("tool_calls", [])
        ours = [repr(tuple(call["function"].values())) for call in calls if "error" not in call]
        flawless = len(ours) == len(calls)
        if not ours or (not flawless and parser in LOSE_CALLS):
            continue
        theirs = [
            repr((c.name, json.loads(c.parameters))) for c in deployed.parse_non_stream(text)[1]
        ]
        assert set(ours) <= set(theirs), text
        assert ours == theirs or not flawless, text
        compared += 1
    assert compared > REPLIES / 4
