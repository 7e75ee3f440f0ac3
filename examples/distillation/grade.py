"""A reward that asks a model for its verdict."""

import re

from torchtitan_rl_ft import Judge, Prompt, Response

judge = Judge("judge")  # the name of a frozen group in job.toml


async def in_order(prompt: Prompt, response: Response) -> dict[str, float]:
    """The judge replies 1 if two digits are in ascending order. The accuracy is only logged."""
    verdict = "0"
    if re.fullmatch(r"\d\d", response.text):
        verdict = await judge.ask_async(response.text, max_tokens=1)
    return {"score": float(verdict == "1"), "accuracy": float(response.text == prompt.answer)}
