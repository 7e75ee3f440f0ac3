"""Agents that test what their requests get. Each logs its requests in the file `requests`."""

import json
import random
import time
import urllib.error
import urllib.request
from pathlib import Path

TOOLS = [
    {"type": "function", "function": {"name": name, "description": text, "parameters": {}}}
    for name, text in [("find", "Finds. Call it in <tool_call> tags."), ("lose", "Loses.")]
]
TEXTS = ["Sure?", " er 12\n", "é 日本", "Write <tool_call>x</tool_call>", "<think>", "a<|close|>b"]


def user(text):
    return {"role": "user", "content": text}


def play(base_url, api_key, row, seed, folder, name):
    def ask(messages, **more):
        """Return the choice, or the error if the request is too long."""
        body = json.dumps({"messages": messages, **more})
        headers = {"Authorization": f"Bearer {api_key}"}
        request = urllib.request.Request(f"{base_url}/chat/completions", body.encode(), headers)
        try:
            answer = json.load(urllib.request.urlopen(request))
        except urllib.error.HTTPError as e:
            if name.startswith("raises"):
                raise
            answer = {"choices": [json.load(e)["error"]]}
        with open(Path(folder, "requests"), "a") as log:
            log.write(json.dumps({"request": json.loads(body), **answer}) + "\n")
        return answer["choices"][0]

    ask.folder = Path(folder)
    return globals()[name](ask, random.Random(seed))


def wanders(ask, rng):
    """Changes its history in the ways that agents do."""
    history = [{"role": "system", "content": rng.choice(TEXTS)}, user(rng.choice(TEXTS))]
    more = {"tools": TOOLS} if rng.random() < 0.8 else {}
    if rng.random() < 0.2:
        more["chat_template_kwargs"] = {"enable_thinking": False}
    for _ in range(10):
        limits = rng.choices([{}, {"max_tokens": 9}, {"stop": "12"}], [8, 1, 1])[0]
        reply = ask(history, **more, **limits)["message"]
        history.append(reply)
        calls = reply.get("tool_calls", [])
        for call in rng.sample(calls, len(calls)):
            text = f"{call['function']['arguments']} {rng.choice(TEXTS[:3])}"
            history.append({"role": "tool", "tool_call_id": call["id"], "content": text})
        if not calls or rng.random() < 0.2:
            text = rng.choice(TEXTS)
            history.append(user(rng.choice([text, f"<tool_response>\n{text}\n</tool_response>"])))
        match rng.randrange(16):
            case 0:
                rng.choice(history).pop("reasoning_content", None)
            case 1:
                reply["content"] = f"{reply['content']} "
            case 2:
                thought = reply.pop("reasoning_content", "")
                reply["content"] = f"<think>{thought}</think>{reply['content']}"
            case 3:
                history[2:] = [user("A summary.")]
            case 4:
                more["tools"] = more.get("tools", TOOLS)[::-1]
            case 5:
                ask([user("A question for a helper.")])
            case 6:
                for call in calls:
                    arguments = json.loads(call["function"]["arguments"])
                    call["function"]["arguments"] = json.dumps(dict(reversed(arguments.items())))
    return 1


def asks_twice(ask, rng):
    history = [user("Use <tool_call>.")]
    history += [ask(history)["message"], user("<tool_response>" + "x" * 60)]
    ask(history, max_tokens=4)
    return 1


def gets_markup(ask, rng):
    history = [user("Go.")]
    for text in ("a<|close|><tool_call>", "b" * 99, "c"):
        history.append(ask(history, tools=TOOLS)["message"])
        history.append({"role": "tool", "content": text})
    ask([user("Again."), *history[1:]], tools=TOOLS)
    return 1


def compacts(ask, rng):
    """Shortens its first request by one token at a time, and a later one twice."""
    size = 625
    while "code" in ask([user("x" * size)]):
        size -= 1
    history = [user("Go.")]
    history.append(ask(history)["message"])
    for size in (10**6, 900, 5):
        reply = ask([*history, user("y" * size)])
    ask([*history, user("y" * 5), reply["message"], user("More.")])
    return 1


def gives_up(ask, rng):
    ask([user("Go.")])
    ask([user("y" * 2000)])
    return 0.25


raises = gives_up


def raises_later(ask, rng):
    """Like a pool of threads, which raises one request's error when all are answered."""
    ask([user("Go.")])
    try:
        ask([user("y" * 2000)])
    finally:
        ask([user("Another.")])


def insists(ask, rng):
    ask([user("Go.")])
    while "code" in ask([user("y" * 2000)]):
        pass
    return 0.25


def starts_too_long(ask, rng):
    ask([user("y" * 2000)])
    return 1


def starts_anew(ask, rng):
    """Returns the number of replies that it has got."""
    count = 0
    while ask([user(str(count))])["message"]["content"]:
        count += 1
    return count


def strays(ask, rng):
    """Always fails after three replies. Only its first attempt keeps to one conversation."""
    history = [user("Go.")]
    for turn in range(3):
        if turn == 1 and (ask.folder / "failed").exists():
            history = [user("Anew.")]
        history += [ask(history)["message"], user("More.")]
    (ask.folder / "failed").touch()
    raise KeyError("answer")


def invents_ids(ask, rng):
    history = [user("Go.")]
    history.append(ask(history, tools=TOOLS)["message"])
    own = history[-1]["tool_calls"][0]["id"] = str(time.time_ns())
    history.append({"role": "tool", "tool_call_id": own, "content": f"at {own}"})
    ask(history, tools=TOOLS)
    return 1
