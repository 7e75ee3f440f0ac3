"""Agents of the OpenAI Agents SDK, on its default API."""

import asyncio

import agents
from agents import Agent, GuardrailFunctionOutput, Runner, function_tool, input_guardrail
from openai import AsyncOpenAI
from pydantic import BaseModel
from stock import QUESTION, Stock, begin, count, score

agents.set_tracing_disabled(True)
clerk = Agent(
    name="clerk",
    handoff_description="Knows the stock",
    instructions="You are the clerk.",
    tools=[function_tool(count)],
)


class Topic(BaseModel):
    allowed: bool


@input_guardrail
async def on_topic(run, agent, question):
    guard = Agent(name="guard", instructions="You are the guard.", output_type=Topic)
    topic = (await Runner.run(guard, question, context=run.context)).final_output
    return GuardrailFunctionOutput(output_info=topic, tripwire_triggered=not topic.allowed)


async def handoff():
    desk = Agent(name="desk", instructions="Pass the question on.", handoffs=[clerk])
    return await Runner.run(desk, QUESTION)


async def agent_as_tool():
    tool = clerk.as_tool(tool_name="ask_clerk", tool_description="Ask about the stock.")
    return await Runner.run(Agent(name="desk", tools=[tool]), QUESTION)


async def guardrail():
    return await Runner.run(clerk.clone(input_guardrails=[on_topic]), QUESTION)


async def output_type():
    return await Runner.run(clerk.clone(output_type=Stock), QUESTION)


async def max_turns():
    return await Runner.run(clerk, QUESTION, max_turns=2)


async def streamed():
    result = Runner.run_streamed(clerk, QUESTION)
    async for _ in result.stream_events():
        pass
    return result


async def session():
    memory = agents.SQLiteSession("customer")
    await Runner.run(clerk, QUESTION, session=memory)
    return await Runner.run(clerk, "Are you sure?", session=memory)


async def best_of_two():
    drafts = await asyncio.gather(Runner.run(clerk, QUESTION), Runner.run(clerk, "Any pens?"))
    return await Runner.run(clerk, f"Pick one of {[each.final_output for each in drafts]}.")


async def play(base_url, api_key, messages, names):
    client = AsyncOpenAI(base_url=base_url, api_key=api_key)
    agents.set_default_openai_client(client, use_for_tracing=False)
    result = await globals()[begin(names, messages)]()
    return score(result.final_output)
