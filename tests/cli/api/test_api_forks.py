"""Rewards and environments give the script's own results, or an error with the remedy."""

import os
import signal
import subprocess
import sys
import textwrap

import pytest
from scripts import PRELUDE, Project
from waiting import wait_for

from torchtitan_rl_ft.base.host import process
from torchtitan_rl_ft.base.run_folder import ProcessId
from torchtitan_rl_ft.task.plugins.forks import client
from torchtitan_rl_ft.task.plugins.forks.script import TITLE

pytestmark = [pytest.mark.extended, pytest.mark.cold, pytest.mark.timeout(180)]


@pytest.fixture
def project(tmp_path):
    return Project(tmp_path)


ECHO = """
import http.server, threading

class Echo(http.server.BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    def do_GET(self):
        head = f"HTTP/1.1 200 OK\\r\\nContent-Length: {len(self.path) - 1}\\r\\n\\r\\n"
        self.wfile.write((head + self.path[1:]).encode())
    def log_message(self, *_): pass

echo = http.server.ThreadingHTTPServer(("127.0.0.1", 0), Echo)
threading.Thread(target=echo.serve_forever, daemon=True).start()
URL = f"http://127.0.0.1:{echo.server_port}"
"""

# Each case sets up some state, and returns a function that depends on it.
CASES = """
import asyncio, concurrent.futures, contextvars, decimal, functools, json, os, random, signal
import sqlite3, sys, tempfile

def library_state():
    decimal.getcontext().prec = 3
    return lambda: decimal.Decimal(1) / 3

def registered_grader():
    grade = functools.singledispatch(lambda answer: 0)
    grade.register(str, lambda answer: 1)
    return lambda: grade("a")

def context_variable():
    bonus = contextvars.ContextVar("bonus", default=0)
    bonus.set(5)
    return lambda: bonus.get()

def database():
    db = sqlite3.connect(":memory:")
    db.executescript("create table t(x); insert into t values (7)")
    return lambda: db.execute("select x from t").fetchone()[0]

def http_client():
    import httpx
    client = httpx.Client(base_url=URL, trust_env=False)
    return lambda: client.get("/4").text

def torch_model():
    import torch
    torch.set_num_threads(2)
    model, x = torch.nn.Linear(1024, 1024), torch.ones(512, 1024)
    return lambda: round(model(x).mean().item(), 3)

def tokenizer():
    import tokenizers
    os.environ["TOKENIZERS_PARALLELISM"] = "true"
    words = tokenizers.Tokenizer(tokenizers.models.WordLevel({"a": 0}, "a"))
    return lambda: len(words.encode_batch(["a"] * 500))

def data_set():
    import datasets
    rows = datasets.Dataset.from_dict({"x": list(range(5000))})
    return lambda: rows.data.table.sort_by("x").num_rows + rows[3]["x"]

def event_loop():
    return lambda: asyncio.run(asyncio.sleep(0, 1))

def own_loop():
    loop = asyncio.new_event_loop()
    return lambda: loop.run_until_complete(asyncio.to_thread(int, "2"))

def unused_thread_pool():
    pools = iter([concurrent.futures.ThreadPoolExecutor(1) for _ in "ab"])
    return lambda: next(pools).submit(int, "1").result()

def alarm_handler():
    rung = []
    signal.signal(signal.SIGALRM, lambda *_: rung.append(1))
    return lambda: rung.clear() or signal.raise_signal(signal.SIGALRM) or len(rung)

def arguments():
    return lambda: sys.argv[1]

def reward(name, function):
    def score(prompt, response):
        assert threading.current_thread() is threading.main_thread()
        return float(function())
    score.__name__ = name
    return score
"""


@pytest.mark.parametrize("workers", [1, 2], ids=["in the script", "in a fork"])
def test_each_kind_of_state_gives_the_scripts_own_result(project, workers):
    script = """
        cases = [library_state, registered_grader, context_variable, database, http_client]
        cases += [torch_model, tokenizer, data_set, event_loop, own_loop, unused_thread_pool]
        rewards = [reward(case.__name__, case()) for case in (*cases, alarm_handler, arguments)]
        own = {each.__name__: each(None, None) for each in rewards}
        random.seed(0)
        rewards.append(reward("seeded", random.random))
        own["seeded"] = random.Random(0).random()
        async def cell():  # of a notebook
            return scores(rewards, rl__reward_workers=int(sys.argv[2]))
        print(json.dumps([own, asyncio.run(cell())]))
    """
    own, found = project.script(ECHO, CASES, script, arguments=["6", str(workers)])
    assert found == own and len(own) == 14 and own["library_state"] == 0.333


def test_a_script_may_have_closed_its_standard_input_and_output(project):
    script = """
        import json, os, subprocess
        def runs_a_program(prompt, response):
            print("text", flush=True)
            return subprocess.run("cat && echo text", shell=True).returncode == 0
        output = open(os.dup(1), "w")
        os.close(0), os.close(1)
        print(json.dumps(scores([runs_a_program], rl__reward_workers=2)), file=output)
        output.flush()
    """
    assert project.script(script) == {"runs_a_program": 1}


def test_an_async_client_that_a_notebook_has_used_connects_again(project):
    script = """
        import asyncio, httpx
        client = httpx.AsyncClient(base_url=URL, trust_env=False)
        async def asked(prompt, response):
            return int((await client.get("/4")).text)
        async def cell():
            await asked(None, None)
            scores(asked, rl__reward_concurrency=8)
            assert await asked(None, None) == 4
        asyncio.run(cell())
    """
    assert project.script(ECHO, script) == {"asked": 4}


GRADERS = """
import functools
@functools.singledispatch
def grade(answer): return 0.0
def score(prompt, response): return grade(response.text)
"""


def test_a_named_reward_sees_what_the_script_has_done_to_its_modules(project):
    late = "import mine\ndef late(prompt, response): return 10 * mine.grade('')"
    packaged = "BONUS = 0\ndef bonus(prompt, response): return BONUS"
    project.write(mine=GRADERS, late=late, task__bonus=packaged)
    (project.folder / "job.toml").write_text(
        '[rl]\nreward = ["src/mine.py:score", "src/late.py:late", "task.bonus:bonus", '
        '"src/train.py:own"]\n'
    )
    found = project.script("""
        import concurrent.futures, sys, mine, task.bonus
        def own(prompt, response): return LIMIT
        mine.grade.register(str, lambda answer: 1.0)
        task.bonus.BONUS, LIMIT = 2, 3
        with concurrent.futures.ThreadPoolExecutor() as pool:  # any thread may call it
            pool.submit(scores, None, "job.toml").result()
        assert "late" not in sys.modules
    """)
    assert found == {"score": 1, "late": 10, "bonus": 2, "own": 3}


# What the script sets up, what its reward then does, and what the error says.
LOST = {
    "a used thread pool": (
        "POOL = concurrent.futures.ThreadPoolExecutor(1); POOL.submit(int).result()",
        "POOL.submit(int, '1').result(timeout=30)",
        "a thread pool that the script has used. Create it on first use",
    ),
    "a process pool": (
        "POOL = multiprocessing.Pool(1)",
        "POOL.apply(int, '1')",
        "the script's multiprocessing pool. Create it on first use",
    ),
    "a loop in a thread": (
        "LOOP = asyncio.new_event_loop()\n"
        "threading.Thread(target=LOOP.run_forever, daemon=True).start()\n"
        "asyncio.run_coroutine_threadsafe(asyncio.sleep(0), LOOP).result()",
        "asyncio.run_coroutine_threadsafe(asyncio.sleep(0, 1), LOOP).result()",
        "the script's running event loop",
    ),
    "a grader behind pipes": (
        "CAT = subprocess.Popen('cat', stdin=-1, stdout=-1, bufsize=0)",
        "CAT.stdin.write(b'1') and int(CAT.stdout.read(1))",
        "a connection or a pipe that the script has opened. Create it on first use",
    ),
    "CUDA": (
        "import torch\nfrom torchtitan_rl_ft.task.plugins.forks import inheritance\n"
        "inheritance.cuda_initialized = lambda: True",
        "torch.ones(1).cuda().item()",
        "CUDA, which the script has initialized. Keep the script off the GPU",
    ),
}


@pytest.mark.parametrize("case", LOST)
def test_what_a_fork_lacks_is_an_error_even_if_the_reward_catches_it(project, case):
    setup, use, error = LOST[case]
    reward = f"""
        def score(prompt, response):
            try:
                return {use}
            except Exception:
                return 0.0
        scores(score, environment__error_reward=-1, rl__isolate_rewards=True)
    """
    imports = "import asyncio, concurrent.futures, multiprocessing, subprocess, threading"
    project.script(imports, setup, reward, code=1)
    assert f"a fork of the script cannot use {error}" in project.said.partition("ConfigError")[2]


DIFFERENCES = """
import concurrent.futures, gzip, json, multiprocessing, queue, subprocess, threading, time
import torchtitan_rl_ft

child, log, packed = subprocess.Popen("cat", stdin=-1), open("log", "w+"), gzip.open("log.gz", "wt")
asked, simple, answers = queue.Queue(), queue.SimpleQueue(), queue.SimpleQueue()
between, done = multiprocessing.Queue(), threading.Event()
thread = threading.Thread(target=threading.Event().wait, daemon=True)
thread.start()
USES = dict(
    child=lambda: child.poll() is None,
    thread=lambda: thread.is_alive(),
    event=lambda: done.wait(0.01),
    queue=lambda: asked.put(1),
    simple_queue=lambda: simple.put(1) or answers.get(timeout=0.01),
    process_queue=lambda: between.put(1),
    updated_file=lambda: print("fork", file=log),
    compressed_file=lambda: print("fork", file=packed),
    nothing=lambda: subprocess.run("true").returncode,
)
def score(prompt, response):
    try:
        return float(USES[prompt.text]() or 0)
    except Exception:
        return 0.0
"""

# Stands in for a job, and has one worker score each of the prompts in USES.
ONE_WORKER = """
import asyncio, os, runpy, torchtitan_rl_ft
from torchtitan_rl_ft.cli import dispatch
from torchtitan_rl_ft.base.host import caller
from torchtitan_rl_ft.task.plugins.workers.process import Cleanup
from torchtitan_rl_ft.task.rewards.spawning import spawn

async def job(spec):
    setup = dict(key="rl.reward", specs=[spec], seed=0, model_path=".", args={})
    worker, found = await spawn(setup, Cleanup()), {}
    await worker.ask(None, 100)
    for use in os.environ["USES"].split():
        response = dict(text="", token_ids=[], finish_reason="stop")
        request = dict(spec=spec, prompt=torchtitan_rl_ft.Prompt(use).to_json(), step=0)
        request |= dict(responses=[response], prompt_ids=[], sample=0)
        found[use] = (await worker.ask_overlapping(request, 100, lambda: None)).get("error", "")
    await worker.stop()
    return found

dispatch.run_job = lambda _, keys, __: caller.report(found=asyncio.run(job(keys["rl.reward"]))) or 0
runpy.run_module("torchtitan_rl_ft.cli.api.child", run_name="__main__")
"""


def test_a_fork_fails_a_call_that_would_differ_from_the_script(project):
    script = f"""
        import os
        from torchtitan_rl_ft.cli.api import job_process
        job_process.COMMAND, os.environ["USES"] = ("-c", {ONE_WORKER!r}), " ".join(USES)
        found = torchtitan_rl_ft.preview(None, {{"rl.reward": score, "rl.isolate_rewards": True}})
        for file in (log, packed):
            print("script", file=file), file.close()
        assert open("log").read() == gzip.open("log.gz", "rt").read() == "script\\n"
        print(json.dumps(found))
    """
    errors = project.script(DIFFERENCES, script)
    assert errors.pop("nothing") == ""
    named = {use: error.partition("cannot use ")[2].split()[:3] for use, error in errors.items()}
    of_thread = ["another", "thread", "of"]
    assert named == dict.fromkeys(["thread", "event", "queue", "simple_queue"], of_thread) | {
        "child": ["a", "child", "process"],
        "process_queue": ["the", "script's", "multiprocessing"],
        "updated_file": ["a", "file", "that"],
        "compressed_file": ["a", "compressed", "file"],
    }


def test_a_fork_logs_through_the_scripts_queues(project):
    script = """
        import logging.handlers, queue
        from loguru import logger
        logger.add("loguru.log", enqueue=True)
        records = queue.Queue()
        logging.handlers.QueueListener(records, logging.FileHandler("plain.log")).start()
        logging.root.addHandler(logging.handlers.QueueHandler(records))
        def bonus():
            logger.info("graded"), logging.warning("graded")
            return 3
        scores(None, environment__factory=Game)
        logger.remove()
    """
    assert project.script(GAME, script) == {"environment": 3}
    for name in ("loguru.log", "plain.log"):
        assert "graded" in (project.folder / name).read_text()


def test_a_wait_for_a_thread_of_the_script_ends_with_the_remedy(project):
    script = """
        import threading
        READY = threading.Event()
        def stuck(prompt, response): READY.wait()
        scores(stuck, rl__reward_timeout_s=1, rl__isolate_rewards=True)
    """
    project.script(script, code=1)
    assert "lacks the script's other threads" in project.said and "in stuck" in project.said


# Stands in for a job, and has eight workers score at once.
EIGHT_WORKERS = """
import asyncio, json, runpy, sys, types, torchtitan_rl_ft
from torchtitan_rl_ft.cli import dispatch
from torchtitan_rl_ft.base.host import caller
from torchtitan_rl_ft.task.plugins.workers.process import Cleanup
from torchtitan_rl_ft.task.rewards.spawning import spawn

async def calls(setup, number):
    worker = await spawn(setup, Cleanup())
    await worker.ask(None, 100)
    found = []
    for call in range(20):
        prompt = torchtitan_rl_ft.Prompt(str(100 * number + call)).to_json()
        response = dict(text="", token_ids=[], finish_reason="stop")
        request = dict(spec=setup["specs"][0], prompt=prompt, responses=[response])
        request |= dict(prompt_ids=[], sample=0, step=0)
        found.append((await worker.ask_overlapping(request, 100, lambda: None))["scores"][0])
    await worker.stop()
    return found

async def job(spec):
    setup = dict(key="rl.reward", specs=[spec], seed=0, model_path=".", args={})
    return await asyncio.gather(*(calls(setup, number) for number in range(8)))

dispatch.run_job = lambda _, keys, __: caller.report(found=asyncio.run(job(keys["rl.reward"]))) or 0
runpy.run_module("torchtitan_rl_ft.cli.api.child", run_name="__main__")
"""


def test_workers_share_no_connection_position_or_random_numbers(project):
    script = f"""
        import httpx, json, random, tempfile, torchtitan_rl_ft
        from torchtitan_rl_ft.cli.api import job_process
        job_process.COMMAND = "-c", {EIGHT_WORKERS!r}

        client = httpx.Client(base_url=URL, trust_env=False)
        client.get("/")
        scratch = tempfile.TemporaryDirectory()
        with open(scratch.name + "/digits", "wb") as file:
            file.write(bytes(range(30)))
        digits, log = open(file.name, "rb", buffering=0), open("log", "w")
        digits.read(1), log.write("h")

        def score(prompt, response):
            log.write("x")
            reply = int(client.get("/" + prompt.text).text)
            return dict(score=reply, digit=digits.read(1)[0], drawn=random.random())

        found = torchtitan_rl_ft.preview(None, {{"rl.reward": score, "rl.reward_workers": 8}})
        assert client.get("/1").text == "1" and digits.read(1)[0] == 1 and open(file.name)
        print(json.dumps(found))
    """
    found = project.script(ECHO, script)
    for number, calls in enumerate(found):
        assert [call["value"] for call in calls] == [100 * number + n for n in range(20)]
        assert [call["extras"]["digit"] for call in calls] == list(range(1, 21))
    assert len({call["extras"]["drawn"] for calls in found for call in calls}) == 160
    assert (project.folder / "log").read_text() == "h" + "x" * 160


def test_a_worker_reports_its_output_its_stack_and_its_exit(project):
    script = """
        import io, logging, os, sys
        sys.stdout = sys.stderr = cell = io.StringIO()
        logging.basicConfig(level=logging.INFO)
        def crash(prompt, response):
            print("printed"), logging.info("logged")
            os._exit(7)
        try:
            scores(crash, rl__isolate_rewards=True)
        except Exception as e:
            print(cell.getvalue(), e, file=sys.__stderr__)
    """
    project.script(script)
    for text in ("printed", "INFO:root:logged", "in crash", "its process ended (exit code 7)"):
        assert text in project.said


GAME = """
class Game:
    def reset(self, row, seed):
        return [{"role": "user", "content": "Go."}], []
    def step(self, message):
        return [], bonus(), True
"""


def test_an_environment_runs_in_a_fork(project):
    script = """
        import httpx, sqlite3
        client, db = httpx.Client(base_url=URL, trust_env=False), sqlite3.connect(":memory:")
        db.executescript("create table t(x); insert into t values (7)")
        bonus = lambda: int(client.get("/2").text) + db.execute("select x from t").fetchone()[0]
        bonus()
        scores(None, environment__factory=Game)
    """
    assert project.script(ECHO, GAME, script) == {"environment": 9}
    assert "imports the environment again" not in project.said


def test_another_interpreter_gets_a_copy(project):
    project.write(game=f"BONUS = 0\ndef bonus(): return BONUS\n{GAME}")
    script = """
        import game, sys
        game.BONUS = 4
        def played(environments, **_): return [game.BONUS * isinstance(environments[0], game.Game)]
        scores(played, environment__factory="game:Game", environment__python=sys.executable)
    """
    assert project.script(script) == {"environment": 4, "played": 4}


STUCK = """
import os, pathlib, subprocess, time
def stuck(prompt, response):
    orphan = subprocess.getoutput("setsid sleep 600 >/dev/null 2>&1 & echo $!")
    pathlib.Path("pids").write_text(f"{os.getppid()} {os.getpid()} {orphan}")
    time.sleep(600)
scores(stuck, rl__isolate_rewards=True)
"""


@pytest.fixture
def stuck(project):
    """A script whose reward hangs, then its fork server, its worker and an orphan of that."""
    project.write(train=PRELUDE + textwrap.dedent(STUCK))
    command, file = [sys.executable, "src/train.py"], project.folder / "pids"
    with subprocess.Popen(command, cwd=project.folder, stderr=subprocess.PIPE, text=True) as script:
        pids = wait_for(lambda: file.exists() and file.read_text().split(), "the reward", 100)
        started = [ProcessId.of(int(pid)) for pid in pids]
        yield script, *started
        script.kill()
        for each in started:
            process.kill(each)


@pytest.mark.parametrize("signum", [signal.SIGKILL, signal.SIGINT])
def test_no_process_outlives_the_script(stuck, signum):
    script, *started = stuck
    assert process.command_line(started[0].pid).strip() == TITLE
    variables = process.proc_file(started[1].pid, "environ").decode().split("\0")
    folder = dict(each.split("=", 1) for each in variables if each)[client.SERVER_ENV]
    assert os.stat(folder).st_mode & 0o077 == 0
    script.send_signal(signum)
    wait_for(lambda: not any(each.alive() for each in started), "their end", 60)
    wait_for(lambda: not os.path.exists(folder))


def test_nothing_stands_in_for_a_killed_fork_server(stuck):
    script, forks, worker, _ = stuck
    process.kill(forks)
    assert script.wait() == 1 and not worker.alive()
    assert "Run the script again" in script.stderr.read().splitlines()[-1]


def test_calls_in_several_threads_have_their_own_state(project):
    found = project.script("""
        import concurrent.futures, contextvars, json
        bonus = contextvars.ContextVar("bonus")
        def call(value):
            bonus.set(value)
            return scores(lambda prompt, response: bonus.get())["lambda"]
        with concurrent.futures.ThreadPoolExecutor() as pool:
            print(json.dumps(list(pool.map(call, [1, 2]))))
    """)
    assert found == [1, 2]
