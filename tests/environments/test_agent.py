"""Agents play episodes through the real `openai` client. The tests write the model's replies."""

import asyncio
import contextlib
import errno
import functools
import os
import socket
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from unittest import mock

import httpx
import openai
import pytest

from torchtitan_rl_ft.config.errors import ConfigError
from torchtitan_rl_ft.environments import openai_format
from torchtitan_rl_ft.environments.adapters import agent
from torchtitan_rl_ft.environments.endpoint import Endpoint
from torchtitan_rl_ft.environments.openai_format import Refusal

ASK = {"role": "user", "content": "Where is Ann?"}
MORE = {"role": "user", "content": "Sure?"}
ROW = {"prompt": [], "city": "Oslo"}
TOOLS = [{"type": "function", "function": {"name": "find", "parameters": {"type": "object"}}}]


def say(text="Oslo", *calls):
    return {"role": "assistant", "content": text} | ({"tool_calls": list(calls)} if calls else {})


def call(who, **more):
    function = {"name": "find", "arguments": {"who": who}}
    return {"id": f"id-{who}", "type": "function", "function": function, **more}


def result(text, **more):
    return {"role": "tool", "name": "find", "content": text, **more}


def client(base_url, api_key, **options):
    http = httpx.Client(verify=False, **options)  # loading certificates is slow
    return openai.OpenAI(base_url=base_url, api_key=api_key, http_client=http)


@pytest.fixture
def warnings(monkeypatch):
    found = []
    for module in (agent, openai_format):
        monkeypatch.setattr(module, "warn", found.append)
    yield found
    assert not found


@pytest.fixture
def load(monkeypatch, warnings):
    with mock.patch.dict(os.environ), contextlib.ExitStack() as stack:

        def load(function, **options):
            monkeypatch.setattr(agent, "find", lambda key, spec: function)
            return stack.enter_context(contextlib.closing(agent.load("a.py:play", options)()))

        yield load


@pytest.fixture
def chatting(load):
    """The environment of a function that takes `chat.completions.create`."""

    def chatting(function):
        def play(base_url, api_key, model):
            create = client(base_url, api_key).chat.completions.create
            return function(functools.partial(create, model=model))

        return load(play)

    return chatting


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


@pytest.mark.parametrize("stream", [False, True])
def test_requests_are_the_observations_also_in_a_replay(load, stream):
    env = load(tool_loop, stream=stream)
    for answer, reward in [("Oslo", 1.0), ("Bern", 0.0)]:
        assert env.reset(ROW, 0) == ([ASK], TOOLS)
        assert env.step(say("", call("Ann"), call("Bob"))) == ([ANN, BOB], None, False)
        assert env.step(say(answer)) == ([], None, True)
        assert env.get_reward() == reward
        env.close()


def test_a_malformed_call_is_answered_without_the_agent(load):
    env, bad, error = load(tool_loop), call("Eve", error="no JSON"), result("no JSON", error=True)
    env.reset(ROW, 0)
    assert env.step(say("", bad)) == ([error], None, False)
    assert env.step(say("", call("Ann"), bad, call("Bob")))[0] == [ANN, error, BOB]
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
    assert env.step(say("\n", call("Ann")) | {"reasoning_content": "hm"})[0] == [result("é")]
    env.step(say())
    assert env.get_reward() is None


@pytest.mark.parametrize(
    ("second", "code", "text"),
    [
        ([ASK, say("Bern"), MORE], "rewritten_history", "[1] (assistant) changed from 'Oslo' to"),
        ([MORE, say(), MORE], "rewritten_history", "content of messages[0] (user)"),
        ([ASK, MORE], "rewritten_history", "role of messages[1]"),
        ([ASK, say("Oslo", call("Ann")), MORE], "rewritten_history", "tool_calls of messages[1]"),
        ([ASK], "rewritten_history", "messages[1] (assistant) is missing"),
        ([ASK, say(), MORE, say(), MORE], "rewritten_history", "[3] is a reply that the model"),
        ([ASK, say()], "invalid_request", "for the model to answer"),
        ([{"content": "Hi"}], "invalid_request", "'role'"),
        ([ASK | {"content": [{"type": "image_url"}]}], "unsupported_content", "image_url"),
        ({"tools": TOOLS}, "changed_tools", "'find' was added"),
        ({"n": 2}, "unsupported_parameter", "remove n"),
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


@pytest.mark.parametrize("other", [ASK, MORE])
def test_parallel_requests_are_refused(chatting, other):
    codes, ended = [], threading.Event()

    def play(create):
        with ThreadPoolExecutor() as pool:
            both = [pool.submit(create, messages=[each]) for each in (ASK, other)]
        codes.extend(each.exception().code for each in both)
        ended.set()

    env = chatting(play)
    with pytest.raises(Refusal, match="parallel_requests"):
        env.reset(ROW, 0)
        ended.wait()
        env.step(say())
    env.close()
    assert codes == ["parallel_requests"] * 2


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


def test_an_agent_that_gave_up_waiting_does_not_score(load):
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
    with pytest.raises(RuntimeError, match="before its request was answered"):
        env.step(say())


def test_parameters_without_effect_are_named(chatting, warnings):
    ignored = {"temperature": 0, "max_tokens": 5, "stop": ["\n"], "tool_choice": "none"}
    chatting(lambda create: create(messages=[ASK], n=1, top_p=None, **ignored)).reset(ROW, 0)
    assert {text.split()[4] for text in warnings} == set(ignored)
    warnings.clear()


def test_an_unused_prompt_is_named(chatting, warnings):
    chatting(lambda create: create(messages=[ASK])).reset({"prompt": [MORE]}, 0)
    assert "does not see the job's prompt" in warnings.pop()


def test_a_plain_loop_is_scored_at_a_limit(load):
    env = load(tool_loop)
    env.reset(ROW, 0)
    env.step(say("", call("Ann")))
    assert env.get_reward() == 0


@pytest.mark.parametrize("catches", [True, False])
def test_requests_after_a_limit_find_the_context_full(chatting, warnings, catches):
    def play(create):
        assert create(messages=[ASK]).choices[0].finish_reason == "length"
        with contextlib.suppress(*[openai.BadRequestError] * catches):
            create(messages=[ASK, say(""), MORE])
        return 0.5

    env = chatting(play)
    env.reset(ROW, 0)
    assert env.get_reward() == (0.5 if catches else None)
    assert catches or "context_length_exceeded" in warnings.pop()


def test_an_agent_that_never_stops_retires_its_worker(chatting, warnings, monkeypatch):
    released = threading.Event()

    def play(create):
        while not released.is_set():
            with contextlib.suppress(openai.APIError):
                create(messages=[ASK])

    monkeypatch.setattr(agent, "STOP_S", 0.01)
    env = chatting(play)
    env.reset(ROW, 0)
    try:
        assert env.get_reward() is None and "did not stop" in warnings.pop()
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
        (lambda base_url, api_key: "1", "a number or None, not '1'"),
        (lambda base_url, api_key: client(base_url, api_key).responses.create(), "/v1/responses"),
    ],
)
def test_a_broken_agent_fails_its_episode(load, play, text):
    with pytest.raises(Exception, match=text):
        load(play).reset(ROW, 0)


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
        Endpoint().next_request()
