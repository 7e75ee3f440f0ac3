"""A serving role with two real engines of the tiny model, and the CPU time of processes."""

from __future__ import annotations

import tempfile
from collections.abc import Generator
from contextlib import contextmanager
from pathlib import Path

import psutil

from serving_role import ServingRole, serving_role


@contextmanager
def served(**keys: object) -> Generator[ServingRole]:
    """Ready for requests. `keys` are those of [rollout]."""
    with tempfile.TemporaryDirectory() as run, serving_role(Path(run), engines=2, **keys) as role:
        role.until(lambda: set(role.states()) == {"stale"}, 120)
        role.until_served(role.publish(0)["version"])
        yield role


def cpu_s(role: ServingRole) -> dict[str, float]:
    engines = sum(tree_cpu_s(engine["pid"]) for engine in role.engines())
    return {"serving": sum(psutil.Process(role.process.pid).cpu_times()[:2]), "engines": engines}


def tree_cpu_s(pid: int) -> float:
    root = psutil.Process(pid)
    return sum(sum(p.cpu_times()[:2]) for p in (root, *root.children(recursive=True)))
