"""The OpenEnv adapter against a real server on loopback."""

import asyncio
import contextlib

import pytest
from environment_pools import opened
from openenv_process import serve
from optional_libraries import INSTALL_S

from torchtitan_rl_ft.config.errors import ConfigError
from torchtitan_rl_ft.task.environments.adapters.openenv import load
from torchtitan_rl_ft.task.environments.pool import InstanceLost
from torchtitan_rl_ft.task.environments.protocol import Busy

pytestmark = [pytest.mark.extended, pytest.mark.timeout(INSTALL_S + 180)]

ROW = {"prompt": []}


@pytest.fixture(scope="module")
def url():
    with serve() as url:
        yield url


@pytest.fixture
async def connect():
    async with contextlib.AsyncExitStack() as stack:

        def connect(url, **options):
            session = load(url, options)()
            stack.push_async_callback(session.close)
            return session

        yield connect


def reply(name, *arguments, **more):
    calls = [{"function": {"name": name, "arguments": each}, **more} for each in arguments]
    return {"content": "", "tool_calls": calls}


def move(*directions, **more):
    return reply("step", *({"direction": each} for each in directions), **more)


async def test_the_action_is_a_tool_and_calls_stop_at_the_end(url, connect):
    walk = connect(f"{url}/walk")
    messages, (tool,) = await walk.reset({"prompt": [{"role": "user", "content": "Go."}]}, 0)
    assert messages == [{"role": "user", "content": "Go.\n\nposition: 0\ngoal: 2"}]
    assert tool["function"]["description"] == "Walk one cell."
    parameters = tool["function"]["parameters"]
    assert list(parameters["properties"]) == parameters["required"] == ["direction"]
    assert parameters["$defs"]["Direction"]["enum"] == ["left", "right"]
    seen = [{"role": "tool", "name": "step", "content": f"position: {n}\ngoal: 2"} for n in (1, 2)]
    assert await walk.step(move("right", "right", "right")) == (seen, 0.75, True)


async def test_reset_gets_the_seed_the_columns_and_the_options(url, connect):
    fields = ["position", "goal", "metadata.seed"]
    walk = connect(f"{url}/walk/ws".replace("http", "ws"), goal=9, fields=fields)
    (message,), _ = await walk.reset({**ROW, "start": 4, "seed": None}, 2**40 + 7)
    assert message["content"] == "position: 4\ngoal: 9\nmetadata.seed: 7"


@pytest.mark.parametrize(
    ("message", "text"),
    [
        (move("up"), "direction: Input should be 'left' or 'right'"),
        (move("left"), "There is a wall."),
        (move("right", error="Too many calls."), "Too many calls."),
        (reply("jump", {"direction": "right"}), "Call the tool step to act."),
        ({"content": "right"}, "Call the tool step to act."),
    ],
)
async def test_an_invalid_action_is_an_observation(url, connect, message, text):
    walk = connect(f"{url}/walk", invalid_reward=-2)
    await walk.reset(ROW, 0)
    (seen,), reward, done = await walk.step(message)
    assert (seen["content"], seen["error"], reward, done) == (text, True, -2, False)
    assert (await walk.step(move("right")))[0][0]["content"].startswith("position: 1")


async def test_only_an_unfinished_episode_gets_that_reward(url, connect):
    walk = connect(f"{url}/walk", unfinished_reward=-5)
    for steps, expected in [(2, None), (0, -5), (1, -5)]:
        await walk.reset(ROW, 0)
        for _ in range(steps):
            await walk.step(move("right"))
        assert walk.get_reward() == expected


async def test_an_action_of_one_string_is_the_reply(url, connect):
    quiz = connect(f"{url}/quiz/")
    assert await quiz.reset(ROW, 0) == ([{"role": "user", "content": "What is 2 + 2?"}], [])
    long = "é" * 2_200_000  # above aiohttp's default limit
    seen = {"role": "user", "content": f"You said {long}."}
    assert await quiz.step({"content": long}) == ([seen], 0.0, False)
    assert (await quiz.step({"content": "4"}))[1:] == (1.0, True)


@pytest.mark.parametrize("path", ["tools", "own_call"])
async def test_an_mcp_server_lists_its_tools(url, connect, path):
    server = connect(f"{url}/{path}")
    (message,), (tool,) = await server.reset(ROW, 0)
    assert message["content"] == "What is 6 / 3?"
    assert tool["function"]["name"] == "divide"
    assert tool["function"]["parameters"]["required"] == ["a", "b"]
    (good, bad), _, done = await server.step(reply("divide", {"a": 6, "b": 3}, {"a": 6, "b": 0}))
    assert good == {"role": "tool", "name": "divide", "content": "2.0"}
    assert bad["error"] and "division by zero" in bad["content"] and not done
    assert await server.step({"content": "2"}) == ([], 0.0, True)


async def test_a_full_server_is_busy_until_an_episode_closes(url, connect):
    first, second = connect(f"{url}/walk"), connect(f"{url}/walk")
    for _ in range(50):
        await first.reset(ROW, 0)
        with pytest.raises(Busy):
            await second.reset(ROW, 0)
        await first.close()
        first, second = second, first


async def test_a_worker_answers_pings_while_another_waits_for_its_session(url, tmp_path):
    async with opened(tmp_path, "", factory=f"{url}/walk") as pool:
        first, second = await pool.acquire(), await pool.acquire()
        start = await first.reset(ROW, 0)
        waiting = asyncio.create_task(second.reset(ROW, 0))
        await asyncio.sleep(5)  # the server hangs up on a client that is silent for 3 s
        assert (await first.step(move("right"), "episode", 1)).reward == -0.25
        assert not waiting.done()
        first.release()
        assert await waiting == start
        second.release()


async def test_a_server_that_has_only_raised_fails_the_call(url, tmp_path):
    async with opened(tmp_path, "", factory=f"{url}/walk") as pool:
        walk = await pool.acquire()
        await walk.reset(ROW, 0)
        await walk.step(move(*["up"] * 32), "episode", 1)  # the model's mistake
        assert not pool.warnings
        with pytest.raises(InstanceLost, match="failed in all"):
            await walk.step(move(*["left"] * 32), "episode", 2)
        (first,) = pool.warnings
        assert "failed on the server: There is a wall." in first
        walk.release()


async def test_a_lost_server_raises_and_is_then_waited_for(connect):
    with serve() as url:
        walk = connect(f"{url}/walk")
        await walk.reset(ROW, 0)
    with pytest.raises(ConnectionError, match="lost the connection"):
        await walk.step(move("right"))
    with pytest.raises(ConnectionError, match="cannot connect"):
        await walk.reset(ROW, 0)


@pytest.mark.parametrize(
    ("path", "options", "text"),
    [
        ("nothing", {}, "cannot read /schema .*404.* correct the URL"),
        ("walk", {"fields": ["place"]}, "which are .*position"),
        ("walk", {"invalid_reward": "low"}, "must be a number"),
    ],
)
def test_bad_settings_are_refused(url, path, options, text):
    with pytest.raises(ConfigError, match=text):
        load(f"{url}/{path}", options)
