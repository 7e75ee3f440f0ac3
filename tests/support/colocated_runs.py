"""Real trainers with and without colocation, and checks of both."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

from run_events import read_jsonl
from trainer_run import TrainerRun

STEPS = 3
SCRAPS = 0.02
"""The share of the state that may stay: counters, the loss's sums and random states."""


def train(
    path: Path, placement: str, during: Callable[[TrainerRun], None] = lambda run: None, **keys
) -> TrainerRun:
    with TrainerRun(path / placement, steps=STEPS, forked=True, **keys) as run:
        run.set(rollout__placement=placement, training__steps=10)  # so the end is an early exit
        run.start_all(("--ahead", "1"))
        during(run)
        for group in range(run.groups):
            assert set(run.wait_exit(f"trainer-{group}")) == {0}, run.logs()
    return run


def assert_same_training(colocated: TrainerRun, separate: TrainerRun) -> None:
    for group in range(colocated.groups):
        for rank in range(colocated.ranks):
            ours, theirs = (run.probe(group, rank)[STEPS] for run in (colocated, separate))
            for key in ("parameters", "optimizer", "outer"):
                assert ours[key] == theirs[key], (group, rank, key)
    assert not separate.events("memory")


def offloads(run: TrainerRun, group: int, rank: int = 0) -> list[dict]:
    found = read_jsonl(run.run.path / f"offload-{group}.{rank}.jsonl")
    assert len(found) > STEPS
    return found


def assert_nothing_held(run: TrainerRun) -> None:
    for group in range(run.groups):
        for rank in range(run.ranks):
            for line in offloads(run, group, rank):
                assert line["held"] < SCRAPS * line["moved"], (group, rank, line)
