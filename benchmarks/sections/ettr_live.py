"""The section on the throughput that real jobs keep under faults."""

from __future__ import annotations

from benchmarks.common.live import tables as live
from benchmarks.common.live.arms import LOADS, PRETRAINED
from benchmarks.report import aims_json
from benchmarks.sections.result import Result
from benchmarks.sections.text import count, markdown_table, mean_of, span, with_error

HEAD = (
    *("job", "samples/s", "throughput per device, % of no faults", "range of seeds"),
    *("with start-up", "own estimate", "strict ETTR", "paper ETTR", "recovery, s", "samples lost"),
)
PARTS = {
    "waiting for batches": ("report", "publish", "waiting_for_batch"),
    "in quorums": ("quorum",),
    "training": ("forward_backward", "reduce", "commit", "optimizer"),
}
FLOOR = """The floor of a kill is the usual time of one pass if the group held a share of the batch,
    which another must then compute. Otherwise it is 0, even if the replacement misses a step."""


def _rows(r: Result) -> dict[str, live.Row]:
    return live.main_rows(live.rows(r.data["arms"]))


def _model(row: live.Row) -> str:
    return "SmolLM2-135M" if LOADS[row.load].config == PRETRAINED else "the tiny model"


def ettr_live_headline(r: Result) -> str:
    rows, kills, name = _rows(r), r.data.get("kills", ()), "throughput_kept_percent"
    aims = live.aims(list(rows.values()), kills)
    if kills:
        model, basis = "SmolLM2-135M", f"computed from the cost of {count(len(kills), 'kill')}"
    else:
        model, basis = _model(rows[live.OURS]), f"over {count(len(rows[live.OURS].seeds), 'seed')}"
    text = f"""with a trainer killed every ten steps, a job on {model} keeps
        {with_error(aims[name].value, aims[name].error, ".1f")} % of its throughput, {basis}.
        {Result({"aims": aims_json(aims) | r.aims}).judged(name, " %")}"""
    if restarts := live.restarts(rows.values()):
        best = max(restarts, key=lambda row: row.kept_per_slot)
        text += f""" Restarting the whole job keeps {live.percent(best.kept_per_slot)} %
            ({count(best.faults, "kill")})."""
    return text


def _memory(r: Result, load: str) -> str:
    sizes = [a.get("fork_server_bytes") for a in r.data["arms"] if a["load"] == load]
    most = max(filter(None, sizes), default=None)
    return f"; the trainers' fork server takes {most / 1e6:.0f} MB (PSS)" if most else ""


def _cells(row: live.Row) -> tuple[str, ...]:
    return (
        row.label,
        f"{row.samples_per_s:.1f}",
        live.percent(row.kept_per_slot),
        span((100 * k for k in row.kept_per_slot_by_seed), ".1f"),
        live.percent(row.kept_per_slot_with_startup),
        live.percent(row.kept_within_run),
        f"{row.strict:.2f}",
        f"{row.paper:.2f}",
        ", ".join(f"{s:.1f}" for s in row.recovery_s.values()) or "-",
        str(row.samples_lost),
    )


def ettr_live(r: Result) -> list[str]:
    return [
        *(_series(r.data["kills"]) if r.data.get("kills") else []),
        *(_floors(r) if "steps_above_floor" in r.aims else []),
        *(_arms(r) if live.OURS in _rows(r) else []),
        """With the default recovery, the survivor keeps its gradients and also computes the lost
        group's samples. The replacement heals while the engines generate, if it is ready by then.
        On two cores, it takes CPU time from the others while it builds its model and heals.""",
    ]


def _series(kills: list[live.Saved]) -> list[str]:
    head = ("killed in this quarter of a step", "kills", "steps lost", "range", "recovery, s")
    quarters = {
        str(q + 1): [k for k in kills if min(int(4 * k["share"]), 3) == q] for q in range(4)
    }
    rows = [
        (
            *(name, len(these), mean_of(lost, ".2f"), span(lost, ".2f")),
            span((kill["recovery_s"] for kill in these), ".0f"),
        )
        for name, these in (quarters | {"any": kills}).items()
        if (lost := list(map(live.steps_lost, these)))
    ]
    return [
        f"""One sync job on SmolLM2-135M, with two groups and two engines, loses a trainer group
        {count(len(kills), "time")}. Its answers have a fixed length, it saves no checkpoints, and
        undisturbed steps take {span(map(live.usual_step_s, kills), ".1f")} s. A kill is charged
        the extra time of all steps until one after the replacement's first commit. The reference
        is the undisturbed step on each side, so a drift in the machine's speed cancels. So would a
        slowdown that outlasts the recovery.""",
        "\n".join(markdown_table(head, rows)),
        """With a mean loss of c steps, one kill in ten steps keeps 10 / (10 + c) of the throughput.
        The kills here are about four steps apart.""",
    ]


def _floors(r: Result) -> list[str]:
    kills = sorted(r.data["kills"], key=lambda kill: kill["share"])
    columns = {
        "steps lost": list(map(live.steps_lost, kills)),
        "floor": list(map(live.floor_of, kills)),
        **{name: [live.steps_lost_in(k, phases) for k in kills] for name, phases in PARTS.items()},
    }
    rows = [
        (f"{kill['share']:.2f}", kill["phase"], *(f"{c[i]:.2f}" for c in columns.values()))
        for i, kill in enumerate(kills)
    ]
    rows.append(("mean", "", *(mean_of(column, ".2f") for column in columns.values())))
    return [
        f"""{FLOOR} A kill costs {r.value("steps_above_floor"):.2f} steps above its floor
        ({r.verdict("steps_above_floor")}). The last three columns show where the survivor lost the
        time. The replacement is ready {span((k["start_s"] for k in kills), ".1f")} s after the
        kill, and heals in {span((k["heal_s"] for k in kills), ".1f")} s.""",
        "\n".join(markdown_table(("killed at, in steps", "during", *columns), rows)),
    ]


def _arms(r: Result) -> list[str]:
    rows = _rows(r)
    ours, calm = rows[live.OURS], rows["no_fault"]
    return [
        f"""Separate jobs on {_model(ours)} compare the strategies. They run {calm.steps} steps of
        {calm.step_s:.1f} s in {LOADS[ours.load].mode} mode. A trainer is killed once in every ten
        steps: {count(ours.faults, "kill")} over {count(len(ours.seeds), "seed")}, the same for
        each strategy. The default recovery holds no standby{_memory(r, ours.load)}. A job
        restart pays for its own checkpoints and loses the work since the last one, but pays nothing
        for scheduling.""",
        "\n".join(markdown_table(HEAD, [_cells(row) for row in rows.values()])),
        """Throughput per device is relative to the fault-free job of the same seed, without the
        first start-up. Two jobs can differ by a tenth without any fault, so this table shows only
        large differences. The job's [own estimate](docs/internals/ettr.md#throughput) comes from
        its undisturbed steps, and charges neither checkpoints nor standbys. Recovery lasts from the
        kill to the first commit of the new process. A standby counts as a device, also in ETTR.""",
    ]
