"""Measures several settings in turns, so that the machine's other work affects all alike."""

from __future__ import annotations

import argparse
import json
import random
import statistics
import time
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any

from benchmarks.report import options, store


class Turns:
    def __init__(self, args: argparse.Namespace) -> None:
        if args.rounds < 1:
            raise SystemExit("--rounds must be at least 1")
        self.rounds, self._out = 1 if args.quick else args.rounds, args.out
        self._trials: dict[Any, list[dict[str, float]]] = defaultdict(list)

    @staticmethod
    def parser(description: str | None, rounds: int) -> argparse.ArgumentParser:
        parser = options(description, "one round")
        parser.add_argument("--rounds", type=int, default=rounds)
        parser.epilog = "There is no aim, so --verify fails only if a request does."
        return parser

    def of(self, settings: Sequence[Any]) -> Iterator[tuple[int, Any]]:
        """Each round has all settings in random order. Round 0 warms up."""
        for n in range(self.rounds + 1):
            yield from ((n, setting) for setting in random.sample(settings, len(settings)))

    @contextmanager
    def timing(
        self, key: Any, tokens: int, cpu_s: Callable[[], dict[str, float]] = dict
    ) -> Iterator[None]:
        before, began_s = cpu_s(), time.monotonic()
        yield
        took_s = time.monotonic() - began_s
        used = {f"{k}_us_per_token": (s - before[k]) / tokens * 1e6 for k, s in cpu_s().items()}
        self._trials[key].append({"step_s": took_s, "tokens_per_s": tokens / took_s, **used})

    def summary(self, key: Any, by: Callable[..., float] = statistics.median) -> dict[str, float]:
        warm_up, *trials = self._trials[key]
        return {name: round(by(trial[name] for trial in trials), 4) for name in warm_up}

    def finish(self, lines: list[dict[str, Any]]) -> int:
        lines = [line | {"rounds": self.rounds} for line in lines]
        print(*map(json.dumps, lines), sep="\n")
        if self._out is not None:
            store(self._out, {"steps": lines})
        return 0
