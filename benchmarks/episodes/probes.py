"""An environment and an SGLang forward hook, which log each piece of work where it is done."""

from __future__ import annotations

import json
import os
import random
import time
from collections.abc import Callable
from typing import Any

from torchtitan_rl_ft.models.tiny import ALPHABET, EOS

TURNS = 10
REPLY_TOKENS = 32
"""The hook ends a reply within this length, because a truncated one would end its episode."""

CALL_S = (0.5, 1.5)
PASS_S = 0.01
"""The least time per token. Faster engines would leave fewer replies open at a kill."""


def _append(log: str, **fields: Any) -> None:
    with open(log, "a") as file:
        file.write(json.dumps({"mono_s": time.monotonic(), "pid": os.getpid(), **fields}) + "\n")


class SlowTool:
    """Adds up the digits of the replies. The row and the turn decide how long a call takes."""

    def __init__(self, log: str) -> None:
        self._log, self._row, self._turn, self._sum = log, 0, 0, 0

    def reset(self, row: dict[str, Any], seed: int) -> tuple[list[Any], list[Any]]:
        self._row, self._turn, self._sum = row["index"], 0, 0
        return [{"role": "user", "content": f"{self._row}>"}], []

    def step(self, message: dict[str, Any]) -> tuple[list[Any], float, bool]:
        self._turn += 1
        _append(self._log, kind="call", row=self._row, turn=self._turn)
        time.sleep(random.Random(f"{self._row} {self._turn}").uniform(*CALL_S))
        self._sum += sum(int(c) for c in message["content"] if c.isdigit())
        _append(self._log, kind="result")
        seen = {"role": "user", "content": f"{self._sum % 10}>"}
        return [seen], self._sum % 2, self._turn == TURNS

    def state_dict(self) -> tuple[int, int]:
        return self._turn, self._sum

    def load_state_dict(self, state: tuple[int, int]) -> None:
        self._turn, self._sum = state


def token_hook(config: dict[str, str]) -> Callable[..., None]:
    """For the logits processor. A sample's seed and a position identify a token."""
    last_s = 0.0

    def hook(module: Any, args: tuple[Any, ...], output: Any) -> None:
        nonlocal last_s
        time.sleep(max(0.0, last_s + PASS_S - time.monotonic()))
        last_s, batch = time.monotonic(), args[3]
        seeds, positions = batch.sampling_info.sampling_seed.tolist(), batch.seq_lens.tolist()
        tokens = list(zip(seeds, positions, strict=True))
        _append(config["log"], kind="pass", tokens=tokens)
        ending = [i for i, token in enumerate(tokens) if sum(token) % REPLY_TOKENS == 0]
        output.next_token_logits[ending, ALPHABET.index(EOS)] = 1e4

    return hook
