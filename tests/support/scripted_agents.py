"""Agents that run in the test's process, and the replies that a test gives them."""

import contextlib
import functools
import os
from unittest import mock

import httpx
import openai
import pytest

from torchtitan_rl_ft.task.environments.adapters import agent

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
def load(monkeypatch):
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
