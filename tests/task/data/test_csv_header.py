"""A CSV file gives its table, whatever title and delimiter it has, or else it is refused."""

import csv
import io
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from torchtitan_rl_ft.task.data.formats.csv_rows import read_csv
from torchtitan_rl_ft.task.data.records import DataError, DataFile, ReadOptions


def rows_of(text, **keys):
    options = ReadOptions(max_row_bytes=10_000, **{"whole_rows": True} | keys)
    file = DataFile(Path("a.csv"), "a.csv")
    return [record.row for record in read_csv(file, io.StringIO(text), text, options)]


@pytest.mark.parametrize(
    ("text", "cause"),
    [
        ("Levels, week 3\nid,size\n1,4\n2,5\n", "line 2: .*line 1 has as many values"),
        ("Author,Anna\nid,size\na,4\nb,5\n", "line 2: .*line 1 has as many values"),
        ("Levels,2024\nword,color\nplum,red\n", "line 2: .*line 1 has as many values"),
        ("Levels, week 3\nword,color\nplum,red\n", "line 1: .*both look like the header"),
        ("Author,Anna,\nword,color,size\na,b,c\n", "line 2: .*line 1 has several values"),
        ("My words\nword\nplum\n", "line 1: .*both look like the header"),
        ("Words\n\nword\nplum\n", "line 1: .*both look like the header"),
        ("Author,Anna\n\nword,color\nplum,red\n", "line 1: .*both look like the header"),
        ("Author,Anna\nstart,goal\n3x,4y\n5x,6y\n", "line 1: .*both look like the header"),
        ("Wordle,March\nsecret,level\napple,easy\ncrane,easy\n", "line 1: .*both look like"),
        ("wordle\nsecret\napple\nbrave\n", "line 1: .*both look like the header"),
        ("Wordle\n\nAuthor;Anna\nword;color\nplum;red\n", "line 3: .*both look like"),
        ("Wordle,March\nword,color\nplum,red\nword,color\n", "line 1: .*both look like"),
        ("word,note\nplum\npear\nfig\n", "line 2: .*add a ',' for each empty cell"),
        ("word\nplum;tree\npear;fig\n", "line 1: .*only column, or a title.*contain ';'"),
        ("word\nplum\ttree\npear\tfig\n", "line 1: .*only column, or a title"),
        ("1,4\n2,5\n", "line 1: '1,4' does not look like a header"),
    ],
)
def test_a_doubtful_header_is_refused_with_the_cause(text, cause):
    with pytest.raises(DataError, match=f"{cause}.*data.answer_key"):
        rows_of(text)


@pytest.mark.parametrize(
    ("text", "keys", "first"),
    [
        ("Levels\n\nword;color\nplum;red\nfig;red\n", {}, {"word": "plum", "color": "red"}),
        ("Levels;\nword;color\nplum;red\nfig;red\n", {}, {"word": "plum", "color": "red"}),
        ("Levels\nid;size\na;4\nb;5\n", {}, {"id": "a", "size": "4"}),
        ("word\n\nplum\n\npear\n", {"has_begun": True}, {"word": "plum"}),
        ("word,color\n\nplum,red\n\npear,red\n", {}, {"word": "plum", "color": "red"}),
        ("word\n1;2\n3;4\n", {}, {"word": "1;2"}),
        ("word\nplum\ntext\nquery\n", {"answer_key": "word"}, {"word": "plum"}),
        ("Size (cm),Start\n4,a\n", {}, {"Size (cm)": "4", "Start": "a"}),
        ("Secret word\nplum\n", {"answer_key": "Secret word"}, {"Secret word": "plum"}),
        ("My words\n\nword\nplum\n", {"answer_key": "word"}, {"word": "plum"}),
        ("2023,2024\n1,2\n", {"answer_key": "2024"}, {"2023": "1", "2024": "2"}),
    ],
)
def test_a_header_without_a_prompt_is_found_or_named(text, keys, first):
    assert rows_of(text, **keys)[0] == first


@pytest.mark.parametrize("title", ["", "Levels;;\n", "Levels\n\n"])
@pytest.mark.parametrize("rows", ["a;4\nb;5\nc;6;x\n", "plum;red\npear;green\nfig;blue;x\n"])
def test_rows_without_their_last_cells_do_not_hide_the_header(title, rows):
    *short, whole = rows_of(f"{title}id;size;note\n{rows}")
    assert [str(row).partition(";")[0] for row in short] == ["2 cells, but the header has 3"] * 2
    assert whole["note"] == "x"


_CELL = st.lists(
    st.sampled_from([*',;|\t"\n 1', "Why", "input", "output", "question", "a b"]), max_size=5
).map(lambda parts: f"{''.join(parts)}?")


@settings(derandomize=True, database=None, max_examples=150)
@given(
    header=st.sampled_from([["Question", "ANSWER"], ["id", "prompt", "level"], ["maze", "goal"]]),
    cells=st.lists(st.lists(_CELL, min_size=3, max_size=3), min_size=1, max_size=4),
    delimiter=st.sampled_from(",;\t|"),
    title=st.sampled_from([None, "Questions", "Levels, week 3"]),
    empty_rows=st.booleans(),
)
def test_a_table_reads_as_a_spreadsheet_saved_it(header, cells, delimiter, title, empty_rows):
    rows, empty = [row[: len(header)] for row in cells], [""] * len(header)
    above = [[title, *empty[1:]], empty] if title else []
    below = [line for row in rows for line in [empty] * empty_rows + [row]]
    csv.writer(out := io.StringIO(), delimiter=delimiter, lineterminator="\n").writerows(
        [*above, header, *below]
    )
    found = rows_of(out.getvalue(), whole_rows="maze" in header)
    assert found == [dict(zip(header, row, strict=True)) for row in rows]
