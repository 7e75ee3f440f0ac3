"""Converts between chat messages and the model's tokens.

    messages -> chat_template -> text -> codec -> tokens

`dialogue` does this for the turns of an episode, and `contexts` for the requests of an agent.
`quoting` keeps the text of a tool's result from becoming control tokens.

`tool_template` finds out how a template writes tools, and `tool_calls` reads the calls in a reply.
A family's own tokens for calls are in `call_tokens`, and its tags for thinking in `thinking`.
"""
