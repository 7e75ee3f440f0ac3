"""Compares the responses that a run has kept with its metrics."""

from statistics import fmean

import pytest

from torchtitan_rl_ft.base.events.metric_rows import committed_rows, read_metrics
from torchtitan_rl_ft.reports.responses import kept_steps, read_responses, step_file


def trained_responses(folder):
    """Every committed step must have exactly its responses. Returns what a fault may not change."""
    rows, found = committed_rows(read_metrics(folder.metrics)), []
    assert rows and kept_steps(folder) == [row["step"] for row in rows]
    for row in rows:
        kept = list(read_responses(step_file(folder, row["step"])))
        assert len({(r.group, r.sample) for r in kept}) == len(kept) == row["samples"]
        columns = {
            "step": [r.step for r in kept],
            "reward/mean": [r.reward for r in kept],
            "response_tokens/mean": [r.tokens for r in kept],
            "truncated/fraction": [r.finish_reason == "length" for r in kept],
        }
        for key in row:
            if key.startswith("rewards/") and key.endswith("/mean"):
                columns[key] = [r.rewards.get(key.split("/")[1]) for r in kept]
        for key, values in columns.items():
            given = [value for value in values if value is not None]
            assert (fmean(given) if given else None) == pytest.approx(row[key], abs=1e-5), key
        for r in kept:
            turns = [turn for sequence in r.turns() for turn in sequence]
            found.append((r.step, r.epoch, r.row, r.sample, r.prompt, turns, r.reward))
    return sorted(found, key=lambda response: response[:4])
