"""Which reward functions may leave results for each other."""

import pytest

from torchtitan_rl_ft.rewards.shared_state import linked_sets

COMMON = """
import functools, json, logging, os, re, types
import numpy
NUMBER, WORDS, logger = re.compile("[0-9]+"), {"one": 1}, logging.getLogger(__name__)
def clean(text): return logger.info(text) or NUMBER.findall(text)
"""

LINKED = {
    "a list": "left = []\ndef a(x): left[:] = x\ndef b(x): return left",
    "a global": "n = 0\ndef a(x):\n    global n\n    n = x\ndef b(x): return n",
    "a new global": "def a(x):\n    global n\n    n = x\ndef b(x): return [n for _ in x]",
    "an alias": "all = {'k': []}\nk = all['k']\ndef a(x): all['k'].append(x)\ndef b(x): return k",
    "a bound method": "k = []\nadd = k.append\ndef a(x): add(x)\ndef b(x): return k",
    "helpers": "k = []\ndef get(): return k\ndef a(x): get().append(x)\ndef b(x): return get()",
    "a class": "class S:\n    n = 0\ndef a(x): S.n = x\ndef b(x): return S.n",
    "a class's list": "class S:\n    k = []\ndef a(x): S.k.append(x)\ndef b(x): return S.k",
    "an attribute": "def a(x): a.last = x\ndef b(x): return a.last",
    "a cache": "@functools.cache\ndef f(): return []\ndef a(x): f().append(x)\nb = lambda x: f()",
    "a default": "def get(k=[]): return k\ndef a(x): get().append(x)\ndef b(x): return get()",
    "methods": "class R:\n    def a(s, x): pass\n    def b(s, x): pass\nr = R()\na, b = r.a, r.b",
    "a partial": "k = []\ndef f(k, x): k.append(x)\na = b = functools.partial(f, k)",
    "a closure": "def make():\n    n = 0\n    def a(x):\n        nonlocal n\n        n = x\n"
    "    return a, lambda x: n\na, b = make()",
    "a module": "import state\ndef a(x): state.left.append(x)\ndef b(x): return state.left",
    "a late import": "def a(x):\n    import absent\n    absent.left.append(x)\ndef b(x): pass",
    "the environment": "def a(x): os.environ['N'] = x\ndef b(x): return os.getenv('N')",
    "a file": "def a(x): open('f', 'w').write(x)\ndef b(x): return open('f').read()",
    "a program": "from pathlib import Path\nfrom subprocess import run\nF = Path('f')\n"
    "def a(x): F.write_bytes(x)\ndef b(x): return run(['sh', 'f'])",
    "an array": "def a(x): numpy.save('f', x)\ndef b(x): return numpy.load('f')[json.loads(x)]",
    "globals()": "def a(x): globals()['n'] = x\ndef b(x): return n",
}
APART = {
    "one's own log": "def a(x): open('f', 'a').write(x)\ndef b(x): return json.load(x)",
    "constants": "def a(x): return clean(x)\ndef b(x): return WORDS[clean(x)[0]]",
    "libraries": "def a(x): return numpy.mean(json.loads(x))\ndef b(x): return numpy.mean(x)",
    "own objects": "import openai\nclient = openai.OpenAI(api_key='k')\n"
    "def a(x): return client.models.list()\ndef b(x): return WORDS[x]",
}


@pytest.mark.parametrize("case", [*LINKED, *APART])
def test_functions_are_linked_if_they_can_reach_the_same_state(case, tmp_path, monkeypatch):
    (tmp_path / "state.py").write_text("left = []")
    monkeypatch.syspath_prepend(tmp_path)
    found = {"__name__": "mine"}
    exec(compile(COMMON + (LINKED | APART)[case], tmp_path / "mine.py", "exec"), found)
    numbers = linked_sets({name: found[name] for name in "ab"})
    assert (numbers["a"] == numbers["b"]) == (case in LINKED)
