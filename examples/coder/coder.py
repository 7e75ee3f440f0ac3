"""A coding agent that can try its programs in a sandbox before it answers."""

import json
from typing import Any

from openai import OpenAI

from torchtitan_rl_ft import run_python

SYSTEM = (
    "Write the function. You can try code with the tool. End with the whole function in a "
    "```python block."
)
PYTHON: Any = {
    "type": "function",
    "function": {
        "name": "python",
        "description": "Run a Python script, and get what it prints.",
        "parameters": {
            "type": "object",
            "properties": {"code": {"type": "string"}},
            "required": ["code"],
        },
    },
}


def python(arguments: str) -> str:
    """Wrong arguments are the model's mistake, so it gets a text and not an exception."""
    code = json.loads(arguments).get("code")
    if not isinstance(code, str):
        return "Pass the script as the argument code."
    result = run_python(code, time_s=5, memory_mb=512)
    limit = f"Stopped at the limit on {result.exceeded}." if result.exceeded else ""
    return result.stdout + result.stderr + limit or "It printed nothing."


def play(base_url: str, api_key: str, model: str, messages: list[Any]) -> None:
    """Returns no reward: `rl.reward = "code"` runs the row's tests on the last reply."""
    messages = [{"role": "system", "content": SYSTEM}, *messages]
    with OpenAI(base_url=base_url, api_key=api_key, timeout=None) as client:
        while True:  # at environment.max_turns, the reply is empty
            response = client.chat.completions.create(
                model=model, messages=messages, tools=[PYTHON]
            )
            reply: Any = response.choices[0].message
            if not reply.tool_calls:
                return
            messages.append(reply.model_dump(exclude_none=True))
            for call in reply.tool_calls:
                output = python(call.function.arguments)
                messages.append({"role": "tool", "tool_call_id": call.id, "content": output})
