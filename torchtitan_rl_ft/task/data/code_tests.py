"""Reads the tests and solutions of a row, for the `code` reward.

The scan refuses a row if this fails, so it is quick: code_steps.py does the rest.
"""

from __future__ import annotations

import ast
import base64
import builtins
import contextlib
import functools
import json
import pickle
import pickletools
import re
import symtable
import sys
import warnings
import zlib
from collections.abc import Iterator
from dataclasses import dataclass
from decimal import Decimal
from keyword import iskeyword
from typing import Any

import xxhash

from torchtitan_rl_ft.task.data.columns import Row, blank, fold
from torchtitan_rl_ft.task.data.records import BadRow, excerpt

TEST_COLUMNS = (
    *(("input_output",), ("test_list",), ("tests",), ("test",), ("test_code",), ("test_cases",)),
    ("public_test_cases", "private_test_cases"),  # LiveCodeBench
    ("public_tests", "private_tests", "generated_tests"),  # CodeContests
    *(("reward_model",), ("ground_truth",), ("outputs",)),
)
"""The first group with a value holds the row's tests. Statements in `test` add to a list."""

SOLUTION_COLUMNS = ("solutions", "canonical_solution", "solution", "code", "completion", "response")
REMEMBERED_ROWS = 100_000
MAX_UNPACKED_BYTES = 1 << 30
UNREADABLE = (SyntaxError, ValueError, RecursionError, MemoryError)

_OTHERS = "entry_point prompt test_imports test_setup_code starter_code metadata fn_name inputs"
_READ = {fold(name) for group in (*TEST_COLUMNS, _OTHERS.split()) for name in group}
_DEFINITIONS = ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef
_MODULES = {name: name for name in (*sys.stdlib_module_names, "numpy", "pytest")} | {"np": "numpy"}
_VERDICT = re.compile(r"assert|raise|\.fail|exit\(")
_CHECK = re.compile(r"^def check\(\s*\w+\s*(:[^,)[]*(\[[^:]*\][^,)]*)?)?(,[^,)]*=|,?\s*\))", re.M)
_ENTRY_POINT = re.compile(r"(\w+(\(\))?(\.\w+)?)?")
_FROM_PROGRAM = re.compile(r"^\s*from solution import\s+(\([^)]*|.*)|\bsolution\.(\w+)", re.M)
_PYTHON_3 = 3  # among the languages of CodeContests
_fold = functools.lru_cache(maxsize=1024)(fold)
_checked: set[int] = set()


@dataclass(frozen=True, eq=False, kw_only=True)
class Tests:
    names: tuple[str, ...] = ()
    """What the tests take from the program."""

    prelude: str = ""
    """Runs before the program, in its module."""


@dataclass(frozen=True, eq=False)
class Scripts(Tests):
    cases: list[tuple[str, str]]
    """Each input, with the expected output."""


@dataclass(frozen=True, eq=False)
class Calls(Tests):
    name: str
    cases: list[tuple[list[Any], list[Any]]]
    """The arguments of each call, with the results that are right."""


@dataclass(frozen=True, eq=False)
class Assertions(Tests):
    source: str
    entry_point: str
    """The argument of the function `check`, if the tests have one that they do not call."""

    modules: dict[str, str]
    """The modules that the tests use without importing them, by their names there."""

    as_judges: bool
    """Whether the program gets the imports of the judges, which starter code takes for granted."""


def read_tests(row: Row) -> Tests:
    """Raises BadRow."""
    return _read(_values(row))


def check_tests(row: Row) -> None:
    """Raises BadRow. Small data is scanned more than once, so good rows are remembered."""
    values = _values(row)
    digest = xxhash.xxh3_128_intdigest(pickle.dumps(values))
    if digest not in _checked:
        _parse(values)
        if len(_checked) < REMEMBERED_ROWS:
            _checked.add(digest)


def cached_tests(row: Row) -> Tests:
    """`read_tests`, with the same object for all responses to a row."""
    return _read_pickled(pickle.dumps(_values(row)))


def read_solutions(row: Row) -> tuple[str, list[str]]:
    """The first column that may hold solutions, and its texts."""
    columns = {_fold(name): name for name in row}
    for column in (columns[_fold(name)] for name in SOLUTION_COLUMNS if _fold(name) in columns):
        value = _plain(row[column])
        with contextlib.suppress(*UNREADABLE):
            value = _parsed(value)
        if isinstance(value, dict):
            pairs = zip(value.get("language", ()), value.get("solution", ()), strict=False)
            value = [text for language, text in pairs if language == _PYTHON_3]
        items = value if isinstance(value, list) else [value]
        texts = [item for item in items if isinstance(item, str) and item.strip()]
        if texts:
            return column, texts
    return "", []


@functools.lru_cache(maxsize=8)
def _read_pickled(values: bytes) -> Tests:
    return _read(pickle.loads(values))


def _values(row: Row) -> Row:
    values = {_fold(name): _plain(value) for name, value in row.items() if _fold(name) in _READ}
    return {name: value for name, value in values.items() if not blank(value) and value != []}


def _read(values: Row) -> Tests:
    found = _parse(values)
    with warnings.catch_warnings(action="ignore"):
        return _assertions(found, values) if isinstance(found, str) else found


def _parse(values: Row) -> Scripts | Calls | str:
    """The cases, or the test code. Raises BadRow."""
    groups = ([name for name in group if _fold(name) in values] for group in TEST_COLUMNS)
    columns = next(filter(None, groups), None)
    if not columns:
        raise BadRow(
            "no tests: the reward code needs a value in 'tests', 'test', 'test_list', "
            "'input_output' or another of the columns in docs/reference/rewards.md#code"
        )
    column = columns[0]
    try:
        with warnings.catch_warnings(action="ignore"):  # such as of "\d" in a test
            found = [_content(name, values) for name in columns]
            value = found[0]
            has_cases = isinstance(value, list) and any(isinstance(v, dict) for v in value)
            if has_cases or isinstance(value, dict) or column == "input_output" or found[1:]:
                return _cases(found, values)
            before = (_parsed(values.get(name, "")) for name in ("testimports", "testsetupcode"))
            more = values.get("test") if column != "test" else None  # as in MBPP+
            after = [more] if isinstance(more, str) and _VERDICT.search(more) else []
            return _checked_source("\n".join(map(_source, (*before, value, *after))), values)
    except UNREADABLE as e:
        raise BadRow(f"the tests in '{column}' cannot be read: {e}") from None


def _content(column: str, values: Row) -> Any:
    """The column's tests, without what a data set has wrapped around them."""
    value = _parsed(values[_fold(column)])
    if column == "outputs":
        return {"inputs": _parsed(values.get("inputs")), "outputs": value}
    if column == "private_test_cases" and isinstance(value, str):
        return _parsed(_unpacked(value))
    for key in ("ground_truth", "functional", "pytest"):  # verl, and Code-R1 within it
        if isinstance(value, dict) and not blank(value.get(key)):
            value = _parsed(value[key])
    return value


def _unpacked(text: str) -> str:
    """LiveCodeBench compresses a pickled string. Loading a pickle could run code."""
    try:
        data = zlib.decompressobj().decompress(base64.b64decode(text), MAX_UNPACKED_BYTES)
    except zlib.error as e:
        raise ValueError(f"'private_test_cases' is neither JSON nor compressed: {e}") from None
    return "".join(value for _, value, _ in pickletools.genops(data) if isinstance(value, str))


def _plain(value: Any) -> Any:
    """A script's rows may have tuples and NumPy values."""
    value = value.tolist() if hasattr(value, "tolist") else value
    if isinstance(value, dict):
        return {key: _plain(item) for key, item in value.items()}
    return list(map(_plain, value)) if isinstance(value, list | tuple) else value


def _parsed(value: Any) -> Any:
    """A list or an object that is stored as text, as in a CSV file."""
    if not (isinstance(value, str) and value.lstrip().startswith(("[", "{"))):
        return value
    try:
        return json.loads(value, parse_int=_integer)
    except ValueError as e:
        try:
            return ast.literal_eval(value.strip())
        except UNREADABLE:
            raise ValueError(f"invalid JSON: {e}") from None


def _integer(text: str) -> int:
    return int(text if len(text) < 600 else Decimal(text))  # `int` refuses very long texts


def _source(value: Any) -> str:
    lines = value if isinstance(value, list) else [value]
    if not all(isinstance(line, str) for line in lines):
        raise ValueError("expected Python code, or a list of statements")
    return "\n".join(lines)


def _cases(found: list[Any], values: Row) -> Scripts | Calls:
    inputs, outputs, holders = [], [], [values]
    for table in (each for value in found for each in _tables(value)):
        given, right = (
            table.get("inputs", table.get("input")),
            table.get("outputs", table.get("output")),
        )
        if not (isinstance(given, list) and isinstance(right, list)):
            raise ValueError("expected the lists 'inputs' and 'outputs', or a list of pairs")
        if len(given) != len(right):
            raise ValueError(f"there are {len(given)} inputs and {len(right)} outputs")
        inputs += given
        outputs += right
        holders.append(table)
    if not inputs:
        raise ValueError("there are 0 inputs and 0 outputs")
    if blank(name := _function_name(holders)):
        cases = list(zip(map(_text, inputs), map(_text, outputs), strict=True))
        if all(blank(output) for _, output in cases):
            raise ValueError("all outputs are empty")
        return Scripts(cases)
    if not (isinstance(name, str) and name.isidentifier()):
        raise ValueError(f"'fn_name' is {excerpt(name)}, which is not the name of a function")
    if all(isinstance(each, str) for each in (*inputs, *outputs)):  # as in LiveCodeBench
        inputs = [[_json(line) for line in each.strip().split("\n")] for each in inputs]
        right = [[_json(each)] for each in outputs]
    elif all(isinstance(args, list) for args in inputs):
        # Some rows of APPS have each result in a list of its own, and nothing says which rows do.
        may_be_wrapped = all(isinstance(each, list) and len(each) == 1 for each in outputs)
        right = [[each, each[0]] if may_be_wrapped else [each] for each in outputs]
        inputs = [list(map(_with_number_keys, args)) for args in inputs]
    else:
        raise ValueError("with 'fn_name', each input must be a list of arguments")
    return Calls(name, list(zip(inputs, right, strict=True)), names=(name, "Solution"))


def _tables(value: Any) -> Iterator[dict[str, Any]]:
    """Objects with lists of inputs and outputs. A list of pairs gives one for each pair."""
    for item in value if isinstance(value, list) else [value]:
        if not isinstance(item, dict):
            yield {}
        elif item is not value and {"input", "output"} <= item.keys():
            yield item | {"inputs": [item["input"]], "outputs": [item["output"]]}
        else:
            yield item


def _function_name(holders: list[dict[str, Any]]) -> Any:
    """The name that the row or one of its tests gives, also in its `metadata`."""
    for holder in reversed(holders):
        more = None
        with contextlib.suppress(*UNREADABLE):
            more = _parsed(holder.get("metadata"))
        for fields in (holder, more) if isinstance(more, dict) else (holder,):
            for key in ("fn_name", "fnname", "func_name"):
                if not blank(fields.get(key)):
                    return fields[key]
    if any(holder.get("testtype") == "functional" for holder in holders):
        raise ValueError("they call a function, but 'metadata' has no 'func_name'")
    return None


def _json(text: str) -> Any:
    try:
        return json.loads(text, parse_int=_integer)
    except ValueError:
        raise ValueError(f"the argument or result {excerpt(text)} is not JSON") from None


def _text(value: Any) -> str:
    lines = value if isinstance(value, list) else [value]
    if not all(isinstance(line, str | int | float) for line in lines):
        raise ValueError("without 'fn_name', each input and output must be text or a list of lines")
    text = "\n".join(str(Decimal(line) if type(line) is int else line) for line in lines)
    return text if text.endswith("\n") else f"{text}\n"


def _with_number_keys(value: Any) -> Any:
    """JSON has made text of them. APPS's own harness restores them in the same way."""
    if isinstance(value, dict) and all(re.fullmatch(r"0|-?[1-9]\d*", str(key)) for key in value):
        return {int(key): item for key, item in value.items()}
    return value


def _checked_source(source: str, values: Row) -> str:
    code = compile(source, "tests.py", "exec", dont_inherit=True)
    entry_point = _entry_point(source, values)
    if not (isinstance(entry_point, str) and _ENTRY_POINT.fullmatch(entry_point)):
        raise ValueError(
            f"'entry_point' is {excerpt(entry_point)}, which is not the name of a function"
        )
    if entry_point:
        compile(entry_point, "entry_point", "eval")
    if not (_VERDICT.search(source) or (entry_point and source.count("(") > 1)):
        raise ValueError("they assert nothing, so any program passes")
    if not code.co_names:
        raise ValueError("they use no function of the program")
    return source


def _entry_point(source: str, values: Row) -> Any:
    """What to call `check` with. Empty if the tests have none, or call it themselves."""
    if not _CHECK.search(source) or _calls_check(source):
        return ""
    if "entrypoint" in values:
        return values["entrypoint"]
    names, _ = _taken_names(source)
    if len(names) != 1:
        raise ValueError(
            "nothing calls their function 'check'. Name its argument in the column 'entry_point', "
            "or call it in the tests"
        )
    return names[0]


def _calls_check(source: str) -> bool:
    """A use in `check` itself does not count, nor does one in a helper that nothing calls."""
    if len(re.findall(r"\bcheck\b", source)) == 1:
        return False
    used, _ = global_names(source)

    def may_run(node: ast.stmt) -> bool:
        if not isinstance(node, ast.FunctionDef) or node.name.startswith("test"):
            return True
        is_due = node.name in used or bool(node.decorator_list) or not node.args.args
        return is_due and node.name != "check"

    rest = ast.Module(list(filter(may_run, ast.parse(source).body)), [])
    return "check" in global_names(ast.unparse(rest))[0]


def _assertions(source: str, values: Row) -> Assertions:
    names, modules = _taken_names(source)
    entry_point = _entry_point(source, values)
    if entry_point:
        names = (re.split(r"\W", entry_point)[0],)
    names = tuple(name for name in names if name.isidentifier() and not iskeyword(name))
    prelude = _prelude(values.get("prompt")) if "entrypoint" in values else ""
    as_judges = "startercode" in values
    return Assertions(source, entry_point, modules, as_judges, names=names, prelude=prelude)


def _taken_names(source: str) -> tuple[tuple[str, ...], dict[str, str]]:
    """What test code takes from the program, and the modules that it does not import."""
    used, bound = global_names(source)
    free = used - bound
    modules = {n: _MODULES[n] for n in free & _MODULES.keys() if re.search(rf"\b{n}\.", source)}
    names = free - modules.keys() - {"__name__", "__file__"}
    imported = (
        " ".join(map(" ".join, _FROM_PROGRAM.findall(source))) if "solution" in source else ""
    )
    names |= set(re.findall(r"\w+", re.sub(r"#.*|\bas\s+\w+", "", imported)))
    names = names - vars(builtins).keys() or names  # MBPP also asks for a function `sum`
    return tuple(sorted(names)), modules


def global_names(source: str) -> tuple[set[str], set[str]]:
    """The global names that the code uses, and those that it binds."""
    used, bound = set(), set()
    tables = [top := symtable.symtable(source, "tests.py", "exec")]
    for table in tables:
        tables += table.get_children()
        for symbol in table.get_symbols():
            if table is top or symbol.is_global():
                if symbol.is_referenced():
                    used.add(symbol.get_name())
                if symbol.is_assigned() or symbol.is_imported():
                    bound.add(symbol.get_name())
    return used, bound


def _prelude(prompt: Any) -> str:
    """The prompt, if it is code. It may end with a signature."""
    for body in ("", "\n    pass") if isinstance(prompt, str) else ():
        try:
            if any(isinstance(node, _DEFINITIONS) for node in ast.parse(prompt + body).body):
                return prompt + body
        except UNREADABLE:
            continue
    return ""
