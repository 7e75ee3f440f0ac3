"""A user's reward, written against the documentation of 9a07da2."""

from torchtitan_rl_ft import Prompt, Response


def reward(prompt: Prompt, response: Response):
    replies = [m["content"] for m in response.messages if m["role"] == "assistant"]
    right = sum(reply in prompt.answer for reply in replies) / 3
    return {"score": prompt.columns["offset"] + right, "acc": float(right == 1)}
