"""Environments for `calling_model`, whose tool appends each call to the file $CALLS/log.

An episode's turn t has the stages 2t - 1 (before that side effect) and 2t (after it). The size of
the file $CALLS/EPISODE or $CALLS/all is the last stage that it may enter. Without these files, it
waits inside its second call.
"""

import contextlib
import os
import random
import time
from pathlib import Path

IN_SECOND_CALL, BEFORE_THIRD_CALL, FREE = 3, 4, 99


def enter(episode, stage):
    permits = [Path(os.environ["CALLS"], name) for name in (episode, "all")]
    while stage > max([IN_SECOND_CALL, *(p.stat().st_size for p in permits if p.exists())]):
        time.sleep(0.05)


def add(amount: int, call_id: str) -> int:
    """Add to the total.

    Args:
        amount: How much.
    """
    episode, turn, _ = call_id.split("-")
    enter(episode, 2 * int(turn) - 1)
    with open(Path(os.environ["CALLS"], "log"), "a") as log:
        print(call_id, os.getpid(), file=log)
    enter(episode, 2 * int(turn))
    return amount * random.randrange(50)


def reward(prompt, response):
    return sum(int(m["content"]) for m in response.messages if m["role"] == "tool")


class Game:
    """Its results depend on its state and on the global generator. The reward is the total."""

    def reset(self, **row):
        self.amounts, self.episode = [], ""
        return str(random.randrange(10**6))

    def add(self, amount: int, call_id: str) -> int:
        """Add to the total.

        Args:
            amount: How much.
        """
        self.amounts.append(amount)
        self.episode = call_id.split("-")[0]
        return add(sum(self.amounts), call_id)

    def get_reward(self):
        if self.amounts:
            enter(self.episode, 2 * len(self.amounts) + 1)
        return sum(self.amounts)

    def state_dict(self):
        return vars(self)

    def load_state_dict(self, state):
        vars(self).update(state)


def connect():
    if Path(os.environ["CALLS"], "down").exists():
        raise ConnectionError("the sandbox is down")


class Remote(Game):
    """Its sandbox is away while $CALLS/down exists. The reset of row 15 waits for $CALLS/go."""

    def __init__(self):
        connect()

    def reset(self, index, **row):
        while index == 15 and not Path(os.environ["CALLS"], "go").exists():
            time.sleep(0.05)
        connect()
        return super().reset()


class Gated(Game):
    """Its sandbox is away while $CALLS/down exists. The calls of row i wait while $CALLS/hold-i
    exists, and each adds a byte to $CALLS/held-i."""

    def reset(self, index, **row):
        connect()
        self.index = index
        return super().reset()

    def add(self, amount: int, call_id: str) -> int:
        """Add to the total.

        Args:
            amount: How much.
        """
        if (gate := Path(os.environ["CALLS"], f"hold-{self.index}")).exists():
            with open(gate.with_name(f"held-{self.index}"), "a") as held:
                held.write(".")
        while gate.exists():
            time.sleep(0.05)
        connect()
        return super().add(amount, call_id)


class ThreeSeats(Game):
    """Only three resets of row 1 succeed."""

    def reset(self, index, **row):
        for seat in range(3):
            with contextlib.suppress(FileExistsError):
                Path(os.environ["CALLS"], f"seat-{index}-{seat}").touch(exist_ok=index != 1)
                return super().reset()
        os._exit(7)  # an exception would wait for the episodes that the test holds


class BrokenStep:
    def reset(self, row, seed):
        return [{"role": "user", "content": str(seed)}], []

    def step(self, message):
        raise RuntimeError("the sandbox is down")
