"""Reads the log of probes.py, and finds the work that was done more than once."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass
from typing import Any

from benchmarks.common.learning.record import Loss, Repeat

from torchtitan_rl_ft.rollout.serving_client import sample_seed

ROLES = ENGINE, WORKER, TRAINER, ROLLOUT, SERVING = (
    "engine",
    "worker",
    "trainer",
    "rollout",
    "serving",
)


@dataclass
class Piece:
    """A token at a position, or a call in a turn. A call without an end was killed."""

    row: int
    place: int
    pid: int
    start_s: float
    end_s: float | None = None


class Work:
    """Of the episodes of some rows, each of which has one sample."""

    def __init__(self, rows: Collection[int]) -> None:
        self._rows, self._seeds = rows, {sample_seed(0, 0, row, 0): row for row in rows}
        self.tokens: list[Piece] = []
        self.calls: list[Piece] = []
        self.running: dict[int, Piece] = {}  # calls, by pid

    def read(self, lines: Iterable[dict[str, Any]]) -> None:
        for line in lines:
            kind, pid, at_s = line["kind"], line["pid"], line["mono_s"]
            if kind == "pass":  # health checks have other seeds
                own = [(self._seeds[s], place) for s, place in line["tokens"] if s in self._seeds]
                self.tokens += [Piece(row, place, pid, at_s) for row, place in own]
            elif kind == "call" and line["row"] in self._rows:
                self.running[pid] = Piece(line["row"], line["turn"], pid, at_s)
                self.calls.append(self.running[pid])
            elif kind == "result" and pid in self.running:
                self.running.pop(pid).end_s = at_s

    def distinct(self) -> tuple[int, int]:
        """The numbers of tokens and of calls, without repeats."""
        tokens, calls = (len(p) - len(_superseded(p)) for p in (self.tokens, self.calls))
        return tokens, calls

    def held_by(self, role: str, pids: Collection[int], at_s: float) -> set[int]:
        """The rows that a role was working on. Engines and serving hold only open replies."""
        tokens, calls = (
            {p.row: p for p in pieces if p.start_s <= at_s} for pieces in (self.tokens, self.calls)
        )
        replying = {r for r, p in tokens.items() if r not in calls or calls[r].start_s < p.start_s}
        return {
            ENGINE: {row for row in replying if tokens[row].pid in pids},
            WORKER: {row for row, call in calls.items() if call.pid in pids},
            SERVING: replying,
            ROLLOUT: set(tokens),
        }.get(role, set())

    def cost(self, role: str, pids: Collection[int], at_s: float) -> Repeat:
        """Of a kill at `at_s`, once the episodes have ended."""
        running = {c.row for c in self.calls if c.end_s is None or c.end_s > at_s}
        held = running & self.held_by(role, pids, at_s)

        def tokens(rows: set[int]) -> int:
            return sum(p.row in rows and p.start_s <= at_s for p in self.tokens)

        def seconds(rows: set[int]) -> float:
            calls = (c for c in self.calls if c.row in rows and c.start_s <= at_s)
            return round(sum(min(c.end_s or at_s, at_s) - c.start_s for c in calls), 3)

        lost_s = sum(max(0.0, (c.end_s or at_s) - c.start_s) for c in _superseded(self.calls))
        return Repeat(
            role,
            len(held),
            Loss(tokens(running), len(_superseded(self.tokens)), tokens(held)),
            Loss(seconds(running), round(lost_s, 3), seconds(held)),
        )


def _superseded(pieces: Sequence[Piece]) -> list[Piece]:
    last = {(p.row, p.place): p for p in pieces}
    return [p for p in pieces if last[p.row, p.place] is not p]
