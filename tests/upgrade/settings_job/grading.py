"""A module that the user's script imports, and whose variables it changes."""

import os
from dataclasses import dataclass


@dataclass
class Rubric:
    unit: int = 1
    bonus: float = 0.0


LEVELS = 2
RUBRIC = Rubric()


def share(number):
    return number % LEVELS / LEVELS


def bonus(completions, **_):
    return [RUBRIC.bonus + float(os.getenv("EXTRA_BONUS", "0"))] * len(completions)
