"""Words what failed calls have left without a score: samples, and answers of an evaluation."""

from __future__ import annotations

from collections.abc import Mapping

from torchtitan_rl_ft.base.events.log import first_line


def samples_text(count: int) -> str:
    return "1 sample" if count == 1 else f"{count} samples"


def given_up_lines(samples: int, by_error: Mapping[str, int]) -> list[str]:
    lines = [f"{samples_text(n)} given up, because {error}" for error, n in by_error.items()]
    others = samples - sum(by_error.values())
    if others:
        lines.append(f"{samples_text(others)} given up with other errors; see events.jsonl")
    return lines


def missing_text(missing: int, answers: int, error: str) -> str:
    verb = "is" if missing == 1 else "are"
    return f"{missing} of {answers} answers {verb} missing: {first_line(error)}"
