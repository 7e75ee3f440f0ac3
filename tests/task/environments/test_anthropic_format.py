"""Anthropic's Messages API at an episode's endpoint, through the real `anthropic` client."""

import anthropic
import httpx2
import pytest
from anthropic.types import Message
from support import scripted_agents
from support.scripted_agents import ASK, MORE, ROW, TOOLS, call, result, say

from torchtitan_rl_ft.task.environments.asking import Cue
from torchtitan_rl_ft.task.environments.openai_format import Refusal

load = scripted_agents.load

FIND = [{"name": "find", "input_schema": {"type": "object"}}]
RICH = say("Let me see.", call("Åsa"), call("Bob")) | {"reasoning_content": "hm"}
CACHED = {"cache_control": {"type": "ephemeral"}}


@pytest.fixture
def messaging(load):
    """The environment of a function that takes a way to send a request."""

    def messaging(function, stream=False, credential="api_key"):
        def play(base_url, api_key, model):
            http = httpx2.Client(verify=False)  # loading certificates is slow
            options = {credential: api_key, "http_client": http, "timeout": None}
            api = anthropic.Anthropic(base_url=base_url, **options).messages

            def create(**body):
                if not stream:
                    return api.create(model=model, max_tokens=500, **body)
                with api.stream(model=model, max_tokens=500, **body) as events:
                    return events.get_final_message()

            return function(create)

        return load(play)

    return messaging


@pytest.mark.parametrize(("stream", "credential"), [(False, "api_key"), (True, "auth_token")])
def test_a_tool_loop_is_one_conversation(messaging, stream, credential):
    replies = []

    def play(create):
        fixed = {"system": [{"type": "text", "text": "Hi", **CACHED}], "tools": FIND, **CACHED}
        replies.append(create(messages=[ASK], **fixed))
        *_, first, second = replies[0].content
        found = [{"type": "text", "text": "Oslo"}]
        blocks = [
            {"type": "tool_result", "tool_use_id": second.id, "content": "no", "is_error": True},
            {"type": "tool_result", "tool_use_id": first.id, "content": found},
            {"type": "text", "text": MORE["content"]},
        ]
        said = {"role": "assistant", "content": replies[0].content}
        replies.append(create(messages=[ASK, said, {"role": "user", "content": blocks}], **fixed))
        return 1

    env = messaging(play, stream, credential)
    assert env.reset(ROW, 0) == ([{"role": "system", "content": "Hi"}, ASK], TOOLS)
    env.cue = Cue(prompt_tokens=11, completion_tokens=7)
    failed, found = (
        result("no", error=True, tool_call_id="id-Bob"),
        result("Oslo", tool_call_id="id-Åsa"),
    )
    assert env.step(RICH)[0] == [failed, found, MORE]
    assert not env.ask.opens
    assert env.step(say())[2] and env.get_reward() == 1
    first, last = (Message.model_validate(each.model_dump()) for each in replies)
    thought, text, *calls = first.content
    assert (thought.thinking, text.text) == ("hm", "Let me see.") and thought.signature
    assert [(each.name, each.input["who"]) for each in calls] == [("find", "Åsa"), ("find", "Bob")]
    assert (first.usage.input_tokens, first.usage.output_tokens) == (11, 7)
    assert (first.stop_reason, last.stop_reason) == ("tool_use", "end_turn")


@pytest.mark.parametrize(
    ("choice", "expected"),
    [
        ({"type": "any"}, "required"),
        ({"type": "tool", "name": "find"}, {"type": "function", "function": {"name": "find"}}),
    ],
)
def test_the_parameters_reach_the_job(messaging, choice, expected):
    body = {
        "tools": FIND,
        "tool_choice": choice | {"disable_parallel_tool_use": True},
        "stop_sequences": ["End"],
        "output_config": {"format": {"type": "json_schema", "schema": {"title": "Place"}}},
    }
    env = messaging(lambda create: len(create(messages=[ASK], **body).content))
    (system, _), _ = env.reset(ROW, 0)
    assert '{"title": "Place"}' in system["content"]
    assert (env.ask.tool_choice, env.ask.stop) == (expected, ["End"])
    env.step(say("", call("Ann"), call("Bob")))
    assert env.get_reward() == 1


def test_a_request_that_is_too_long_has_anthropics_wording(messaging):
    def play(create):
        with pytest.raises(anthropic.BadRequestError, match="too long: 12 tokens > 10 maximum"):
            create(messages=[ASK])
        return len(create(messages=[MORE]).content)

    env = messaging(play)
    env.reset(ROW, 0)
    env.cue = Cue(prompt_tokens=12, exceeded=10)
    assert env.step({})[0] == [MORE] and env.ask.max_tokens == 500
    env.cue = Cue()
    assert env.step(say())[2] and env.get_reward() == 1


def test_a_stop_sequence_is_named(messaging):
    def play(create):
        reply = create(messages=[ASK], stop_sequences=["End"])
        return (reply.stop_reason, reply.stop_sequence) == ("stop_sequence", "End")

    env = messaging(play, stream=True)
    env.reset(ROW, 0)
    env.cue = Cue(stop_string="End")
    assert env.step(say())[2] and env.get_reward() == 1


def test_thinking_becomes_an_argument_of_the_template(messaging):
    body = {"thinking": {"type": "disabled"}, "extra_body": {"chat_template_kwargs": {"tone": 1}}}
    env = messaging(lambda create: create(messages=[ASK], **body))
    env.reset(ROW, 0)
    assert env.ask.arguments == {"enable_thinking": False, "tone": 1}


def test_a_limit_has_anthropics_reason_and_wording(messaging):
    def play(create):
        assert create(messages=[ASK]).stop_reason == "max_tokens"
        with pytest.raises(anthropic.BadRequestError, match="prompt is too long"):
            create(messages=[MORE])
        return 0.5

    env = messaging(play)
    env.reset(ROW, 0)
    assert env.get_reward() == 0.5


@pytest.mark.parametrize(
    ("body", "text"),
    [
        ({"messages": [ASK | {"content": [{"type": "image"}]}]}, "type 'image'"),
        ({"messages": [ASK, say("It is")]}, "not continued"),
        ({"tools": [{"type": "web_search_20250305", "name": "web_search"}]}, "unsupported_tool"),
        ({"tools": [{"input_schema": {}}]}, "a tool needs a name"),
        ({"thinking": {"type": "enabled", "budget_tokens": 9}}, "budget_tokens = 9"),
        ({"tool_choice": {"type": "some"}}, "invalid_request"),
    ],
)
def test_a_refusal_reaches_the_client_and_fails_the_episode(messaging, body, text):
    heard = []

    def play(create):
        try:
            create(**{"messages": [ASK]} | body)
        except anthropic.BadRequestError as e:
            heard.append(e.body)

    env = messaging(play)
    with pytest.raises(Refusal, match=text) as refused:
        env.reset(ROW, 0)
    env.close()
    error = {"type": "invalid_request_error", "message": str(refused.value)}
    assert heard == [{"type": "error", "error": error}]
