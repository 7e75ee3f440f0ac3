"""How the benchmark of wrong and slow parts judges events, and what it times."""

import ast
import asyncio

import pytest

from benchmarks import ROOT
from benchmarks.silent_faults import cases, figures, timing
from torchtitan_rl_ft.base.events import types as ev
from torchtitan_rl_ft.job.chaos.plan import parse_action

LADDER = cases.WRONG[1]
STRUCK = ev.Chaos(phase="inject", step=5)


def verdict(*parts, verdict="transient_error"):
    return ev.Fault(phase="wrong_share", verdict=verdict, parts=list(parts))


def outcome(*events, strength=1e4):
    case = cases.Case(LADDER, strength, "trainer-1", False)
    return cases.outcome(case, [STRUCK, *events]) | {"whole": True}


def test_every_case_is_a_fault_of_its_own():
    actions = [c.action for each in cases.LADDERS for x in each.strengths for c in each.cases(x)]
    assert len({parse_action(action).action() for action in actions}) == len(actions)


def test_only_a_verdict_on_the_struck_part_alone_names_it():
    both, right = verdict("trainer-0", "trainer-1", verdict="undecided"), verdict("trainer-1")
    assert cases.named(outcome(both, right))
    assert not cases.named(outcome(both))
    assert not cases.named(outcome(right, verdict("trainer-0")))
    assert outcome(*(ev.Commit(step=step) for step in (5, 4, 5, 6)), right)["steps"] == 2


def test_the_table_shows_the_smallest_strength_that_was_always_found_and_each_miss():
    rows = [outcome(verdict("trainer-1"), strength=x) for x in (1e4, 100, 30)]
    job = {"description": "d", "steps": 9, "false_verdicts": ["x"], "suspicions": 0}
    parts = {
        "gross": {"cases": [*rows, outcome(strength=30)], "equal": False},
        "smollm2": job | {"reward": [0, 1], "cost": [{"step": 10, "shares": 0.2}] * 2},
    }
    parts = {name: part | {"problems": [], "commit": "c"} for name, part in parts.items()}
    aims = figures.aims(parts, complete=True)
    missed = [name for name, aim in aims.items() if not aim.met]
    assert missed == ["exports_that_differ", "false_verdicts", "healthy_steps", "checks_percent"]
    assert "| gradient times | 1 of 1 | 10000 | 100, not 30 |  | 0 |" in figures.fault_table(parts)
    assert aims["checks_percent"].value == pytest.approx(2)


@pytest.mark.parametrize("module", timing.CHECKS)
def test_the_timed_functions_exist(module):
    tree = ast.parse((ROOT / f"{module.replace('.', '/')}.py").read_text())
    for function in timing.CHECKS[module][1]:
        node = tree
        for name in function.split("."):
            children = {getattr(child, "name", None): child for child in node.body}
            assert name in children, function
            node = children[name]


def test_a_nested_call_counts_once_and_a_task_separately(tmp_path, monkeypatch):
    monkeypatch.setenv(timing.FILE_ENV, str(file := tmp_path / "times"))
    start = timing.timed(lambda: asyncio.create_task(timing.timed(asyncio.sleep, "task")(0)), "in")

    async def main():
        await timing.timed(start, "out")()

    asyncio.run(main())
    assert [line.split()[1] for line in file.read_text().splitlines()] == ["out", "task"]


def test_the_slower_group_and_all_services_count():
    lines = ["7 a 1 9", "7 a 11 1", "7 a 12 2", "8 a 11 2", "service b 15 1"]
    assert timing.by_step(lines, [10, 20]) == [{"step": 10, "a": 3, "b": 1}]
