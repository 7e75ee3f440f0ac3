"""An agent of the OpenAI Agents SDK that looks up where a parcel comes from."""

import json
from typing import Any

from agents import Agent, OpenAIProvider, RunConfig, RunContextWrapper, Runner, function_tool
from agents.exceptions import MaxTurnsExceeded, ModelBehaviorError
from openai import AsyncOpenAI, BadRequestError


@function_tool
def track(run: RunContextWrapper[dict[str, Any]], name: str) -> str:
    """Get the route of a person's parcel."""
    if name != run.context["name"]:
        return "No such parcel."
    return f"It travels {run.context['route']}."


clerk = Agent(
    name="Clerk",
    instructions="Track the parcel, then answer with the city alone.",
    tools=[track],
)


def worked_example(name: str, route: str, city: str) -> list[Any]:
    arguments = json.dumps({"name": name})
    return [
        {"role": "user", "content": f"Where is {name}'s parcel from?"},
        {"type": "function_call", "call_id": name, "name": "track", "arguments": arguments},
        {"type": "function_call_output", "call_id": name, "output": f"It travels {route}."},
        {"role": "assistant", "content": city},
    ]


EXAMPLES = [
    *worked_example("Tom", "to Kyoto from Bern via Riga", "Bern"),
    *worked_example("Lucy", "via Quito to Perth from Leeds", "Leeds"),
]


async def play(
    base_url: str, api_key: str, model: str, messages: list[Any], row: dict[str, Any]
) -> float:
    """Runs the agent on the model in training. The reward is 1 for the right city alone."""
    client = AsyncOpenAI(base_url=base_url, api_key=api_key, timeout=None)
    config = RunConfig(
        model=model,
        model_provider=OpenAIProvider(openai_client=client),
        tracing_disabled=True,  # by default, the SDK uploads every run to OpenAI
    )
    try:
        result = await Runner.run(
            clerk, EXAMPLES + messages, context=row, max_turns=2, run_config=config
        )
    except (MaxTurnsExceeded, ModelBehaviorError, BadRequestError):
        return 0.0  # a loop, an unknown tool, a cut reply or a full context
    return float(result.final_output.strip().removesuffix(".") == row["answer"])
