"""Files as people and tools save them give the same rows, or an error that names the place."""

import bz2
import csv
import datetime
import decimal
import functools
import gzip
import io
import json
import lzma
from unittest.mock import Mock

import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from data_files import jsonl, pairs, source, sums, turn, write

from torchtitan_rl_ft.config.errors import ConfigError
from torchtitan_rl_ft.task.data.formats import arrow_rows, json_rows
from torchtitan_rl_ft.task.data.records import DataError, DataFile, ReadOptions

PAIRS = [('A café, "large"\nor small?', "007"), ("When?", "2024-01-02")]
ROWS = [{"question": q, "answer": a} for q, a in PAIRS]
LINES = jsonl(*ROWS)
TABLE = pa.Table.from_pylist(ROWS)


def sheet(d=","):
    return f'Question{d}Answer\n"A café, ""large""\nor small?"{d}007\nWhen?{d}2024-01-02\n'


def columnar(table, writer=pq.ParquetWriter):
    sink = pa.BufferOutputStream()
    with writer(sink, table.schema) as out:
        out.write_table(table)
    return sink.getvalue().to_pybytes()


SAME = {
    "bom.jsonl": LINES.encode("utf-8-sig"),
    "bom.json": json.dumps(ROWS).encode("utf-8-sig"),
    "cr.jsonl": LINES.replace("\n", "\r"),
    "pasted.jsonl": f"```jsonl\n// note\n{LINES}\n```\n",
    "commas.jsonl": LINES.replace("\n", ",\n"),
    "joined.jsonl": LINES.replace("\n", ""),
    "array.jsonl": json.dumps(ROWS, indent=2),
    "indented.jsonl": "\n".join(json.dumps(r, indent=2) for r in ROWS),
    "lines.json": LINES,
    "lines.txt": LINES,
    "array.json": json.dumps(ROWS),
    "wrapped.json": json.dumps({"version": 1, "data": ROWS}, indent=1),
    "questions.json": json.dumps({"questions": ROWS}),
    "by_id.json": json.dumps(dict(enumerate(ROWS))),
    "columns.json": json.dumps(TABLE.to_pydict()),
    "pandas.json": json.dumps({k: dict(enumerate(v)) for k, v in TABLE.to_pydict().items()}),
    "split.json": json.dumps({"columns": ["question", "answer"], "data": PAIRS}),
    "a.jsonl.gz": gzip.compress(LINES.encode()),
    "a.JSONL.GZ": gzip.compress(LINES.encode()),
    "a.jsonl.zst": pa.compress(LINES.encode(), "zstd", asbytes=True),
    "a.csv.bz2": bz2.compress(sheet().encode()),
    "a.csv.xz": lzma.compress(sheet().encode()),
    "excel.csv": sheet().replace("\n", "\r\n").encode("utf-8-sig"),
    "semicolons.csv": sheet(";"),
    "bars.csv": sheet("|"),
    "tabs.txt": sheet("\t"),
    "capitals.CSV": sheet().replace("Question,Answer", "QUESTION ,ANSWER "),
    "gaps.csv": sheet().replace("When", "\n  \n,\nWhen"),
    "ends.csv": sheet().replace("r\n", "r,\n", 1).replace("007", "007,") + ",,\n",
    "exported.csv": "# Exported: Monday, 3 May\n# Source: shop\n" + sheet(),
    "week.csv": "Questions, week 3\n" + sheet(";"),
    "declared.csv": "sep=;\n" + sheet(";"),
    "title.csv": f"Questions,\n,\n{sheet()},\n",
    "pasted.csv": f"```csv\n{sheet()}```\n",
    "padded.csv": sheet(", "),
    "concatenated.csv": sheet().replace("When", "\ufeffQuestion,Answer\nWhen"),
    "wrapped.csv": '"Quiz\nquestion,answer"\n"Row\nno.",Question,Answer\n1,'
    + sheet().partition("\n")[2].replace("When", "2,When"),
    "a.parquet": columnar(TABLE),
    "pandas.parquet.gzip": columnar(TABLE),
    "a.parquet.gz": gzip.compress(columnar(TABLE)),
    "binary.parquet": columnar(TABLE.cast(pa.schema(dict.fromkeys(ROWS[0], pa.binary())))),
    "stream.arrow": columnar(TABLE, pa.ipc.new_stream),
    "file.arrow": columnar(TABLE, pa.ipc.new_file),
}
REFUSED = {
    "null.jsonl": (LINES + '\n{"question": "a", "answer": null}', "line 4: no answer"),
    "nan.jsonl": (LINES + '{"question": "a", "answer": NaN}', "line 3: no answer"),
    "blank.jsonl": (LINES + '{"question": " ", "answer": 1}', "line 3: no prompt"),
    "number.jsonl": (LINES + '{"question": 5, "answer": 1}', "line 3: .*must be text"),
    "cut.jsonl": (LINES[:-6], "line 2: .*cut off"),
    "comma.jsonl": ('{"question": "a",}', "line 1: .*trailing comma"),
    "list.jsonl": (LINES + "[1]", "line 3: .*JSON object"),
    "python.jsonl": (str(ROWS[0]), "line 1: .*double quotes"),
    "bytes.jsonl": (LINES.encode() + b'{"question": "\xff"}', "line 3: .*data.encoding"),
    "deep.jsonl": (LINES + '{"a":' * 50_000, "line 3: .*nested too deeply"),
    "late.jsonl": (jsonl(*[{"question": "a"}] * 300) + LINES, "line 1: no answer"),
    "role.jsonl": (jsonl({"prompt": [turn("usr", "a")]}), "line 1: .*role 'usr'"),
    "content.jsonl": (jsonl({"prompt": [turn("user", None)]}), "line 1: .*no content"),
    "image.jsonl": (jsonl({"prompt": [turn("user", [{"type": "image"}])]}), "do not match"),
    "video.jsonl": (jsonl({"prompt": [turn("user", [{"type": "video"}])]}), "not text"),
    "own.jsonl": (jsonl({"front": "a", "back": "b"}), "'front', 'back'.*data.prompt_key"),
    "empty.jsonl": ("", "no rows"),
    "page.jsonl": ("<!DOCTYPE html>", "HTML page"),
    "null.json": (json.dumps([*ROWS, {"question": "a"}], indent=1), "line 10: no answer"),
    "cut.json": (json.dumps(ROWS)[:-1], "cut off"),
    "cut.jsonl.gz": (gzip.compress(LINES.encode())[:-9], "cut off"),
    "cut.jsonl.zst": (SAME["a.jsonl.zst"][:-9], "cut off"),
    "cut.csv.bz2": (SAME["a.csv.bz2"][:-9], "cut off"),
    "cut.csv.xz": (SAME["a.csv.xz"][:-9], "cut off"),
    "unpacked.jsonl.gz": (LINES, "remove .gz from its name"),
    "packed.jsonl": (SAME["a.jsonl.gz"], "compressed, .*add .gz"),
    "syntax.json": (json.dumps(ROWS, indent=1).replace('"When', "When"), "line 7: not valid JSON"),
    "polish.csv": ("question,answer\nCity?,Łódź\n".encode("cp1250"), "line 2: .*data.encoding"),
    "far.csv": (b"q,a\n" + (b"x" * 999 + b",1\n") * 2000 + b"\xe9,1", "line 2002: .*data.encoding"),
    "ansi.json": (b'[\n{"question": "caf\xe9"}]', "line 2: .*caf.*data.encoding"),
    "utf16.csv": (sheet().encode("utf-16"), "line 1: .*data.encoding"),
    "utf16le.csv": ("question\na\n".encode("utf-16-le"), "neither UTF-8 .*data.encoding"),
    "surrogate.jsonl": ('{"question": "\\ud83d"}', "line 1: .*surrogate pair"),
    "details.csv": ("Author,Anna\n" + sheet(), "line 2: .*line 1 has as many values"),
    "week.csv": ("Questions, week 3\n" + sheet(), "line 2: .*line 1 has as many values"),
    "value.csv": ("front,back\nnot output,input\nq,a\n", "line 2: .*line 1 has as many values"),
    "column.csv": ("front\nq1\n\ntext\nq2\n", "line 4: .*line 1 has as many values"),
    "title.csv": ("Questions\nfront;back\nx;y\n", "line 1: .*only column, or a title"),
    "plural.csv": ("Questions\nprompt\nWhy?\n", "line 1: .*both look like the header"),
    "levels.csv": ("Questions, week 3\nprompt,level\nWhy?,1\n", "line 1: .*both look like"),
    "wide.csv": (sheet() + "a, b,1\n", "line 5: 3 cells"),
    "short.csv": (sheet() + "a\n", "line 5: 1 cell, but the header has 2"),
    "quote.csv": (sheet() + '"a,1\nb,2\n', "line 5: unbalanced quotes"),
    "formula.csv": (sheet() + "a,#DIV/0!\n", "line 5: .*spreadsheet error"),
    "twice.csv": ("question,answer,answer\na,1,2\n", "line 1: two columns"),
    "own.csv": ("Cards\nfront;back\na, b;c\n", "'front', 'back'"),
    "gbk.csv": ("question\n一加一\n".encode("gbk"), "line 2: .*data.encoding"),
    "book.xlsx": (b"PK\x03\x04", "save as CSV"),
    "lfs.parquet": ("version https://git-lfs.github.com/spec/v1\n", "git lfs pull"),
    "cut.parquet": (columnar(TABLE)[:-9], "cut off"),
    "offsets.arrow": (SAME["stream.arrow"].replace(b"\3\0\0\0\r", b"\3\0\0\x7f\r"), "damaged"),
    "null.parquet": (columnar(pa.table({"prompt": ["a", None]})), "row 2: no prompt"),
}
ASK, REPLY = turn("user", "q"), turn("assistant", "r")


@pytest.mark.parametrize("name", SAME)
def test_every_form_gives_the_same_rows(tmp_path, name):
    assert pairs(source(write(tmp_path / name, SAME[name]))) == PAIRS


@pytest.mark.parametrize("name", REFUSED)
def test_bad_data_is_named(tmp_path, name):
    content, message = REFUSED[name]
    with pytest.raises(ConfigError, match=f"{name}.*{message}"):
        source(write(tmp_path / name, content))


@pytest.mark.parametrize(
    ("row", "prompt", "answer"),
    [
        ({"prompt": "q"}, "q", None),
        ({"problem": "q", "solution": "s", "answer": "a"}, "q", "a"),
        ({"problem": "q", "solution": "s", "answer": None}, "q", "s"),
        ({"Problem": "1", "Question": "q", "Ground Truth": "a"}, "q", "a"),
        ({"instruction": "i", "input": "x", "output": "a"}, "i\n\nx", "a"),
        ({"instruction": "i", "input": None, "output": "a"}, "i", "a"),
        ({"prompt": [ASK], "reward_model": {"ground_truth": 0}, "answer": "x"}, [ASK], 0),
        ({"prompt": json.dumps([ASK]), "reward_model": '{"ground_truth": 1}'}, [ASK], 1),
        ({"prompt": f"[{ASK}\n {REPLY}\n {ASK}]", "label": "a"}, [ASK, REPLY, ASK], "a"),
        ({"prompt": '[{"value": 1}]'}, '[{"value": 1}]', None),
        ({"prompt": [{**ASK, "tool_calls": None}]}, [ASK], None),
        ({"prompt": [turn("user", [{"type": "text", "text": "q"}])]}, [ASK], None),
        ({"prompt": [ASK, REPLY], "answer": "a"}, [ASK, REPLY], "a"),
        ({"messages": [ASK, REPLY], "answer": "a"}, [ASK], "a"),
        ({"chat": [{"from": "human", "value": "q"}, {"from": "gpt", "value": "r"}]}, [ASK], "r"),
    ],
)
def test_common_layouts_need_no_options(tmp_path, row, prompt, answer):
    opened = source(write(tmp_path / "a.jsonl", jsonl(row)))
    assert pairs(opened) == [(prompt, answer)]
    assert opened.row(0).columns == row


def test_keys_name_columns_and_nested_fields(tmp_path):
    path = write(tmp_path / "a.jsonl", jsonl({"front": "q", "back": {"text": ["a"]}, "label": 1}))
    assert pairs(source(path, prompt_key="front", answer_key="back.text.0")) == [("q", "a")]
    assert pairs(source(path, prompt_key="front", answer_key="none")) == [("q", None)]
    with pytest.raises(ConfigError, match="did you mean 'front'"):
        source(path, prompt_key="fornt")


def test_each_json_value_keeps_its_type(tmp_path):
    answers = [1, "1", 1.0, 10**30 + 1, 1e-5, False, ["a", 2], {"b": None}, "2024-01-02", "None"]
    path = write(tmp_path / "a.jsonl", jsonl(*({"prompt": "q", "answer": a} for a in answers)))
    assert repr([a for _, a in pairs(source(path))]) == repr(answers)


def test_arrow_values_become_plain_json(tmp_path):
    stored = {
        "prompt": ["q"],
        "time": [datetime.datetime(2024, 1, 2, 3)],
        "price": [decimal.Decimal("1.10")],
        "blob": [b"\xff"],
        "scores": [[float("nan"), 1.0]],
        "map": pa.array([[(1, "a")]], pa.map_(pa.int8(), pa.string())),
    }
    columns = source(write(tmp_path / "a.parquet", columnar(pa.table(stored)))).row(0).columns
    expected = ["q", "2024-01-02T03:00:00", "1.10", "/w==", [None, 1.0], {"1": "a"}]
    assert list(columns.values()) == expected


def test_a_late_column_reaches_every_row(tmp_path):
    rows = [{"instruction": "i"}] * 300 + [{"instruction": "i", "input": "x"}]
    opened = source(write(tmp_path / "a.jsonl", jsonl(*rows)))
    assert opened.row(0).columns == {"instruction": "i", "input": None}
    assert opened.row(300).raw == "i\n\nx"


@pytest.mark.parametrize(
    "text",
    [r"\frac12", r"\boxed{1}", r"2\times3", r"x \neq 0", r"\text{m}", r"x \to 0", r"\right)"]
    + [r"$x \ne 1$", r"$\tan x$", r"$\nu$", r"\sqrt{2}", r"\underline{a}"],
)
def test_latex_with_one_backslash_is_refused(tmp_path, text):
    with pytest.raises(ConfigError, match="line 3: .*backslash"):
        source(write(tmp_path / "a.jsonl", LINES + f'{{"question": "{text}", "answer": 1}}'))


def test_real_tabs_and_line_breaks_are_not_taken_for_latex(tmp_path):
    texts = ["if a:\n\top = 1\n\text = 2", "x = 1\neq = 2\neq2 = 3", "d. $5\ne. $6", "$$\nu = 1$$"]
    texts += ["a\nequal", "page\fNext", r"\frac12 \neq \times", "Let $x$ and\nu be $y$"]
    path = write(tmp_path / "a.jsonl", jsonl(*({"prompt": t} for t in texts)))
    assert [p for p, _ in pairs(source(path))] == texts


@pytest.mark.parametrize("chunk", [1, 7, 64])
def test_an_array_is_read_across_windows(tmp_path, monkeypatch, chunk):
    monkeypatch.setattr(json_rows, "CHUNK", chunk)
    opened = source(write(tmp_path / "a.json", "// note\n" + json.dumps(ROWS * 9, indent=1)))
    assert pairs(opened) == PAIRS * 9
    assert opened.row(17).origin.endswith("a.json, line 71")


@pytest.mark.parametrize("encoding", ["cp1250", "utf-8", "utf-16", "utf-16-be", "utf-32"])
@pytest.mark.parametrize(
    ("name", "text"),
    [("a.csv", "question;answer\nCity?;Łódź\n"), ("a.jsonl", jsonl({"q": "City?", "a": "Łódź"}))],
)
def test_text_is_read_in_the_named_encoding(tmp_path, name, text, encoding):
    opened = source(write(tmp_path / name, text.encode(encoding)), encoding=encoding)
    assert pairs(opened) == [("City?", "Łódź")] and not opened.warnings


@pytest.mark.parametrize(
    ("saved", "keys", "message"),
    [
        ("cp1250", {"skip_bad_rows": True}, "line 3: not UTF-8 text near 'City.*data.encoding"),
        ("cp1250", {"encoding": "ascii"}, "line 3: not ascii text"),
        ("utf-16-le", {"encoding": "utf-16"}, "line 1: not utf-16 text"),
        ("utf-8", {"encoding": "cp1250"}, "is UTF-8, which data.encoding"),
        ("utf-8-sig", {"encoding": "cp1250"}, "is UTF-8, which data.encoding"),
    ],
)
def test_a_wrong_encoding_neither_garbles_nor_drops_rows(tmp_path, saved, keys, message):
    path = write(tmp_path / "a.csv", "question,answer\n1+1,2\nCity?,Łódź\n".encode(saved))
    with pytest.raises(ConfigError, match=f"a.csv.* {message}") as e:
        source(path, **keys)
    assert len(e.value.problems) == 1


@pytest.mark.parametrize(
    ("text", "keys", "expected"),
    [
        ("question,answer\nTotal,5\nq,007\n", {}, [("Total", "5"), ("q", "007")]),
        ("question,answer\nq,NA\nr,1.10\n", {}, [("q", "NA"), ("r", "1.10")]),
        ("Quiz\n\nquestion\na; b\nc\n", {}, [("a; b", None), ("c", None)]),
        ("Questions\nfront;back\nq;a\n", {"prompt_key": "front"}, [("q", None)]),
        ('question\n"a;b"\n"c;d"\n', {}, [("a;b", None), ("c;d", None)]),
        ("prompt\ntext\n", {"prompt_key": "prompt"}, [("text", None)]),
        ("text,label\nWhy,question\n", {}, [("Why", "question")]),
        ("front,back\nq,input\n", {"prompt_key": "front", "answer_key": "back"}, [("q", "input")]),
    ],
)
def test_every_row_below_the_header_stays_as_it_is(tmp_path, text, keys, expected):
    opened = source(write(tmp_path / "a.csv", text), **keys)
    assert pairs(opened) == expected and not opened.warnings


@pytest.mark.parametrize("other", [[], ["level"]], ids=["one column", "two columns"])
@pytest.mark.parametrize(
    "prompt",
    [
        "Add.\n| Input | Output |\n|---|---|\n| 1 | 2 |\n| 2 | 3 |\n| 3 | 4 |\nGo on.",
        'Read "this":\nquestion,answer\na,1\nb,2\nc,3\n',
        "Fill in | Input | Output | for 3",
        "Define input; output; state",
    ],
)
def test_a_prompt_that_names_columns_is_no_header(tmp_path, prompt, other):
    prompts = ["first", prompt, "third", "fourth"]
    with open(tmp_path / "a.csv", "w") as f:
        csv.writer(f).writerows([cell, *other] for cell in ["prompt", *prompts])
    assert [p for p, _ in pairs(source(tmp_path / "a.csv"))] == prompts


def test_utf8_is_not_garbled_far_into_a_file(tmp_path):
    content = "q,a\n" + ("x" * 999 + ",1\n") * 2000 + "City?,Łódź\n"
    with pytest.raises(ConfigError, match="is UTF-8, which data.encoding"):
        source(write(tmp_path / "a.csv", content), encoding="cp1250")
    opened = source(write(tmp_path / "a.csv", content.encode("cp1250")), encoding="cp1250")
    assert pairs(opened)[-1] == ("City?", "Łódź")


def test_a_syntax_error_is_reported_without_the_rest_of_the_file(tmp_path, monkeypatch):
    monkeypatch.setattr(json_rows, "CHUNK", 100)
    text = io.StringIO(json.dumps(ROWS * 1000, indent=1).replace('"When', "When", 1))
    file, options = DataFile(tmp_path / "a.json", "a.json"), ReadOptions(max_row_bytes=1000)
    with pytest.raises(DataError, match="line 7: not valid JSON"):
        list(json_rows.read_json(file, text, "[\n", options))
    assert text.tell() < 1000


def test_an_unquoted_tsv_in_a_named_encoding(tmp_path):
    path = write(tmp_path / "a.tsv", 'question\tanswer\n"你好" means?\thi\n'.encode("gbk"))
    assert pairs(source(path, encoding="gbk")) == [('"你好" means?', "hi")]


@pytest.mark.parametrize("suffix", ["jsonl", "json", "csv", "parquet"])
def test_a_row_past_the_limit_is_refused_or_skipped(tmp_path, suffix):
    rows = sums(3)
    rows[1]["problem"] = "x" * 3_000_000
    content = {
        "jsonl": jsonl(*rows),
        "json": json.dumps(rows).replace("},", "},\n"),
        "csv": "problem,answer\n" + "\n".join(",".join(r.values()) for r in rows),
        "parquet": columnar(pa.Table.from_pylist(rows)),
    }[suffix]
    path = write(
        tmp_path / f"a.{suffix}.gz",
        gzip.compress(content if suffix == "parquet" else content.encode(), 1),
    )
    place = {"csv": "line 3", "parquet": "row 2"}.get(suffix, "line 2")
    with pytest.raises(ConfigError, match=f"{place}: .*1,048,576 bytes"):
        source(path, max_row_bytes=1 << 20)
    opened = source(path, max_row_bytes=1 << 20, skip_bad_rows=True)
    assert pairs(opened) == [("0+1", "1"), ("2+1", "3")]
    assert place in opened.warnings[0] and "skipped 1 of 3" in opened.warnings[1]


@pytest.mark.parametrize("form", ["text", "nested", "dictionary", "arrow"])
def test_a_repeated_large_value_is_decoded_a_few_rows_at_a_time(tmp_path, monkeypatch, form):
    tests = pa.DictionaryArray.from_arrays([None, 0] + [1] * 298, ["t", "t" * 100_000])
    if form == "nested":
        tests = pa.ListArray.from_arrays(range(301), pa.StructArray.from_arrays([tests], ["in"]))
    table = pa.table({"prompt": ["q"] * 300, "tests": tests})
    parquet = functools.partial(pq.ParquetWriter, store_schema=form == "dictionary")
    path = write(tmp_path / "a", columnar(table, pa.ipc.new_file if form == "arrow" else parquet))
    sizes, convert, before = [], arrow_rows._to_python, pa.total_allocated_bytes()

    def measured(batch):
        sizes.extend([len(str(rows := convert(batch))), pa.total_allocated_bytes() - before])
        return rows

    monkeypatch.setattr(arrow_rows, "BATCH_BYTES", 500_000)
    monkeypatch.setattr(arrow_rows, "_to_python", measured)
    with pytest.raises(ConfigError, match="row 3: the row is too large"):
        source(path, max_row_bytes=1000)
    assert max(sizes) < 3_000_000


@pytest.mark.parametrize("error", [MemoryError(), pa.ArrowMemoryError(), OSError("malloc failed")])
def test_lack_of_memory_is_not_called_damage(tmp_path, monkeypatch, error):
    monkeypatch.setattr(arrow_rows, "_to_python", Mock(side_effect=error))
    with pytest.raises(ConfigError, match="a.parquet cannot be read: there is not enough memory"):
        source(write(tmp_path / "a.parquet", columnar(TABLE)))


@pytest.mark.parametrize("version", [1, float("nan")])
def test_an_object_with_all_rows_may_exceed_the_limit_of_a_row(tmp_path, version):
    text = json.dumps({"version": version, "data": [{"q": "x" * 10**5}] * 50})
    path = write(tmp_path / "a.json.gz", gzip.compress(text.encode(), 1))
    assert source(path, max_row_bytes=1 << 20).rows == 50


def test_a_prompt_with_different_answers_gets_a_warning(tmp_path):
    (conflict,) = source(write(tmp_path / "a.csv", "question,answer\nwhé,1\nwhé,2\n")).warnings
    assert "line 2 and" in conflict and "line 3: the same prompt" in conflict
