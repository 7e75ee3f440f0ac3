"""A real engine is killed and replaced while versions go on coming, over relays: the other one has
each version as soon as before, and the new one has the newest as soon as it is up.

Trainers are left out: on a small machine they take the cores that the figures are about.
"""

from __future__ import annotations

import os
import signal
import statistics
import time
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

import pytest
from relay_run import RelayRun
from serving_role import ServingRole

pytest.importorskip("nixl_cu13", reason="weights over UCX need the extra ucx")
pytestmark = [pytest.mark.extended, pytest.mark.alone, pytest.mark.timeout(400)]

START_LIMIT_S = 240.0
ROUNDS = 15
PACE_S = 0.1


class Rounds:
    """One after the other; each lasts until engine-0 serves the version."""

    def __init__(self, run: RelayRun, role: ServingRole) -> None:
        self._run, self.role = run, role
        self._step = 0

    def one(self) -> float:
        """Seconds from the announcement until engine-0 serves the version."""
        self._step += 1
        folder = self._run.offer(self.role, self._step, scale=1.0 + self._step / 1000)
        begun_s = time.monotonic()
        version = self._run.announce(self.role, folder, wait="none")["version"]
        while not (found := self.told("install", "engine-0", version)):
            assert time.monotonic() < begun_s + 60, self.role.log()[-2000:]
            time.sleep(0.01)
        time.sleep(PACE_S)
        return found[0]["mono_s"] - begun_s

    def told(self, kind: str, engine: str, version: int | None = None) -> list[dict[str, Any]]:
        """Events of one engine."""
        found = [e for e in self.role.events(kind) if e.get("data", {}).get("subject") == engine]
        return [e for e in found if version in (None, e.get("version"))]


@pytest.fixture(scope="module")
def rounds(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Rounds]:
    run = RelayRun(tmp_path_factory.mktemp("run"))
    run.weights["holders"] = 2
    try:
        role = run.start(engines=2)
        role.until_started(START_LIMIT_S)
        run.publish(role, 0)
        yield Rounds(run, role)
    finally:
        run.close()


def test_the_others_updates_take_no_longer_while_an_engine_is_replaced(rounds: Rounds) -> None:
    """Compared with rounds before and after, since the machine may do other work. One replacement
    in three has to show it: all engines share the machine's cores."""
    tries = []
    for _ in range(3):
        tries.append(replacement := replace_engine_1(rounds))
        if replacement.is_unnoticed and replacement.is_one_transfer:
            return
    raise AssertionError(f"engine-0's updates, and engine-1's first one: {tries}")


@dataclass(frozen=True)
class Replacement:
    """`usual_s`, `meanwhile_s`: medians of engine-0's updates, with engine-1 beside it and while
    that was replaced; `longest_s`: of all of them; `took_s`: until the new engine-1 had the
    version, once it was up."""

    usual_s: float
    meanwhile_s: float
    longest_s: float
    took_s: float

    @property
    def is_unnoticed(self) -> bool:
        return self.meanwhile_s <= 1.2 * self.usual_s

    @property
    def is_one_transfer(self) -> bool:
        return self.took_s <= self.longest_s


def replace_engine_1(rounds: Rounds) -> Replacement:
    role = rounds.role
    first, victim = role.engines()
    relays = relay_pids(role)
    usual = [rounds.one() for _ in range(ROUNDS)]
    killed_s = time.monotonic()
    os.kill(victim["pid"], signal.SIGKILL)
    meanwhile = [rounds.one()]

    def since(kind: str) -> list[dict[str, Any]]:
        return [e for e in rounds.told(kind, "engine-1") if e["mono_s"] > killed_s]

    while not since("ready"):
        assert time.monotonic() < killed_s + START_LIMIT_S, role.log()[-2000:]
        meanwhile.append(rounds.one())
    role.until(lambda: since("install"))
    ready, install = since("ready")[0], since("install")[0]
    usual += [rounds.one() for _ in range(ROUNDS)]

    told = [e for e in role.events("publish") if e["mono_s"] < ready["mono_s"]]
    assert install["version"] >= told[-1]["version"]
    took_s = install["mono_s"] - ready["mono_s"]
    usual_s, meanwhile_s = statistics.median(usual), statistics.median(meanwhile)
    print(
        f"engine-0 held a version {usual_s:.3f} s after it was announced, {meanwhile_s:.3f} s in "
        f"{len(meanwhile)} rounds in which engine-1 was replaced; that had it {took_s:.3f} s after "
        "it was up"
    )
    assert role.engines()[0]["pid"] == first["pid"]
    assert relay_pids(role) == relays
    return Replacement(usual_s, meanwhile_s, max(usual + meanwhile), took_s)


def relay_pids(role: ServingRole) -> list[int]:
    return [relay["pid"] for relay in role.status()["relays"]]
