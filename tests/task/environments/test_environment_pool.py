"""The workers of an environment: reuse, isolation, faults and seeds."""

import asyncio
import os
import re
import signal
import sys
import venv

import pytest
from environment_pools import ROW, call, opened, reply, started
from waiting import until

from torchtitan_rl_ft.base.host import process
from torchtitan_rl_ft.base.run_folder import START_NUMBER_ENV, ProcessId
from torchtitan_rl_ft.config.errors import ConfigError
from torchtitan_rl_ft.task.environments import names
from torchtitan_rl_ft.task.environments.pool import InstanceLost

CODE = '''
import asyncio, os, pathlib, random, subprocess, sys, time
from torchtitan_rl_ft.task.environments.protocol import Busy, warn
HERE = pathlib.Path(__file__).parent
IMPORTER = os.getpid()

def run(code: str):
    """Evaluate.

    Args:
        code: An expression.
    """
    return eval(code)

def gated():
    with open(HERE / "calls", "a") as calls:
        calls.write("x")
    while not (HERE / "go").exists():
        time.sleep(0.01)
    return os.getpid()

class Own:
    def reset(self, row, seed):
        self.seen = []
        exec(row.get("code", ""))
        return row["prompt"], []

    async def step(self, message):
        value = eval(message["tool_calls"][0]["function"]["arguments"]["code"])
        self.seen.append(value)
        return value if type(value) is tuple else ([{"role": "user", "content": value}], 1, False)

    def state_dict(self):
        return self.seen

    def load_state_dict(self, state):
        self.seen = state

class OneSeat:
    seat = None

    def reset(self, row, seed):
        if (HERE / "seat").exists():
            (HERE / "refused").touch()
            raise Busy("full")
        self.seat = HERE / "seat"
        self.seat.touch()
        return row["prompt"], []

    def step(self, message):
        time.sleep(0.1)
        return [], None, False

    def close(self):
        if self.seat:
            self.seat = self.seat.unlink()
'''
CHILD = "subprocess.Popen(['sleep', '100'], start_new_session={}).pid"


async def run(instance, code, turn=1):
    step = await instance.step(reply(call("run", code=code)), "e", turn)
    return step.messages[0]["content"]


def living(folder):
    workers = names.IDLE, names.PLAYING, names.STEPPING, names.ORPHAN
    return names.find(folder / "run", names.TEMPLATE, *workers)


async def test_workers_are_forked_bounded_reused_and_replaced(tmp_path):
    async with opened(tmp_path, CODE, tools="@run", workers=2) as pool:
        assert (pool.recovery, pool.has_reward) == ("resume", False)
        first, second = await started(pool), await started(pool)
        waiting = asyncio.create_task(started(pool))
        (template,) = names.find(tmp_path / "run", names.TEMPLATE)
        assert await run(first, "IMPORTER") == await run(second, "IMPORTER") == str(template.pid)
        pid = await run(first, "os.getpid()")
        assert not waiting.done()
        first.release()
        assert await run(third := await waiting, "os.getpid()") == pid
        third.release()
        await until(lambda: pool._idle, timeout_s=None)  # its name changes before it has answered
        assert names.find(tmp_path / "run", names.IDLE)
        os.kill(int(pid), signal.SIGKILL)
        process.kill(template)
        fourth = await started(pool)
        assert await run(fourth, "IMPORTER") != await run(second, "IMPORTER")
        assert await run(fourth, "hash('a')") == await run(second, "hash('a')")
        assert pool.warnings == []
    assert living(tmp_path) == []


@pytest.mark.extended
@pytest.mark.parametrize(
    "line",
    [
        "import sqlite3; db = sqlite3.connect(HERE / 'db')",
        "import threading; threading.Thread(target=time.sleep, args=[99], daemon=True).start()",
    ],
)
async def test_an_import_that_forks_cannot_share_is_repeated(tmp_path, line):
    async with opened(tmp_path, CODE + line, tools="@run") as pool:
        for _ in range(2):
            assert await run(await started(pool), "IMPORTER == os.getpid()") == "True"


async def test_files_output_and_odd_results_do_no_harm(tmp_path):
    (tmp_path / "index").write_text("abc")
    code = CODE + "index = open(HERE / 'index', 'rb', 0); log = open(HERE / 'log', 'a')\n"
    async with opened(tmp_path, code + "print(index.read(1))", tools="@run") as pool:
        for _ in range(2):
            instance = await started(pool)
            assert await run(instance, "index.read(1), IMPORTER == os.getpid()") == "(b'b', False)"
            await run(instance, "warn('once')")
        assert await run(instance, "print(chr(0xd800)) or sys.stdin.read()") == ""
        assert await run(instance, "'é' + chr(0xd800)") == "é?"
        assert await run(instance, "asyncio.run(asyncio.sleep(0, {1}))") == "{1}"
        huge = await run(instance, "'<' + 'x' * 70_000_000 + '>'")
        assert len(huge) < 300_000 and huge[0] + huge[-1] == "<>"
        assert pool.warnings == ["once"]


async def test_an_exit_or_a_cancelled_call_costs_one_instance_and_its_subprocesses(tmp_path):
    async with opened(tmp_path, CODE, tools="@run", workers=2) as pool:
        bystander = await started(pool)
        for code, message in {
            "os._exit(3)": "exit code 3",
            "os._exit(4) if os.fork() else time.sleep(100)": "exit code 4",
            "sys.exit(5)": "SystemExit: 5",
            "exec('raise ConnectionResetError')": "ConnectionResetError",
        }.items():
            instance = await started(pool)
            child = ProcessId.of(int(await run(instance, CHILD.format(False))))
            with pytest.raises(InstanceLost, match=message):
                await run(instance, code)
            instance.release()
            await process.wait_exit(child)
        instance = await started(pool)
        running = asyncio.create_task(run(instance, "gated()"))
        await until((tmp_path / "calls").exists, timeout_s=None)
        running.cancel()
        instance.release()
        assert await run(await started(pool), "2") == await run(bystander, "2") == "2"
        assert names.find(tmp_path / "run", names.STEPPING) == []


async def test_a_hang_is_killed_and_logs_its_stack(tmp_path, capfd):
    async with opened(tmp_path, CODE, tools="@run", timeout_s=1.0) as pool:
        instance, other = await started(pool), await started(pool)
        child = ProcessId.of(int(await run(instance, CHILD.format(True))))
        hangs = run(instance, "gated()"), run(other, "asyncio.sleep(100)")
        errors = await asyncio.gather(*hangs, return_exceptions=True)
        assert [e.failure.timed_out for e in errors] == [True] * 2 and not child.alive()
    log = capfd.readouterr().err
    assert "in gated" in log and "in sleep" in log


async def test_workers_that_hang_together_log_whole_stacks(tmp_path, capfd):
    code = CODE + "def deep(n):\n    return deep(n - 1) if n else time.sleep(100)\n"
    async with opened(tmp_path, code, tools="@run", timeout_s=1.0) as pool:
        hangs = [run(await started(pool), "deep(59)") for _ in range(4)]
        await asyncio.gather(*hangs, return_exceptions=True)
    frames = r'(?:  File "[^"]+", line \d+ in deep\n){60}'
    assert len(re.findall(frames, capfd.readouterr().err)) == 4


async def test_another_interpreter_sees_none_of_our_packages(tmp_path, monkeypatch):
    venv.create(tmp_path / "venv", symlinks=True)
    monkeypatch.setenv("PYTHONPATH", os.path.dirname(pytest.__path__[0]))
    async with opened(tmp_path, CODE, tools="@run", python=f"{tmp_path}/venv/bin/python") as pool:
        instance = await started(pool)
        assert await run(instance, "sys.prefix") == f"{tmp_path}/venv"
        for module in ("pytest", "seeding"):
            assert "No module" in await run(instance, f"__import__('{module}')")


async def test_functions_draw_by_seed_and_turn(tmp_path):
    draw = "random.random(), __import__('numpy').random.rand()"
    async with opened(tmp_path, CODE, tools="@run") as pool:
        instance = await started(pool, 7)
        first, second = await run(instance, draw, 1), await run(instance, draw, 2)
        assert first != second == await run(await started(pool, 7), draw, 2)
        await instance.reset(ROW, 8)
        assert await run(instance, draw, 1) != first


async def test_a_snapshot_continues_the_generator_that_reset_seeded(tmp_path):
    row = ROW | {"code": "random.seed(0)"}
    async with opened(tmp_path, CODE, factory="@Own", recovery="resume") as pool:
        lost, new = await started(pool, row=row), await started(pool, row=row)
        step = await lost.step(reply(call("run", code="random.randrange(100)")), "e", 1)
        await new.restore(step.snapshot)
        assert await run(new, "[*self.seen, random.randrange(100)]", 2) == "[49, 97]"


async def test_a_result_of_the_wrong_shape_is_named(tmp_path):
    async with opened(tmp_path, CODE, factory="@Own") as pool:
        assert (pool.recovery, pool.has_reward) == ("replay", True)
        for result, expected in {
            "[], 1": r"\(messages, reward, done\)",
            "'hi', 1, True": "a list of messages",
            "[{'content': 'hi'}], 1, True": 'a message with "role"',
            "[], 'won', True": "a number",
            "[], float('nan'), True": "a finite reward",
            "[], 1, {}": "True or False",
            "[{'type': 'image', 'image': 1}]": "text",
        }.items():
            with pytest.raises(InstanceLost, match=f"step: expected {expected}"):
                await run(await started(pool), result)


@pytest.mark.extended
async def test_a_busy_environment_is_awaited_while_episodes_advance(tmp_path):
    async with opened(tmp_path, CODE, factory="@OneSeat", timeout_s=1.0) as pool:
        seated = await started(pool)
        waiting = asyncio.create_task(started(pool))
        await until((tmp_path / "refused").exists, timeout_s=None)
        for turn in range(20):  # longer than the timeout
            await seated.step(reply(), "e", turn)
        seated.release()
        await waiting
        with pytest.raises(InstanceLost, match="stays busy.*full"):
            await started(pool)
    assert not (tmp_path / "seat").exists()  # the pool closes the episodes that still run


async def test_the_control_repeats_a_reset_beside_the_last_worker(tmp_path, monkeypatch):
    monkeypatch.setattr("torchtitan_rl_ft.task.plugins.controls.FRESH_S", 0)
    async with opened(tmp_path, CODE, factory="@Own", workers=1) as pool:
        assert not await pool.control.works()
        await started(pool, row=ROW | {"code": "assert not (HERE / 'down').exists()"})
        assert await pool.control.works()
        (tmp_path / "down").touch()
        assert not await pool.control.works()
        assert len(names.find(tmp_path / "run", names.IDLE, names.PLAYING)) == 1


async def test_the_control_takes_only_a_free_seat_and_leaves_it(tmp_path, monkeypatch):
    monkeypatch.setattr("torchtitan_rl_ft.task.plugins.controls.FRESH_S", 0)
    code = CODE.replace("if self.seat:", "if self.seat and not time.sleep(0.2):")
    async with opened(tmp_path, code, factory="@OneSeat") as pool:
        seated = await started(pool)
        assert not await pool.control.works()
        seated.release()
        assert await pool.control.works() and not (tmp_path / "seat").exists()


async def test_a_kill_during_the_first_import_is_survived(tmp_path):
    (tmp_path / "once").touch()
    code = CODE + "if (HERE / 'once').exists(): os.remove(HERE / 'once'); os.kill(IMPORTER, 9)"
    async with opened(tmp_path, code, tools="@run") as pool:
        assert await run(await started(pool), "1") == "1"


@pytest.mark.extended
@pytest.mark.parametrize(
    ("code", "keys", "message"),
    [
        (CODE, {"factory": "@OneSeat", "recovery": "resume"}, "lacks state_dict"),
        (CODE, {"factory": "@Own", "tools": "@run"}, "cannot use environment.tools"),
        (CODE, {"factory": "@run"}, "'code'; .* belongs in environment.tools"),
        ("import os; os._exit(3)", {"tools": "@run"}, "environment.tools.*exit code 3"),
    ],
    ids=["resume", "tools", "arguments", "exit"],
)
async def test_refusals_leave_no_process(tmp_path, code, keys, message):
    with pytest.raises(ConfigError, match=message):
        async with opened(tmp_path, code, **keys):
            pass
    assert living(tmp_path) == []


ROLE = """
import asyncio, os, pathlib, sys
from environment_pools import call, opened, reply, started
async def main(folder, code):
    async with opened(pathlib.Path(folder), code, factory="@Own", recovery="resume") as pool:
        print(os.getpid(), flush=True)
        await started(pool)
        await (await started(pool)).step(reply(call("run", code="gated()")), "e", 1)
asyncio.run(main(*sys.argv[1:]))
"""


@pytest.fixture
async def kill_role_in_a_step(tmp_path, monkeypatch):
    """Kills the role and its descendants, as a supervisor does. Returns its parent, a shell."""
    monkeypatch.setenv(START_NUMBER_ENV, "1")
    shells = []

    async def kill():
        shell = await asyncio.create_subprocess_exec(
            *("sh", "-c", '"$@"; read _', "sh", sys.executable, "-c", ROLE),
            *(tmp_path, CODE),
            env={**os.environ, "PYTHONPATH": os.pathsep.join(sys.path)},
            stdin=asyncio.subprocess.PIPE,
            stdout=asyncio.subprocess.PIPE,
        )
        shells.append(shell)
        role = ProcessId.of(int(await shell.stdout.readline()))
        await until((tmp_path / "calls").exists, timeout_s=None)
        await process.kill_sessions([role], float("inf"))
        await until(lambda: len(living(tmp_path)) <= 1, timeout_s=None)
        return shell

    yield kill
    for shell in shells:
        await shell.communicate(b"\n")


async def test_a_step_outlives_its_role_and_is_not_repeated(tmp_path, kill_role_in_a_step):
    await kill_role_in_a_step()
    (orphan,) = living(tmp_path)
    async with opened(tmp_path, CODE, factory="@Own", recovery="resume") as pool:
        instance = await started(pool)
        step = asyncio.create_task(run(instance, "gated()"))
        await started(pool)
        assert not step.done()
        (tmp_path / "go").touch()
        assert await step == str(orphan.pid)
        assert (tmp_path / "calls").read_text() == "x"
        assert await run(instance, "self.seen[:]", 2) == f"[{orphan.pid}]"
        await process.wait_exit(orphan)
        (file,) = (tmp_path / "run/plugins/steps").iterdir()
        instance.release()
        await until(lambda: not file.exists(), timeout_s=None)


async def test_a_step_does_not_outlive_the_supervisor(tmp_path, kill_role_in_a_step):
    supervisor = await kill_role_in_a_step()
    (orphan,) = living(tmp_path)
    supervisor.kill()
    await process.wait_exit(orphan)
    assert living(tmp_path) == []


async def test_a_fork_leaves_a_dead_workers_exit_code_for_the_pool(tmp_path, monkeypatch):
    async def late(target, poll_s):  # as in a busy pool
        await until(lambda: not target.alive(), timeout_s=30)
        await may_look.wait()
        return process._returncode(process._stat(target.pid))

    may_look = asyncio.Event()
    monkeypatch.setattr(process, "wait_exit", late)
    async with opened(tmp_path, CODE, factory="@Own") as pool:
        dead = (await pool.acquire())._worker
        process.kill(dead.id)
        await until(lambda: not dead.id.alive(), timeout_s=30)
        await pool.acquire()
        may_look.set()
        await until(lambda: dead.ended, timeout_s=30)
        assert dead.returncode == -signal.SIGKILL
        await pool.acquire()
        assert not os.path.exists(f"/proc/{dead.id.pid}")
