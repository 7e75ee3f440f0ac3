"""Both APIs of an episode's endpoint, checked with the clients and types of `openai`."""

import json

import httpx
import openai
import pydantic
import pytest
from openai.types.chat import ChatCompletion, ChatCompletionChunk
from openai.types.responses import Response, ResponseStreamEvent
from support import scripted_agents
from support.scripted_agents import ASK, MORE, ROW, TOOLS, call, client, result, say

from torchtitan_rl_ft.task.environments.asking import Cue
from torchtitan_rl_ft.task.environments.openai_format import Refusal

load, chatting = scripted_agents.load, scripted_agents.chatting

FLAT = [{"type": "function", **TOOLS[0]["function"]}]
RICH = say("Let me see.", call("Åsa"), call("Bob")) | {"reasoning_content": "hm"}


class Place(pydantic.BaseModel):
    city: str


@pytest.fixture
def posting(load):
    """The environment of an agent that posts one body, and the list of the answers' texts."""

    def posting(route, body):
        def play(base_url, api_key):
            headers, url = {"Authorization": f"Bearer {api_key}"}, f"{base_url}/{route}"
            with httpx.Client(headers=headers, verify=False, timeout=None) as http:
                texts.append(http.post(url, content=json.dumps(body)).text)

        texts = []
        return load(play), texts

    return posting


@pytest.mark.parametrize("reply", [RICH, say(""), None])
@pytest.mark.parametrize(
    ("route", "body", "kind"),
    [
        ("chat/completions", {}, ChatCompletion),
        ("chat/completions", {"stream": True}, ChatCompletionChunk),
        (
            "chat/completions",
            {"stream": True, "stream_options": {"include_usage": True}},
            ChatCompletionChunk,
        ),
        ("responses", {}, Response),
        ("responses", {"stream": True}, ResponseStreamEvent),
    ],
)
def test_answers_are_valid_count_tokens_once_and_repeat(posting, route, body, kind, reply):
    env, texts = posting(route, body | {"input" if route == "responses" else "messages": [ASK]})
    for _ in range(2):
        env.reset(ROW, 0)
        env.cue = Cue(30, 4)
        env.step(reply) if reply else env.get_reward()
        env.close()
    assert texts[0] == texts[1]
    lines = [line.removeprefix("data: ") for line in texts[0].splitlines() if "{" in line]
    parts = list(map(pydantic.TypeAdapter(kind).validate_json, lines))
    usages = [getattr(getattr(part, "response", part), "usage", None) for part in parts]
    counts = [n for each in usages if each for n in each.to_dict().values() if isinstance(n, int)]
    assert sorted(counts) == ([4, 30, 34] if reply else [0, 0, 0])
    assert ("max_output_tokens" in texts[0] or '"length"' in texts[0]) == (reply is None)


def test_a_chunk_holds_one_part_of_a_reply(chatting):
    chunks = []
    env = chatting(lambda create: chunks.extend(create(messages=[ASK], stream=True)))
    env.reset(ROW, 0)
    env.step(RICH)
    fields = [" ".join(chunk.choices[0].delta.to_dict()) for chunk in chunks[1:]]
    assert fields == ["reasoning_content", "content", "tool_calls", "tool_calls", ""]


@pytest.mark.parametrize("history", ["items", "references", "previous"])
@pytest.mark.parametrize("stream", [False, True])
def test_a_responses_loop_is_one_row(load, history, stream):
    async def play(base_url, api_key):
        async def ask(**more):
            more |= {"model": "", "instructions": "Be brief.", "tools": FLAT}
            if not stream:
                return await api.responses.create(**more)
            async with api.responses.stream(**more) as events:
                return await events.get_final_response()

        http = httpx.AsyncClient(verify=False)
        async with openai.AsyncOpenAI(base_url=base_url, api_key=api_key, http_client=http) as api:
            first = await ask(input=ASK["content"])
            thought, _, *calls = first.output
            assert (thought.content[0].text, first.output_text) == ("hm", "Let me see.")
            outputs = [
                {"type": "function_call_output", "call_id": each.call_id, "output": each.arguments}
                for each in reversed(calls)
            ]
            named = [{"type": "item_reference", "id": each.id} for each in first.output]
            more = {
                "items": {"input": [ASK, *first.output, *outputs]},
                "references": {"input": [ASK, *named, *outputs]},
                "previous": {"input": outputs, "previous_response_id": first.id},
            }
            last = await ask(**more[history])
            return last.output_text == "Oslo" and last.id != first.id

    env = load(play)
    assert env.reset(ROW, 0) == ([{"role": "system", "content": "Be brief."}, ASK], TOOLS)
    sent = [result(f'{{"who": "{who}"}}', tool_call_id=f"id-{who}") for who in ("Bob", "Åsa")]
    assert env.step(RICH)[0] == sent
    assert [each["reasoning_content"] for each in env.ask.echo] == ["hm"]
    assert (env.ask.row, env.step(say())[2], env.get_reward()) == (0, True, 1)


def test_the_model_sees_the_schema_through_both_apis(load):
    def play(base_url, api_key):
        api, messages = client(base_url, api_key), [{"role": "system", "content": "Hi"}, ASK]
        first = api.chat.completions.parse(model="", messages=messages, response_format=Place)
        messages += [say(first.choices[0].message.content), MORE]
        last = api.responses.parse(model="", input=messages, text_format=Place)
        return (first.choices[0].message.parsed.city, last.output_parsed.city) == ("Bern", "Oslo")

    env = load(play)
    (system, question), _ = env.reset(ROW, 0)
    lines = system["content"].splitlines()
    assert (lines[0], json.loads(lines[-1])["required"], question) == ("Hi", ["city"], ASK)
    assert env.step(say('{"city": "Bern"}'))[0] == [MORE]
    env.step(say('{"city": "Oslo"}'))
    assert env.get_reward() == 1


@pytest.mark.parametrize(
    ("sent", "shown", "choice"),
    [
        ("none", [], "auto"),
        ("required", ["find", "lose"], "required"),
        (
            {"type": "function", "name": "lose"},
            ["lose"],
            {"type": "function", "function": {"name": "lose"}},
        ),
        ({"type": "allowed_tools", "mode": "required", "tools": FLAT}, ["find"], "required"),
    ],
)
def test_tool_choice_selects_the_tools(posting, sent, shown, choice):
    tools = [*FLAT, {"type": "function", "name": "lose"}]
    env, _ = posting("responses", {"input": "Hi", "tools": tools, "tool_choice": sent})
    assert [tool["function"]["name"] for tool in env.reset(ROW, 0)[1]] == shown
    assert env.ask.tool_choice == choice


def test_stop_strings_and_the_limit_of_one_call_belong_to_a_request(chatting):
    def play(create):
        first = create(messages=[ASK], tools=TOOLS, parallel_tool_calls=False, stop="Result:")
        reply = first.choices[0].message
        results = [result("ok", tool_call_id=each.id) for each in reply.tool_calls]
        create(messages=[ASK, reply, *results], tools=TOOLS, stop=["", "End"])

    env = chatting(play)
    env.reset(ROW, 0)
    env.step(say("", call("Eve", error="no JSON")))
    assert (env.ask.stop, env.ask.opens) == (["Result:"], False)
    assert env.step(RICH)[0] == [result("ok", tool_call_id="id-Åsa")]
    assert env.ask.unseen_errors == 1
    assert (env.ask.stop, env.ask.row) == (["End"], 0)


def called(arguments):
    return say("", {"type": "function", "function": {"name": "find", "arguments": arguments}})


@pytest.mark.parametrize(
    ("sent", "seen"),
    [
        ([called('{"who": ')], [called({"arguments": '{"who": '})]),
        ([called("[1]")], [called({"arguments": "[1]"})]),
        ([called("[" * 5000)], [called({"arguments": "[" * 5000})]),
        ([called(r'{"who": "\ud800"}')], [called({"who": "?"})]),
        ([say("\ud800"), say(None), say([])], [say("?"), say(""), say("")]),
        ([result([1, {"type": []}]), result(2)], [result('[1, {"type": []}]'), result("2")]),
        ([result({"type": "file", "size": 1})], [result('{"type": "file", "size": 1}')]),
        ([], [ASK | {"content": ""}]),
    ],
)
def test_nothing_that_a_model_can_cause_is_refused(posting, sent, seen):
    env, _ = posting("chat/completions", {"messages": sent})
    assert env.reset(ROW, 0)[0] == seen


@pytest.mark.parametrize(
    ("body", "text"),
    [
        ({"tools": [{"type": "web_search"}]}, "unsupported_tool.*'web_search'"),
        ({"previous_response_id": "resp_1"}, "previous_response_not_found.*'resp_1'"),
        ({"conversation": "conv_1"}, "remove conversation"),
        ({"background": True}, "remove background"),
        ({"input": [{"type": "computer_call"}]}, "unsupported_content.*'computer_call'"),
        ({"input": [ASK | {"content": [{"type": "input_image"}]}]}, "'input_image'"),
        ({"input": [1]}, "invalid_request"),
    ],
)
def test_what_needs_a_hosted_service_is_refused(posting, body, text):
    with pytest.raises(Refusal, match=text):
        posting("responses", {"input": "Hi"} | body)[0].reset(ROW, 0)
