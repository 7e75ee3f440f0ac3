"""The rows of a job whose environment sets the task."""

import json

import pytest
from chat_models import byte_tokenizer, save_tokenizer
from data_files import jsonl, source, sums, turn, write

from torchtitan_rl_ft.config.errors import ConfigError
from torchtitan_rl_ft.config.sections import DataSection, EnvironmentSection
from torchtitan_rl_ft.rollout.tasks.numbered import NumberedRows
from torchtitan_rl_ft.task.data.prompt_source import DatasetSource
from torchtitan_rl_ft.task.data.stages import Border
from torchtitan_rl_ft.task.plugins.protocols import PluginContext

GAME = EnvironmentSection(factory="game.py:Game")
PLAY = {"prompt": [turn("user", "Play.")]}
RULES = turn("system", "Rules.")
WORDS = [{"level": "1", "word": "text"}, {"level": "2", "word": "plum"}]


@pytest.fixture
def context(tmp_path):
    return PluginContext(0, byte_tokenizer(), save_tokenizer(tmp_path))


@pytest.fixture
def opened(tmp_path, context):
    def open_rows(rows, held_out=(), name="rows.jsonl", environment=GAME, **keys):
        path = write(tmp_path / name, rows if isinstance(rows, str) else jsonl(*rows))
        if held_out:
            keys["eval_path"] = str(write(tmp_path / "test.jsonl", jsonl(*held_out)))
        return DatasetSource(DataSection(path=str(path), **keys), context, 100, None, environment)

    return open_rows


def mazes(*bounds):
    return [PLAY | {"maze": [[i, 0], [0, 1]], "target": i} for i in range(*bounds)]


def test_rows_with_one_prompt_are_held_out_by_all_their_columns(opened):
    data = opened(mazes(50) + [dict(reversed(row.items())) for row in mazes(50)])
    held_out = {p.answer for p in data.held_out(100)}
    assert (len(held_out), data.training_rows, data.warnings) == (5, 90, [])
    assert {p.answer for p in data.next(90)} == set(range(50)) - held_out


@pytest.mark.parametrize("form", ["text", "chat", "repeated", "limited file"])
def test_an_environment_does_not_change_the_held_out_rows(opened, form):
    rows = [row | {"id": i} for i, row in enumerate(sums(40) * (1 + (form == "repeated")))]
    for row in rows if form == "chat" else ():
        row["problem"] = [RULES, turn("user", row["problem"])]
    apart = sums(100, 300) if form == "limited file" else ()

    def held_out(**keys):
        return [p.index for p in opened(rows, apart, **keys).held_out(100)]

    assert held_out() == held_out(environment=None)
    assert held_out() != held_out(hold_out_by_row=True, same_question="prompt")


def test_only_equal_rows_overlap_with_the_evaluation_data(opened):
    data = opened(mazes(20), mazes(18, 30))
    assert {p.answer for p in data.next(40)} == set(range(18)) and len(data.held_out(100)) == 12
    assert (data.asking_rows, data.warnings) == (2, [])


def test_an_evaluation_task_under_another_label_is_left_to_the_user(opened):
    files = sums(20), [row | {"split": "test"} for row in sums(17, 30)]
    with pytest.raises(ConfigError, match="3 rows have the last user .*line 18.*same_question"):
        opened(*files)
    assert opened(*files, same_question="last_message").training_rows == 17
    assert opened(*files, same_question="prompt").training_rows == 20


def test_copies_of_a_row_are_different_tasks(opened):
    data = opened([PLAY] * 50)
    assert sorted(p.index for p in [*data.held_out(100), *data.next(45)]) == list(range(50))
    apart = opened([PLAY] * 50, [PLAY] * 7)
    assert (apart.training_rows, len(apart.held_out(100))) == (50, 7)
    assert data.warnings == apart.warnings == []


@pytest.mark.parametrize(
    ("row", "keys", "raw"),
    [
        ({"input": [3, 5]}, {}, None),
        ({"prompt": ""}, {}, None),
        ({"prompt": []}, {}, None),
        ({"text": "hidden"}, {"prompt_key": "none"}, None),
        ({"prompt": [RULES]}, {}, [RULES]),
        ({"prompt": [turn("user", "")]}, {"system_prompt": "Rules."}, [RULES, turn("user", "")]),
    ],
)
def test_the_environment_may_write_the_prompt(opened, row, keys, raw):
    data = opened([row | {"seed": i} for i in range(10)], **keys)
    first = data.row(0)
    assert (first.text, first.raw, first.columns, data.warnings) == ("", raw, row | {"seed": 0}, [])


@pytest.mark.parametrize(
    ("name", "text"),
    [
        ("rows.csv", "level;word\n1;text\n2;plum\n"),
        ("rows.json", json.dumps({"level": ["1", "2"], "word": ["text", "plum"]})),
        ("rows.json", json.dumps({"level": {0: "1", 1: "2"}, "word": {0: "text", 1: "plum"}})),
        ("rows.json", json.dumps(dict(enumerate(WORDS)))),
    ],
)
def test_a_table_is_found_without_a_prompt_column(opened, name, text):
    data = opened(text, name=name)
    assert [data.row(i).columns for i in range(data.rows)] == WORDS


@pytest.mark.parametrize(
    ("text", "first"),
    [
        ("Levels\nid,note,size\n1,,4\n2,,5\n", {"id": "1", "note": "", "size": "4"}),
        ('id,board\n1,"a|b\nc|d\ne|f\ng|h"\n', {"id": "1", "board": "a|b\nc|d\ne|f\ng|h"}),
        ('id,task\n1,"a\nprompt,b,c\n"\n', {"id": "1", "task": "a\nprompt,b,c\n"}),
        ("id,task\n1,a | input | b\n2,c | input | d\n", {"id": "1", "task": "a | input | b"}),
        (",id,size\n0,a,4\n1,b,5\n", {"column_1": "0", "id": "a", "size": "4"}),
        ("# Exported today\nword\nplum!\npear\n", {"word": "plum!"}),
        ("word\nplum;tree\npear\nfig\n", {"word": "plum;tree"}),
    ],
)
def test_a_header_is_found_without_a_prompt_column(opened, text, first):
    assert opened(text, name="rows.csv").row(0).columns == first


def test_a_header_in_doubt_is_refused_unless_the_run_has_trained_on_it(tmp_path, context, opened):
    text = "word\nplum\npear\n"
    named = opened(text, name="rows.csv", answer_key="word")
    data, state = DataSection(path=str(tmp_path / "rows.csv")), named.state_dict()
    assert DatasetSource(data, context, 0, state, GAME).row(0).columns == {"word": "plum"}
    for stored, border in (None, None), (state, Border(0, None)):
        with pytest.raises(ConfigError, match="rows.csv, line 1: .*both look like the header"):
            DatasetSource(data, context, 0, stored, GAME, border=border)


def test_only_a_named_answer_is_required(opened):
    rows = [PLAY | {"answer": "3"}, PLAY]
    assert opened(rows).row(1).answer is None
    with pytest.raises(ConfigError, match="line 2: no answer"):
        opened(rows, answer_key="answer")
    with pytest.raises(ConfigError, match="line 2: no prompt"):
        opened([PLAY, {"answer": "3"}])


def test_skyrl_rows_keep_their_nested_columns(opened):
    row = PLAY | {"env_class": "gsm8k", "reward_spec": {"method": "rule", "ground_truth": "7"}}
    first = opened([row]).row(0)
    assert (first.answer, first.columns) == ("7", row)


def test_tools_alone_change_neither_the_hold_out_nor_the_cursor(opened, tmp_path):
    rows = [row | {"context": "What a search would find."} for row in sums(30)]
    tools, keys = EnvironmentSection(tools="tools.py:search"), {"ignore_columns": ["context"]}
    data = opened(rows, environment=tools, **keys)
    assert data.state_dict() == source(tmp_path / "rows.jsonl", 100, **keys).state_dict()
    with pytest.raises(ConfigError, match="but not 'context'"):
        opened(rows, environment=tools)
    assert not opened(rows).warnings  # an environment gets the whole row


def test_numbered_rows_resume_and_hold_out_other_numbers(context, opened):
    rows, resumed = NumberedRows(context), NumberedRows(context)
    assert [p.columns for p in rows.next(2)] == [{"index": i, "split": "train"} for i in (0, 1)]
    resumed.load_state_dict(rows.state_dict())
    assert resumed.next(1)[0].index == 2
    assert rows.held_out(2)[1].columns == {"index": 1_000_000_001, "split": "eval"}
    with pytest.raises(ValueError, match="started with other data"):
        resumed.load_state_dict(opened([PLAY]).state_dict())
