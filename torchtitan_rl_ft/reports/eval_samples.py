"""The first answers of the newest evaluation, shortened for the status page."""

from __future__ import annotations

import itertools
import json
import os
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any

from torchtitan_rl_ft.base.events import evaluation_file
from torchtitan_rl_ft.reports.thumbnails import thumbnails

MAX_ANSWERS = 20
MAX_CHARS = 2000


def eval_samples(path: Path) -> dict[str, Any]:
    """`path` is the run's eval.json. There are no answers before the first evaluation."""
    try:
        with open(path, "rb") as file:
            record = evaluation_file.figures(file)
            shown = _first(evaluation_file.answers(file), record)
            return record | {"answers": list(map(_short, shown))}
    except FileNotFoundError:
        return {"answers": []}


def add_thumbnails(record: dict[str, Any], images: Path) -> None:
    """Add them to the answers that the page will show."""
    for answer in _first(record["answers"], record) if os.path.exists(images) else ():
        found = thumbnails(images, answer["prompt"])
        if found:
            answer["thumbnails"] = found


def _first(answers: Iterable[dict[str, Any]], record: dict[str, Any]) -> Iterator[dict[str, Any]]:
    """One answer to each of the first prompts of each set."""
    sets = len(record.get("sets", ())) or 1
    by_set = itertools.groupby((a for a in answers if not a.get("sample")), lambda a: a.get("set"))
    for _, same in itertools.islice(by_set, sets):
        yield from itertools.islice(same, max(1, MAX_ANSWERS // sets))


def _short(answer: dict[str, Any]) -> dict[str, Any]:
    return {
        **{key: answer[key] for key in ("set", "thumbnails") if answer.get(key)},
        "prompt": shortened(_question(answer)),
        "response": shortened(answer.get("response", answer.get("failed"))),
        "answer": shortened(answer["answer"]),
        "reward": answer.get("reward"),
    }


def _question(answer: dict[str, Any]) -> Any:
    messages = answer.get("episode", {}).get("prompt")
    if messages:  # the environment may have written it
        return messages[-1].get("content")
    return answer.get("question", answer["prompt"])


def shortened(value: Any, max_chars: int = MAX_CHARS) -> str:
    """Keeps both ends: a final answer is at the end."""
    if value is None:
        return ""
    text = value if isinstance(value, str) else json.dumps(value, ensure_ascii=False)
    half = max_chars // 2
    return text if len(text) <= max_chars else f"{text[:half]} [...] {text[-half:]}"
