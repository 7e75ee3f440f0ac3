"""A plug-in sees what the script has set, or the job is refused with the variable's name."""

import json
import os
import subprocess
import sys
import textwrap
from pathlib import Path

import pytest

from torchtitan_rl_ft import ConfigError, cli, evaluate, preview
from torchtitan_rl_ft.plugins import objects, settings
from torchtitan_rl_ft.supervisor import library_env

# `send` stores the job as `run` does. A second process then loads its plug-ins, as a worker does.
SEND = """
def send(job, file=None):
    import json, shutil
    from torchtitan_rl_ft.api import calling
    from torchtitan_rl_ft.api.overrides import Overrides
    given = Overrides(job)
    named = calling._plugins(file, given.values)
    with given.objects.stored(named) as folder:
        shutil.rmtree("stored", ignore_errors=True)
        shutil.copytree(folder, "stored")
    specs = [f"{s.location}:{s.name}" for specs in named.values() for s in specs]
    with open("specs.json", "w") as out:
        json.dump([spec for spec in specs if not spec.startswith("torchtitan")], out)
"""
WORKER = """
import json
from torchtitan_rl_ft.plugins import loading, settings
settings.restore_environment(print)
found = [loading.find("rl.reward", spec) for spec in json.load(open("specs.json"))]
print(json.dumps([each() for each in found]))
"""


class Project:
    def __init__(self, folder):
        self.folder, self.said = folder, ""

    def write(self, **files):
        for name, text in files.items():
            path = self.folder / "src" / f"{name.replace('__', '/')}.py"
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_text(textwrap.dedent(text))

    def python(self, *words, code=0, **env):
        env = os.environ | {"PYTHONDONTWRITEBYTECODE": "1"} | env
        command = [sys.executable, *words]
        done = subprocess.run(command, cwd=self.folder, env=env, capture_output=True, text=True)
        assert done.returncode == code, done.stderr
        self.said = done.stderr
        return done.stdout

    def script(self, text, *arguments, **options):
        self.write(train=SEND + textwrap.dedent(text))
        return self.python("src/train.py", *arguments, **options)

    def worker(self, **options):
        """What each plug-in returns, in a process without the script's arguments and variables."""
        options[objects.EARLIER_ENV] = str(self.folder / "stored")
        self.printed = self.python("-c", WORKER, **options).splitlines()
        return json.loads(self.printed.pop()) if not options.get("code") else None

    @property
    def stored(self):
        return json.loads((self.folder / "stored" / objects.INDEX).read_text())["settings"]

    @property
    def digests(self):
        return [group["digest"] for group in self.stored["groups"]]


@pytest.fixture
def project(tmp_path):
    return Project(tmp_path)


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
PAIR = collections.namedtuple("Pair", "lock size")(threading.Lock(), 1)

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
send({"rl.reward": REWARD})
"""


@pytest.mark.parametrize("reward", ["'src/scoring.py:score'", "[scoring.score, own]"])
def test_a_worker_computes_what_the_script_does(project, reward):
    project.write(options=OPTIONS, scoring=SCORING, late="VALUE = 0")
    expected = json.loads(project.script(CHANGING.replace("REWARD", reward), "--bonus", "5"))
    assert expected["flags"] == [5, 10, "new"] and expected["rebound"] == [1, 7, 0, 0, 9, 8]
    assert not project.said
    found = project.worker()
    assert found == [expected, [2, True]][: 1 + ("own" in reward)]


def test_plugins_of_a_file_and_of_other_processes_get_them(project):
    project.write(
        task__shared="LIMIT = 1",
        task__reward="from task import shared\ndef score(): return shared.LIMIT",
        task__keep="from task.shared import LIMIT\ndef keep(): return LIMIT",
        task__loss="from task import shared\ndef loss(): return shared.LIMIT",
    )
    (project.folder / "job.toml").write_text(
        '[rl]\nreward = "src/task/reward.py:score"\nfilter = "task.keep:keep"\n'
    )
    project.script("""
        from task import keep, loss, reward, shared
        shared.LIMIT = 5
        send({"rl.loss_function": loss.loss}, "job.toml")
    """)
    assert project.worker() == [5, 5, 1]  # the filter has imported the old value, as in the script
    [trainer] = [group for group in project.stored["groups"] if "task.loss" in group["named"]]
    assert set(trainer["modules"]) == {"task.loss", "task.shared"}


def test_a_script_that_names_its_own_file(project):
    project.script("""
        import dataclasses, threading
        @dataclasses.dataclass
        class Shaping:
            penalty: int = 0
        SHAPING, BONUS, LOCK = Shaping(), 0, threading.Lock()
        def score():
            with LOCK:
                return [BONUS, SHAPING.penalty, type(NEW) is Shaping]
        if __name__ == "__main__":
            BONUS, SHAPING.penalty, NEW, log = 5, 2, Shaping(), open("log", "w")
            send({"rl.reward": f"{__file__}:score"})
    """)
    assert not project.said and project.worker() == [[5, 2, True]]


def test_a_client_made_from_a_changed_setting_is_refused(project):
    client = "CLIENT = httpx.Client(base_url=urls.JUDGE)\ndef score(): return CLIENT"
    project.write(urls="JUDGE = 'http://127.0.0.1:1'", task=f"import httpx, urls\n{client}")
    script = "import urls\nurls.JUDGE += '2'\nimport task\nsend({'rl.reward': task.score})"
    project.script(script, code=1)
    assert "ConfigError: task.CLIENT.base_url is not what an import gives it" in project.said


NO_SETTINGS = """
import functools, logging, os, queue, random, sqlite3, sys, tempfile, threading, time
import httpx, rich.console

log, console, LOCK = logging.getLogger(__name__), rich.console.Console(), threading.Lock()
API_KEY = os.environ["JUDGE_API_KEY"]
CLIENT = httpx.Client(base_url="http://127.0.0.1:1", headers={"key": API_KEY})
DB, OUT, JOBS = sqlite3.connect(":memory:"), sys.stderr, queue.Queue()
PID, START, RNG, SCRATCH = os.getpid(), time.time(), random.Random(), tempfile.TemporaryDirectory()
lazy, is_ready, clients, BY_TYPE = None, False, {}, {int: LOCK, str: 1}

@functools.lru_cache
def square(n):
    return n * n

def connect():
    global lazy, is_ready
    if not is_ready:
        lazy, is_ready = httpx.Client(), True
    if "a" not in clients:
        clients["a"] = httpx.Client()
    return lazy

def score():
    with LOCK:
        log.info("scoring at %s in %s", START, SCRATCH.name)
        console.log(RNG.random(), DB, OUT, JOBS, BY_TYPE)
        return [square(3), PID == os.getpid(), CLIENT.headers["key"], connect().is_closed]
"""


def test_what_is_no_setting_stays_the_workers_own(project):
    project.write(judged=NO_SETTINGS)
    script = "import judged\n{}\nsend({{'rl.reward': judged.score}})"
    project.script(script.format(""), JUDGE_API_KEY="first-secret")
    assert (project.said, project.digests) == ("", [""])

    project.script(script.format("judged.score()"), JUDGE_API_KEY="first-secret")
    warned = [line.split()[2] for line in project.said.splitlines()]
    assert (warned, project.digests) == (["judged.lazy", "judged.clients['a']"], [""])
    assert project.worker(JUDGE_API_KEY="second-secret") == [[9, True, "second-secret", False]]


def test_what_cannot_be_sent_is_refused_by_name(project):
    project.write(judged=NO_SETTINGS)
    script = """
        import httpx, judged
        judged.CLIENT = httpx.Client(base_url="http://127.0.0.1:2", headers=judged.CLIENT.headers)
        judged.lazy, judged.JOBS.maxsize = httpx.Client(), 1
        judged.BY_TYPE = judged.BY_TYPE | {str: 2}
        setattr(judged, "START", open("log", "w"))
        send({"rl.reward": judged.score})
    """
    project.script(script, code=1, JUDGE_API_KEY="first-secret")
    problems = project.said.partition("ConfigError: ")[2].splitlines()
    names = {line.partition(" is not what an import gives it")[0] for line in problems}
    expected = ["lazy", "START", "JOBS.maxsize", "CLIENT.base_url", f"BY_TYPE[{str(str)!r}]"]
    assert names == {f"judged.{name}" for name in expected}


STRICT = "import options\noptions.STRICT = True\nimport task"
CACHED = "import functools, options\n@functools.lru_cache\ndef get(): return {}\n"
FLAGS = "from absl import flags\nBONUS = flags.DEFINE_integer('bonus', 0, '')\n"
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
    "an edit after the import": (
        "def f(): return 0",
        "f()",
        "import pathlib, task\nfile = pathlib.Path(task.__file__)\n"
        "file.write_text(file.read_text().replace('return 0', 'return NEW') + '\\nNEW = 5')",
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
    "a cache of each thread": (
        "import threading\nL = threading.local()\ndef get():\n L.parser = 5\n return L.parser",
        "get()",
        "import task\ntask.score()",
    ),
    "parsed flags": (FLAGS, "BONUS.value", "import task\ntask.flags.FLAGS(['', '--bonus=5'])"),
    "a flag of the script": (
        "from absl import flags",
        "flags.FLAGS.bonus",
        f"import task\n{FLAGS}flags.FLAGS(['', '--bonus=5'])",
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


def send_task(project, task, result, script, **options):
    task = f"{textwrap.dedent(task)}\ndef score(): return {result}"
    project.write(options="STRICT, LIMIT = False, 0", task=task)
    project.script(script + "\nsend({'rl.reward': task.score})", **options)


@pytest.mark.parametrize("case", SENT)
def test_a_less_direct_setting_is_sent(project, case):
    send_task(project, *SENT[case])
    assert not project.said and project.worker() == [5]


# Like SENT, by how the message begins.
NAMED = {
    "ConfigError: task.B.get() is not": (
        "import contextvars\nB = contextvars.ContextVar('b', default=0)",
        "B.get()",
        "import task\ntask.B.set(5)",
    ),
    "ConfigError: task.L.b is not": (
        "import threading\nL = threading.local()",
        "L.b",
        "import task\ntask.L.b = 5",
    ),
    "ConfigError: task cannot be imported in a new process: ZeroDivisionError": (
        "import options\nB = 5 / options.STRICT",
        "B",
        STRICT,
    ),
    "warning: builtins.BONUS is": ("", "BONUS", "import builtins, task\nbuiltins.BONUS = 5"),
    "warning: __main__.BONUS is": ("import __main__", "__main__.BONUS", "import task\nBONUS = 5"),
    "warning: task.f.registry['str'] is": (
        "import functools\n@functools.singledispatch\ndef f(x): return 0",
        "f('a')",
        "import task\ntask.f.register(str, len)",
    ),
    "warning: task.Base.__subclasses__()['Mine'] is": (
        "class Base: pass",
        "Base.__subclasses__()",
        "import task\nclass Mine(task.Base): pass",
    ),
    "warning: task.DB.total_changes is": (
        "import sqlite3\nDB = sqlite3.connect(':memory:')\nDB.execute('create table t(b)')",
        "DB",
        "import task\ntask.DB.execute('insert into t values(1)')",
    ),
    "warning: task.SEED differs": (RANDOM, "SEED", "import task\nsetattr(task, 'seed'.upper(), 5)"),
    "warning: the script sets task.get().timeout": (
        "import httpx\n" + CACHED.format("httpx.Client()"),
        "get()",
        "import task\ntask.get().timeout = 5",
    ),
}


@pytest.mark.parametrize("message", NAMED)
def test_what_is_seen_but_not_sent_is_named(project, message):
    send_task(project, *NAMED[message], code=int(message.startswith("ConfigError")))
    assert message in project.said and project.said.count("warning: ") <= 1


def test_state_that_no_plugin_depends_on_is_not_named(project):
    task = f"""
        import builtins, functools, os, sqlite3
        builtins.OWN, DB = 1, sqlite3.connect({str(project.folder / "db")!r})
        class Base: pass
        @functools.cache
        def state(): return dict(pid=os.getpid())
        @functools.cache
        def model():
            print("loaded", file=open("loads", "a"))
            return bytes(2**21)
    """
    script = """
        import task
        class Mine(task.Base): pass
        task.DB.executescript("create table t(b); insert into t values(1)")
        task.score()
    """
    result = "[state()['pid'] == os.getpid(), OWN, len(model()), bool(Base and DB)]"
    send_task(project, task, result, textwrap.dedent(script))
    assert not project.said and (project.folder / "loads").read_text() == "loaded\n"
    assert project.digests == [""] and project.worker() == [[True, 1, 2**21, True]]


def test_only_a_changed_result_of_the_scripts_cached_function_is_sent(project):
    project.script("""
        import functools, os
        config = functools.cache(lambda: {"bonus": 0})
        own = functools.cache(lambda: {"pid": os.getpid()})
        config()["bonus"], _ = 5, own()
        send({"rl.reward": lambda: [config()["bonus"], own()["pid"] == os.getpid()]})
    """)
    assert project.worker() == [[5, True]]


@pytest.mark.parametrize("others", [[], ["--steps", "3"]])
def test_a_parser_that_the_script_has_not_imported_gets_its_arguments(project, others):
    project.write(options=OPTIONS, task="def score():\n import options\n return options.DOUBLE")
    project.script("send({'rl.reward': 'src/task.py:score'})", "--bonus", "5", *others)
    assert project.worker() == [10]
    assert ("skips the script's --steps" in project.said) == bool(others)


def test_a_seed_of_the_script_replaces_a_random_one(project):
    project.write(task="import random\nRNG = random.Random()\ndef score(): return RNG.random()")
    project.script("import task\ntask.RNG.seed(0)\nsend({'rl.reward': task.score})")
    assert project.worker() == [0.8444218515250481]


def test_the_environment_is_kept_without_its_secrets(project):
    project.write(
        task="""
        import os
        BONUS, OWN_KEY, key = os.environ["BONUS"], os.getenv("OWN_KEY"), None
        def score(): return [BONUS, os.getenv("LATE"), OWN_KEY, key]
        """
    )
    project.script(
        """
        import os
        os.environ.update(BONUS="5", OWN_KEY="first-secret")
        import task
        os.environ["LATE"], task.key = "6", os.environ["JUDGE_TOKEN"]
        send({"rl.reward": task.score})
        """,
        JUDGE_TOKEN="other-secret",
    )
    assert not any(b"-secret" in file.read_bytes() for file in project.folder.glob("stored/*"))
    assert project.worker(JUDGE_TOKEN="new-secret") == [["5", "6", None, "new-secret"]]
    assert "script had OWN_KEY in its environment" in project.printed[0]
    project.worker(code=1)
    assert "had set task.key from JUDGE_TOKEN" in project.said


def test_only_settings_that_a_plugin_reads_count_as_an_edit(project):
    variables = "import os\nLIMIT, NOTE, SHELL = 1, '', os.getenv('N')"
    project.write(task=f"{variables}\ndef f(): return LIMIT, SHELL")
    script = "import functools, sys, task\ntask.LIMIT, task.NOTE = int(sys.argv[1]), sys.argv[2]\n"

    def stored(*arguments, **env):
        project.script(script + "send({'rl.reward': functools.partial(task.f)})", *arguments, **env)
        return project.digests, project.stored["values"]

    (plain, _), (digest, values) = stored("1", "a"), stored("2", "a")
    assert plain == [""] != digest and stored("2", "b") == (digest, values)
    other, changed = stored("3", "a", N="1")
    assert other != digest
    assert {name for name in values if changed[name] != values[name]} == {
        "task.LIMIT",
        "task.SHELL",
    }


def test_a_spawned_process_and_a_late_parser_get_them(project):
    project.write(
        task="""
        import multiprocessing, sys
        LIMIT = 1
        def limit(): return [LIMIT, sys.argv[1:]]
        def score():
            with multiprocessing.get_context("spawn").Pool(1) as pool:
                return pool.apply(limit)
        """
    )
    project.script("import task\ntask.LIMIT = 2\nsend({'rl.reward': task.score})", "--late")
    assert project.worker() == [[2, ["--late"]]]


@pytest.mark.parametrize(
    ("statement", "lines"),
    [
        ("", []),
        ("logging.basicConfig(level=logging.INFO)", ["INFO task: info"]),
        ("task.log.setLevel(logging.DEBUG)", ["DEBUG task: debug", "INFO task: info"]),
    ],
)
def test_the_logging_level_reaches_a_worker(project, statement, lines):
    logs = "log = logging.getLogger(__name__)\ndef score(): log.debug('debug'); log.info('info')"
    project.write(task=f"import logging\n{logs}")
    project.script(f"import logging, task\n{statement}\nsend({{'rl.reward': task.score}})")
    assert project.digests == [""] and project.worker() == [None]
    assert [line.split(" ", 2)[2] for line in project.said.splitlines()] == lines


def test_preview_scores_with_the_scripts_objects_and_settings(project):
    project.write(task="BONUS = 0\ndef bonus(completions, **_): return [BONUS] * len(completions)")
    printed = project.script("""
        import task, torchtitan_rl_ft
        task.BONUS = 5
        ones = lambda completions, **_: [text.count("1") for text in completions]
        job = {"data.path": [{"prompt": "12>"}] * 4, "rl.reward": [task.bonus, ones]}
        found = torchtitan_rl_ft.preview(None, job, response="11")
        print(found["rows"], found["reward"])
    """)
    assert "first prompt     12>" in printed and printed.endswith("4 7.0\n")
    assert not (project.folder / "outputs").exists()


@pytest.mark.parametrize(
    ("function", "options", "problem"),
    [
        (preview, {"response": 3}, "response must be a text"),
        (evaluate, {"prompts": 0}, "prompts must be an integer of at least 1"),
        (evaluate, {"split": "test"}, "split must be"),
        (evaluate, {"pass_reward": "high"}, "pass_reward must be a number"),
        (evaluate, {"overrides": {"rl.reward": lambda completions: 0}}, "is a run folder"),
    ],
)
def test_bad_options_are_refused(tmp_path, function, options, problem):
    with pytest.raises(ConfigError, match=problem):
        function(tmp_path, **options)


def test_a_run_without_its_settings_is_refused(tmp_path, monkeypatch, capsys):
    monkeypatch.setenv(objects.EARLIER_ENV, "")
    Path(tmp_path, settings.MARK).write_text("{}")
    assert cli.main(["run", "rl_ft_debug.toml", "--job.dump_folder", str(tmp_path)]) == 2
    assert "Run that script again" in capsys.readouterr().err


RANK = {"RANK": "0", "LOCAL_RANK": "0", "MASTER_ADDR": "node", "WORLD_SIZE": "2"}


@pytest.mark.parametrize("mark", library_env.LAUNCHER_MARKS)
def test_several_copies_under_a_launcher_are_refused(monkeypatch, capsys, mark):
    monkeypatch.setattr(os, "environ", {**os.environ, **RANK, mark: "no"})
    with pytest.raises(ConfigError, match="2 copies.*Start the script with `python`"):
        preview("rl_ft.toml")
    assert cli.main(["run", "rl_ft.toml"]) == 2
    assert "without a launcher" in capsys.readouterr().err


def test_one_process_leaves_its_launcher_and_srun_is_none(monkeypatch):
    monkeypatch.setattr(os, "environ", env := RANK | {"SLURM_PROCID": "0"})
    library_env.leave_launcher()
    assert env == RANK | {"SLURM_PROCID": "0"}
    env |= {"WORLD_SIZE": "1", "TORCHELASTIC_RUN_ID": "a", "CUDA_VISIBLE_DEVICES": "1"}
    assert "TORCHELASTIC_RUN_ID" not in library_env.with_defaults(env)
    library_env.leave_launcher()
    assert env == {"SLURM_PROCID": "0", "CUDA_VISIBLE_DEVICES": "1"}
