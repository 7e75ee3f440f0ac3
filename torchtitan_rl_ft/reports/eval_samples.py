"""The first answers of the newest evaluation, shortened for the status page."""

from __future__ import annotations

import itertools
import json
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any

from torchtitan_rl_ft.events import evaluation_file

MAX_ANSWERS = 20
MAX_CHARS = 2000


def eval_samples(path: Path) -> dict[str, Any]:
    """`path` is the run's eval.json. There are no answers before the first evaluation."""
    try:
        with open(path, "rb") as file:
            record = evaluation_file.figures(file)
            sets = len(record.get("sets", ())) or 1
            return record | {"answers": list(_first(evaluation_file.answers(file), sets))}
    except FileNotFoundError:
        return {"answers": []}


def _first(answers: Iterable[dict[str, Any]], sets: int) -> Iterator[dict[str, Any]]:
    """One answer to each of the first prompts of each set."""
    by_set = itertools.groupby((a for a in answers if not a.get("sample")), lambda a: a.get("set"))
    for name, same in itertools.islice(by_set, sets):
        for answer in itertools.islice(same, max(1, MAX_ANSWERS // sets)):
            yield {
                **({"set": name} if name else {}),
                "prompt": shortened(_question(answer)),
                "response": shortened(answer.get("response", answer.get("failed"))),
                "answer": shortened(answer["answer"]),
                "reward": answer.get("reward"),
            }


def _question(answer: dict[str, Any]) -> Any:
    if messages := answer.get("episode", {}).get("prompt"):  # the environment may have written it
        return messages[-1].get("content")
    return answer.get("question", answer["prompt"])


def shortened(value: Any, max_chars: int = MAX_CHARS) -> str:
    """Keeps both ends: a final answer is at the end."""
    if value is None:
        return ""
    text = value if isinstance(value, str) else json.dumps(value, ensure_ascii=False)
    half = max_chars // 2
    return text if len(text) <= max_chars else f"{text[:half]} [...] {text[-half:]}"
