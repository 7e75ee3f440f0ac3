"""The manual's table of limits has the values of the code."""

import re
from pathlib import Path

import pytest

from torchtitan_rl_ft.base import limits
from torchtitan_rl_ft.config.sections import DataSection

PAGE = Path(__file__).parents[2] / "docs/reference/limits.md"
ROWS = {
    "nesting of a row": ["MAX_DEPTH"],
    "nesting of a tool call": ["MAX_CALL_DEPTH"],
    "a row as JSON": ["MAX_ROW_BYTES"],
    "different columns": ["MAX_COLUMNS"],
    "consecutive empty lines": ["MAX_EMPTY_LINES"],
    "an image": ["MAX_IMAGE_BYTES", "MAX_PIXELS"],
    "the images in one row": ["MAX_EMBEDDED_CHARS"],
    "the content of": ["MAX_EXPANSION", "ALWAYS_EXPANDED_BYTES"],
    "a JSON object": ["MAX_OBJECT_EXPANSION"],
    "a TOML file": ["MAX_TOML_BYTES"],
    "the body of": ["MAX_BODY_BYTES"],
    "the headers of": ["MAX_HEADER_BYTES"],
    "the open requests": ["MAX_OPEN_REQUESTS"],
    "a pause within": ["MAX_SILENCE_S"],
    "a request's prompt": ["MAX_PROMPT_TOKENS"],
    "a [worker's]": ["MAX_JOIN_REQUEST_BYTES"],
    "joined engines": ["MAX_JOINED_ENGINES"],
    "the result of": ["MAX_ANSWER_BYTES"],
    "the numbers in": ["MAX_METRICS", "MAX_METRIC_CHARS"],
}


def test_the_table_has_each_limit_with_its_value():
    table = re.findall(r"^\| (.+?) \| (.+?) \|", PAGE.read_text(), re.MULTILINE)[1:]
    for (what, text), (start, names) in zip(table, ROWS.items(), strict=True):
        stated = [
            int(number.replace(",", "")) * (limits.MIB if unit else 1)
            for number, unit in re.findall(r"(\d(?:,?\d)*)( MiB)?", text)
        ]
        assert what.startswith(start) and stated == [getattr(limits, name) for name in names]
    numbers = {name for name, value in vars(limits).items() if isinstance(value, int)}
    assert numbers == {"MIB"}.union(*ROWS.values())
    assert DataSection().max_row_bytes == limits.MAX_ROW_BYTES


@pytest.mark.parametrize("wrap", [lambda v: [1, v], lambda v: {"a": v}, lambda v: (v,)])
def test_the_limit_on_nesting_is_exact(wrap):
    value = "leaf"
    for _ in range(limits.MAX_DEPTH):
        value = wrap(value)
    assert not limits.is_too_deep(value) and limits.is_too_deep(wrap(value))


def test_a_value_that_contains_itself_is_too_deep():
    value = []
    value += [value, value]
    assert limits.is_too_deep(value)
