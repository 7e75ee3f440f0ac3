"""Checks what an environment returns, and makes it plain JSON."""

from __future__ import annotations

import json
import math
import re
import reprlib
import sys
from collections.abc import Mapping
from typing import Any

from torchtitan_rl_ft.base.limits import MAX_DEPTH, is_too_deep
from torchtitan_rl_ft.task.environments.protocol import Message
from torchtitan_rl_ft.task.rewards.scores import Score

ONLY_TEXT = "text (images and audio are not supported)"
_EMBEDDED = re.compile(r"data:.*|[A-Za-z0-9+/\n]+=*\n?", re.DOTALL)  # a URI, or Base64


class BadResult(Exception):
    def __init__(self, expected: str, value: Any) -> None:
        super().__init__(f"expected {expected}, got {reprlib.repr(value)}")


def of_reset(result: Any) -> dict[str, Any]:
    messages, tools = _parts(result, "messages", "tools")
    prompt = _messages(messages)
    if not prompt:
        raise BadResult("a prompt from the data or from reset()", messages)
    tools = _plain(tools or [])
    if not isinstance(tools, list) or not all(map(_is_tool, tools)):
        raise BadResult('tools as [{"type": "function", "function": {"name": ...}}]', tools)
    return {"messages": prompt, "tools": tools}


def of_step(result: Any) -> dict[str, Any]:
    messages, reward, done = _parts(result, "messages", "reward", "done")
    if done not in (True, False):
        raise BadResult("True or False for done", done)
    scored = of_reward(reward)
    given = reward["score"] if isinstance(reward, Mapping) else reward
    if scored["reward"] is None and given is not None:
        raise BadResult("a finite reward or None", reward)
    return {"messages": _messages(messages), "done": bool(done)} | scored


def of_reward(result: Any) -> dict[str, Any]:
    """From a number, None, or a dict with "score" and other figures, as a reward function gives."""
    if not isinstance(result, Mapping):
        return {"reward": _number(result), "extras": {}}
    try:
        score = Score.of(result)
    except ValueError as e:
        raise BadResult(f'a dict with a number or None as "score" ({e})', result) from e
    return {"reward": score.value, "extras": score.extras}


def shorten(content: str, max_chars: int) -> str:
    if len(content) <= max_chars:
        return content
    return f"{content[: max_chars // 2]}\n...\n{content[-max_chars // 2 :]}"


def _number(reward: Any) -> float | None:
    try:
        return float(reward) if reward is not None and math.isfinite(reward) else None
    except (TypeError, ValueError, OverflowError) as e:
        raise BadResult("a number or None as the reward", reward) from e


def text(content: Any) -> str:
    """Joins a list of content blocks. Any other value is printed, unless it holds an image."""
    _require_depth(content)
    if _has_image(content):
        raise BadResult(ONLY_TEXT, content)
    if not (isinstance(content, list) and content and all(map(_is_block, content))):
        return str(content)
    if any(block["type"] != "text" for block in content):
        raise BadResult(ONLY_TEXT, content)
    return "".join(block["text"] for block in content)


def _require_depth(value: Any) -> None:
    if is_too_deep(value):
        raise BadResult(f"at most {MAX_DEPTH} levels of nesting", value)


def _has_image(value: Any, depth: int = 4) -> bool:
    """Finds a PIL image, a PNG or JPEG file, and image blocks."""
    if isinstance(value, dict):
        if _is_image_block(value):
            return True
        value = list(value.values())
    if isinstance(value, list | tuple):
        return depth > 0 and any(_has_image(item, depth - 1) for item in value)
    if isinstance(value, bytes):
        return value.startswith((b"\x89PNG", b"\xff\xd8\xff"))
    return isinstance(value, getattr(sys.modules.get("PIL.Image"), "Image", ()))


def _is_image_block(value: dict[Any, Any]) -> bool:
    """OpenAI's or MCP's. A record that describes an image, such as a search hit, is none."""
    kind, url = str(value.get("type")), value.get("image_url")
    if kind in ("image_url", "input_image") and value.keys() - {"detail"} == {"type", "image_url"}:
        return True
    sources = value.get("data"), url.get("url") if isinstance(url, dict) else url
    return kind in ("image", "image_url", "input_image") and any(
        isinstance(source, bytes) or (isinstance(source, str) and _EMBEDDED.fullmatch(source))
        for source in sources
    )


def _is_block(value: Any) -> bool:
    kinds = ("text", "image", "image_url", "audio", "video")
    return isinstance(value, dict) and value.get("type") in kinds and value["type"] in value


def _is_tool(tool: Any) -> bool:
    function = tool.get("function") if isinstance(tool, dict) else None
    return isinstance(function, dict) and isinstance(function.get("name"), str)


def _parts(result: Any, *names: str) -> Any:
    if not isinstance(result, tuple | list) or len(result) != len(names):
        raise BadResult(f"({', '.join(names)})", result)
    return result


def _messages(messages: Any) -> list[Message]:
    if not isinstance(messages, list | tuple):
        raise BadResult("a list of messages", messages)
    checked = []
    for message in messages:
        has_role = isinstance(message, dict) and isinstance(message.get("role"), str)
        if not (has_role and message.keys() & {"content", "tool_calls"}):
            raise BadResult('a message with "role" and "content"', message)
        content = "" if message.get("content") is None else text(message["content"])
        checked.append({**message, "content": content})
    return _plain(checked)


def _plain(value: Any) -> Any:
    def convert(other: Any) -> Any:
        return other.tolist() if hasattr(other, "tolist") else str(other)

    _require_depth(value)
    try:
        return json.loads(json.dumps(value, default=convert), parse_constant=str)
    except (TypeError, ValueError) as e:
        raise BadResult(f"JSON ({e})", value) from e
