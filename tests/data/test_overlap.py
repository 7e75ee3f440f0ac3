"""Training rows that ask an evaluation question within other messages."""

import pytest
from data_files import jsonl, source, sums, turn, write

BRIEF = [row | {"system": "Be brief."} for row in sums(20)]
# The cursor of commit 1501a2d after three prompts, its next prompts, and its held-out rows.
RELEASED = {
    "eval_path": (
        {
            "size": 20,
            "seed": 0,
            "epoch": 0,
            "position": 3,
            "content": "640e1fda9c019e3080efed2aafb833bc",
            "columns": ["problem", "answer"],
            "training_rows": "84ed8a7f2126eaf1",
            "commit": "",
        },
        [2, 13, 16, 3, 11, 10],
        [0, 1, 2, 3, 4],
    ),
    "held_out": (
        {
            "size": 36,
            "seed": 0,
            "epoch": 0,
            "position": 3,
            "content": "3432fd22e15602afc1822754ec215bcf",
            "columns": ["problem", "answer"],
            "training_rows": "28dba61eee23e76c",
            "commit": "",
        },
        [2, 3, 23, 28, 22, 13],
        [4, 7, 33, 38],
    ),
}


def opened(folder, train, test=None, **keys):
    if test:
        keys["eval_path"] = str(write(folder / "test.jsonl", jsonl(*test)))
    return source(write(folder / "train.jsonl", jsonl(*train)), 100, **keys)


@pytest.mark.parametrize(
    ("before", "after"),
    [
        ([turn("system", "s")], []),
        ([turn("developer", "s"), turn("user", "7+7"), turn("assistant", "14")], []),
        ([], [turn("assistant", "It is")]),
    ],
)
def test_the_same_question_and_answer_is_left_out(tmp_path, before, after):
    chats = [
        {"prompt": [*before, turn("user", f"{i}+1\n"), *after], "answer": i + 1} for i in range(20)
    ]
    for train, test in ((chats, sums(5)), (BRIEF, chats[:5])):
        data = opened(tmp_path, train, test)
        assert {p.index for p in data.next(40)} == set(range(5, 20))
        assert ["not training on 5 of 20 rows" in w for w in data.warnings] == [True]


def test_held_out_questions_are_not_trained_on_under_another_system_message(tmp_path):
    data = opened(tmp_path, BRIEF + sums(20))
    held_out, trained = ({p.raw for p in ps} for ps in (data.held_out(9), data.next(40)))
    assert held_out and not held_out & trained and len(held_out | trained) == 20


@pytest.mark.parametrize(
    ("test", "keys"),
    [
        ([row | {"answer": f"#### {row['answer']}"} for row in sums(5)], {}),
        (sums(5), {"answer_key": "none"}),
        (sums(20), {}),
    ],
)
def test_a_doubtful_overlap_is_counted(tmp_path, test, keys):
    data = opened(tmp_path, BRIEF, test, **keys)
    assert data.training_rows == 20 and f": training on {len(test)} of 20" in data.warnings[0]


def test_a_question_that_evaluation_asks_alone_is_always_counted(tmp_path):
    train = [row | {"system": f"You are tutor {i}."} for row in sums(2) for i in range(10)]
    assert ": training on 10 of 20" in opened(tmp_path, train, sums(1)).warnings[0]


@pytest.mark.parametrize(
    "rows",
    [
        [{"system": f"Is {i} odd?", "prompt": "Answer.", "answer": i % 2} for i in range(30)],
        [{"system": f"Write poem {i}.", "prompt": "Go."} for i in range(30)],
        [{"system": f"Times {k}", "q": f"{n}.", "a": k * n} for k in (2, 3, 4) for n in range(10)],
    ],
)
def test_a_system_message_that_holds_the_task_stays_trainable(tmp_path, rows):
    data = opened(tmp_path, rows)
    assert data.training_rows == 27 and not data.warnings
    assert opened(tmp_path, rows[:20], rows[20:]).training_rows == 20


@pytest.mark.parametrize("case", RELEASED)
def test_a_released_run_keeps_its_order_and_its_held_out_rows(tmp_path, case):
    files = (BRIEF, sums(5)) if case == "eval_path" else (BRIEF + sums(20),)
    state, order, held_out = RELEASED[case]
    for index in order:
        data = opened(tmp_path, *files)
        assert data.training_rows < state["size"]
        data.load_state_dict(state)
        assert data.next(1)[0].index == index and [p.index for p in data.held_out(9)] == held_out
        state = data.state_dict()
    assert "keeps them to preserve its order" in data.resume_warnings[0]
