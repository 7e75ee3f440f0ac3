"""A job's processes import the code that it started with, whatever happens to the files."""

import json
import os
import shutil
import subprocess
import sys
import textwrap
from importlib.machinery import PathFinder
from pathlib import Path

import pytest
from waiting import wait_for

import torchtitan_rl_ft
from torchtitan_rl_ft.base.run_folder import INPUTS_ENV
from torchtitan_rl_ft.config.resolve import resolve
from torchtitan_rl_ft.job import user_code
from torchtitan_rl_ft.job.mirror.identity import Identity
from torchtitan_rl_ft.job.upgrade.evaluations import leave_note
from torchtitan_rl_ft.rollout.evaluation.series import series_of
from torchtitan_rl_ft.task.plugins.nearby import MAX_BYTES, MAX_ENTRIES, MAX_FILES, MAX_FOLDERS
from torchtitan_rl_ft.task.plugins.sources import Sources, copy_of

HISTORY = Path("../../run/plugins/history.json")
OLD = "V = 'old'\n"
SPEC = "task/reward.py:f"
PROJECT = {
    "task/reward.py": """
        import importlib.util, multiprocessing, pkgutil, sys
        from pathlib import Path
        import paths, beside
        HERE = Path(__file__).parent

        def in_child():
            import late
            return late.V

        def f(kind="one"):
            import above, colorsys, graders, in_lib, package.inner, space.part
            spec = importlib.util.spec_from_file_location("x", HERE / "by_path.py")
            spec.loader.exec_module(by_path := importlib.util.module_from_spec(spec))
            assert colorsys.ONE_THIRD and (HERE / "data.txt").read_text() == "data"
            assert [m.name for m in pkgutil.iter_modules(graders.__path__)] == ["one"]
            computed = importlib.import_module(f"graders.{kind}")
            modules = beside, above, in_lib, package.inner, space.part, by_path, computed
            with multiprocessing.get_context("spawn").Pool(1) as pool:
                return {"old", pool.apply_async(in_child).get(30), *(m.V for m in modules)}
        """,
    "task/paths.py": """
        import os, sys
        sys.path.insert(0, "..")
        LIB = os.path.join(os.path.dirname(__file__), "..", "lib")
        sys.path.append(LIB)
        """,
    "task/data.txt": "data",
    "task/package/__init__.py": "",
    "task/package/inner/__init__.py": "from .. import deep\nV = deep.V",
    "task/package/deep.py": "from .deeper import V",
    "own/__init__.py": "",
    "own/losses.py": "def f():\n    from .scale import V\n    return V",
    **dict.fromkeys(["../above.py", "lib/in_lib.py", "own/scale.py"], OLD),
    **{f"task/{name}.py": OLD for name in ("beside", "late", "by_path", "package/deeper")},
    **{f"task/{name}.py": OLD for name in ("space/part", "graders/one")},
}


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    (tmp_path / "home/project").mkdir(parents=True)
    monkeypatch.chdir(tmp_path / "home/project")


def write(files):
    for name, text in files.items():
        Path(name).parent.mkdir(parents=True, exist_ok=True)
        Path(name).write_text(textwrap.dedent(text))


def job(*keys):
    return resolve(["--job.dump_folder=../../run", f"--rl.reward={SPEC}", *keys])


def start(*keys, earlier=None):
    started = job(*keys)
    (inputs := started.run_folder.inputs / f"job-{2 if earlier else 1}").mkdir(parents=True)
    user_code.keep(started, None, inputs, earlier)
    return inputs


def worker(inputs, *specs, cwd=None):
    """What the functions return in a new process of the job, or its traceback."""
    program = "from torchtitan_rl_ft.task.plugins.loading import find\n"
    program += f"print(*[find('key', s)() for s in {specs or [os.path.abspath(SPEC)]}])"
    root = Path(torchtitan_rl_ft.__file__).parents[1]
    env = os.environ | {INPUTS_ENV: str(inputs), "PYTHONPATH": str(root)}
    done = subprocess.run(
        [sys.executable, "-c", program], env=env, cwd=cwd, capture_output=True, text=True
    )
    return done.stderr if done.returncode else done.stdout.strip()


@pytest.mark.parametrize("change", ["edited", "half-saved", "deleted"])
def test_every_form_of_import_gets_the_kept_code(change):
    write(PROJECT)
    inputs = start("--rl.loss_function=own.losses:f")
    for file in list(Path("..").rglob("*.py")):
        file.write_text(file.read_text().replace("old", "new") if change == "edited" else "def (")
        if change == "deleted":
            file.unlink()
    if change == "deleted":
        for folder in ("own", "lib", "task/package", "task/space", "task/graders"):
            shutil.rmtree(folder)
    write({"task/colorsys.py": "", "task/in_lib.py": "V = 'new'"})  # they would hide others
    assert worker(inputs, os.path.abspath(SPEC), "own.losses:f") == "{'old'} old"


def test_a_node_needs_neither_the_files_nor_the_working_folder(tmp_path):
    write(PROJECT | {"recipes/config_registry.py": "from own.losses import f"})
    started = job().with_choice("job.module", "recipes", "test")
    user_code.keep(started, None, tmp_path, None)
    os.chdir(tmp_path)
    shutil.rmtree("home")
    assert worker(tmp_path, "recipes.config_registry:f") == "old"


def test_an_editable_install_with_an_import_hook_is_kept(monkeypatch):
    write({"src/mine/__init__.py": "def f():\n    from mine.part import V\n    return V"})
    write({"src/mine/part.py": OLD})

    class Hook:
        @staticmethod
        def find_spec(name, path=None, target=None):
            return PathFinder.find_spec(name, [os.path.abspath("src")])

    monkeypatch.setattr(sys, "meta_path", [*sys.meta_path, Hook])
    inputs = start("--rl.filter=mine:f")
    shutil.rmtree("src")
    assert worker(inputs, "mine:f") == "old"


def test_a_traceback_has_the_users_path_and_the_line_that_ran():
    write({"task/reward.py": "def f():\n    return 1 / 0\n"})
    inputs = start()
    write({"task/reward.py": "\nedited = True\n"})
    assert f'"{Path.cwd()}/task/reward.py", line 2, in f\n    return 1 / 0\n' in worker(inputs)


def test_the_console_names_an_edit(monkeypatch, capsys):
    monkeypatch.setattr(user_code, "LOOK_EVERY_S", 0.01)
    write(PROJECT)
    with user_code.reporting_edits(start()):
        write({"task/late.py": "V = 'new'"})
        wait_for(lambda: "task/late.py has changed" in capsys.readouterr().err, "the line", 30)


def test_a_link_keeps_its_target():
    write({"a/reward.py": "f = lambda: 'a'", "b/reward.py": "f = lambda: 'b'"})
    os.symlink("a", "task")
    inputs = start()
    os.unlink("task")
    os.symlink("b", "task")
    assert worker(inputs) == "a"


def test_what_only_running_reveals_is_kept_at_first_use(monkeypatch):
    monkeypatch.setenv("WHERE", "elsewhere")
    reward = "import os, sys\nsys.path.append(os.environ['WHERE'])\nfrom far import f"
    write({"task/reward.py": reward, "elsewhere/far.py": "f = lambda: 1"})
    inputs = start()
    assert not copy_of("elsewhere/far.py", inputs).exists()
    assert worker(inputs) == "1"
    write({"elsewhere/far.py": "f = lambda: 22"})
    assert worker(inputs) == "1"
    assert user_code.changes(inputs, user_code.read(job())) == [os.path.abspath("elsewhere/far.py")]
    assert {file.stat().st_mode & 0o077 for file in inputs.rglob("*.py")} == {0}


def test_programs_that_a_reward_writes_are_not_frozen():
    reward = """
        import importlib.util, pathlib
        def run(name, value):
            pathlib.Path(name).write_text(f"V = {value}")
            spec = importlib.util.spec_from_file_location("program", name)
            spec.loader.exec_module(module := importlib.util.module_from_spec(spec))
            return module.V
        def f():
            return [run(name, v) for name in ("task/left_over.py", "new.py") for v in (1, 22)]
        """
    write({"task/reward.py": reward, "task/left_over.py": OLD})
    inputs = start()
    assert worker(inputs) == "[1, 22, 1, 22]"
    assert not copy_of("new.py", inputs).exists()


@pytest.mark.parametrize(
    "writer",
    [
        "store(value)",
        "store(value, 'draft'); os.replace('draft', 'task/solution.py')",
        "in_child(store, value)",
    ],
)
def test_a_child_imports_the_program_that_a_reward_wrote_over_an_old_one(writer):
    reward = f"""
        import multiprocessing, os, pathlib, sys
        sys.dont_write_bytecode = True
        def store(value, name="task/solution.py"):
            pathlib.Path(name).write_text(f"V = {{value}}")
        def check():
            import solution
            sys.exit(solution.V)
        def in_child(function, *arguments):
            child = multiprocessing.get_context("fork").Process(target=function, args=arguments)
            child.start(); child.join()
            return child.exitcode
        def run(value):
            {writer}
            return in_child(check)
        def f():
            return [run(3), run(4)]
        """
    write({"task/reward.py": reward, "task/solution.py": "V = 9"})
    inputs = start()
    assert worker(inputs) == "[3, 4]"
    assert user_code.changes(inputs, user_code.read(job())) == []


def test_a_file_is_one_module_however_it_is_named():
    write({"a.py": "import itertools\nf = itertools.count().__next__", "b.py": "from a import f"})
    assert worker("", "b.py:f", "a.py:f", "a:f") == "0 1 2"


def test_libraries_are_not_kept():
    write({"task/reward.py": "import json, numpy, torchtitan_rl_ft.base.files"})
    assert list(Sources.load(start()).files) == [os.path.abspath("task/reward.py")]


def test_a_file_that_was_never_imported_is_no_part_of_the_code(capsys):
    reward = "import importlib\nf = lambda: importlib.import_module('graders.one').V"
    write({"task/reward.py": reward, "task/graders/one.py": OLD, "task/plot.py": OLD})
    first, mirrored = start(), Identity(job()).experiment
    assert series_of(job(), []) == 0 and worker(first) == "old"
    write({"task/plot.py": "V = 1", "task/new.py": "", HISTORY: "{}"})
    assert user_code.changes(first, user_code.read(job())) == []
    start(earlier=first)
    assert capsys.readouterr().err == "" and HISTORY.read_text() == "{}"
    assert not Identity(job()).differences(mirrored) and series_of(job(), []) == 0

    write({"task/graders/one.py": "V = 'new'"})
    assert user_code.changes(first, user_code.read(job())) == [f"{Path.cwd()}/task/graders/one.py"]


def nearby(inputs):
    return sorted(os.path.relpath(path, "task") for path in Sources.load(inputs).nearby)


def test_the_copy_stops_at_folders_that_hold_no_code_of_the_user():
    others = (
        "venv/bin/activate_this.py",
        "site-packages/six.py",
        "torchtitan/train.py",
        "runs/a/inputs/job-1/code/reward.py",
        ".ipynb_checkpoints/reward-checkpoint.py",
        "images/show.py",
    )
    wanted = ["beside.py", "graders/deep/two.py", "graders/one.py"]
    write({f"task/{name}": OLD for name in ("reward.py", *others, *wanted)})
    write({f"task/images/{n}.png": "" for n in range(MAX_ENTRIES)})
    write({"task/table.py": "#" * (MAX_BYTES + 1)})
    os.symlink("nowhere", "task/broken.py")
    os.symlink("circle", "task/circle")
    assert nearby(start()) == wanted


def test_the_copy_takes_whole_folders_up_to_a_limit():
    write({"task/reward.py": "", "task/b/deep/one.py": "", "task/b/one.py": ""})
    write({f"task/a/{n}.py": "" for n in range(MAX_FILES)})
    assert nearby(start()) == ["b/deep/one.py", "b/one.py"]


def test_the_search_ends_among_many_folders_and_in_a_loop(monkeypatch):
    write({"task/reward.py": "", "task/beside.py": ""})
    os.symlink(".", "task/loop")
    for n in range(MAX_FOLDERS + 50):
        os.mkdir(f"task/run-{n}")
    scandir, listed = os.scandir, []
    monkeypatch.setattr(os, "scandir", lambda path: listed.append(path) or scandir(path))
    inputs = start()
    assert len([path for path in listed if "/task" in str(path)]) <= MAX_FOLDERS
    assert nearby(inputs) == ["beside.py"]


def test_digests_follow_the_kept_code_until_a_resume(monkeypatch, capsys):
    write(PROJECT)
    first, mirrored = start(), Identity(job()).experiment
    with monkeypatch.context() as released:  # it knew only the neighbours
        released.setattr(Sources, "digest_of_rest", lambda *_: "")
        assert series_of(job(), []) == 0
    job().write()
    leave_note(job())
    assert series_of(job(), []) == 0
    write({"task/package/deeper.py": "V = 'new'", HISTORY: "{}"})
    with monkeypatch.context() as running:
        running.setenv(INPUTS_ENV, str(first))
        assert series_of(job(), []) == 0
    assert Identity(job(), first).experiment == mirrored
    assert Identity(job()).differences(mirrored) == [
        f"rl.reward ({Path.cwd()}/task/package/deeper.py)"
    ]

    monkeypatch.setenv(INPUTS_ENV, str(start(earlier=first)))
    assert capsys.readouterr().err.endswith(f"last one: {Path.cwd()}/task/package/deeper.py\n")
    assert series_of(job(), []) == 1
    assert json.loads(HISTORY.read_text()) == {"fingerprint": ""}
