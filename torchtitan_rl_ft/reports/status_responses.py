"""A step's best and worst responses, shortened for the status page and W&B."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from torchtitan_rl_ft.base.run_folder import RunFolder
from torchtitan_rl_ft.reports import responses
from torchtitan_rl_ft.reports.eval_samples import shortened

RESPONSE_CHARS, TURN_CHARS, MAX_TURNS = 8000, 600, 40


def responses_near(folder: RunFolder, step: int | None) -> dict[str, Any]:
    """Those of the kept step that is nearest to `step`, or of the newest. Raises OSError."""
    steps = responses.kept_steps(folder)
    if not steps:
        return {"best": [], "worst": []}
    at = len(steps) - 1 if step is None else steps.index(nearest(steps, step))
    previous, _, following = [None, *steps, None][at : at + 3]
    return responses_of(folder, steps[at]) | {"previous": previous, "next": following}


def nearest(steps: Sequence[int], step: int) -> int:
    return min(steps, key=lambda kept: abs(kept - step))


def responses_of(folder: RunFolder, step: int) -> dict[str, Any]:
    """Raises OSError."""
    kept = responses.read_extremes(folder, step)
    best, worst = responses.best_and_worst(kept, responses.EXTREMES)
    return {"step": step, "best": list(map(_short, best)), "worst": list(map(_short, worst))}


def _short(response: responses.KeptResponse) -> dict[str, Any]:
    turns = []
    for number, sequence in enumerate(response.turns(), 1):
        if number > 1:
            turns.append((False, f"[sequence {number}]"))
        turns += [turn for turn in sequence if turn[1]]
    if len(turns) > MAX_TURNS:
        half = MAX_TURNS // 2
        turns[half:-half] = [(False, f"[{len(turns) - MAX_TURNS} more turns]")]
    chars = RESPONSE_CHARS
    if len(response.response) > chars:
        chars = max(TURN_CHARS, chars // len(turns))
    keys = ("row", "reward", "rewards", "tokens", "finish_reason")
    return {
        **{key: getattr(response, key) for key in keys},
        **{key: shortened(getattr(response, key)) for key in ("origin", "prompt", "answer")},
        **({"set": response.set} if response.set else {}),
        **({"thumbnails": response.thumbnails} if response.thumbnails else {}),
        "turns": [{"by_model": own, "text": shortened(text, chars)} for own, text in turns],
    }
