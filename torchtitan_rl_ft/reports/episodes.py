"""Episodes as text: their sums, and the newest transcripts for the status page."""

from __future__ import annotations

import json
from typing import Any

from torchtitan_rl_ft.base.events.episodes import OUTCOMES, EpisodeSums
from torchtitan_rl_ft.base.events.jsonl import JsonlTail
from torchtitan_rl_ft.base.host.terminal import duration
from torchtitan_rl_ft.base.run_folder import RunFolder
from torchtitan_rl_ft.reports.eval_samples import shortened

MAX_TRANSCRIPTS, MAX_ROWS, MAX_MESSAGES = 10, 16, 40


def episode_lines(sums: EpisodeSums) -> list[str]:
    n = sums.get("finished")
    if not n:
        return []
    outcomes = ", ".join(f"{name} {sums[name]:.0f}" for name in OUTCOMES if sums[name])
    calls = f"calls {sums['calls']:.0f}, " if sums["calls"] else ""  # a text game has none
    lines = [
        f"{n:.0f} finished ({outcomes}), {sums['turns'] / n:.1f} turns each",
        f"{calls}errors {sums['call_errors']:.0f}, "
        f"{duration(sums['tool_s'], 1)} in the environment",
    ]
    if sums["cut_messages"] or sums["refused_requests"]:
        lines.append(
            f"messages cut {sums['cut_messages']:.0f}, "
            f"requests too long {sums['refused_requests']:.0f}"
        )
    if sums["recoveries"] or sums["recovery_s"]:
        lines.append(
            f"recoveries {sums['recoveries']:.0f}, restarts {sums['restarts']:.0f}, "
            f"{duration(sums['recovery_s'], 1)} in lost calls and replays"
        )
    return lines


def recent_transcripts(folder: RunFolder) -> list[dict[str, Any]]:
    """Newest first, and shortened."""
    lines: list[dict[str, Any]] = []
    for path in (folder.transcripts, folder.older_transcripts):
        lines += reversed(JsonlTail(path).last(MAX_TRANSCRIPTS - len(lines)))
    return [
        line
        | _row_texts(line)
        | {"rows": [_row_texts(row) for row in line.get("rows", ())[:MAX_ROWS]]}
        | {"row_count": len(line.get("rows", ())) or 1}
        | {key: shortened(line[key]) for key in ("error", "dropped")}
        for line in lines
    ]


def _row_texts(row: dict[str, Any]) -> dict[str, Any]:
    prompt = row["prompt"]
    if "continues" in row:
        prompt = [{"role": "", "content": f"[continues row {row['continues'] + 1}]"}, *prompt]
    return {"prompt": _as_texts(prompt), "messages": _as_texts(row["messages"])}


def _as_texts(messages: list[dict[str, Any]]) -> list[dict[str, Any]]:
    extra = len(messages) - MAX_MESSAGES
    if extra > 0:
        half, gap = MAX_MESSAGES // 2, {"role": "", "content": f"[{extra} more messages]"}
        messages = [*messages[:half], gap, *messages[-half:]]
    return [
        {"role": shortened(m.get("role")), "text": _text(m), "error": bool(m.get("error"))}
        for m in messages
    ]


def _text(message: dict[str, Any]) -> str:
    thinking = message.get("reasoning_content")
    parts = [thinking and f"<think>{thinking}</think>", message.get("content")]
    for call in message.get("tool_calls") or ():
        match call:
            case {"function": {"name": name, "arguments": arguments}}:
                parts.append(f"{name}({json.dumps(arguments, ensure_ascii=False)})")
            case _:  # a worked example in the data may have any form
                parts.append(call)
    return shortened("\n".join(shortened(part) for part in parts if part))
