"""A loss, a filter or a data source is copied with what the script has set in its modules."""

import json
import os
import textwrap

import pytest
from scripts import Project

from torchtitan_rl_ft.task.plugins import objects

# `send` stores the job as `run` does. A second process then loads its plug-ins, as a role does.
SEND = """
def send(job, file=None):
    import json, shutil
    from torchtitan_rl_ft.cli.api import calling
    from torchtitan_rl_ft.cli.api.overrides import Overrides
    from torchtitan_rl_ft.job import user_code
    given = Overrides(job)
    resolved = calling._job(file, given.values)
    with given.objects.served(resolved, lambda: False) as (folder, _):
        shutil.rmtree("stored", ignore_errors=True)
        shutil.copytree(folder, "stored", ignore=lambda *_: ["forks.socket", "rewards.socket"])
    specs = [f"{s.location}:{s.name}" for s in user_code.specs(resolved)]
    with open("specs.json", "w") as out:
        json.dump([spec for spec in specs if not spec.startswith("torchtitan")], out)
"""
ROLE = """
import json
from torchtitan_rl_ft.task.plugins import loading
found = [loading.find("a key", spec) for spec in json.load(open("specs.json"))]
print(json.dumps([each() for each in found]))
"""


@pytest.fixture
def project(tmp_path):
    return Project(tmp_path)


def results(project, program=ROLE, **env):
    """What each plug-in returns, in a process without the script's arguments and variables."""
    env[objects.SCRIPT_ENV] = str(project.folder / "stored")
    return json.loads(project.python("-c", program, **env))


def stored(project):
    return json.loads((project.folder / "stored" / objects.INDEX).read_text())


OPTIONS = """
import argparse, collections, dataclasses, enum, re, threading
import pydantic

parser = argparse.ArgumentParser()
parser.add_argument("--bonus", type=float, required=True)
FLAGS = parser.parse_args()
DOUBLE = 2 * FLAGS.bonus

@dataclasses.dataclass(frozen=True, slots=True)
class Frozen:
    scale: int = 1

@dataclasses.dataclass
class Shaping:
    penalty: int = 0
    inner: Frozen = Frozen()

class Model(pydantic.BaseModel):
    limit: int = 1

class Mode(enum.Enum):
    EASY, HARD = 1, 2

class Rules:
    strict = False

SHAPING, MODEL, MODE, OLD = Shaping(), Model(), Mode.EASY, Shaping()
WEIGHTS, ORDER, WORDS, SEEN = dict(a=1, gone=2), dict(x=1, y=2), ["a"], {"a"}
COUNTS, PATTERN, LIMIT, REGISTRY = collections.Counter(), re.compile("a"), 1, {}
PAIR, LOCK = collections.namedtuple("Pair", "name size")("", 1), threading.Lock()

def configure(limit):
    global LIMIT
    LIMIT = limit
"""
SCORING = """
import options
from options import COUNTS, FLAGS, LIMIT, MODEL, OLD, ORDER, SEEN, SHAPING, WEIGHTS, WORDS, Rules

def parse():
    return "old"

def base():
    return 1

def scaled(factor):
    return lambda: factor

closure = scaled(1)

def default(shaping=OLD):
    return shaping.penalty

def score():
    import late
    return dict(
        flags=[FLAGS.bonus, options.DOUBLE, FLAGS.added],
        objects=[SHAPING.penalty, SHAPING.inner.scale, MODEL.limit, Rules.strict],
        others=[options.MODE.name, options.PAIR.size],
        containers=[WEIGHTS, list(ORDER), WORDS, sorted(SEEN), COUNTS, options.PATTERN.pattern],
        rebound=[LIMIT, options.LIMIT, OLD.penalty, default(), options.OLD.penalty, late.VALUE],
        same=[SHAPING is options.SHAPING, WORDS is options.WORDS, SEEN is options.SEEN],
        functions=[parse(), base(), closure(), options.REGISTRY["own"]()],
    )
"""
CHANGING = """
import functools, json, re
import late, options, scoring
from options import SHAPING

def plus_one(function):
    return functools.wraps(function)(lambda: function() + 1)

def own():
    return [SHAPING.penalty, SHAPING is options.SHAPING]

options.FLAGS.added = "new"
SHAPING.penalty, SHAPING.inner = 2, options.Frozen(3)
options.MODEL.limit, options.Rules.strict, options.MODE = 4, True, options.Mode.HARD
options.WEIGHTS.update(a=5, b=6)
del options.WEIGHTS["gone"]
options.ORDER["x"] = options.ORDER.pop("x")
options.WORDS.append("b")
options.SEEN.add("b")
options.COUNTS["a"] += 1
options.PATTERN, options.OLD, late.VALUE = re.compile("b"), options.Shaping(9), 8
options.configure(7)
options.PAIR = options.PAIR._replace(size=2)
options.REGISTRY["own"] = own
scoring.parse, scoring.base = lambda: "new", plus_one(scoring.base)
scoring.closure = scoring.scaled(10)
print(json.dumps(scoring.score()))
send({"rl.loss_function": LOSS})
"""


@pytest.mark.parametrize(
    "loss", ["'src/scoring.py:score'", "scoring.score", "lambda: scoring.score()"]
)
def test_a_copy_computes_what_the_script_does(project, loss):
    project.write(options=OPTIONS, scoring=SCORING, late="VALUE = 0")
    expected = project.script(SEND, CHANGING.replace("LOSS", loss), arguments=["--bonus", "5"])
    assert expected["flags"] == [5, 10, "new"] and expected["rebound"] == [1, 7, 0, 0, 9, 8]
    assert not project.said and results(project) == [expected]


def test_named_plugins_get_the_modules_that_the_script_has_imported(project):
    project.write(
        task__shared="LIMIT = 1",
        task__loss="def loss():\n from . import shared\n return shared.LIMIT",
        task__keep="from task.shared import LIMIT\ndef keep(): return LIMIT",
        ranks="from task import shared\ndef ranks(): return shared.LIMIT",
        source="import threading\nLOCK = threading.Lock()\ndef source(): return LOCK.locked()",
    )
    (project.folder / "job.toml").write_text("""[rl]
        filter = "task.keep:keep"
        advantage_function = "src/ranks.py:ranks"
        data_source = "src/source.py:source"
    """)
    script = """
        import sys
        from task import keep, loss, shared
        shared.LIMIT = 5
        send({"rl.loss_function": loss.loss}, "job.toml")
        assert "ranks" not in sys.modules
    """
    project.script(SEND, script)
    specs = json.loads((project.folder / "specs.json").read_text())
    found = dict(zip((spec.rpartition(":")[2] for spec in specs), results(project), strict=True))
    # The filter has imported the old value, as in the script. The source shares nothing with it.
    assert found == {"loss": 5, "keep": 1, "ranks": 5, "source": False}


@pytest.mark.parametrize("loss", ["task.loss", "lambda: task.loss()", "own"])
def test_a_file_that_only_the_copy_imports_gets_the_scripts_modules(project, loss):
    function = "def {}():\n import late\n return late.DOUBLE"
    late = "from options import LIMIT\nDOUBLE = 2 * LIMIT"
    project.write(options="LIMIT = 1", late=late, task=function.format("loss"))
    script = f"import options, task\noptions.LIMIT = 5\nsend({{'rl.loss_function': {loss}}})"
    project.script(SEND, function.format("own"), script)
    assert results(project) == [10]


def test_other_code_of_the_role_gets_the_rest_of_a_copied_module(project):
    task = "import threading\nLIMIT, LOCK = 1, threading.Lock()\ndef loss(): return LIMIT"
    project.write(task=task)
    project.script(SEND, "import task\ntask.LIMIT = 5\nsend({'rl.loss_function': task.loss})")
    other = "import task\nassert task.LOCK.acquire() and not hasattr(task, 'OTHER')"
    assert results(project, ROLE + other) == [5]


def test_a_function_of_an_installed_package_gets_the_scripts_changes(project):
    project.write(**{"site-packages__pack__task": "LIMIT = 1\ndef loss(): return LIMIT"})
    script = "from pack import task\ntask.LIMIT = 5\nsend({'rl.loss_function': task.loss})"
    path = {"PYTHONPATH": f"{project.folder}/src/site-packages:{os.getenv('PYTHONPATH', '')}"}
    project.script(SEND, script, **path)
    assert results(project, **path) == [5]


@pytest.mark.parametrize("imported", ["task", "judged"])
def test_what_cannot_be_copied_is_refused_by_name(project, imported):
    task = "import judged\ndef helper(): return judged.CLIENT\ndef keep(): return helper()"
    project.write(judged="import httpx\nCLIENT = httpx.Client()", task=task)
    project.script(SEND, f"import {imported}\nsend({{'rl.filter': 'src/task.py:keep'}})", code=1)
    assert "keep: judged.CLIENT cannot be pickled" in project.said
    assert "Create it on first use" in project.said


STRICT = "import options\noptions.STRICT = True\nimport task"
CACHED = "import functools, options\n@functools.lru_cache\ndef get(): return {}\n"
RANDOM = "import random, types\nSEED = random.random()\nCFG = types.SimpleNamespace(seed=SEED)\n"

# The module `task` without its `score`, what that returns, and the script. It must return 5.
SENT = {
    "a conditional function": (
        """
        import options
        def load():
            global VALUE
            VALUE = 5
        if options.STRICT:
            def f(): return load() or VALUE
        else:
            def f(): return 0
        """,
        "f()",
        STRICT,
    ),
    "one in a library's wrapper": (
        """
        import contextlib, options
        @contextlib.contextmanager
        def f(): yield 0
        if options.STRICT:
            @contextlib.contextmanager
            def f(): yield 5
        """,
        "f().__enter__()",
        STRICT,
    ),
    "a registered grader": (
        "import functools\n@functools.singledispatch\ndef grade(answer): return 0",
        "grade('12345')",
        "import task\ntask.grade.register(str, len)",
    ),
    "a variable with a computed name": (
        "import options",
        "getattr(options, 'limit'.upper())",
        "import options, task\noptions.LIMIT = 5",
    ),
    "a deleted variable": ("B = 1", "globals().get('B', 5)", "import task\ndel task.B"),
    "a cached result": (
        CACHED.format("{'b': 0}"),
        "get()['b']",
        "import task\ntask.get()['b'] = 5",
    ),
    "a result of an earlier setting": (
        CACHED.format("options.LIMIT"),
        "get()",
        "import options, task\noptions.LIMIT = 5\ntask.get()\noptions.LIMIT = 6",
    ),
    "a result of the default": (
        CACHED.format("options.LIMIT + 5"),
        "get()",
        "import options, task\ntask.get()\noptions.LIMIT = 6",
    ),
    "a result that needs a setting": (
        CACHED.format("5 / options.LIMIT"),
        "get()",
        "import options, task\noptions.LIMIT = 1\ntask.get()",
    ),
    "a cleared cache": (
        "import functools\nB = 0\n@functools.cache\ndef get(n): return B\nget(1)\nalias = get",
        "get(1)",
        "import task\ntask.B = 5\ntask.get.cache_clear()",
    ),
    "a cached client": (
        "import httpx\n" + CACHED.format("httpx.Client(timeout=options.LIMIT)"),
        "get().timeout.read",
        "import options, task\noptions.LIMIT = 5\ntask.score()",
    ),
    "a keyword": (
        RANDOM + "def configure(**values): globals().update(values)",
        "SEED",
        "import task\ntask.configure(SEED=5)",
    ),
    "a computed name": (
        RANDOM + "def override(name, value): setattr(CFG, name, value)",
        "CFG.seed",
        "import task\ntask.override('SEED'.lower(), 5)",
    ),
    "a seeded import": (
        RANDOM,
        "SEED / 0.8444218515250481 * 5",
        "import random\nrandom.seed(0)\nimport task",
    ),
}


@pytest.mark.extended
@pytest.mark.parametrize("case", SENT)
def test_a_less_direct_setting_is_copied(project, case):
    task, result, script = SENT[case]
    task = f"{textwrap.dedent(task)}\ndef score(): return {result}"
    project.write(options="STRICT, LIMIT = False, 0", task=task)
    project.script(SEND, script, "send({'rl.loss_function': task.score})")
    assert not project.said and results(project) == [5]


def test_only_a_changed_result_of_the_scripts_cached_function_is_copied(project):
    script = """
        import functools, os
        config = functools.cache(lambda: {"bonus": 0})
        own = functools.cache(lambda: {"pid": os.getpid()})
        config()["bonus"], _ = 5, own()
        send({"rl.filter": lambda: [config()["bonus"], own()["pid"] == os.getpid()]})
    """
    project.script(SEND, script)
    assert results(project) == [[5, True]]


@pytest.mark.parametrize("reward", ["task.f", "lambda: task.f()"])
def test_only_settings_that_a_plugin_reads_count_as_an_edit(project, reward):
    project.write(
        task="""
        import os, time
        LIMIT, NOTE, START = 1, "", time.time()
        class Rules:
            strict = False
        def f(): return LIMIT, START, Rules.strict, os.getenv("BONUS"), os.getenv("JUDGE_KEY")
        """
    )
    script = f"""
        import os, sys, task
        task.LIMIT, task.Rules.strict, os.environ["BONUS"] = sys.argv[1:4]
        task.NOTE = os.environ["JUDGE_KEY"] = sys.argv[4]
        send({{"rl.reward": {reward}}})
    """

    def values(*arguments):
        project.script(SEND, script, arguments=arguments)
        [found] = stored(project)["values"].values()
        return found.items()

    first = values(*"1111")
    assert values(*"1112") == first
    assert dict(values(*"2221") - first).keys() == {"task.LIMIT", "task.Rules.strict", "BONUS"}
