"""The first answers of the newest evaluation, shortened for the status page."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

MAX_ANSWERS = 20
MAX_CHARS = 2000


def eval_samples(path: Path) -> dict[str, Any]:
    """`path` is the run's eval.json. There are no answers before the first evaluation."""
    try:
        record = json.loads(path.read_bytes())
    except FileNotFoundError:
        return {"answers": []}
    answers = [
        {
            "prompt": shortened(_question(answer)),
            "response": shortened(answer.get("response", answer.get("failed"))),
            "answer": shortened(answer["answer"]),
            "reward": answer.get("reward"),
        }
        for answer in record["answers"][:MAX_ANSWERS]
    ]
    return {**record, "answers": answers}


def _question(answer: dict[str, Any]) -> Any:
    if messages := answer.get("episode", {}).get("prompt"):  # the environment may have written it
        return messages[-1].get("content")
    return answer.get("question", answer["prompt"])


def shortened(value: Any) -> str:
    """Keeps both ends: a final answer is at the end."""
    if value is None:
        return ""
    text = value if isinstance(value, str) else json.dumps(value, ensure_ascii=False)
    half = MAX_CHARS // 2
    return text if len(text) <= MAX_CHARS else f"{text[:half]} [...] {text[-half:]}"
