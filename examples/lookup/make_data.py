"""Writes train.jsonl and test.jsonl beside this file."""

import json
from pathlib import Path
from typing import Any

from lookup import NAMES, TRIPS


def question(name: str) -> dict[str, str]:
    return {"role": "user", "content": f"Where did {name} go?"}


def worked_example(name: str, route: str, city: str) -> list[dict[str, Any]]:
    call = {"type": "function", "function": {"name": "lookup", "arguments": {"name": name}}}
    return [
        question(name),
        {"role": "assistant", "content": "", "tool_calls": [call]},
        {"role": "tool", "content": f"{name} drove {route}."},
        {"role": "assistant", "content": city},
    ]


def main() -> None:
    start = [
        {"role": "system", "content": "Look the person up, then answer with the city alone."},
        *worked_example("Tom", "from Bern to Kyoto via Riga", "Kyoto"),
        *worked_example("Lucy", "to Perth via Quito from Leeds", "Perth"),
    ]
    for split, names in NAMES.items():
        rows = ({"prompt": [*start, question(n)], "answer": TRIPS[n]["to"]} for n in names.split())
        text = "".join(json.dumps(row) + "\n" for row in rows)
        Path(__file__).with_name(f"{split}.jsonl").write_text(text)


if __name__ == "__main__":
    main()
