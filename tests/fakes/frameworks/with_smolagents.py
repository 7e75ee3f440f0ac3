"""Agents of smolagents."""

from smolagents import CodeAgent, OpenAIModel, ToolCallingAgent, tool
from stock import QUESTION, begin, count, score

TOOLS = [tool(count)]


def code(model):
    return CodeAgent(tools=TOOLS, model=model)


def tool_calling(model):
    return ToolCallingAgent(tools=TOOLS, model=model)


def planning(model):
    return ToolCallingAgent(tools=TOOLS, model=model, planning_interval=5, max_steps=2)


def managed(model):
    clerk = ToolCallingAgent(tools=TOOLS, model=model, name="clerk", description="Knows the stock.")
    return ToolCallingAgent(tools=[], model=model, managed_agents=[clerk])


def play(base_url, api_key, model, messages, names):
    policy = OpenAIModel(model_id=model, api_base=base_url, api_key=api_key)
    return score(globals()[begin(names, messages)](policy).run(QUESTION))
