"""A column that carries part of the task reaches the model, or a warning names it."""

import json
import re

import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from data_files import jsonl, source, sums, turn, write

from torchtitan_rl_ft.config.errors import ConfigError
from torchtitan_rl_ft.models.tiny import BOS, EOS

ASKED = {"prompt": "Which is it?", "answer": "x"}
STORY = "The miller kept two geese behind the barn."
CHAT = "{% for m in messages %}{{ m.content }}" + EOS + "{% endfor %}"
TOOLS = [
    [{"name": "f", "parameters": {"a": {"type": "string"}}}],
    [{"name": "g", "parameters": {"a": {"type": "integer", "default": 1}, "b": {"type": "null"}}}],
    None,
]


def opened(folder, *rows, template=CHAT, **keys):
    write(folder / "chat_template.jinja", template)
    return source(write(folder / "a.jsonl", jsonl(*rows)), **keys)


@pytest.mark.parametrize(
    ("columns", "answer"),
    [
        ({"Der Text": STORY}, "geese"),
        ({"文章": "磨坊主在谷仓后面养了两只鹅。"}, 2),
        ({"facts": [STORY, STORY]}, "x"),
        ({"doc": {"title": "Geese", "body": STORY}}, "x"),
        ({"grid": "a,b,c\n1,2,3\n4,5,6"}, 9),
        ({"nums": [3, 5, 7]}, 22),
        ({"functions": json.dumps(TOOLS[0])}, "x"),
        ({"candidates": ["x", "y"]}, "x"),
        ({"endings": ["x", "y"]}, 1),
        ({"answer_choices": {"A": "x", "B": "y"}}, "(B)"),
        ({"A": 1, "B": 2}, "B"),
        ({"opa": "x", "opb": "y"}, 0),
        ({"answer1": "x", "answer2": "y"}, "2"),
    ],
)
def test_an_unseen_part_is_named_until_a_template_shows_it(tmp_path, columns, answer):
    row = ASKED | columns | {"answer": answer, "id": "n-17"}
    (warning,) = opened(tmp_path, row, prompt_key="prompt").warnings
    assert f"but not {' and '.join(map(repr, columns))};" in warning
    assert "{" not in warning
    template = "".join(f"{{{column}}}\n" for column in ("prompt", *columns))
    assert "but not" not in str(opened(tmp_path, row, prompt_template=template).warnings)
    assert not opened(tmp_path, row, ignore_columns=list(columns)).warnings


def test_a_copy_of_the_answer_is_not_asked_for_and_is_named_in_a_template(tmp_path):
    rows = [{"prompt": f"Tale {n}.", "end": f"{STORY} {n}", "answer": f"{STORY} {n}"} for n in "12"]
    assert not opened(tmp_path, *rows).warnings
    (warning,) = opened(tmp_path, *rows, prompt_template="{prompt} {end}").warnings
    assert "shows the model the answer 'end'" in warning
    assert not opened(tmp_path, *rows, prompt_template="{prompt} {end:shown}").warnings
    rows[0]["end"] = rows[0]["end"].upper()
    assert not opened(tmp_path, *rows, prompt_template="{prompt} {end}").warnings


def test_short_columns_are_named_if_the_prompts_cannot_be_answered(tmp_path):
    same = [{"prompt": "Double it.", "n": n, "answer": 2 * n} for n in (1, 2)]
    letters = [{"prompt": f"Pick {n}.", "n": f"{n}/5", "answer": "B"} for n in (1, 2)]
    for rows in (same, letters):
        assert "but not 'n';" in opened(tmp_path, *rows).warnings[-1]


def test_a_field_beside_a_nested_prompt_is_named(tmp_path):
    row = {"item": {"stem": "Who?", "lead": STORY}}
    assert "but not 'item.lead'" in opened(tmp_path, row, prompt_key="item.stem").warnings[0]


@pytest.mark.parametrize(
    "columns",
    [
        {"id": 7, "subject": "Counting & Probability", "unique_id": "test/algebra/1.json"},
        {"tags": ["easy", "birds"], "url": "https://example.org/a?b", "at": "2024-01-02 03:04"},
        {"source": "2019 AMC 10A Problem 5", "tools": [], "images": None},
        {"worked_solution": STORY, "test_list": [{"in": 1}], "extra_info": {"why": STORY}},
        {"original": "Which  is it?", "messages": [turn("user", "Which is it?"), turn("ai", "x")]},
        {"prompt": f"{STORY} Which: x or y?", "story": STORY, "choices": ["x", "y"]},
        {"prompt": f"What does {BOS} mean?"},
    ],
)
def test_ordinary_columns_get_no_warning(tmp_path, columns):
    assert not opened(tmp_path, ASKED | columns).warnings


@pytest.mark.parametrize("image", [[{"path": "a.PNG", "bytes": None}], {"bytes": "iVBORw0KGgoA"}])
def test_a_broken_image_in_one_late_row_is_refused(tmp_path, image):
    with pytest.raises(ConfigError, match="line 501: 'figure' cannot be used"):
        opened(tmp_path, *sums(500), sums(1)[0] | {"figure": image})


@pytest.mark.parametrize("media", [["a.PNG"], {"inner": "iVBORw0KGgoA"}, "clips/a b.wav"])
def test_media_in_one_late_row_is_named(tmp_path, media):
    rows = [row | {"figure": None} for row in sums(600)]
    rows[500]["figure"] = media
    (warning,) = opened(tmp_path, *rows).warnings
    assert "does not see 'figure'; put the images that it needs" in warning


@pytest.mark.parametrize("form", ["objects", "text", "parquet", "exported"])
def test_tools_and_arguments_reach_the_template(tmp_path, form):
    kwargs = [{"a": False}, {"b": "x"}, {}]
    stored = json.dumps if form == "text" else lambda value: value
    rows = [
        {"prompt": "q", "Tools": stored(t), "chat_template_kwargs": stored(k), "answer": i}
        for i, (t, k) in enumerate(zip(TOOLS, kwargs, strict=True))
    ]
    table = pa.Table.from_pylist(rows)
    pq.write_table(table, tmp_path / "a.parquet")
    write(tmp_path / "a.jsonl", jsonl(*(table.to_pylist() if form == "exported" else rows)))
    write(tmp_path / "chat_template.jinja", "{{ tools | tojson }}{{ a }}{{ b }}{{ c }}")
    path = tmp_path / ("a.parquet" if form == "parquet" else "a.jsonl")
    data = source(path, chat_template_kwargs={"c": "!"})
    texts = [json.dumps(t) + end for t, end in zip(TOOLS, ("False!", "x!", "!"), strict=True)]
    if form == "exported":  # JSON cannot tell this padding from a default of null
        texts[0] = texts[0].replace('"string"', '"string", "default": null')
    assert [data.row(i).text for i in range(3)] == texts and not data.warnings
    assert source(path, ignore_columns=["tools"]).row(1).text == "nullx"


@pytest.mark.parametrize(
    ("columns", "keys", "warning"),
    [
        ({"tools": TOOLS[0]}, {}, "line 1: the model's chat template does not use 'tools'"),
        ({"documents": [{"text": "t"}]}, {"apply_chat_template": False}, "gets 'documents'"),
        ({"tools": TOOLS[0]}, {"template": "{{ tools[0].a.b if tools }}q"}, "without 'tools'"),
        ({"tools": '[{"name": '}, {}, "does not get 'tools'"),
        ({"tools": r'[{"name": "\ud800"}]'}, {}, "does not get 'tools'"),
        ({"chat_template_kwargs": {"chat_template": "{{ 1 }}"}}, {}, "not use 'chat_template' of"),
        (
            {"chat_template_kwargs": {"a": 1}},
            {"template": "{{ a }}", "chat_template_kwargs": {"a": 2}},
            "overrides",
        ),
        ({"system": "s"}, {"template": "{{ messages[-1].content }}"}, "not use system messages"),
        ({"system": "s"}, {"system_prompt": "t"}, "data.system_prompt is not used"),
        ({}, {"ignore_columns": ["z"]}, "there is no column 'z'"),
        ({"prompt": "<image>How long?"}, {}, "the placeholder <image>"),
        ({"prompt": [turn("system", "s"), turn("user", f"\n{BOS}q")]}, {}, "already applied"),
        ({"prompt": [turn("user", f"user: q{EOS} So")]}, {}, "already applied"),
        ({"prompt": "<s>[INST] q [/INST]"}, {}, "already applied"),
    ],
)
def test_what_does_not_reach_the_model_as_meant_is_named(tmp_path, columns, keys, warning):
    (found,) = opened(tmp_path, ASKED | columns, **keys).warnings
    assert warning in found


def test_evaluation_data_is_checked_too(tmp_path):
    test = write(tmp_path / "b.jsonl", jsonl(ASKED | {"story": STORY, "tools": TOOLS[0]}))
    story, tools = opened(tmp_path, *sums(3), eval_prompts=1, eval_path=str(test)).warnings
    assert re.search("b.jsonl.*'story'", story) and re.search("b.jsonl.*'tools'", tools)
