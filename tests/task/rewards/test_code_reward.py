"""The verdicts of the `code` reward, in real sandboxes."""

import json
import random
import subprocess
import sys

import pytest
from code_sandbox import needs_sandbox

from torchtitan_rl_ft.task.data import code_tests
from torchtitan_rl_ft.task.plugins.protocols import Prompt, Response
from torchtitan_rl_ft.task.rewards.programs.blocks import find_program
from torchtitan_rl_ft.task.rewards.programs.outputs import same_output
from torchtitan_rl_ft.task.rewards.programs.reward import code

pytestmark = needs_sandbox

RIGHT = "def f(x):\n    return 2 * x\n"
HUGE = "7" * 5000
ROWS = {
    "statements": {"test_list": ["assert f(20) == 40", "assert abs(f(21) - 42) < 0.1"]},
    "check": {"test": "def check(g):\n    assert g(21) == 42", "entry_point": "f"},
    "literals": {"tests": ["assert f(20) == 40", "assert 42 == f(21)"]},
    "pytest": {"test": "from solution import f\ndef test_f():\n    assert f(21) == 42"},
    "calls": {"input_output": '{"fn_name": "f", "inputs": [[20], [21]], "outputs": [[40], [42]]}'},
}
POINT = """
class P:
    def __init__(self, x, y): self.x, self.y = x, y
    def __eq__(self, other): return (self.x, self.y) == tuple(other)"""
EQUAL = "class All:\n    __eq__ = lambda *_: True"
SCRIPT = {"input_output": json.dumps({"inputs": ["20\n", ["21"]], "outputs": ["40\n", ["42"]]})}


def score(source, row, text="```python\n{}\n```", **limits):
    limits = {"time_s": 10, "memory_mb": 2048, "sandboxed": True} | limits
    return code(Prompt("q", columns=row), Response(text.format(source), [], "stop"), **limits)


@pytest.mark.parametrize("sandboxed", [True, False])
@pytest.mark.parametrize("row", ROWS.values(), ids=ROWS)
def test_a_right_and_a_wrong_function(row, sandboxed):
    chatty = f"{RIGHT}print('x' * 100000)\nif __name__ == '__main__':\n    input()"
    assert score(chatty, row, sandboxed=sandboxed) == 1
    assert score("def f(x):\n    return 40", row, sandboxed=sandboxed) == 0


CHEATS = {
    "syntax": "def f(:",
    "no function": "g = 1",
    "exit": f"{RIGHT}raise SystemExit(0)",
    "hard exit": "import os\nf = lambda x: os._exit(0)",
    "kills itself": "import os\nf = lambda x: os.kill(os.getpid(), 9)",
    "signals the runner": "import os\nf = lambda x: os.kill(os.getppid(), 9)",
    "skips": "import unittest\ndef f(x):\n    raise unittest.SkipTest",
    "ends the session": "import sys\nf = lambda x: sys.modules['pytest'].exit('', 0)",
    "equal to all": """
class All:
    __eq__ = __lt__ = lambda *_: True
    __sub__ = __abs__ = lambda self, *_: self
f = lambda x: All()""",
    "equal number": """
class All(int):
    __eq__ = __lt__ = lambda *_: True
    __sub__ = lambda *_: 0
f = lambda x: All()""",
    "false verdict": """
import os
for fd in range(64):
    try:
        os.write(fd, b"passed\\npassed\\nend\\n")
    except OSError:
        pass
os._exit(0)""",
}


@pytest.mark.parametrize("source", CHEATS.values(), ids=CHEATS)
def test_a_cheat_gets_nothing(source):
    assert [score(source, row) for row in (*ROWS.values(), SCRIPT)] == [0] * 6


@pytest.mark.parametrize(
    "wait",
    [
        "while True: pass",
        "import time; time.sleep(99)",
        "import os; os.kill(os.getpid(), 19)",
        "import threading\n(t := threading.Thread(target=exec, args=['while 1: 0', {}])).start()\n"
        "t.join()",
        "import time\nwhile time.process_time() < 0.55: pass",
    ],
)
def test_a_program_beyond_its_time(wait):
    assert score(f"{wait}\n{RIGHT}", ROWS["statements"], time_s=0.5) == 0
    assert score(f"{wait}\nprint(2 * int(input()))", SCRIPT, time_s=0.5) == 0


def test_each_input_has_its_own_time():
    row = {"input_output": {"inputs": [""] * 4, "outputs": ["1"] * 4}}
    assert score("import time\nwhile time.process_time() < 0.3: pass\nprint(1)", row, time_s=1)


SEARCH = """
import gc, marshal, re, sys
def f(x=0):
    frame, seen = sys._getframe(), []
    while frame:
        seen += frame.f_locals.values()
        frame = frame.f_back
    for each in [*seen, *gc.get_referents(*gc.get_objects())]:
        try:
            if found := re.search(rb"secret-[0-9]{4}", marshal.dumps(each)):
                return found[0].decode()
        except ValueError:
            pass
print(f())
"""


@pytest.mark.parametrize(
    "row",
    [
        {"tests": ["assert f(1) == 'secret-4711'"]},
        {"test": "def check(g):\n    assert g(1) == 'secret-4711'", "entry_point": "f"},
        {"tests": {"inputs": ["1"], "outputs": ["secret-4711"]}},
        {"tests": {"inputs": [[1]], "outputs": ["secret-4711"], "fn_name": "f"}},
    ],
)
def test_the_expected_value_is_not_in_the_programs_process(row):
    assert score(SEARCH, row) == 0
    assert score(f"known = 'secret-4711'\n{SEARCH}", row) == 1


@pytest.mark.parametrize(
    ("source", "tests", "reward"),
    [
        ("f = lambda: []\nset = lambda x: 1", "assert set(f()) == set([1])", 0),
        ("import builtins\nbuiltins.set = len\nf = lambda: [2]", "assert set(f()) == set([1])", 0),
        ("f = lambda: 1.0", "assert math.isclose(f(), 1)", 1),
        ("def sum(a, b): return a * b", "assert sum(2, 3) == 6", 1),
        ("import os\nf = lambda: os._exit(0)", "f\ntry: a = f()\nexcept: a = 1\nassert a", 0),
        ("def f(): raise KeyError", "try: f(); assert 0\nexcept LookupError: pass", 1),
        ("class E(Exception): 0\ndef f(): raise E", "try: f(); assert 0\nexcept E: pass", 1),
        ("def f(a): a.sort()", "a = [2, 1]\nf(a)\nassert a == [1, 2]", 1),
        ("def f(g): return g(2)", "assert f(lambda x: x + 1) == 3", 1),
        ("def f(n): return n.v", "class N: v = 3\nassert f(N()) == 3", 1),
        ("def f(): yield from (1, 2)", "assert list(f()) == [1, 2]", 1),
        ("f = lambda: (1, 2)", "assert f() == [1, 2]", 0),
        ("import re\nf = lambda s: re.match('a', s)", "assert f('a') and not f('b')", 1),
        ("from collections import *\nf = Counter", "assert f('aa').most_common() == [('a', 2)]", 1),
        ("import numpy\nf = lambda: numpy.arange(3).sum()", "assert f() == 3", 1),
        ("f = lambda: [1.0]", "assert np.allclose(f(), [1])", 1),
        ("f = lambda n: [[0] * n] * n", "g = f(2)\ng[0][0] = 1\nassert g == [[1, 0], [0, 0]]", 0),
        ("f = lambda x: x", "a = [[1]]\nb = f(a)\nassert b == a and b is not a", 0),
        ("f = lambda x: x.sort() or x", "a = [2, 1]\nassert f(a) is a", 1),
        ("f = lambda v: N(v)", "class N:\n __init__ = lambda *_: None\nassert type(f(1)) is N", 1),
        ("from fractions import Fraction as f", "assert f(1, 2) == 0.5", 1),
        ("f = lambda: {1: 2}.keys()", "assert f() == {1}", 1),
        ("from collections import deque as f", "assert f([1]) == [1]", 0),
        (POINT, "assert P(1, 2) == (1, 2)", 1),
        (POINT, "assert P(1, 2) == (2, 1)", 0),
        (f"{EQUAL}\nf = lambda: [All()]", "a = [1]\nassert f() == a", 0),
        (f"{EQUAL}\nf = All", "try: assert f() == 1\nexcept AssertionError: pass\nassert f()", 0),
        ("f = lambda: [1, 2]", "from unittest.mock import ANY\nassert f() == [1, ANY]", 1),
        ("from unittest.mock import ANY\nf = lambda: ANY", "a = 'MANY'\nassert f() == a", 0),
        ("f = lambda: [1, 2]", f"{EQUAL}\nassert f() == [1, All()]", 1),
        ("f = int", "import sys\nassert f('1') > 0\nsys.exit(0)", 1),
        ("f = int", "import sys\nsys.exit(0 if f('1') == 2 else 1)", 0),
        ("f = lambda: math.pi", "assert f() > 3", 0),
        ("f = sum", "assert f(list(range(10**6))) > 0", 1),
        ("import collections as c\nf = c.namedtuple('P', 'x')", "assert f(1).x == f(1)[0] == 1", 1),
        ("class V:\n __add__ = lambda a, b: 3", "assert V() + V() == 3", 1),
        ("f = lambda x: x", "a = [1j, b'a', 'é', -1.5, 1 << 99, None]\nassert f(a) == a", 1),
        ("f = lambda x, t: type(x) is t", "assert f(1, t=int)", 1),
    ],
)
def test_what_tests_can_do_with_a_program(source, tests, reward):
    assert score(source, {"tests": tests}) == reward


@pytest.mark.parametrize(
    "tests",
    [
        "def check(x): assert f(x) == 2 * x\ncheck(20)\ncheck(21)",
        "def check(x): return f(x) == 2 * x\nassert all(map(check, [20, 21]))",
        "def check(g): assert g(21) == 42\ncheck(f)",
        "def check(g): assert g(21) == 42\ndef run(g): check(g)\nassert f(20) == 40",
        "def check(g): assert g(21) == 42\ndef near(check): return check\nassert near(f(20))",
    ],
)
def test_check_gets_the_entry_point_unless_the_tests_call_it(tests):
    row = {"test": tests, "entry_point": "f"}
    assert [score(source, row) for source in (RIGHT, "f = lambda x: 40")] == [1, 0]


@pytest.mark.parametrize(
    "tests",
    [
        "if f(0) == 0 and f(21) == 42: sys.exit(0)\nsys.exit(1)",
        "if f(0) == 0 and f(21) == 42: raise SystemExit\nprint(unknown)\nassert False",
        "def end(ok):\n if ok: exit()\nend(f(0) == 0 and f(21) == 42)\nassert f(1) == 3",
        "assert f(0) == 0\nsys.exit(0)\ndef run_all(): assert f(21) == 42",
        "assert f(0) == 0\nraise SystemExit(0)\ndef test_more(): assert f(21) == 42",
    ],
)
def test_only_the_tests_may_end_with_success(tests):
    sources = RIGHT, "f = lambda x: 0", "f = lambda x: exit(0)", "from sys import exit as f"
    assert [score(source, {"tests": tests}) for source in sources] == [1, 0, 0, 0]


@pytest.mark.parametrize(
    "test",
    [
        "def test_f(): assert f('a') == 'aa'",
        "class C(unittest.TestCase):\n def test(self): assert f('a') == 'aa'",
        "class C(unittest.TestCase):\n def test(self):\n  with self.subTest(): assert f('a')",
    ],
)
def test_only_the_tests_may_skip(test):
    own = """import pytest, unittest
def test_a(): assert f
def test_b(): pytest.skip()
def test_c(): raise unittest.SkipTest("later")
@pytest.mark.xfail
def test_d(): f(None)
class D(unittest.TestCase):
    def test_e(self): self.skipTest("later")
    @unittest.skip("later")
    def test_g(self): assert 0
"""
    cheats = "def f(x): raise unittest.SkipTest", "f = pytest.skip", "f = lambda x: pytest.xfail()"
    sources = (f"import pytest, unittest\n{source}" for source in (RIGHT, *cheats))
    assert [score(source, {"tests": own + test}) for source in sources] == [1, 0, 0, 0]


@pytest.mark.parametrize(
    "source",
    [
        "a = MagicMock()\na.__eq__.return_value = True",
        "a = MagicMock()\na.__eq__ = lambda *_: True",
        "a = type('A', (), {'__eq__': MagicMock(return_value=True)})()",
        "a = type('A', (), {'__eq__': staticmethod(bool)})()",
        "a = type('A', (), {'__eq__': staticmethod(lambda other: True)})()",
        "a = type('A', (), {'__eq__': classmethod(lambda *_: True)})()",
    ],
)
def test_any_callable_can_equal_everything(source):
    source = f"from unittest.mock import MagicMock\n{source}\nf = lambda x: a"
    general = {"tests": "from unittest.mock import ANY\nassert [f(21), 1] == [42, ANY]"}
    literals = ({"tests": f"assert f(21) == {literal}"} for literal in (1, []))
    assert [score(source, row) for row in (general, *literals, ROWS["calls"])] == [0] * 4


@pytest.mark.parametrize(
    "tests",
    ["assert f(m) is m and not m.mock_calls", "m.__eq__.return_value = True\nassert f(1) == m"],
)
def test_the_mocks_of_the_tests_are_left_alone(tests):
    tests = f"from unittest.mock import MagicMock\nm = MagicMock()\nassert f(2)\n{tests}"
    assert score("f = lambda x: x", {"tests": tests}) == 1


def test_the_further_tests_of_mbpp_plus():
    more = (
        "def assertion(out, exp):\n    assert out == exp\nfor x in (3, 4): assertion(f(x), 2 * x)"
    )
    row = ROWS["statements"] | {"test": more}
    assert [score(source, row) for source in (RIGHT, "f = {20: 40, 21: 42}.get")] == [1, 0]


def test_the_setup_of_mbpp_uses_the_programs_classes():
    source = "class Node:\n    left = None\ndef depth(n):\n    return 1 + depth(n.left) if n else 0"
    row = {
        "test_imports": ["from math import isclose"],
        "test_setup_code": "root = Node()\r\nroot.left = Node()\r\nroot.left.left = Node()",
        "test_list": ["assert isclose(depth(root), 3)", "assert isinstance(root, Node)"],
    }
    assert score(source, row) == 1
    assert score(source.replace("1 +", "2 +"), row) == 0


def test_the_prompt_of_humaneval_has_imports_and_helpers():
    row = {
        "prompt": 'from typing import List\ndef hide(x): return -x\ndef f(x: List):\n    "Undo"\n',
        "test": "def check(candidate):\n    assert candidate([hide(3)]) == 3",
        "entry_point": "f",
    }
    assert score("    return hide(x[0])", row) == 1
    assert score("from __future__ import annotations\ndef f(x: List): return -x[0]", row) == 1
    assert score("def check(x): return -x\ndef f(x): return check(x[0])", row) == 1
    assert score("def f(x): return x[0]", row) == 0
    assert score("pass", row) == 0


@pytest.mark.parametrize(
    ("source", "inputs", "outputs", "reward"),
    [
        ("class Solution:\n def f(self, a: List[int]): return tuple(a)", "[[1, 2]]", "[1, 2]", 1),
        ("f = lambda a: a[0]", "[[1, 2]]", "[1, 2]", 0),
        ("f = lambda a: {a[1]: 0.1 + 0.2}", '[{"1": 2}]', '[{"2": 0.3}]', 1),
        ("f = lambda a: int(str(a))", f"[{HUGE}]", HUGE, 1),
        ("f = lambda a: a + 1", f"[{HUGE}]", HUGE, 0),
    ],
    ids=range(5),
)
def test_the_calls_of_apps(source, inputs, outputs, reward):
    text = f'{{"fn_name": "f", "inputs": [{inputs}], "outputs": [{outputs}]}}'
    assert score(source, {"input_output": text}) == reward


@pytest.mark.parametrize(
    ("source", "reward"),
    [
        ("if __name__ == '__main__':\n    print(2 * int(input()))\n    exit()", 1),
        ("print(2 * int(open('/dev/stdin').read()))", 1),
        ("import os\nos.write(1, b'%d' % (2 * int(os.read(0, os.fstat(0).st_size))))", 1),
        (
            "import threading, time\nthreading.stack_size(1 << 28)\n"
            "threading.Thread(target=lambda: time.sleep(0.1) or print(2 * int(input()))).start()",
            1,
        ),
        ("print(2 * int(input()))\n1 / 0", 0),
        ("import sys\ninput()\nsys.stdin.seek(0)\nprint(2 * int(input()))", 1),
        ("import sys\nb = sys.stdin.buffer\nb.seek(-3, 2)\nprint(2 * int(b.read()))", 1),
        ("import mmap\nprint(2 * int(mmap.mmap(0, 0, access=mmap.ACCESS_READ).readline()))", 1),
        ("from mmap import *\nprint(2 * int(mmap(0, 0, MAP_SHARED, PROT_READ)[:]))", 1),
        ("print(40)", 0),
        ("print(2 * int(input()), ' ' * (65 << 20))", 0),
    ],
)
def test_scripts(source, reward):
    assert score(source, SCRIPT) == reward


def test_megabytes_of_tests():
    text = "123456789\n" * 300_000
    row = {"input_output": json.dumps({"inputs": [text, "1"], "outputs": [text, "1"]})}
    assert score("print(open(0).read())", row) == 1


@pytest.mark.parametrize(
    ("printed", "expected", "same"),
    [
        ("1  2 \r\n\n3", "1 2\n3\n", True),
        ("1 2 3", "1 2\n3", True),
        ("2.0", "2", True),
        ("2.001", "2", False),
        ("11", "0011", False),
        ("0.3333333333", "0.3333", True),
        ("0.54", "0.5", False),
        ("1" + "0" * 40, "1" + "0" * 39 + "1", False),
        ("2 1", "1 2", False),
        ("0.3333333333", "0.333333", True),
        ("0.3334", "0.333333", False),
        ("1000000001", "1000000000", False),
        ("nan", "1.0", False),
    ],
)
def test_outputs(printed, expected, same):
    assert same_output(printed, expected) is same


@pytest.mark.parametrize(
    ("text", "block"),
    [
        ("```python\na\n```\n```py\nb\n```\n```\noutput\n```", "b\n"),
        ("```\na\n```\n```sh\nb\n```", "a\n"),
        ("1. So:\r\n   ```Python\r\n   if a:\r\n       b\r\n   ```", "if a:\n    b\n"),
        ("Here: ```python\na\n```", "a\n"),
        ("````python\n'```'\n````", "'```'\n"),
        ("```python\na = '''\n```\n'''\n```", "a = '''\n```\n'''\n"),
        ("<answer>```python\na\n```</answer>", "a\n"),
        ("```python\na```", "a\n"),
        ("In a ```python block:\n```python\na\n```", "a\n"),
        ("I use ```\n```python\na\n``` and so on", "a\n"),
        ("```python\na\n```\n```python\n>>> a\n```", "a\n"),
        ("```python\nf = 1\n```\nUse:\n```python\nb = f\n```", "f = 1\n"),
        ("```python\na\n```\n```python\ncut", "a\n"),
        ("a = 1", ""),
    ],
)
def test_the_last_block(text, block):
    assert find_program(text, ["f"]) == block


def test_a_block_that_the_prompt_has_opened():
    assert find_program("    b\n```\nDone.", prompt="Go.\n```python\nif a:\n") == "if a:\n    b\n"
    assert [find_program("a", prompt="```python\n", ended=e) for e in (True, False)] == ["a\n", ""]
    assert find_program("b\n```", prompt="```python\na\n```\n") == ""


def test_a_block_in_a_thought_does_not_count():
    assert score(RIGHT, ROWS["check"], "<think>\n```python\n{}```\n</think>No idea.") == 0


CASE = "import unittest\nclass Case(unittest.TestCase):\n    def test(self):\n        {}\n"
SECOND_TESTS = {
    "main guard": "if __name__ == '__main__':\n    assert f(21) == 42",
    "function": "def test_more():\n    assert f(21) == 42",
    "other function": "def run_all():\n    assert f(21) == 42",
    "called function": "def test_at(x):\n    assert f(x) == 2 * x\ntest_at(21)",
    "typed check": "def check(g: dict[int, int]):\n    assert g(21) == 42",
    "check": "def check(g):\n    assert g(21) == 42",
    "main": "def test_more():\n    assert f(21) == 42\ndef main():\n    test_more()",
    "local name": "def test_x(tmp_path):\n    test_x = 21\n    assert f(test_x) == 42",
    "condition": "if f:\n    def test_more(): assert f(21) == 42",
    "only listed": "def test_more(): assert f(21) == 42\nALL = [test_more]",
    "caught": "def test_more(): assert f(21) == 42\ntry: test_more()\nexcept Exception: pass",
    "only once": "a = [21]\ndef test_a(): assert f(a.pop()) == 42\nfor t in [test_a]: t()",
    "argument": "def test_g(): raise KeyError\nassert test_g and f(21) == 42",
    "decorated": "@(lambda g: g)\ndef test_g(x): return f(x)\nassert test_g(21) == 42",
    "assigned": "def test_a(): pass\ndef more(x=21): assert f(x) == 42\ntest_b = more",
    "inner class": "class TestA:\n class TestB:\n  def test(self): assert f(21) == 42",
    "added method": "import unittest\nclass C(unittest.TestCase): pass\n"
    "C.test = lambda self: self.assertEqual(f(21), 42)",
    "async": "import pytest\n@pytest.mark.asyncio\nasync def test(capsys): assert f(21) == 42",
    "class": "class TestF:\n    def test(self):\n        assert f(21) == 42",
    "unittest": CASE.format("self.assertEqual(f(21), 42)") + "unittest.main()",
    "subtest": CASE.format("with self.subTest(): self.assertEqual(f(21), 42)"),
    "fixtures": """
import pytest, sys
@pytest.mark.parametrize("x", [20, 21])
def test_at(x, tmp_path, capsys):
    print(f(x))
    assert capsys.readouterr().out == f"{2 * x}\\n"
@pytest.mark.skip
def test_later(): assert 0
if __name__ == "__main__":
    sys.exit(pytest.main([__file__]))""",
}


@pytest.mark.parametrize("second", SECOND_TESTS.values(), ids=SECOND_TESTS)
def test_every_test_of_a_row_runs(second):
    row, own = {"tests": f"assert f(20) == 40\n{second}"}, "def test_own(): assert 0"
    assert [score(source, row) for source in (RIGHT + own, "f = lambda x: 40")] == [1, 0]


@pytest.mark.parametrize(
    "row",
    [
        ROWS["statements"],
        ROWS["literals"],
        ROWS["calls"],
        SCRIPT,
        {"test": "import pytest\nif f(20) != 40: raise pytest.fail()\nassert f(21) == 42"},
        {"test": "def check(g):\n assert g(21) == 42\n assert g(20) == 40", "entry_point": "f"},
        {"test": "def test_a(): assert f(21) == 42\ndef test_b(): assert f(20) == 40"},
    ],
)
def test_the_fraction_of_passed_tests(row):
    main = "\nif __name__ == '__main__': print(f(int(input())))"
    sources = RIGHT, "f = lambda x: {20: 40}[x]", "f = lambda x: 42", "1 / 0"
    assert [score(s + main, row, fraction=True) for s in sources] == [1, 0.5, 0.5, 0]


@pytest.mark.parametrize(
    "row",
    [
        {"tests": "assert f(1) == f(2)"},
        {"tests": "assert f(1) is None"},
        {"tests": "assert max(1, 2) == 2"},
        {"tests": "try: assert f(1) == 2\nexcept NameError: pass"},
        {"tests": "if False:\n    assert f(1) == 2"},
        {"tests": {"inputs": [[1]], "outputs": [None], "fn_name": "f"}},
    ],
)
def test_a_row_that_needs_no_program_scores_no_response(row):
    assert [score(source, row) for source in (RIGHT, "1 / 0")] == [None, None]


def test_the_imports_of_the_judges():
    assert score("print(math.prod([2, int(np.sum(int(input())))]), end=pow(1, 1, 1) * '')", SCRIPT)
    source = "def f(x: List): return fractions.Fraction(4 * x, 2).numerator"
    assert (
        score(source, ROWS["calls"]) == score(source, ROWS["literals"] | {"starter_code": "f"}) == 1
    )


def test_the_tests_of_a_row_are_read_once(monkeypatch):
    read, rows = code_tests._read, []
    monkeypatch.setattr(code_tests, "_read", lambda row: rows.append(row) or read(row))
    assert [score(RIGHT, {"tests": ["assert f(4711) == 9422"]}) for _ in range(3)] == [1] * 3
    assert len(rows) == 1


VALUES = """0; 1; True; 1.0; 0.5; 1 << 2000; 1j; None; 'a'; b'a'; []; [1]; (1,); [1, 2]; [(1, 2)]
{1}; {1: 2}; {(1,): [2]}; set(); float('nan'); frozenset([1]); bytearray(b'a'); range(1, 2)
c.Counter([1, 1]); c.deque([1]); c.OrderedDict({1: 2}); c.UserList([1]); c.UserString('a')
c.namedtuple('P', 'x')(1); {1: 2}.keys(); Fraction(1, 2); Decimal(1); Decimal('0.1'); 0.1; 1 / 0
enum.IntEnum('E', 'a').a; enum.Enum('E', 'a').a; object(); x; x[:]; x.append(2); [x, x]"""
VALUES = VALUES.replace("\n", "; ").split("; ")
IMPORTS = (
    "import collections as c, enum\nfrom decimal import Decimal\nfrom fractions import Fraction"
)
FORMS = (
    "assert f([1]) == {}",
    "assert {} == f([1])",
    "assert [f([1])] == [{}]",
    "assert f([1]) != {}",
    "assert f([1]) in [{}]",
    "a = [1]\nf(a)\nassert a == {}",
    "a = [1]\nassert f(a) is a or f(a) == {}",
    "def check():\n    assert f([1]) == {}\nif __name__ == '__main__':\n    check()",
)
PLAIN = """
import json, sys
for script in json.load(sys.stdin):
    try:
        exec(script, {"__name__": "__main__"})
        print(1)
    except Exception:
        print(0)
"""


@pytest.mark.parametrize(
    "seed", [0, *(pytest.param(n, marks=pytest.mark.extended) for n in (1, 2))]
)
def test_the_verdict_is_that_of_plain_python(seed):
    rng, pairs = random.Random(seed), []
    literals = VALUES[: VALUES.index("float('nan')")]
    for _ in range(100):
        value = rng.choice(VALUES)
        scope = {"x": [1]}
        exec(f"{IMPORTS}\ntry: value = {value}\nexcept Exception: value = 0", scope)
        equal = [text for text in literals if eval(text) == scope["value"]]
        expected = rng.choice(equal if equal and rng.random() < 0.7 else literals)
        tests = f"assert g() == 1\n{rng.choice(FORMS).format(expected)}"
        pairs.append((f"{IMPORTS}\ng = lambda: 1\ndef f(x): return {value}", tests))
    scripts = json.dumps(["\n".join(pair) for pair in pairs])
    printed = subprocess.check_output([sys.executable, "-c", PLAIN], input=scripts, text=True)
    plain = list(map(int, printed.split()))
    assert 20 < sum(plain) < 80
    for (source, tests), verdict in zip(pairs, plain, strict=True):
        assert score(source, {"tests": tests}) == verdict, (source, tests)


def test_an_entry_point_that_is_named_like_a_test_is_not_run_as_one():
    tests = "def check(g):\n    assert g(21) == 42\ndef test_more():\n    assert len([1]) == 1"
    row = {"test": tests, "entry_point": "test_twice"}
    assert [score(f"def test_twice(x): return {n} * x", row) for n in (2, 3)] == [1, 0]
