"""Agents play episodes through the real `openai` client. The tests write the model's replies."""

import asyncio
import contextlib
import errno
import functools
import os
import socket
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from unittest import mock

import httpx
import openai
import pytest
from support import scripted_agents
from support.scripted_agents import ASK, MORE, ROW, TOOLS, call, client, result, say

from torchtitan_rl_ft.config.errors import ConfigError
from torchtitan_rl_ft.task.environments import exchanges
from torchtitan_rl_ft.task.environments.adapters import agent
from torchtitan_rl_ft.task.environments.asking import (
    END,
    Asking,
    Cue,
    ModelError,
    Rules,
    Unsupported,
)
from torchtitan_rl_ft.task.environments.endpoint import Endpoint
from torchtitan_rl_ft.task.environments.masking import Mask
from torchtitan_rl_ft.task.environments.openai_format import Refusal

load, chatting = scripted_agents.load, scripted_agents.chatting


def tool_loop(base_url, api_key, model, row, stream=False):
    chat, messages = client(base_url, api_key).chat.completions, [ASK]
    while True:
        if stream:
            with chat.stream(model=model, messages=messages, tools=TOOLS) as events:
                reply = events.get_final_completion().choices[0].message
        else:
            reply = chat.create(model=model, messages=messages, tools=TOOLS).choices[0].message
        if not reply.tool_calls:
            return reply.content == row["city"]
        messages.append(reply.model_dump())
        for each in reversed(reply.tool_calls):
            text = f"{each.id} {each.function.arguments}"
            messages.append({"role": "tool", "tool_call_id": each.id, "content": text})


ANN, BOB = result('id-Ann {"who": "Ann"}'), result('id-Bob {"who": "Bob"}')
AS_SENT = [BOB | {"tool_call_id": "id-Bob"}, ANN | {"tool_call_id": "id-Ann"}]


@pytest.mark.parametrize("stream", [False, True])
def test_requests_are_the_observations_also_in_a_replay(load, stream):
    env = load(tool_loop, stream=stream)
    for answer, reward in [("Oslo", 1.0), ("Bern", 0.0)]:
        assert env.reset(ROW, 0) == ([ASK], TOOLS)
        assert env.step(say("", call("Ann"), call("Bob"))) == (AS_SENT, None, False)
        assert env.step(say(answer)) == ([], None, True)
        assert env.get_reward() == reward
        env.close()


@pytest.mark.parametrize("keeps", [False, True])
def test_a_malformed_call_is_answered_without_the_agent(load, keeps):
    env, bad, error = load(tool_loop), call("Eve", error="no JSON"), result("no JSON", error=True)
    env.rules = Rules(keep_thinking=keeps)
    env.reset(ROW, 0)
    assert env.step(say("", bad)) == ([error], None, False) and env.ask.corrects
    seen = env.step(say("", call("Ann"), bad, call("Bob")))[0]
    assert (seen, env.ask.unseen_errors) == (([ANN, error, BOB], 0) if keeps else (AS_SENT, 1))
    env.step(say())
    assert env.get_reward() == 1


def test_an_echo_is_compared_by_meaning(chatting):
    def play(create):
        reply = create(messages=[{"role": "developer", "content": "Hi"}, ASK]).choices[0].message
        assert reply.reasoning_content == "hm"
        parts = ASK | {"content": [{"type": "text", "text": ASK["content"]}]}
        own = {"id": "own", "function": {"arguments": '{"who":"Ann"}', "name": "find"}}
        found = {"role": "tool", "tool_call_id": "own", "content": [{"type": "text", "text": "é"}]}
        create(messages=[{"role": "system", "content": "Hi"}, parts, say(None, own), found])

    env = chatting(play)
    env.reset(ROW, 0)
    seen = env.step(say("\n", call("Ann")) | {"reasoning_content": "hm"})[0]
    assert seen == [result("é", tool_call_id="own")]
    assert (env.ask.kept, env.ask.echo) == (2, [say("", call("Ann", id="own"))])
    env.step(say())
    assert env.get_reward() is None


@pytest.mark.parametrize(
    ("second", "code", "text"),
    [
        ([{"content": "Hi"}], "invalid_request", "'role'"),
        ([ASK | {"content": [{"type": "image_url"}]}], "unsupported_content", "image_url"),
        ({"tools": [{"type": "custom"}]}, "unsupported_tool", "'custom'"),
        ({"tool_choice": {"function": {"name": "lose"}}}, "invalid_request", "names 'lose'"),
        ({"stop": [1]}, "invalid_request", "stop must be"),
        ({"response_format": {"type": "regex"}}, "invalid_request", "'regex'"),
        ({"n": 2}, "unsupported_parameter", "remove n"),
        ({"presence_penalty": 1}, "unsupported_parameter", "presence_penalty = 1"),
        ({"reasoning_effort": "low"}, "unsupported_parameter", "environment.ignore_parameters"),
        ({"max_tokens": 0}, "unsupported_parameter", "max_tokens = 0"),
        (
            {"extra_body": {"chat_template_kwargs": {"tools": []}}},
            "unsupported_parameter",
            "kwargs",
        ),
    ],
)
def test_a_refusal_reaches_the_client_and_fails_the_episode(chatting, second, code, text):
    changes, heard = second if isinstance(second, dict) else {"messages": second}, []

    def play(create):
        create(messages=[ASK])
        try:
            create(**{"messages": [ASK, say(), MORE]} | changes)
        except openai.BadRequestError as e:
            heard.append((e.code, e.body["message"]))
        return 0

    env = chatting(play)
    env.reset(ROW, 0)
    with pytest.raises(Refusal) as refused:
        env.step(say())
    env.close()
    assert heard == [(code, str(refused.value))] and text in str(refused.value)


@pytest.mark.parametrize(
    "changes",
    [
        {"messages": [ASK, say("Bern"), MORE]},
        {"messages": [MORE, say(), MORE]},
        {"messages": [ASK, MORE]},
        {"messages": [ASK]},
        {"messages": [ASK, say(), MORE, say(), MORE]},
        {"tools": TOOLS},
        {"response_format": {"type": "json_object"}},
    ],
)
def test_any_other_request_opens_a_row_and_the_first_can_go_on(chatting, changes):
    second = {"messages": [ASK, say(), MORE]} | changes

    def play(create):
        create(messages=[ASK])
        create(**second)
        create(messages=[ASK, say(), ASK])
        create(messages=[ASK, say(), ASK, say("")])

    env = chatting(play)
    env.reset(ROW, 0)
    assert env.step(say())[0]["response_format" in changes :] == second["messages"]
    assert (env.ask.row, env.ask.opens, env.ask.tools) == (1, True, changes.get("tools", []))
    for reply, news in [("Rome", [ASK]), ("", [])]:
        assert env.step(say(reply)) == (news, None, False)
        assert (env.ask.row, env.ask.opens) == (0, False)


@pytest.mark.parametrize(("patterns", "row"), [([], 1), ([r"\d+:\d+"], 0)])
def test_a_clock_opens_a_row_unless_it_is_ignored(chatting, patterns, row):
    def play(create):
        create(messages=[{"role": "system", "content": "It is 9:00."}, ASK])
        create(messages=[{"role": "system", "content": "It is 9:01."}, ASK, say(), MORE])

    env = chatting(play)
    env.mask = Mask(patterns)
    env.reset(ROW, 0)
    env.step(say())
    assert env.ask.row == row


def user(text):
    return {"role": "user", "content": text}


def echo(env, expected=()):
    """Answers each request with its last message. Returns those, with their rows and keys."""
    cues, asked = (Cue(expected=key) for key in expected), []
    env.cue = next(cues, Cue())
    news, done = env.reset(ROW, 0)[0], False
    while not done:
        asked.append((news[-1]["content"], env.ask.row, env.ask.key.split()[0]))
        env.cue = next(cues, Cue())
        news, _, done = env.step(say(news[-1]["content"]))
    assert env.get_reward() == 1
    return asked


def test_parallel_requests_are_answered_in_one_order(chatting, monkeypatch):
    monkeypatch.setattr(exchanges, "IDLE_S", 60)

    def agent_of(texts):
        def branch(create, place, text):
            until_s = time.thread_time() + 0.02 * place
            while time.thread_time() < until_s:
                pass
            reply = create(messages=[user(text)]).choices[0].message
            last = create(messages=[user(text), reply, user(text * 2)]).choices[0].message
            return (reply.content, last.content) == (text, text * 2)

        def play(create):
            with ThreadPoolExecutor(4) as pool:
                return all(pool.map(functools.partial(branch, create), range(4), texts))

        return chatting(play)

    asked = echo(agent_of("abcc"))
    assert echo(agent_of("ccba")) == asked
    assert [row for _, row, _ in asked] == [0, 1, 2, 3] * 2


def test_a_replay_waits_for_the_request_of_the_journal(chatting, monkeypatch):
    monkeypatch.setattr(agent, "REPLAY_S", 60)
    asked = echo(chatting(lambda create: all(create(messages=[user(text)]) for text in "ab")))

    def play(create):
        late = threading.Timer(0.1, create, kwargs={"messages": [user("a")]})
        late.start()
        create(messages=[user("b")])
        late.join()
        return 1

    keys = [*(key for *_, key in asked), END]
    assert echo(chatting(play), keys) == asked
    monkeypatch.setattr(agent, "REPLAY_S", 0.01)
    assert echo(chatting(lambda create: bool(create(messages=[user("c")]))), keys)[0][0] == "c"


@pytest.mark.parametrize("then", ["returns", "raises", "asks"])
def test_the_first_of_three_replies_is_enough(load, monkeypatch, then):
    monkeypatch.setattr(exchanges, "IDLE_S", 60)

    async def play(base_url, api_key):
        http = httpx.AsyncClient(verify=False)
        async with openai.AsyncOpenAI(base_url=base_url, api_key=api_key, http_client=http) as api:
            create = functools.partial(api.chat.completions.create, model="")
            tasks = [asyncio.create_task(create(messages=[user(text)])) for text in "abc"]
            _, others = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
            if then == "raises":
                raise ValueError("tripwire")
            if then == "asks":
                for task in others:
                    task.cancel()
                await create(messages=[MORE])
        return 1

    if then == "raises":
        with pytest.raises(ValueError, match="tripwire"):
            echo(load(play))
    else:
        assert [text for text, *_ in echo(load(play))[1:]] == ["Sure?"] * (then == "asks")


def caused(cause):
    error = RuntimeError("the step failed")
    error.__cause__ = cause
    return error


@pytest.mark.parametrize(
    ("error", "ends_at_limit"),
    [
        (ValueError("bad \ud800"), True),
        (SystemExit(503), True),
        (ExceptionGroup("tasks", [caused(KeyError())]), True),
        (httpx.HTTPStatusError("", request=None, response=httpx.Response(404)), False),
        (httpx.HTTPStatusError("", request=None, response=httpx.Response(429)), False),
        (ConnectionResetError(), False),
        (caused(httpx.RemoteProtocolError("no answer")), False),
        (caused(ExceptionGroup("tasks", [KeyError(), caused(httpx.ReadTimeout(""))])), False),
        (caused(ExceptionGroup("tasks", [caused(TimeoutError())])), True),  # without a network
    ],
)
@pytest.mark.parametrize("at_limit", [False, True])
def test_an_exception_is_a_failed_call_except_at_a_limit(chatting, error, ends_at_limit, at_limit):
    def play(create):
        create(messages=[ASK])
        raise error

    env = chatting(play)
    env.reset(ROW, 0)
    with pytest.raises(Exception) as raised:
        env.get_reward() if at_limit else env.step(say())
    assert isinstance(raised.value, ModelError) == (at_limit and ends_at_limit)
    assert error in (raised.value, raised.value.__cause__)
    if at_limit and ends_at_limit:
        assert type(error).__name__.encode() in str(raised.value).encode()


def test_a_parser_that_refuses_the_empty_reply_has_reached_the_limit(load):
    class City(openai.BaseModel):
        name: str

    def play(base_url, api_key):
        parse = client(base_url, api_key).chat.completions.parse
        parse(model="", messages=[ASK], response_format=City)

    env = load(play)
    env.reset(ROW, 0)
    with pytest.raises(ModelError, match="LengthFinishReasonError"):
        env.get_reward()


def test_a_judge_that_is_down_at_a_limit_is_a_failed_call(chatting):
    def play(create):
        try:
            while True:
                create(messages=[ASK])
        except openai.BadRequestError as e:
            raise ConnectionRefusedError("the judge is down") from e

    env = chatting(play)
    env.reset(ROW, 0)
    with pytest.raises(ConnectionRefusedError):
        env.get_reward()


def test_a_caught_timeout_is_not_scored(chatting):
    gave_up = threading.Event()

    def play(create):
        with contextlib.suppress(openai.APITimeoutError):
            create(messages=[ASK], timeout=httpx.Timeout(None, read=0.01))
        gave_up.set()
        return 0

    env = chatting(play)
    with pytest.raises(Unsupported, match="timeout=None"):
        env.reset(ROW, 0)
        gave_up.wait()
        env.step(say())


@pytest.mark.parametrize("own_loop", [False, True])
def test_a_retry_after_a_timeout_gets_the_reply(load, own_loop):
    attempts, retrying = [], threading.Event()

    def only_the_first_times_out(request):
        request.extensions["timeout"] = {"read": None if attempts else 0.05}
        if attempts:
            retrying.set()
        attempts.append(request)

    def play(base_url, api_key):
        api = client(base_url, api_key, event_hooks={"request": [only_the_first_times_out]})
        create = api.with_options(max_retries=0 if own_loop else 1).chat.completions.create
        while True:
            with contextlib.suppress(openai.APITimeoutError):
                return create(model="any", messages=[ASK]).choices[0].message.content == "Oslo"

    env = load(play)
    env.reset(ROW, 0)
    retrying.wait()
    assert env.step(say()) == ([], None, True)
    assert (env.get_reward(), len(attempts)) == (1, 2)


@pytest.mark.parametrize("waited_long", [False, True])
def test_an_agent_that_cancels_scores_unless_the_job_was_slow(load, monkeypatch, waited_long):
    monkeypatch.setattr(exchanges, "GAVE_UP_S", 0 if waited_long else 600)
    asked, gave_up = threading.Event(), threading.Event()

    async def play(base_url, api_key):
        async with openai.AsyncOpenAI(base_url=base_url, api_key=api_key) as api:
            request = asyncio.create_task(api.chat.completions.create(model="", messages=[ASK]))
            await asyncio.to_thread(asked.wait)
            request.cancel()
            await asyncio.wait([request])
        gave_up.set()
        return 0

    env = load(play)
    env.reset(ROW, 0)
    asked.set()
    gave_up.wait()
    if waited_long:
        with pytest.raises(Unsupported, match="before its request was answered"):
            env.step(say())
    else:
        assert (env.step(say()), env.get_reward()) == (([], None, True), 0)


@pytest.mark.parametrize(
    ("rules", "max_tokens"),
    [
        (Rules(ignore_parameters=["presence_penalty"]), 512),
        (Rules(ignore_parameters=["presence_penalty", "max_tokens"]), 0),
        (Rules(reads_parameters=False), 0),
    ],
)
def test_the_user_can_have_parameters_ignored(chatting, rules, max_tokens):
    usual = {"temperature": 0.7, "max_tokens": 512, "n": 1, "top_p": None, "frequency_penalty": 0}
    env = chatting(lambda create: create(messages=[ASK], presence_penalty=1, **usual))
    env.rules = rules
    assert env.reset(ROW, 0) == ([ASK], []) and env.ask.max_tokens == max_tokens


NO_THINKING = {"enable_thinking": False, "thinking": False}


@pytest.mark.parametrize(
    ("sent", "rules", "arguments"),
    [
        ({"reasoning_effort": "none"}, Rules(), NO_THINKING),
        ({"reasoning": {"effort": "none", "summary": None}}, Rules(), NO_THINKING),
        (
            {"reasoning_effort": "none", "chat_template_kwargs": {"enable_thinking": True}},
            Rules(),
            NO_THINKING | {"enable_thinking": True},
        ),
        ({"reasoning_effort": "none"}, Rules(ignore_parameters=["reasoning_effort"]), {}),
        ({"reasoning_effort": "none"}, Rules(reads_parameters=False), {}),
    ],
)
def test_the_defaults_of_the_agents_sdk_act_as_on_a_server(chatting, sent, rules, arguments):
    env = chatting(lambda create: create(messages=[ASK], verbosity="low", extra_body=sent))
    env.rules = rules
    assert env.reset(ROW, 0) == ([ASK], []) and env.ask.arguments == arguments


def test_an_unused_prompt_is_refused(chatting):
    with pytest.raises(ConfigError, match="does not see the job's prompt"):
        chatting(lambda create: create(messages=[ASK])).reset({"prompt": [MORE]}, 0)


def test_a_plain_loop_is_scored_at_a_limit(load):
    env = load(tool_loop)
    env.reset(ROW, 0)
    env.step(say("", call("Ann")))
    assert env.get_reward() == 0


@pytest.mark.parametrize("catches", [True, False])
def test_requests_after_a_limit_find_the_context_full(chatting, catches):
    def play(create):
        assert create(messages=[ASK]).choices[0].finish_reason == "length"
        with contextlib.suppress(*[openai.BadRequestError] * catches):
            create(messages=[ASK, say(""), MORE])
        return 0.5

    env = chatting(play)
    env.reset(ROW, 0)
    if catches:
        assert env.get_reward() == 0.5
    else:
        with pytest.raises(ModelError, match="maximum context length is.*context_length_exceeded"):
            env.get_reward()


@pytest.mark.parametrize("pauses_after", [2, 3, None])
def test_an_agent_that_never_stops_retires_its_worker(chatting, monkeypatch, pauses_after):
    released = threading.Event()

    def play(create):
        sent = 0
        while not released.wait(None if sent == pauses_after else 0):
            sent += 1
            with contextlib.suppress(openai.APIError):
                create(messages=[ASK])

    monkeypatch.setattr(agent, "SCORING_SHARE", 0 if pauses_after == 2 else 100)
    monkeypatch.setattr(exchanges, "RETRYING_S", 0 if pauses_after == 3 else 1e4)
    monkeypatch.setattr(agent, "STOP_S", 0.01)
    env = chatting(play)
    env.reset(ROW, 0)
    try:
        with pytest.raises(ModelError, match="did not stop"):
            env.get_reward()
        with pytest.raises(RuntimeError, match="still runs"):
            env.close()
    finally:
        released.set()


def test_closing_cancels_an_async_agent_and_keeps_its_loop(load):
    tasks = []

    async def play(base_url, api_key, messages):
        tasks.extend([asyncio.current_task(), asyncio.create_task(asyncio.Event().wait())])
        async with openai.AsyncOpenAI(base_url=base_url, api_key=api_key) as api:
            await api.chat.completions.create(model="", messages=messages)

    env = load(play)
    for _ in range(2):
        assert env.reset({"prompt": [MORE]}, 0) == ([MORE], [])
        env.close()
    assert all(task.cancelled() for task in tasks)
    assert len({task.get_loop() for task in tasks}) == 1


@pytest.mark.parametrize(
    ("play", "text"),
    [
        (lambda base_url, api_key: 1, "without a request"),
        (lambda base_url, api_key: 1 / 0, "division by zero"),
        (lambda base_url, api_key: sys.exit(3), "SystemExit: 3"),
        (lambda base_url, api_key: "1", "or None from the agent, got '1'"),
        (
            lambda base_url, api_key: client(base_url, api_key).moderations.create(input=""),
            "not /v1/moderations",
        ),
    ],
)
def test_a_broken_agent_fails_its_episode(load, play, text):
    with pytest.raises(Exception, match=text) as raised:
        load(play).reset(ROW, 0)
    assert not isinstance(raised.value, ModelError)


def test_each_episode_has_its_own_secret(load):
    given = []

    def play(**arguments):
        given.append(arguments)
        return tool_loop(*(arguments[key] for key in ("base_url", "api_key", "model", "row")))

    env = load(play, level=2)
    env.reset(ROW, 0)
    env.close()
    env.reset(ROW, 7)
    old, new = given
    assert (new["seed"], new["level"], new["options"]) == (7, 2, {"level": 2})
    assert [each.id for each in client(new["base_url"], new["api_key"]).models.list()] == ["policy"]
    with pytest.raises(openai.AuthenticationError):
        client(new["base_url"], old["api_key"]).chat.completions.create(model="", messages=[MORE])
    env.step(say())
    assert env.get_reward() == 1
    assert not {new["api_key"], new["base_url"]} & set(os.environ.values())


def test_the_episodes_of_a_worker_share_a_thread(chatting):
    threads = set()

    def play(create):
        threads.add(threading.current_thread())
        return bool(create(messages=[ASK]))

    env = chatting(play)
    for _ in range(2):
        echo(env)
        env.close()
    assert len(threads) == 1


def test_requests_bypass_a_proxy(load):
    with socket.socket() as proxy:  # refuses connections
        proxy.bind(("127.0.0.1", 0))
        os.environ.update(http_proxy=f"http://127.0.0.1:{proxy.getsockname()[1]}", no_proxy="a")
        assert load(tool_loop).reset(ROW, 0) == ([ASK], TOOLS)
    assert os.environ["no_proxy"] == "a,127.0.0.1"


@pytest.mark.parametrize(
    ("play", "options", "text"),
    [
        (lambda row: 0, {}, "must take base_url and api_key"),
        (lambda base_url, api_key, task: 0, {}, "'task'. An agent can take base_url"),
        (tool_loop, {"steam": True}, "options.steam; did you mean 'stream'"),
        (tool_loop, {"model": "x"}, "rename environment.options.model"),
        (dict, {}, "is a class"),
    ],
)
def test_a_wrong_signature_is_refused_at_the_start(load, play, options, text):
    with pytest.raises(ConfigError, match=text):
        load(play, **options)


def test_an_endpoint_that_cannot_accept_fails_the_episode():
    error = OSError(errno.EMFILE, "Too many open files")
    with (
        mock.patch.object(socket.socket, "accept", side_effect=error),
        pytest.raises(Refusal, match="Too many open files"),
    ):
        Endpoint(Asking()).exchanges.next(Mask())
