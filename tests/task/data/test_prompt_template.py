"""`data.prompt_template` builds a prompt from several columns."""

import json

import pytest
from data_files import jsonl, pairs, source, turn, write
from start_rules import check_inputs

from torchtitan_rl_ft.config.errors import ConfigError
from torchtitan_rl_ft.config.resolve import resolve
from torchtitan_rl_ft.config.sections import DataSection, RLSection
from torchtitan_rl_ft.models.tiny import tiny_tokenizer
from torchtitan_rl_ft.task.data.prompt_source import DatasetSource
from torchtitan_rl_ft.task.plugins.protocols import PluginContext

ROW = {
    "q": "Q",
    "The Story": r"{q} \1 {{x}}",
    "Cost ($)": 0,
    "item": {"stem": "S"},
    "list": ["x", "y"],
    "stored": "['x', 'y']",
    "numpy": "['x' 'y']",
    "labelled": ["(A) x", "(B) y"],
    "keyed": {"a": "x", "b": "y", "c": None},
    "arc": {"text": ["x", "y"], "label": ["1", "2"]},
    "records": [{"label": "P", "text": "x"}],
    "chat": [turn("system", "s"), turn("user", "u"), turn("assistant", "a")],
    "hint": None,
    "answer": "B",
}
LITERAL = r'\boxed{} \boxed{answer} \frac{q}{b} x^{n} \{1, 2\} {2} {"q": {"a": 1}} {x | x > 0} } {'


def opened(folder, template, row=ROW, **keys):
    return source(write(folder / "a.jsonl", jsonl(row)), prompt_template=template, **keys)


@pytest.mark.parametrize(
    ("template", "prompt"),
    [
        ("{The Story}|{the_story}", "|".join([ROW["The Story"]] * 2)),
        ("{q} " + LITERAL, "Q " + LITERAL),
        (r'\boxed{{}} {{q}} \text{{{q}}} {"k": "{q}"}', r'\boxed{} {q} \text{Q} {"k": "Q"}'),
        ("{Cost ($)}_{item.stem}{list.0}{list[1]}{hint?}{q?}", "0_SxyQ"),
        ("{list}", "A. x\nB. y"),
        ("{list:0} {stored:1}", "0. x\n1. y 1. x\n2. y"),
        ("{list:commas} {list:lines} {list:json} {stored}", "x, y x\ny [\"x\", \"y\"] ['x', 'y']"),
        ("{labelled}", "(A) x\n(B) y"),
        ("{keyed} {arc} {records}", "a. x\nb. y 1. x\n2. y P. x"),
        ("{q}: {chat}!", [turn("system", "s"), turn("user", "Q: u!")]),
    ],
)
def test_the_prompt(tmp_path, template, prompt):
    assert pairs(opened(tmp_path, template, answer_key="none")) == [(prompt, None)]


@pytest.mark.parametrize(
    ("template", "message"),
    [
        ("{q} {lsit}", r"no column 'lsit' .*write \{\{lsit\}\}.*did you mean 'list'"),
        ("{item.text}", "no column 'item.text'"),
        ("{{ q }}", "uses no column"),
        ("{q:>5}", "unknown style"),
        ("{numpy:A}", "line 1: 'numpy' must be a list"),
        ("{q}{hint}", r"(?s)line 1: .*'hint' is null.*\{name\?\}"),
        ("{hint?}.", "line 1: no prompt"),
    ],
)
def test_a_mistake_is_refused(tmp_path, template, message):
    with pytest.raises(ConfigError, match=message):
        opened(tmp_path, template)


@pytest.mark.parametrize(
    ("column", "keys", "reward", "is_refused"),
    [
        ("target", {}, "mine.py:score", False),
        ("label", {}, "mine.py:score", False),
        ("target", {"answer_key": "target"}, "mine.py:score", True),
        ("target", {}, "math", True),
        ("answer", {}, "mine.py:score", True),
        ("solution", {}, "mine.py:score", True),
    ],
)
def test_only_a_sure_answer_may_not_be_shown(tmp_path, column, keys, reward, is_refused):
    path = write(tmp_path / "a.jsonl", jsonl({"nums": [3, 4], column: 12}))
    data = DataSection(path=str(path), prompt_template=f"{{nums:commas}}>{{{column}}}", **keys)
    context, rl = PluginContext(0, tiny_tokenizer(), tmp_path), RLSection(reward=reward)
    if is_refused:
        with pytest.raises(ConfigError, match=f"shows the model the answer '{column}'"):
            DatasetSource(data, context, 0, rl=rl)
    else:
        assert pairs(DatasetSource(data, context, 0, rl=rl)) == [("3, 4>12", 12)]


@pytest.mark.parametrize(
    ("template", "changes", "problem"),
    [
        ("{q}{c}{answer}", {}, "shows the model the answer"),
        ("{q}{c}{hnit?}", {}, "no column 'hnit'"),
        ("{q}{c}", {"answer": 1}, "answers such as '1'"),
        ("{q}{c}", {"c": '["x", "y"]'}, "stored as text"),
        ("{q}", {"choices": ["x", "y"]}, "but not 'choices'"),
    ],
)
def test_a_template_that_spoils_the_task_is_refused(tmp_path, template, changes, problem):
    row = {"q": "Q", "c": ["x", "y"], "answer": "B"}
    assert not opened(tmp_path, "{q}\n{c}", row).warnings
    with pytest.raises(ConfigError, match=problem):
        opened(tmp_path, template, row | changes)


@pytest.mark.parametrize(
    ("lines", "message"),
    [
        (r'prompt_template = "{q} \boxed{}"', "single quotes"),
        ('prompt_template = "{q}"\nprompt_key = "q"', "unset data.prompt_key"),
    ],
)
def test_rules_of_the_key(tmp_path, lines, message):
    job = write(tmp_path / "job.toml", f'[data]\npath = "a.csv"\n{lines}')
    (problem,) = check_inputs(resolve(["--job.config_file", str(job)])).problems
    assert message in str(problem)


def test_evaluation_data_and_resuming(tmp_path):
    train = write(tmp_path / "a.csv", "Sheet 1\nDer Text;Frage;answer\nt1;f;1\nt2;f;2\n")
    rows = [{"der_text": "t2", "frage": "f", "answer": 2}]
    test = write(tmp_path / "b.json", json.dumps({"data": rows}))
    keys = {"eval_path": str(test), "prompt_template": "{Der Text} {Frage}"}
    first = source(train, 5, **keys)
    assert [p.text for p in (*first.next(2), *first.held_out(5))] == ["t1 f", "t1 f", "t2 f"]
    changed = source(train, 5, **keys | {"prompt_template": "{Der Text}: {Frage}"})
    with pytest.raises(ValueError, match="restore .*data.prompt_template"):
        changed.load_state_dict(first.state_dict())
    write(test, jsonl({"frage": "f"}))
    with pytest.raises(ConfigError, match="b.json has no column 'Der Text'"):
        source(train, 5, **keys)
