"""`torchtitan preview`: shows a job's data as the model sees it."""

from __future__ import annotations

import json
from typing import Any

from torchtitan_rl_ft.base.host.terminal import printable
from torchtitan_rl_ft.config.sections.data import paths_of
from torchtitan_rl_ft.job.preflight import preview_episode
from torchtitan_rl_ft.job.preflight.inputs import (
    describe_reward,
    describe_rows,
    describe_set,
    describe_tools,
    describe_total,
)

NO_ANSWER = "(the row has none)"


def render(found: dict[str, Any]) -> str:
    tokens = found["prompt_tokens"]
    rows = {
        "data": describe_rows(found),
        "source": found["source"],
        "prompt tokens": "min {min}, median {median:g}, max {max}; limit {limit}, exceeded by "
        "{too_long} of {measured} measured".format(**tokens),
        "response limit": f"{found['max_response_tokens']} tokens",
        "first prompt": found["prompt"],
        "first answer": _answer_text(found["answer"]),
    }
    images = found.get("images")
    if images and images["of_row"]:
        line = "{size[0]}x{size[1]}, seen as {scaled[0]}x{scaled[1]}: {tokens} tokens"
        rows["images"] = "\n".join(
            [f"of {images['row']}:", *map(line.format_map, images["of_row"])]
        )
    if found["epochs"]:
        rows["run length"] = f"{found['steps']} steps, with rl.epochs = {found['epochs']:g}"
    if found["eval_prompts"]:
        rows["evaluation"] = "\n".join(map(_set_text, found["eval_sets"]))
    unknown = found["unknown_tokens"]
    if unknown:
        rows["unknown tokens"] = f"{unknown} in the first prompt; the model cannot read their text"
    if "tools" in found:
        rows["prompt tokens"] += ", if reset adds as much to each as to the first"
    if "sets" not in found:
        return _table(rows | _score_rows(found))
    for label in ("source", "first prompt", "first answer"):
        del rows[label]
    return "\n\n".join(map(_table, [rows, *map(_training_set_rows, found["sets"])]))


def _training_set_rows(facts: dict[str, Any]) -> dict[str, str]:
    return {
        "data set": f"{facts['name']}: {describe_set(facts)}",
        "source": facts["source"],
        "functions": ", ".join(facts["functions"]) or "none",
        **({"environment": ", ".join(paths_of(code))} if (code := facts["environment"]) else {}),
        "token limits": "prompt {prompt_limit}, response {response_limit}".format(**facts),
        "first prompt": facts["prompt"],
        "first answer": _answer_text(facts["answer"]),
    } | _score_rows(facts)


def _answer_text(answer: object) -> str:
    return NO_ANSWER if answer is None else json.dumps(answer, ensure_ascii=False)


def _score_rows(found: dict[str, Any]) -> dict[str, str]:
    rows = {"tools": describe_tools(found)} if "tools" in found else {}
    if "turns" in found:
        rows.update(preview_episode.episode_rows(found))
    if "rewards" in found:
        terms = [
            f"{name} ({term['convention']} form): "
            f"{describe_reward(term['reward'])} x {term['weight']:g}"
            for name, term in found["rewards"].items()
        ]
        rows["scored text"] = found["response"]
        rows["response tokens"] = str(found["response_tokens"])
        asked = found.get("judge_prompts")
        if asked:
            rows["judge's prompt"] = "\n".join(f"{name}:\n{text}" for name, text in asked.items())
        rows["reward"] = "\n".join([describe_total(found), *terms])
    return rows


def _table(rows: dict[str, str]) -> str:
    return "\n".join(
        f"{label if i == 0 else '':<17}{printable(line)}"
        for label, text in rows.items()
        for i, line in enumerate(text.split("\n"))
    )


def _set_text(facts: dict[str, Any]) -> str:
    sampled = "{samples_per_prompt} at temperature {temperature:g}, top_p {top_p:g}, top_k {top_k}"
    text = "{prompts} prompts x " + (sampled if facts["temperature"] else "1 greedy")
    text += ", up to {max_response_tokens} tokens"
    if facts["name"]:
        answer = NO_ANSWER if facts["answer"] is None else "{answer!r}"
        text = "{name}: " + text + "\n  first prompt {prompt!r}\n  first answer " + answer
    return text.format(**facts)
