"""The default task's reward and a filter, which misbehave on the prompts named in $POISON.

$POISON is JSON: {"reward" or "filter": {prompt text or "*": name of a function below}}.
"""

import ctypes
import json
import os
import re
import resource
import sys
import threading
from os import _exit
from pathlib import Path

from torchtitan_rl_ft.rollout.tasks import sorting


def exits():
    _exit(0)


def exits_in_c():
    ctypes.CDLL(None)._exit(0)


def segfaults():
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    ctypes.string_at(0)


def backtracks():
    re.match("(a+)+$", "a" * 99 + "!")


def waits():
    threading.Event().wait()


def raises():
    raise KeyError("label")


def quits():
    sys.exit(0)


def awaits_kill():
    """If the file `hold` exists, renames it to `held-PID` and waits."""
    try:
        Path("hold").rename(f"held-{os.getpid()}")
    except FileNotFoundError:
        return
    waits()


def misbehave(where, text):
    poison = json.loads(os.environ["POISON"]).get(where, {})
    if name := poison.get(text, poison.get("*")):
        globals()[name]()


def reward(prompt, response):
    misbehave("reward", prompt.text)
    return sorting.reward(prompt, response)


def no_return(prompt, response):
    sorting.reward(prompt, response)


def first_prompt_only(prompt, response):
    return sorting.reward(prompt, response) if (prompt.epoch, prompt.index) == (0, 0) else None


async def async_reward(prompt, response):
    return reward(prompt, response)


def verl(solution_str):
    misbehave("reward", "")


def trl(completions):
    misbehave("reward", "")


async def slime(args, sample):
    misbehave("reward", sample.prompt)


def keep(prompt, rewards):
    misbehave("filter", prompt.text)


class TenPrompts(sorting.SortDigits):
    """Repeats "00>" to "09>" in order, and holds out "10>" to "13>"."""

    position = 0

    def next(self, n):
        self.position += n
        visits = (divmod(i, 10) for i in range(self.position - n, self.position))
        return [sorting.Prompt(f"0{i}>", f"0{i}", epoch, i) for epoch, i in visits]

    def held_out(self, n):
        return [sorting.Prompt(f"1{i}>", sorting.answer_of(f"1{i}"), 0, i) for i in range(4)]

    def state_dict(self):
        return {"position": self.position}

    def load_state_dict(self, state):
        self.position = state["position"]
