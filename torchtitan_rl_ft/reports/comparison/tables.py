"""The tables of a comparison, which the text and the page share."""

from __future__ import annotations

import json
import statistics
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass

from rich.cells import cell_len

from torchtitan_rl_ft.base.host.terminal import duration, printable
from torchtitan_rl_ft.config.errors import counted
from torchtitan_rl_ft.reports.comparison.runs import Comparison, HeldOut, Run
from torchtitan_rl_ft.reports.held_out import Evaluation, covered, ends_of
from torchtitan_rl_ft.reports.summary import Summary

NONE = "-"
MAX_CELL = 48
"""In text, a row with a longer cell gets a line for each run."""

Rows = Iterable[tuple[str, list[str]]]


@dataclass(frozen=True)
class Table:
    title: str
    runs: list[str]
    rows: list[tuple[str, list[str]]]  # a label, and a cell for each run
    notes: Sequence[str] = ()


def tables_of(comparison: Comparison) -> list[Table]:
    held_out = (held_out_table(comparison, each) for each in comparison.held_out)
    return [keys_table(comparison), training_table(comparison.runs), *held_out]


def keys_table(comparison: Comparison) -> Table:
    names = [run.name for run in comparison.runs]
    rows = [
        (path, [json.dumps(of[n], ensure_ascii=False) if n in of else "unknown" for n in names])
        for path, of in comparison.keys.items()
    ]
    return Table("keys that differ", names, rows, [] if rows else ["No key differs."])


def training_table(runs: Sequence[Run]) -> Table:
    summaries = [run.summary for run in runs]
    rows = [
        ("outcome", [s.outcome for s in summaries]),
        ("steps", [f"{s.steps} of {s.total_steps}" for s in summaries]),
        ("reward", list(map(_reward, summaries))),
    ]
    for name in dict.fromkeys(name for s in summaries for name in s.data_sets):
        sets = [s.data_sets.get(name) for s in summaries]
        rewards = [_change(*s.reward) if s and s.reward else NONE for s in sets]
        right = [_change(*s.accuracy, ".1%") if s and s.accuracy else NONE for s in sets]
        rows += [(f"set {name}: reward", rewards), (f"set {name}: accuracy", right)]
    functions = dict.fromkeys(name for s in summaries for name in s.functions)
    for name in functions if len(functions) > 1 else ():
        found = (s.functions.get(name) for s in summaries)
        rows.append((f"function {name}", [_change(f.first, f.last) if f else NONE for f in found]))
    times = (run.model.curves["step_s"].values for run in runs)
    rows += [
        ("median step", [duration(statistics.median(t), 2) if t else NONE for t in times]),
        ("faults", [s.fault_count.text() for s in summaries]),
        ("unscored samples", [str(s.unscored or NONE) for s in summaries]),
    ]
    notes = ["Rewards are means of the first and last steps, on each run's own training prompts."]
    for run in runs:
        if run.summary.task_changed:
            notes.append(f"{run.name}: the reward or the prompts have changed during the run.")
        notes += [f"{run.name}: {note}" for note in run.summary.notes]
    return Table("training", [run.name for run in runs], _filled(rows), notes)


def held_out_table(comparison: Comparison, group: HeldOut) -> Table:
    names = " / ".join(dict.fromkeys(name or "all" for name in group.sets.values()))
    ends = [ends_of(each) for each in group.evaluations.values()]
    title = f"held-out: {names}, {counted(ends[0][-1].prompts, 'prompt')}"
    notes = []
    others = [run.name for run in comparison.runs if run.name not in group.sets]
    if others:
        notes.append(f"Not comparable with {', '.join(others)}: other or unknown prompts.")
    if not group.scored_alike:
        notes.append("The questions are the same, but the rewards or other settings may differ.")
    return Table(title, list(group.sets), _filled(_held_out_rows(ends)), notes)


def _held_out_rows(runs: Sequence[Sequence[Evaluation]]) -> Rows:
    def row(text: Callable[[Evaluation], str]) -> list[str]:
        cells = ([text(e) for e in ends] for ends in runs)
        return [NONE if set(each) == {NONE} else " -> ".join(each) for each in cells]

    def figure(e: Evaluation, value: float | None, form: str, more: str = "") -> str:
        return NONE if value is None else f"{value:{form}}{more}" + " (incomplete)" * e.incomplete

    def part(e: Evaluation) -> str:
        count = covered(e)
        return f" (on {count})" if count else ""

    yield "step", row(lambda e: str(e.step))
    yield "accuracy", row(lambda e: figure(e, e.accuracy, ".1%", part(e)))
    sizes = sorted({e.k for ends in runs for e in ends} - {1})
    for k in sizes:
        yield f"pass@{k}", row(lambda e, k=k: figure(e, e.pass_at_k if e.k == k else None, ".1%"))
    yield "mean reward", row(lambda e: figure(e, e.reward, ".3f"))
    yield "unscored prompts", row(lambda e: str(e.unjudged or NONE))
    if sizes:
        yield "answers per prompt", [str(ends[-1].k) for ends in runs]


def _reward(summary: Summary) -> str:
    if summary.task_changed and summary.rewards:
        return f"{summary.rewards[-1]:.3f} at the end"
    return _change(summary.first_reward, summary.last_reward)


def _change(first: float | None, last: float | None, form: str = ".3f") -> str:
    return NONE if first is None or last is None else f"{first:{form}} -> {last:{form}}"


def _filled(rows: Rows) -> list[tuple[str, list[str]]]:
    return [(label, cells) for label, cells in rows if set(cells) != {NONE}]


def text_lines(table: Table) -> Iterator[str]:
    names = list(map(printable, table.runs))
    rows = [(printable(label), list(map(printable, cells))) for label, cells in table.rows]
    head = [printable(table.title), *names]
    fits = [max(map(cell_len, cells)) <= MAX_CELL for _, cells in rows]
    grid = [[f"  {label}", *cells] for (label, cells), ok in zip(rows, fits, strict=True) if ok]
    widths = [max(map(cell_len, column)) for column in zip(head, *grid, strict=True)]
    yield _line(head, widths) if grid else head[0]
    yield from (_line(cells, widths) for cells in grid)
    for label, cells in (row for row, ok in zip(rows, fits, strict=True) if not ok):
        yield f"  {label}"
        for pair in zip(names, cells, strict=True):
            yield "    " + _line(pair, [max(map(cell_len, names)), 0])
    yield from (f"  {printable(note)}" for note in table.notes)


def _line(cells: Sequence[str], widths: Sequence[int]) -> str:
    padded = (c + " " * (width - cell_len(c)) for c, width in zip(cells, widths, strict=True))
    return "   ".join(padded).rstrip()
