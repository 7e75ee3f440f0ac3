"""What a program of the `code` reward can reach, and what happens if its sandbox fails."""

import asyncio
import contextlib
import math
import os
import shutil
import socket
import subprocess
import sys
import tracemalloc
import uuid
from concurrent.futures import ThreadPoolExecutor

import psutil
import pytest
from code_sandbox import needs_sandbox
from rollout_parts import context
from waiting import wait_for

from torchtitan_rl_ft import run_python
from torchtitan_rl_ft.base.host import oom_kills
from torchtitan_rl_ft.config.errors import ConfigError
from torchtitan_rl_ft.config.resolve import resolve
from torchtitan_rl_ft.job.preflight.checks import host as host_checks
from torchtitan_rl_ft.job.preflight.start import Command, Start
from torchtitan_rl_ft.task.data.code_tests import Scripts
from torchtitan_rl_ft.task.plugins.failures import always_waits
from torchtitan_rl_ft.task.plugins.protocols import Prompt, Response
from torchtitan_rl_ft.task.rewards.programs import confinement, sandbox
from torchtitan_rl_ft.task.rewards.programs.outputs import same_output
from torchtitan_rl_ft.task.rewards.programs.reward import passes
from torchtitan_rl_ft.task.rewards.programs.runner import MAX_THREADS
from torchtitan_rl_ft.task.rewards.programs.sandbox import Limits, SandboxFailed
from torchtitan_rl_ft.task.rewards.programs.trial import call_timeout_s
from torchtitan_rl_ft.task.rewards.weighted import open_rewards

pytestmark = needs_sandbox

LIMITS = Limits(10, 256, True)
ONE = Scripts([("", "1")])


@pytest.fixture(params=["Landlock", "its first ABI", "bubblewrap"])
def each_sandbox(request, monkeypatch):
    abi = confinement.landlock_abi()
    if not (shutil.which("bwrap") if request.param == "bubblewrap" else abi):
        pytest.skip(f"needs {request.param}")
    abi = {"its first ABI": 1, "bubblewrap": 0}.get(request.param, abi)
    monkeypatch.setattr(sandbox, "landlock_abi", lambda: abi)


def works(statement, memory_mb=256, **options):
    source = f"import os, socket\ntry: {statement}\nexcept (OSError, MemoryError): print('no')"
    result = run_python(source, memory_mb=memory_mb, **options)
    assert not result.stderr
    return result.exit_code == 0 and result.stdout != "no\n"


def test_the_result_of_a_script():
    result = run_python("print(input())\n1 / 0", "é")
    assert (result.stdout, result.exit_code, result.exceeded) == ("é\n", 1, "")
    assert "line 2" in result.stderr and "harness" not in result.stderr
    assert run_python("while True: pass", time_s=0.1).exceeded == "time"
    assert run_python("print(' ' * (65 << 20))").exceeded == "output"
    with pytest.raises(ValueError, match="must be positive"):
        run_python("", time_s=0)


def test_files_are_out_of_reach(tmp_path, each_sandbox):
    (secret := tmp_path / "secret").write_text("1")
    before = secret.stat()
    for statement in (
        "open(p)",
        "open(p, 'a')",
        "open(p + '2', 'w')",
        "os.listdir(os.path.dirname(p))",
        "os.remove(p)",
        "os.rename(p, 'own')",
        "os.link(p, 'own')",
        "os.symlink(p, 'own'); open('own')",
        "os.truncate(p, 0)",
        "os.open(p, os.O_ACCMODE | os.O_TRUNC)",
        "os.chown(p, -1, os.getgid())",
        "os.setxattr(p, 'user.a', b'')",
    ):
        assert not works(f"p = '{secret}'; {statement}"), statement
    works(f"os.chmod('{secret}', 0); os.utime('{secret}', (0, 0))")
    assert secret.stat() == before and secret.stat().st_ctime_ns == before.st_ctime_ns
    assert works(f"open('{secret}')", sandbox=False)


def test_a_library_can_be_read_but_not_emptied(tmp_path, monkeypatch, each_sandbox):
    (library := tmp_path / "library").write_text("1")
    readable = [*sandbox._readable(), str(library)]
    monkeypatch.setattr(sandbox, "_readable", lambda: readable)
    sandbox.close_idle()
    try:
        assert works(f"open('{library}')") and not works(f"open('{library}', 'a')")
        assert not works(f"os.open('{library}', os.O_RDONLY | os.O_TRUNC)")
    finally:
        sandbox.close_idle()
    assert library.read_text() == "1"


@pytest.mark.parametrize("sandboxed", [True, False])
def test_servers_and_processes_are_out_of_reach(sandboxed):
    with (
        socket.create_server(("127.0.0.1", 0)) as server,
        subprocess.Popen(["cat"], stdin=subprocess.PIPE) as other,
    ):
        for statement in (
            f"socket.create_connection({server.getsockname()})",
            "socket.socketpair(type=socket.SOCK_DGRAM)",
            f"os.kill({other.pid}, 9)",
            f"import fcntl; fcntl.fcntl(os.pipe()[0], fcntl.F_SETOWN, {other.pid})",
            "os.fork() or os._exit(0)",
        ):
            assert not works(statement, sandbox=sandboxed), statement
        assert other.poll() is None


def test_variables_are_out_of_reach(monkeypatch, each_sandbox):
    monkeypatch.setenv("A_TEST_SECRET", "1")
    sandbox.close_idle()
    assert "SECRET" not in run_python("import os; print(os.environ)").stdout
    for name in ("environ", "mem", "fd/2"):
        assert not works(f"open(f'/proc/{{os.getppid()}}/{name}')")


def test_each_run_has_a_small_folder_of_its_own(each_sandbox):
    assert works("open('left', 'w')") and not works("open('left')")
    fill = "import os, time\nkept = []\nfor i in range({}):\n kept += [open(f'{{i}}', 'wb')]\n"
    fill += " kept[-1].truncate(30 << 20)\n {}\ntime.sleep({})"
    assert run_python(fill.format(2, "", 0.1)).exit_code == 0
    for removal in ("", "os.remove(f'{i}')"):
        assert run_python(fill.format(3, removal, 60), time_s=60).exceeded == "files"


@pytest.mark.extended
def test_no_folder_is_left():
    source = "import os\nprint(os.getcwd())\nfor _ in range(1500): os.mkdir('a'); os.chdir('a')"
    folder = run_python(source.replace("())", "(), flush=True)")).stdout.strip()
    assert folder and not os.path.exists(folder)


def test_memory_is_limited():
    assert works("bytes(100 << 20)") and not works("bytes(300 << 20)")
    assert run_python("import numpy; bytes(9 << 20)", memory_mb=1).exit_code


@pytest.mark.extended
def test_empty_files_count():
    source = "import time\nfor i in range(17_000): open(str(i), 'w').close()\ntime.sleep(60)"
    assert run_python(source, time_s=60).exceeded == "files"


def test_a_flood_of_words_takes_little_of_the_hosts_memory():
    printed = "1\n" * 500_000
    tracemalloc.start()
    try:
        assert not same_output(printed, "1")
        assert tracemalloc.get_traced_memory()[1] < 3 * len(printed)
    finally:
        tracemalloc.stop()


@pytest.mark.parametrize(
    "statement",
    [
        "os.execv('/bin/true', ['true'])",
        "import subprocess; subprocess.run('true')",
        "import mmap; mmap.mmap(-1, 4096)",
        "import ctypes; os.close(ctypes.CDLL(None).memfd_create(b'a', 0))",
        "import ctypes; os.stat('.' * (ctypes.CDLL(None).shmget(0, 4096, 0o600) >= 0))",
        "import ctypes; os.stat('.' * (ctypes.CDLL(None).unshare(0x10000000) == 0))",
        "import resource; resource.prlimit(os.getppid(), resource.RLIMIT_NOFILE)",
        "os.nice(1)",
        "open('/proc/self/autogroup', 'w')",
    ],
)
def test_a_program_cannot_get_around_its_limits(statement):
    assert not works(statement)


def test_what_programs_usually_do_still_works():
    assert works("import resource; resource.setrlimit(resource.RLIMIT_STACK, (1 << 24, 1 << 24))")
    assert works("import asyncio; asyncio.run(asyncio.to_thread(int))", 2048)
    assert works("import shutil; open('a', 'w'); shutil.copy2('a', 'b')")
    assert works(
        "import tempfile; tempfile.TemporaryFile(); tempfile.TemporaryDirectory().cleanup()"
    )
    assert works("import signal; signal.signal(14, print); signal.raise_signal(14)")


THREADS = """
import _thread, time
_thread.stack_size(1 << 16)
for _ in range({}):
    _thread.start_new_thread(time.sleep, (60,))
time.sleep({})
"""


def test_threads_are_limited():
    assert run_python(THREADS.format(MAX_THREADS - 1, 0.1)).exit_code == 0
    assert run_python(THREADS.format(MAX_THREADS, 60), time_s=60).exceeded == "threads"


def test_all_inputs_together_have_a_limit():
    source = "import time\nwhile time.process_time() < 0.1: pass\nprint(1)"
    limits = Limits(0.25, 256, True)
    assert [passes(source, Scripts(ONE.cases * n), limits) for n in (3, 26)] == [True, False]


def test_waiting_for_a_core_does_not_count():
    """The program shares a core with three loops of this test."""
    core = max(os.sched_getaffinity(0))
    source = "import time\nend = time.time() + 2\nwhile time.time() < end: pass\nprint(1)"
    loop = [sys.executable, "-S", "-c", "import time\nwhile time.process_time() < 9: 0"]

    def on_one_core():
        os.sched_setaffinity(0, [core])
        sandbox.close_idle()  # a runner keeps the cores with which it has started
        loops = [subprocess.Popen(loop, start_new_session=True) for _ in range(3)]
        try:
            return passes(source, ONE, Limits(1, 256, True))
        finally:
            sandbox.close_idle()
            for each in loops:
                each.kill()
                each.wait()

    with ThreadPoolExecutor() as pool:
        assert pool.submit(on_one_core).result()


def sleeper():
    """A program that sleeps, and a function that finds its process."""
    name = uuid.uuid4().hex

    def is_it(process):
        with contextlib.suppress(OSError, psutil.Error):
            return os.path.exists(f"/proc/{process.pid}/cwd/{name}")

    source = f"import time\nopen('{name}', 'w')\ntime.sleep(40)"
    return source, lambda: list(filter(is_it, psutil.Process().children(recursive=True)))


def _command(process):
    try:
        return process.cmdline()
    except psutil.Error:
        return []


async def test_no_process_outlives_a_killed_worker():
    source, find = sleeper()
    rewards = await open_rewards(resolve(["--rl.reward=code"]), context(), pytest.fail)
    try:
        prompt = Prompt("1>", columns={"tests": "assert f()"})
        call = asyncio.create_task(
            rewards.judge(prompt, [Response(f"```python\n{source}\n```", [], "stop")])
        )
        await asyncio.to_thread(wait_for, find)
        worker = next(p for p in find()[0].parents() if p.ppid() == os.getpid())
        processes = worker.children(recursive=True)
        worker.kill()
        assert (await call).scores["code"][0].error
        await asyncio.to_thread(wait_for, lambda: not any(map(_command, processes)))
    finally:
        await rewards.close()


def test_a_killed_sandbox_is_a_failed_call_without_a_penalty():
    source, find = sleeper()
    with ThreadPoolExecutor() as pool:
        call = pool.submit(passes, source, ONE, LIMITS)
        wait_for(find)
        folder = find()[0].cwd()
        find()[0].parent().kill()
        assert isinstance(call.exception(), SandboxFailed) and always_waits(call.exception())
    assert not os.path.exists(folder)


def test_a_host_without_memory_gives_no_verdict(monkeypatch):
    monkeypatch.setattr(oom_kills, "count", iter(range(9)).__next__)
    with pytest.raises(SandboxFailed, match="ran out of memory"):
        passes("import os; os.kill(os.getpid(), 9)", ONE, LIMITS)


async def test_the_keys_reach_the_workers_and_the_usual_timeout_does_not_apply():
    keys = ["--rl.reward=code,exact_match", "--rl.code_time_s=1"]
    rewards = await open_rewards(resolve(keys), context(), pytest.fail)
    try:
        sources = "f = lambda: 1", "import time; time.sleep(3); f = lambda: 1"
        responses = [Response(f"```python\n{source}\n```", [], "stop") for source in sources]
        prompt = Prompt("1>", "1", columns={"tests": "assert f()"})
        judged = await rewards.judge(prompt, responses)
        assert [score.value for score in judged.scores["code"]] == [1, 0]
        assert rewards.sets[0].workers.settings.workers == len(os.sched_getaffinity(0))
        assert [each.workers.settings.timeout_s for each in rewards.sets] == [60, 30]
    finally:
        await rewards.close()


async def test_no_other_reward_trains_on_a_row_that_needs_no_program():
    rewards = await open_rewards(resolve(["--rl.reward=code,exact_match"]), context(), pytest.fail)
    try:
        prompts = (
            Prompt("1>", "1", columns={"tests": t}) for t in ("assert f()", "assert not f()")
        )
        good, bad = [await rewards.judge(p, [Response("1", [], "stop")]) for p in prompts]
        assert good.rewards == [1] and math.isnan(bad.rewards[0])
    finally:
        await rewards.close()


def test_the_users_timeout_holds_or_is_refused():
    assert call_timeout_s(resolve(["--rl.reward_timeout_s=250"])) == 250
    start = Start(resolve(["--rl.reward=code", "--rl.reward_timeout_s=30"]), Command.RUN)
    with pytest.raises(ConfigError, match="= 30 is too short.*raise it to 200"):
        list(host_checks.sandbox(start))


@pytest.mark.parametrize("bwrap", ["", "echo 'bwrap: no namespaces' >&2; exit 1"])
async def test_a_host_without_a_sandbox(tmp_path, monkeypatch, bwrap):
    def found(command, *keys):
        return [(f.ok, f.text) for f in host_checks.sandbox(Start(resolve([*keys]), command))]

    assert found(Command.DOCTOR)[0][0] is True
    monkeypatch.setattr(sandbox, "landlock_abi", lambda: 0)
    monkeypatch.setenv("PATH", str(tmp_path))
    if bwrap:
        (tmp_path / "bwrap").write_text(f"#!/bin/sh\n{bwrap}")
        (tmp_path / "bwrap").chmod(0o755)
    ((ok, text),) = found(Command.RUN, "--rl.reward=code")
    assert ok is False and ("no namespaces" if bwrap else "not installed") in text
    assert "with Landlock enabled" in text and "rl.code_sandbox = false" in text
    assert found(Command.DOCTOR) == [(None, text)]
    assert (
        found(Command.RUN) == found(Command.RUN, "--rl.reward=code", "--rl.no-code-sandbox") == []
    )
    with pytest.raises(ConfigError, match="with Landlock enabled"):
        await open_rewards(resolve(["--rl.reward=code"]), context(), pytest.fail)
