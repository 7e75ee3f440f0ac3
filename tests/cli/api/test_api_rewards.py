"""A script's rewards run in the script itself."""

import asyncio
import contextlib
import importlib
import os
import signal
import sys
import threading
import time

import pytest
from reward_bench import context
from scripts import Project

from torchtitan_rl_ft import Prompt, Response
from torchtitan_rl_ft.config.derived.plugin_spec import PluginSpec
from torchtitan_rl_ft.task.plugins import objects
from torchtitan_rl_ft.task.plugins.sources import Sources
from torchtitan_rl_ft.task.rewards.functions import Failed, RewardWorkers, WorkerSettings
from torchtitan_rl_ft.task.rewards.in_script import pool
from torchtitan_rl_ft.task.rewards.in_script.host import RewardHost
from torchtitan_rl_ft.task.rewards.in_script.pool import HOST_ENV, ScriptStuck

SPEC = "__main__:score"


@pytest.fixture
def project(tmp_path):
    return Project(tmp_path)


def test_the_scripts_threads_children_files_and_loggers_work(project):
    found = project.script("""
        import gzip, json, os, queue, subprocess, threading
        from loguru import logger
        from torchtitan_rl_ft.cli.api import job_process

        logger.add("queued.log", enqueue=True)
        cat = subprocess.Popen("cat", stdin=-1, stdout=-1, bufsize=0)
        log, packed = open("log", "w+"), gzip.open("log.gz", "wt")
        asked, answers, CALLS = queue.Queue(), queue.Queue(), []
        threading.Thread(target=lambda: [answers.put(2) for _ in iter(asked.get, 0)]).start()

        class Grader:
            def __call__(self, prompt, response):
                CALLS.append((os.getpid(), threading.get_ident()))
                print("reward", file=log), print("reward", file=packed), logger.info("reward")
                asked.put(1), cat.stdin.write(b"4")
                return (cat.poll() is None) + answers.get() + int(cat.stdout.read(1))
            def close(self):
                raise SystemExit("the script's own object is closed")

        stubs, run_to_end = [], job_process.run_to_end
        def noting(*args):
            stubs.append(json.load(open(args[3] + "/index.json"))["sources"])
            return run_to_end(*args) if len(stubs) == 1 else dict(
                exit_code=0, cause="", found=dict(rewards={}))
        job_process.run_to_end = noting
        try:
            found = [scores(Grader()) for _ in "ab"][0]
        finally:
            asked.put(0)
        assert stubs[0] == stubs[1], "what the calls have changed counts as an edit"
        assert {*CALLS} == {(os.getpid(), threading.get_ident())}
        logger.remove(), log.close(), packed.close()
        for text in (open("log"), gzip.open("log.gz", "rt"), open("queued.log")):
            assert text.read().count("reward\\n") == len(CALLS)
        print(json.dumps(found))
    """)
    assert found == {"Grader": 7} and "is closed" not in project.said


@pytest.mark.parametrize("wait", ["time.sleep(600)", "re.match('(a*)*b', 'a' * 99)", "retried()"])
def test_the_call_returns_although_a_reward_is_stuck(project, wait):
    script = f"""
        import re, time
        def retried():
            for _ in range(2):
                try: time.sleep(600)
                except: pass
        def stuck(prompt, response): {wait}
        scores(stuck, rl__reward_timeout_s=0.2, environment__outage_timeout_s=0.2)
    """
    project.script(script, code=1)
    assert "in stuck" in project.said and "rl.reward_timeout_s" in project.said


@pytest.mark.parametrize(
    ("signum", "code"), [(signal.SIGINT, -signal.SIGINT), (signal.SIGTERM, 75)]
)
def test_a_reward_cannot_catch_what_stops_the_script(project, signum, code):
    script = f"""
        import signal, sys
        signal.signal(signal.SIGTERM, lambda *_: sys.exit(75))
        def score(prompt, response):
            try:
                signal.raise_signal({int(signum)})
            except:
                open("caught", "w")
            return 0
        scores(score)
    """
    project.script(script, code=code)
    assert not (project.folder / "caught").exists()


# Both ends in this process --------------------------------------------------------------


@contextlib.contextmanager
def hosting(folder, **passed):
    host, over = RewardHost(str(folder), objects.Script(passed, {})), threading.Event()

    def serve():
        with contextlib.closing(host):
            while not over.is_set():
                host.serve(0.01)

    (thread := threading.Thread(target=serve)).start()
    try:
        yield host
    finally:
        over.set()
        thread.join()


@pytest.fixture
async def open_workers(tmp_path, monkeypatch):
    monkeypatch.setenv(HOST_ENV, str(tmp_path))
    async with contextlib.AsyncExitStack() as stack:

        async def start(spec=SPEC, timeout_s=30.0, **settings):
            workers = RewardWorkers([spec], context(), WorkerSettings(timeout_s, **settings))
            stack.push_async_callback(workers.close)
            await workers.start()
            return workers

        yield start


async def outcome(workers, text):
    found = await workers.call(Prompt("?"), [Response(text, [], "stop")], [0], workers.specs)
    return found.failure if isinstance(found, Failed) else found[workers.specs[0]][0].value


async def test_a_late_call_ends_undisturbed_and_the_next_has_its_own_time(tmp_path, open_workers):
    ended = []

    def score(prompt, response):
        time.sleep(float(response.text))
        ended.append(response.text)
        return float(response.text)

    with hosting(tmp_path, score=score):
        workers = await open_workers(timeout_s=0.2)
        assert (await outcome(workers, "0.7")).timed_out
        assert await outcome(workers, "0") == 0 and ended == ["0.7", "0"]


async def test_a_script_that_stays_stuck_ends_the_job(tmp_path, open_workers):
    free = threading.Event()
    with hosting(tmp_path, score=lambda prompt, response: free.wait(30)):
        workers = await open_workers(timeout_s=0.05, overtime_s=0.05)
        assert (await outcome(workers, "")).timed_out
        with pytest.raises(ScriptStuck, match=f"{SPEC}.*rl.isolate_rewards") as error:
            await outcome(workers, "")
        free.set()
    assert error.value.may_pass


async def test_no_sample_is_blamed_for_a_script_that_is_spoiled_stopping_or_gone(
    tmp_path, open_workers
):
    state = {"divisor": 1}

    def score(prompt, response):
        if response.text == "spoils":
            state["divisor"] = 0
        if response.text == "stops":
            state["divisor"], host.is_stopping = 1, True
        return (response.text != "raises" or int("?")) / state["divisor"]

    with hosting(tmp_path, score=score) as host:
        workers = await open_workers()
        assert await outcome(workers, "") == 1
        own = await outcome(workers, "raises")
        assert not own.blameless and own.worker is None
        failures = [await outcome(workers, text) for text in ("spoils", "", "stops", "")]
    failures.append(await outcome(workers, ""))
    assert [failure.blameless for failure in failures] == [True] * 5
    assert "the script has ended" in failures[-1].error


NAMED = """
import pathlib
class Grader:
    def __call__(self, prompt, response): return {}
    def close(self): open(pathlib.Path(__file__).with_name("closed"), "a").write("x")
grader = Grader()
"""


async def test_a_file_is_closed_once_and_read_again_by_the_next_call(
    tmp_path, open_workers, monkeypatch
):
    monkeypatch.setattr("sys.dont_write_bytecode", True)
    for value in (1, 2):
        (file := tmp_path / "edited_grader.py").write_text(NAMED.format(value))
        with hosting(tmp_path):
            for _ in ("the checks", "rollout"):
                workers = await open_workers(f"{file}:grader")
                assert await outcome(workers, "") == value
                await asyncio.wait_for(workers.close(), 30)
        os.unlink(tmp_path / "rewards.socket")
        assert (tmp_path / "closed").read_text() == "x" * value


async def test_a_late_import_gets_the_code_that_the_job_has_kept(
    tmp_path, open_workers, monkeypatch
):
    monkeypatch.setattr("sys.dont_write_bytecode", True)
    monkeypatch.syspath_prepend(tmp_path)
    (late := tmp_path / "late_rules.py").write_text("VALUE = 1")
    (code := Sources()).add(PluginSpec.parse(f"{late}:VALUE"))
    (inputs := tmp_path / "inputs").mkdir()
    code.write(inputs)
    late.write_text("VALUE = 2")
    monkeypatch.setattr(pool, "job_inputs", lambda: inputs)

    def read(text=""):
        if text:
            (writer := threading.Thread(target=late.write_text, args=[text])).start()
            writer.join()
        value = importlib.import_module("late_rules").VALUE
        del sys.modules["late_rules"]
        return value

    with hosting(tmp_path, score=lambda prompt, response: read(response.text)):
        workers = await open_workers()
        assert await outcome(workers, "") == 1
        assert read() == 2  # the script's own import
        assert await outcome(workers, "VALUE = 3") == 3  # what a reward writes is no edit
