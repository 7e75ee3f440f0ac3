"""A script's objects reach another process whole, under names and digests that stay the same."""

import contextlib
import json
import os
import shutil
import subprocess
import sys
import types
from pathlib import Path

import cloudpickle
import pytest

from torchtitan_rl_ft import ConfigError, run
from torchtitan_rl_ft.cli import dispatch
from torchtitan_rl_ft.cli.api import contents, job_process
from torchtitan_rl_ft.cli.api.contents import Contents
from torchtitan_rl_ft.cli.api.overrides import Overrides
from torchtitan_rl_ft.cli.commands.init import write_job
from torchtitan_rl_ft.config.resolve import resolve
from torchtitan_rl_ft.task.plugins import loading, objects

ROOT = Path(__file__).parents[3]

SCRIPT = '''from __future__ import annotations
import dataclasses, enum, functools, re
from os import environ
from random import random
from typing import Literal

WORDS, SHAPE, SEEN = {"a", "b", "c", "d"}, {1: (2, 3)}, []
LENGTHS, PATTERN = {word: 1 for word in WORDS}, re.compile("x+")

class Level(enum.Enum):
    LOW = 1

@dataclasses.dataclass
class Grader:
    scale: float = 2.0
    level: Level = Level.LOW

    @functools.cached_property
    def twice(self):
        return 2 * self.scale

    def __call__(self, completions):
        return self.twice

    def method(self, completions):
        return self.level.name

@functools.lru_cache(maxsize=7)
def fib(n):
    return n if n < 2 else fib(n - 1) + fib(n - 2)

def logged(function):
    @functools.wraps(function)
    def wrapper(*args, **kwargs):
        SEEN.append("logged")
        return function(*args, **kwargs)
    return wrapper

@logged
def first(completions):
    return SHAPE, fib(10), completions in {"p", "q", "r"}, len(WORDS | {*LENGTHS}), PATTERN.pattern

async def second(completions):
    return SEEN, random(), environ["WHERE"]

def flat(value, completions):
    return 1 / value

def counter(count):
    def add(completions):
        nonlocal count
        count += 1
    return add, lambda completions: count

def look(key: Literal["a"], table) -> int:
    """Looks up.

    Args:
        key: The key.
    """
    return table[key]

class Clock:
    def __call__(self) -> int:
        """Tells the time."""
        return 12

rewards = [first, second, functools.partial(flat, 4), functools.partial(flat, 0), Grader(3)]
rewards += [Grader().method, *counter(5), lambda completions: 0]
job = {"environment.tools": [functools.partial(look, table=LENGTHS), Clock()]}
job["rl.reward"] = [*rewards, "math"]
'''
NAMES = ["first", "second", "flat", "flat_2", "Grader", "method", "add", "lambda", "lambda_2"]

IN_THE_JOB = f"""
import asyncio, pickle, random, traceback
from torchtitan_rl_ft.task.environments.adapters import trl
from torchtitan_rl_ft.task.plugins import loading
from torchtitan_rl_ft.task.rewards.conventions import TRL, detect

f = {{name: loading.find("rl.reward", "__main__:" + name) for name in {NAMES}}}
assert all(detect(each) is TRL for each in f.values())
assert f["first"]("p") == ({{1: (2, 3)}}, 55, True, 4, "x+")
random.seed(0)
assert asyncio.run(f["second"]("")) == (["logged"], random.Random(0).random(), "job")
assert [f[n]("") for n in ("flat", "Grader", "method", "add", "lambda")] == [.25, 6, "LOW", None, 6]
assert pickle.loads(pickle.dumps(f["Grader"])) == f["Grader"]

tools = trl.load("", {{}}, ["__main__:look", "__main__:Clock"])()
_, schemas = tools.reset({{"prompt": [{{"role": "user", "content": "?"}}]}}, 0)
look, clock = (schema["function"] for schema in schemas)
assert (look["name"], look["description"]) == ("look", "Looks up.")
assert [p["enum"] for p in look["parameters"]["properties"].values()] == [["a"]]
assert (clock["name"], clock["description"]) == ("Clock", "Tells the time.")
calls = [dict(function=dict(name="look", arguments=dict(key="a", **more)))
         for more in (dict(), dict(table=dict(a=9)))]
right, wrong = tools.step(dict(tool_calls=calls))[0]
assert right["content"] == "1" and "unexpected keyword argument 'table'" in wrong["content"]
try:
    f["flat_2"]("")
except ZeroDivisionError:
    print(traceback.format_exc())
"""


@pytest.fixture
def script(tmp_path, monkeypatch):
    """Runs text as `__main__`."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)

    def execute(text, file="train.py"):
        main = types.ModuleType("__main__")
        main.__file__ = str(tmp_path / file)
        Path(file).parent.mkdir(exist_ok=True)
        Path(file).write_text(text)
        monkeypatch.setitem(sys.modules, "__main__", main)
        exec(compile(text, main.__file__, "exec"), vars(main))
        return main

    return execute


@pytest.fixture
def send(monkeypatch):
    with contextlib.ExitStack() as stack:

        def store(job):
            given = Overrides(job)
            folder, _ = stack.enter_context(
                given.objects.served(dispatch.job_of(None, given.values), lambda: False)
            )
            monkeypatch.setenv(objects.SCRIPT_ENV, folder)
            return given.values

        yield store


@pytest.fixture
def resolved(monkeypatch):
    """The job that `run` would start."""
    jobs = []

    def start(args, overrides):
        jobs.append(dispatch._resolve(args.file, None, overrides, "run"))
        return {"exit_code": 0, "cause": ""}

    monkeypatch.setitem(dispatch._COMMANDS, "run", start)
    monkeypatch.setattr(
        job_process, "run_to_end", lambda file, keys, *_: dispatch.run_job(file, keys)
    )
    return lambda keys: run(None, keys) and jobs[-1]


def python(text, **env):
    done = subprocess.run(
        [sys.executable, "-c", text], env=os.environ | env, capture_output=True, text=True, cwd="/"
    )
    assert done.returncode == 0, done.stderr
    return done.stdout


def test_every_kind_of_callable_works_in_another_process(script, send):
    job = script(SCRIPT).job
    tools = [*job["rl.reward"][:-1], *job["environment.tools"]]
    values = send({"environment.tools": tools, "environment.python": sys.executable})
    assert values["environment.tools"] == [f"__main__:{name}" for name in (*NAMES, "look", "Clock")]
    Path("train.py").write_text("edited")
    line = SCRIPT.splitlines().index("    return 1 / value") + 1
    printed = python(IN_THE_JOB, WHERE="job")
    assert f'train.py", line {line}, in flat\n    return 1 / value' in printed


KINDS = """
import abc, collections, contextlib, decimal, pathlib, typing

Pair = collections.namedtuple("Pair", "a b")

class Base(abc.ABC):
    '''A base.

    Its text is indented.
    '''
    limit: int = 3

    @property
    def size(self): return [f"{n:>{self.limit}} {n!r:3}" for n in range(2)]

    @staticmethod
    def make(pair: typing.Optional[Pair] = Pair(1, 2)): return pathlib.Path("a/b"), FOLDER

@contextlib.contextmanager
def scope(): yield decimal.Decimal("0.1"), Level.LOW

FOLDER = pathlib.Path("/data/x")
job["more"] = [Base(), scope, lambda: 1, lambda: [2 for _ in "a"], collections.Counter("aab")]
"""

# Another interpreter cannot load this one's compiled libraries.
PRINT_DIGEST = """
import hashlib, sys, types
sys.modules["xxhash"] = types.SimpleNamespace(xxh3_128=hashlib.sha256)
for name in ("torchtitan_rl_ft.cli", "torchtitan_rl_ft.cli.api"):
    sys.modules[name] = types.ModuleType(name)
    sys.modules[name].__path__ = [ROOT + "/" + name.replace(".", "/")]
from torchtitan_rl_ft.cli.api.contents import Contents
print([Contents("", each).digest for objects in job.values() for each in objects])
"""


def test_a_digest_ignores_hash_seeds_files_lines_and_the_version_of_python(tmp_path):
    def digests(python, text, seed):
        (file := tmp_path / f"{seed}.py").write_text(f"{text}\nROOT = {str(ROOT)!r}{PRINT_DIGEST}")
        path = os.pathsep.join([str(ROOT), str(Path(cloudpickle.__file__).parents[1])])
        env = os.environ | {"PYTHONHASHSEED": str(seed), "PYTHONPATH": path}
        return subprocess.check_output([python, "-B", file], env=env, text=True).split()

    own, text = digests(sys.executable, SCRIPT + KINDS, 0), SCRIPT + KINDS
    assert len({*own}) == len(own)
    others = filter(None, (shutil.which(f"python3.{minor}") for minor in range(12, 16)))
    working = [p for p in others if not subprocess.run([p, "-V"], capture_output=True).returncode]
    moved = text.replace("\n    return", "\n    # a comment\n    return")
    differing = {
        python: [n for n, each in enumerate(digests(python, moved, seed)) if each != own[n]]
        for seed, python in enumerate([sys.executable, *working], 1)
    }
    assert not any(differing.values()), differing


def test_a_file_that_was_edited_after_python_read_it_does_not_hide_the_edit(script):
    text, edited = "def score(completions): return 1", "def score(completions): return 2"
    stale = script(text).score
    assert Contents("", script(edited).score).digest != Contents("", stale).digest


@pytest.mark.parametrize(
    ("old", "new", "changed"),
    [
        ("n < 2", "n <= 2", ["first"]),
        ("(2, 3)", "[2, 3]", ["first"]),
        ("x+", "x*", ["first"]),
        ("flat, 4", "flat, 5", ["flat"]),
        ("counter(5)", "counter(6)", ["add", "lambda"]),
        ("LOW = 1", "LOW = 2", ["Grader", "method"]),
        ("Grader(3)", "Grader(4)", ["Grader"]),
    ],
)
def test_an_edit_changes_the_digests_of_what_it_affects(script, send, old, new, changed):
    send(script(SCRIPT).job)
    before = {name: objects.source_of(name) for name in NAMES}
    send(script(SCRIPT.replace(old, new)).job)
    assert [name for name in NAMES if objects.source_of(name) != before[name]] == changed


WITH_PYTHONS_CODE = """
import contextlib, statistics

WEIGHT, DIGITS = 1, 2

class weighted(contextlib.ContextDecorator):
    def __init__(self, weight): self.weight = weight

@contextlib.contextmanager
def rounding(digits): yield "down"

class Grader:
    _combine = staticmethod(statistics.mean)

    @weighted(WEIGHT)
    @rounding(DIGITS)
    def __call__(self, completions): return self._combine(completions)
"""


@pytest.mark.parametrize(
    ("old", "new"), [("mean", "median"), ("1, 2", "3, 2"), ("1, 2", "1, 3"), ("down", "up")]
)
def test_pythons_own_code_hides_no_edit(script, old, new):
    texts = WITH_PYTHONS_CODE, WITH_PYTHONS_CODE, WITH_PYTHONS_CODE.replace(old, new)
    a, b, c = (Contents("", script(text).Grader()).digest for text in texts)
    assert a == b != c


def test_a_model_is_digested_by_its_weights(script):
    text = "import torch; torch.manual_seed({}); model = torch.nn.Linear(2, 2).bfloat16()"
    a, b, c = (Contents("", script(text.format(seed)).model).digest for seed in (0, 0, 1))
    assert a == b != c


@pytest.mark.parametrize(
    ("statement", "problem"),
    [
        ("import threading; X = threading.Lock()", "X cannot be pickled .*lock"),
        ("with open('log', 'w+') as X: pass", "X cannot be pickled .*an open file"),
        ("import httpx; X = httpx.Client()", r"X\.\S+ cannot be pickled"),
        ("import torch; X = {'w': torch.ones(1, device='meta')}", "X.w cannot .*a tensor on meta"),
    ],
)
def test_what_cannot_be_pickled_is_named(script, statement, problem):
    main = script(f"{statement}\ndef ask(): return X\ndef score(completions): return ask()")
    message = f"rl.filter: cannot send score .* ask's variable {problem}.*functools.cache"
    with pytest.raises(ConfigError, match=message) as error:
        run(None, {"rl.filter": main.score})
    assert len(error.value.problems) == 1


def test_a_model_on_a_gpu_is_refused_only_for_a_fork(script, send):
    text = "import threading, torch\nX = [threading.Lock(), torch.nn.Linear(1, 1, device='meta')]"
    main = script(f"{text}\ndef score(completions): return X")
    assert send({"rl.reward": main.score}) == {"rl.reward": "__main__:score"}
    with pytest.raises(ConfigError, match="a tensor on meta.*keep the script off the GPU"):
        run(None, {"rl.reward": main.score, "rl.reward_workers": 2})


def test_a_reward_that_cannot_be_pickled_has_a_digest_that_shows_edits(script):
    text = """import httpx, sqlite3, time
class Judge:
    def __init__(self): self.db, self.scale = sqlite3.connect(":memory:"), 2
    def __call__(self, completions): return [CLIENT, self.db, self.scale, 3]
CLIENT, judge = httpx.Client(headers={"now": str(time.time())}), Judge()
"""
    edits = [text, text, text.replace("2", "4"), text.replace("3]", "4]")]
    first, again, *edited = (contents.of_uncopied("", script(t).judge).digest for t in edits)
    assert first == again and len({first, *edited}) == 3


def test_only_the_process_of_an_object_unpickles_it(script, send):
    main = script(
        "class Model:\n    def __reduce__(self): return int, ('broken',)\n"
        "MODEL = Model()\ndef keep(prompt): return MODEL\ndef loss(tokens): return 1"
    )
    send({"rl.filter": main.keep, "rl.loss_function": main.loss})
    assert loading.function("rl.loss_function", "__main__:loss")(None) == 1
    with pytest.raises(ConfigError, match="rl.filter.*keep's variable MODEL cannot be unpickled"):
        loading.find("rl.filter", "__main__:keep")

    index = Path(os.environ[objects.SCRIPT_ENV], objects.INDEX)
    index.write_text(json.dumps(json.loads(index.read_text()) | {"python": "cpython-39"}))
    with pytest.raises(ConfigError, match="the script's Python version, cpython-39"):
        loading.find("rl.loss_function", "__main__:loss")


def test_a_source_and_a_filter_share_an_instance(script, send):
    main = script("class Source:\n    def next(self, n): ...\n    def note(self, p, r): ...")
    source = main.Source()
    values = send({"rl.data_source": source, "rl.filter": source.note})
    copy, note = (loading.load(key, spec, None) for key, spec in values.items())
    assert note.__self__ is copy and copy is not source


def test_options_that_would_lose_their_types_are_refused():
    Overrides({"environment.options": {"sizes": [[3, 3]]}})
    for options in ({"sizes": [(3, 3)]}, {"bonus": {1: 0.5}}):
        with pytest.raises(ConfigError, match="environment.options.*functools.partial"):
            Overrides({"environment.options": options})


def test_a_command_without_the_objects_says_to_run_the_script(script, capsys):
    assert (
        dispatch.main(["preview", "rl_ft_debug.toml", "--rl.reward", "__main__:a,__main__:b"]) == 2
    )
    assert capsys.readouterr().err.count("Run that script again") == 1


def test_a_job_without_a_file_is_like_that_of_init(script, resolved, tmp_path):
    script("")
    job = resolved({"data.path": "rows.jsonl"})
    init = resolve(["--job.config_file", str(write_job(tmp_path / "init")[0])])
    assert (job.get("job.layout"), job.sections.recovery) == ("auto", init.sections.recovery)
    assert not resolved({"checkpoint.enable": False}).get("recovery.exit_signal_handler")
    assert resolved({"job.layout": "manual"}).get("job.layout") == "manual"
    module = job.get("job.module")
    assert resolved({"job.module": module}).values == resolve(["--job.module", module]).values


def test_each_script_and_notebook_has_its_own_folder(script, resolved, monkeypatch):
    def folder():
        return resolved({"training.steps": 1}).get("job.dump_folder")

    for file, name in {"train.py": "train", "b/train.py": "b-train"}.items():
        main = script("", file)
        assert folder() == f"./outputs/{name}"
    del main.__file__
    monkeypatch.setenv("JPY_SESSION_NAME", "/home/me/sums.ipynb")
    assert folder() == "./outputs/sums"


def test_the_readme_shows_the_example():
    example = (ROOT / "examples/script/train.py").read_text()
    assert f"```python\n{example}```" in (ROOT / "README.md").read_text()
