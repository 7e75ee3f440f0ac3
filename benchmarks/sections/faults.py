"""The sections of "What does a fault cost?", apart from the table of fault_table.py."""

from __future__ import annotations

from statistics import median
from typing import Any

from benchmarks.common.live import mixed, turns
from benchmarks.sections.result import Result
from benchmarks.sections.text import count, markdown_table, span


def headline(r: Result) -> str:
    kept = mixed.aims(r.figures, timed=True)["throughput_kept_percent"]
    return f"""A job on SmolLM2-135M keeps {kept.value:.1f} % of its
        throughput if crashes, hangs and lack of memory take turns, one every ten steps
        ({count(len(r.figures["windows"]), "fault")} in one run)."""


def throughput(r: Result) -> list[str]:
    windows, rounds = r.figures["windows"], mixed.rounds(r.figures)
    first_s, last_s = (mixed.usual_s(window) for window in (windows[0], windows[-1]))
    points, later = mixed.lost_points(windows)
    late = ""
    if late_steps := mixed.late_steps(windows):
        late = f"""If a group still has a smaller micro-batch after ten steps, the next fault waits.
        The figure leaves out those {len(late_steps)} steps, whose median was
        {median(late_steps):.2f} times the usual step."""
    return [
        f"""{headline(r)} This is the job with two replica groups above, without its preemption. A
        round has {len(mixed.FAULTS)} faults: a trainer and an engine each crash and hang,
        and each group runs out of memory. The {count(len(rounds), "round")} kept
        {span(map(mixed.kept_percent, rounds), ".1f")} %. The job's checkpoints, one every ten
        minutes, count as losses too. The worst ten steps lost
        {max(map(mixed.lost_s, windows)):.0f} s.""",
        f"""Hangs cost {points["blocks"]:.1f} of the lost points, crashes
        {points[turns.KILLED]:.1f}, and lack of memory {points[turns.NO_MEMORY]:.1f}. The other
        {later:.1f} are in the steps after a recovery, and include checkpoints and noise.""",
        f"""The machine's speed drifts, so each fault is compared with the median of the steps at
        full strength just before and after it. A slowdown that never ends would thus escape the
        figure. That median was {first_s:.1f} s at the first fault, and {last_s:.1f} s at the
        last. {late}""",
    ]


def hangs(r: Result) -> list[str]:
    cases = r.figures["cases"]
    hung = {name: case for name, case in cases.items() if case["kind"] == "hang"}
    harmless = [case for case in cases.values() if case["kind"] == "innocent"]
    found_s = [case["max_s"] for case in hung.values() if case["retired"]]
    others_s = [
        c["cost_s"] for name, c in hung.items() if not name.startswith(("trainer", "engine"))
    ]
    return [
        f"""Here the
        trainers and engines of the tiny model block, spin or freeze, and the job's other roles
        freeze. With the default time limits, the job finds {len(found_s)} of {len(hung)} kinds of
        hang, after {span(found_s, ".0f")} s. Longer steps raise [the
        limits](docs/reference/timeouts.md). A frozen weight server, lighthouse, rollout or serving
        role costs {span(others_s, ".0f")} s in all.""",
        f"""The job also meets {count(len(harmless), "harmless delay")}, such as a pass that waits
        for a compiler, and mistakes {sum(case["retired"] > 0 for case in harmless)} of them for a
        hang.""",
    ]


def simulated_clusters(r: Result) -> list[str]:
    f = r.figures
    gpus = max(row["gpus"] for row in f["scales"])
    ettr = {
        row["strategy"]: f"{row['paper']['mean']:.2f}"
        for row in f["scales"]
        if (row["gpus"], row["rate"], row["engine_rate_share"]) == (gpus, "3.8", 1.0)
    }
    matched = sum(target["verdict"] == "met" for target in f["targets"])
    return [
        f"""A [simulator](docs/internals/simulator.md) estimates the effective training time ratio
        ([paper ETTR](docs/internals/ettr.md#two-definitions)) of clusters that we cannot run. At
        {gpus:,} GPUs and 3.8 failures per 1,000 machine-days, the ratio is {ettr["full_restart"]}
        if every fault restarts the job, {ettr["role_isolated"]} if it restarts one role, and
        {ettr["role_isolated, groups"]} with replica groups too (means of {f["seeds"]} seeds).""",
        f"""The simulator matches {matched} of {len(f["targets"])} published figures, partly because
        its parameters were fitted to them. It predicts the ratio of [our real
        jobs](benchmarks/results/ettr_live.json) within {r.value("live runs"):.1f} percentage
        points.""",
        *_full_size(f),
    ]


def _full_size(f: dict[str, Any]) -> list[str]:
    steps_s = sorted({row["step_s"] for row in f["full_size"]})
    times = {
        x["name"]: f" ({x['trainer_s']:.0f} s, {x['engine_s']:.0f} s)" for x in f["recoveries"]
    }
    calm: dict[float, str] = {}
    cells: dict[tuple[str, str], list[str]] = {}
    with_hangs = []
    for row in f["full_size"]:
        name, groups, kept = row["recovery"], str(row["groups"]), 100 * row["kept"]["mean"]
        calm[row["step_s"]] = f"{row['calm_strict']:.2f} / {row['calm_paper']:.2f}"
        if row["faults"] == "trainer kills":
            ettr = f"{row['strict']['mean']:.2f} / {row['paper']['mean']:.2f}"
            cells.setdefault((name + times.get(name, ""), groups), []).extend(
                [ettr, f"{kept:.1f} %"]
            )
        elif name == f["recoveries"][0]["name"]:
            with_hangs.append(kept)
    head = ["recovery (trainer, engine)", "replica groups"]
    head += [x for s in steps_s for x in (f"steps of {s:.0f} s: strict / paper", "throughput kept")]
    rows = [["no faults", "", *(x for s in steps_s for x in (calm[s], "100 %"))]]
    rows += [[*arm, *texts] for arm, texts in cells.items()]
    return [
        """**Calculated, not measured:** the table shows the RobustRL paper's cluster of 256 GPUs,
        of which half train, with a trainer kill in every ten steps. The [recovery and step
        times](docs/internals/simulator.md#on-256-gpus) are assumptions.""",
        markdown_table(head, rows),
        f"""If kills and hangs of trainers and engines take turns instead, the recovery
        "{f["recoveries"][0]["name"]}" keeps {min(with_hangs):.1f} to {max(with_hangs):.1f} %.""",
    ]
