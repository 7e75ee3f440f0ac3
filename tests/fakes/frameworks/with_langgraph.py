"""Agents of LangChain and LangGraph."""

from langchain.agents import create_agent, middleware
from langchain.messages import HumanMessage, RemoveMessage, SystemMessage
from langchain_openai import ChatOpenAI
from langgraph.graph import START, MessagesState, StateGraph
from langgraph.prebuilt import ToolNode, tools_condition
from stock import QUESTION, Stock, begin, count, score


def ask(agent):
    return agent.invoke({"messages": [HumanMessage(QUESTION)]})["messages"][-1].text


def tool_loop(model):
    return ask(create_agent(model, [count], system_prompt="You are the clerk."))


def summary_middleware(model):
    short = middleware.SummarizationMiddleware(model, trigger=("messages", 3), keep=("messages", 2))
    return ask(create_agent(model, [count], middleware=[short]))


class State(MessagesState):
    summary: str


def summary_node(model):
    def clerk(state: State):
        known = [SystemMessage(f"The summary: {state['summary']}")] if "summary" in state else []
        return {"messages": [model.bind_tools([count]).invoke(known + state["messages"])]}

    def summarize(state: State):
        summary = model.invoke([*state["messages"], HumanMessage("Summarize the conversation.")])
        removed = [RemoveMessage(id=message.id) for message in state["messages"][1:]]
        return {"summary": summary.text, "messages": removed}

    graph = StateGraph(State).add_node(clerk).add_node(summarize)
    graph.add_node("tools", ToolNode([count]))
    graph.add_edge(START, "clerk").add_conditional_edges("clerk", tools_condition)
    graph.add_edge("tools", "summarize").add_edge("summarize", "clerk")
    return ask(graph.compile())


def context_editing(model):
    edits = [middleware.ClearToolUsesEdit(trigger=1, keep=1)]
    editing = middleware.ContextEditingMiddleware(edits=edits)
    return ask(create_agent(model, [count], middleware=[editing]))


def chain(model):
    draft = model.invoke(QUESTION).text
    return "".join(chunk.text for chunk in model.stream(f"Check this answer: {draft}"))


def structured_output(model):
    return model.with_structured_output(Stock).invoke(QUESTION).pieces


def output_tool(model):
    agent = create_agent(model, [count], response_format=Stock)
    return agent.invoke({"messages": [HumanMessage(QUESTION)]})["structured_response"].pieces


def play(base_url, api_key, model, messages, names):
    policy = ChatOpenAI(model=model, base_url=base_url, api_key=api_key)
    return score(globals()[begin(names, messages)](policy))
