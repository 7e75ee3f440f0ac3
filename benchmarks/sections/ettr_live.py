"""The section on the throughput that real jobs keep under faults."""

from __future__ import annotations

from benchmarks.live import tables as live
from benchmarks.live.arms import LOADS, PRETRAINED
from benchmarks.report import aims_json
from benchmarks.sections.result import Result
from benchmarks.sections.text import count, markdown_table, span

HEAD = (
    *("arm", "samples/s", "kept per slot, %", "range of seeds", "with start-up", "within run"),
    *("strict ETTR", "paper ETTR", "recovery, s", "samples lost"),
)


def _rows(r: Result) -> dict[str, live.Row]:
    return live.main_rows(live.rows(r.data["arms"]))


def _model(row: live.Row) -> str:
    return "SmolLM2-135M" if LOADS[row.load].config == PRETRAINED else "the tiny model"


def ettr_live_headline(r: Result) -> str:
    rows = _rows(r)
    ours, restart = rows[live.OURS], max(b.kept_per_slot for b in live.restarts(rows.values()))
    name = "throughput_kept_percent"
    aims = live.aims(list(rows.values()))
    note = count(len(ours.seeds), "seed")
    if not aims[name].met or LOADS[ours.load].config == PRETRAINED:  # only a real model can meet it
        note += "; " + Result({"aims": aims_json(aims)}).verdict(name, " %")
    return f"""with a trainer killed every ten steps, a job on {_model(ours)} keeps
        {live.percent(ours.kept_per_slot)} % of its fault-free samples per second
        ({note}). Restarting the whole job keeps
        {live.percent(restart)} %."""


def _memory(r: Result, load: str) -> str:
    sizes = [a.get("fork_server_bytes") for a in r.data["arms"] if a["load"] == load]
    most = max(filter(None, sizes), default=None)
    return f", only a fork server of at most {most / 1e6:.0f} MB (PSS)" if most else ""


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
    rows = _rows(r)
    ours, calm = rows[live.OURS], rows["no_fault"]
    calm_steps_s = [
        a["step_s"] for a in r.data["arms"] if (a["load"], a["strategy"]) == (calm.load, "no_fault")
    ]
    return [
        f"""Jobs on {_model(ours)} with two groups and two engines run {calm.steps} steps of
        {calm.step_s:.1f} s in {LOADS[ours.load].mode} mode. A trainer is killed once in every ten
        steps: {count(ours.faults, "kill")} over {count(len(ours.seeds), "seed")}, the same for
        each strategy. The default recovery holds no standby{_memory(r, ours.load)}. A job
        restart pays for its own checkpoints and loses the work since the last one, but pays nothing
        for scheduling.""",
        "\n".join(markdown_table(HEAD, [_cells(row) for row in rows.values()])),
        """The share kept compares trained samples per second and held slot with the fault-free run
        of the same seed. It leaves out the first start-up, which would dilute the loss. It needs
        two runs, so it includes any drift in the machine's speed. "Within run" is the job's
        [own estimate](docs/ettr.md#throughput) from its undisturbed steps, which charges neither
        checkpoints nor standbys. Recovery lasts from the kill to the first commit of the new
        process. ETTR counts standbys as slots here.""",
        f"""Without faults, the seeds' steps take {span(calm_steps_s, ".1f")} s, so one seed says
        little. With the default recovery, a fault costs the pass that the survivor repeats or
        computes alone, and the heal, for which all groups wait. On two cores, the new process also
        takes CPU time from the others while it builds its model and first touches its memory.""",
    ]
