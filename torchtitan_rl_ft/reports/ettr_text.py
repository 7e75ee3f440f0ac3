"""ETTR and outages as lines of text."""

from __future__ import annotations

from collections.abc import Sequence

from torchtitan_rl_ft.base.events.accounts import Ettr, Figure
from torchtitan_rl_ft.base.events.outage import Outage
from torchtitan_rl_ft.base.host.terminal import duration

MAX_OUTAGES = 5
MIN_SHOWN_S = 0.05


def labeled(label: str, lines: Sequence[str]) -> list[tuple[str, str]]:
    """Rows of a two-column table, with the label on the first only."""
    return [(label if i == 0 else "", line) for i, line in enumerate(lines)]


def ettr_rows(ettr: Ettr | None) -> list[tuple[str, str]]:
    if ettr is None:
        return [("ETTR", "none: no step was committed")]
    step = (
        "no undisturbed step"
        if ettr.step_s is None
        else f"undisturbed step {duration(ettr.step_s, 2)}"
    )
    return [
        ("throughput", _throughput_text(ettr)),
        ("ETTR", f"strict {_figure_text(ettr.strict)}; {step}"),
        ("", f"paper {_figure_text(ettr.paper)}"),
        *labeled("slot time", _slot_time_lines(ettr)),
        *labeled("outages", longest_outages(ettr.outages)),
    ]


def _throughput_text(ettr: Ettr) -> str:
    kept = ettr.throughput_kept
    if kept is None:
        return "share kept under faults unknown: no undisturbed step to compare with"
    text = f"{100 * kept:.1f} % of the fault-free rate"
    if ettr.standby_slot_s:
        working = ettr.slot_s / (ettr.slot_s + ettr.standby_slot_s)
        text += f"; {100 * kept * working:.1f} % per held slot, counting standbys"
    return text


def _figure_text(figure: Figure) -> str:
    free = "unknown" if figure.fault_free is None else f"{figure.fault_free:.3f}"
    notes = f"without faults {free}, after start-up {figure.after_startup:.3f}"
    if figure.with_standbys is not None:
        notes += f", counting standbys {figure.with_standbys:.3f}"
    return f"{figure.ratio:.3f} ({notes})"


def _slot_time_lines(ettr: Ettr) -> list[str]:
    figure, faults, waits = ettr.strict, [], []
    tools = f"in tools: {ettr.tool_slot_s:.1f}, which count as work"
    for role, causes in sorted(figure.lost_s.items(), key=lambda item: -sum(item[1].values())):
        shown = {cause: s for cause, s in causes.items() if s >= MIN_SHOWN_S}
        wait_s = shown.pop("wait", None)
        if wait_s is not None:
            waits.append(f"{role} {wait_s:.1f}")
        if shown:
            faults.append(f"{role} ({', '.join(f'{c} {s:.1f}' for c, s in shown.items())})")
    return [
        f"of {ettr.slot_s:.1f} slot-seconds, by the strict definition",
        f"to faults: {', '.join(faults) or 'none'}",
        f"to waiting: {', '.join(waits) or 'none'}",
        *([tools] if ettr.tool_slot_s else []),
    ]


def longest_outages(outages: Sequence[Outage]) -> list[str]:
    longest = sorted(outages, key=lambda o: -o.total_s)[:MAX_OUTAGES]
    lines = [o.line() for o in sorted(longest, key=lambda o: o.began_s)]
    more = len(outages) - len(lines)
    return lines + ([f"and {more} more, see `torchtitan report --json`"] if more else [])
