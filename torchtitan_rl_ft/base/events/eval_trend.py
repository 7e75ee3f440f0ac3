"""The part of the run model that tells a falling held-out reward from noise."""

from __future__ import annotations

import math
from collections import deque
from dataclasses import dataclass

from torchtitan_rl_ft.base.events import types as ev
from torchtitan_rl_ft.base.run_format import from_upgrade

STANDARD_ERRORS = 2.5
MAX_BESTS = 64


@dataclass(frozen=True)
class HeldOutScore:
    step: int
    reward: float
    stderr: float
    prompts: int


@dataclass(frozen=True)
class Fall:
    eval_set: str  # empty for all prompts together
    best: HeldOutScore
    now: HeldOutScore


class SetTrend:
    """The evaluations of one set. A fall lasts until the reward is near its best again."""

    def __init__(self, name: str) -> None:
        self.fall: Fall | None = None
        self._name, self._count = name, 0
        self._bests: deque[HeldOutScore] = deque(maxlen=MAX_BESTS)  # earlier ones are for rewinds

    def discard_after(self, step: int) -> None:
        self._forget_bests_after(step)
        if self.fall is not None and self.fall.now.step > step:
            self.fall = None

    def _forget_bests_after(self, step: int) -> None:
        while self._bests and self._bests[-1].step > step:
            self._bests.pop()

    def add(self, now: HeldOutScore) -> Fall | None:
        """Returns the fall that begins with this score. It replaces those from its step on."""
        self._forget_bests_after(now.step - 1)
        if not self._bests or now.reward > self._bests[-1].reward:
            self._bests.append(now)
        best = self._bests[-1]
        # The best of n equally good evaluations is too high by up to sqrt(2 ln n) of its errors,
        # or sqrt(ln n) errors of a difference.
        luck = math.sqrt(math.log(max(1, self._count)))
        # The variance is pooled, because a few prompts can all score alike by chance.
        drop = best.reward - now.reward
        stderr = math.hypot(best.stderr, now.stderr, drop / math.sqrt(best.prompts + now.prompts))
        noise = (STANDARD_ERRORS + luck) * stderr
        noise = max(noise, 1e-6 * abs(best.reward))  # rounding, if all prompts score alike
        self._count += 1
        if drop <= noise / 2:
            self.fall = None
        elif drop > noise and self.fall is None:
            self.fall = Fall(self._name, best, now)
            return self.fall
        return None


class EvalTrend:
    """Compares each evaluation with the best of its series, in all prompts and in each set."""

    def __init__(self) -> None:
        self.new: list[Fall] = []  # the falls that the last evaluation has begun
        self._series = 0
        self._sets: dict[str, SetTrend] = {}

    @property
    def fallen(self) -> bool:
        return any(trend.fall for trend in self._sets.values())

    def discard_after(self, step: int) -> None:
        for trend in self._sets.values():
            trend.discard_after(step)

    def add(self, event: ev.Eval) -> None:
        if event.series != self._series:
            self._series, self._sets = event.series, {}
        self.new = []
        for name, figures in {**event.sets, "": event}.items():
            trend = self._sets.setdefault(name, SetTrend(name))
            score = _score(event.step, figures)
            if score and (fall := trend.add(score)):
                self.new.append(fall)


def _score(step: int, figures: ev.Eval | ev.SetScore) -> HeldOutScore | None:
    reward, stderr = figures.reward, figures.reward_stderr
    if reward is None or figures.incomplete or (prompts := figures.prompts - figures.unjudged) < 2:
        return None
    if stderr is None:
        stderr = from_upgrade("events:reward_stderr")(reward, prompts)
    return None if stderr is None else HeldOutScore(step, reward, stderr, prompts)
