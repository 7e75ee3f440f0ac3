"""The section on the throughput that real jobs keep under faults."""

from __future__ import annotations

from statistics import fmean

from benchmarks.common.live import mixed
from benchmarks.common.live import tables as live
from benchmarks.common.live.arms import LOADS, PRETRAINED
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
FLOOR = """The *floor* of a kill is the work that is lost with the group. If the group was computing
    its share of the batch, another group must compute that share again, and the floor is the usual
    time of one forward and backward pass. Otherwise the floor is 0, even if the replacement misses
    a step."""
SERIES = """This benchmark measures how much throughput a job keeps while trainers are killed. One
    sync job on SmolLM2-135M, with two groups and two engines, loses a trainer group about every
    four steps. Its answers have a fixed length, and it saves no checkpoints. The cost of a kill is
    the extra time of all steps from the kill until one step after the replacement's first commit.
    The reference is the mean of the undisturbed steps before and after them. This cancels a drift
    in the machine's speed, but would also hide a slowdown that outlasts the recovery."""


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
    text = f"""a job on {model} keeps {with_error(aims[name].value, aims[name].error, ".1f")} % of
        its throughput if one of two trainer groups is killed every ten steps ({basis})."""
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


def ettr_mixed_headline(r: Result) -> str:
    kept = mixed.aims(r.figures, timed=True)["throughput_kept_percent"]
    return f"""a job on SmolLM2-135M with the default time limits keeps
        {with_error(kept.value, kept.error, ".1f")} % of its throughput if kills, hangs and lack of
        memory take turns, one every ten steps ({count(len(r.figures["windows"]), "fault")})."""


def ettr_mixed(r: Result) -> list[str]:
    f, kept = r.figures, "throughput_kept_percent"
    head = (
        *("fault", "given up after, s", f"lost in the first {mixed.FAULT_STEPS} steps, s"),
        *("steps", "lost in all steps, s", "last three steps, s each"),
    )
    rows = [
        (
            f"{w['subject']} {w['act']}",
            "-" if w["noticed_s"] is None else f"{w['noticed_s']:.1f}",
            f"{mixed.lost_s(f, w, mixed.FAULT_STEPS):.1f}",
            *(len(w["steps_s"]), f"{mixed.lost_s(f, w):.1f}", f"{fmean(w['steps_s'][-3:]):.1f}"),
        )
        for w in f["windows"]
    ]
    return [
        """This arm of [ettr_live](#ettr_live) has the load of its series of kills, and the time
        limits and restart budgets of `torchtitan init`. In every ten steps, one fault strikes
        during a training pass or a generation. Lack of memory is an injected
        `torch.OutOfMemoryError`. At the measured commit, the group then kept a smaller micro-batch
        without waiting first. The job saves a checkpoint every ten minutes, which also counts as a
        loss.""",
        "\n".join(markdown_table(head, rows)),
        f"""The job keeps {r.value(kept):.1f} % of its throughput ({r.verdict(kept, " %")}). The
        reference is the mean step before the first fault and in a fresh job afterwards:
        {" and ".join(mean_of(job, ".1f") for job in f["calm_s"])} s. So a lasting slowdown counts
        as a loss, and a change in the machine's speed in between shifts the result. The throughput
        counts all steps. The README's table counts the first {mixed.FAULT_STEPS} of these steps,
        because over ten a checkpoint or a change in speed can weigh as much as the fault.""",
        *(
            f"""The fresh job then gets SIGTERM during a generation. It saves and exits in
            {w["exit_s"]:.0f} s, and the same command resumes it at once, with new engines. That
            costs {mixed.lost_s(f, w):.0f} s in all, which the throughput above leaves out."""
            for w in f.get("preemptions", ())
        ),
    ]


def ettr_live(r: Result) -> list[str]:
    return [
        *([SERIES, *_series(r)] if r.data.get("kills") else []),
        *(_arms(r) if live.OURS in _rows(r) else []),
        """With the default recovery, the survivor keeps its gradients and also computes the lost
        group's samples. The replacement heals while the engines generate, if it is ready by then.
        On two cores, it takes CPU time from the others while it builds its model and heals.""",
    ]


def _series(r: Result) -> list[str]:
    kills, kept = r.data["kills"], "throughput_kept_percent"
    verdict = f" ({r.verdict(kept, ' %')})" if kept in r.aims else ""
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
        "\n".join(markdown_table(head, rows)),
        f"""The reference step of a kill takes {span(map(live.usual_step_s, kills), ".1f")} s. Steps
        also vary without faults, so a single cost can be negative. If a kill costs c steps, a job
        with one kill in ten steps keeps 10 / (10 + c) of its throughput, here
        {live.kept_percent(kills).value:.1f} %{verdict}.""",
        *(_floors(r) if "steps_above_floor" in r.aims else []),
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
        f"""Separate jobs on {_model(ours)} compare the default recovery with restarting the whole
        job. They run {calm.steps} steps of {calm.step_s:.1f} s in {LOADS[ours.load].mode} mode. A
        trainer is killed once in every ten steps: {count(ours.faults, "kill")} over
        {count(len(ours.seeds), "seed")}, the same for each strategy. The default recovery holds no
        standby{_memory(r, ours.load)}. The time of the restarted job includes saving checkpoints
        and repeating the work since the last one, but no wait for a scheduler.""",
        "\n".join(markdown_table(HEAD, [_cells(row) for row in rows.values()])),
        """Throughput per device is relative to the fault-free job of the same seed, without the
        first start-up. Two jobs can differ by a tenth without any fault, so this table shows only
        large differences. The job's [own estimate](docs/internals/ettr.md#throughput) comes from
        its undisturbed steps, and counts neither checkpoints nor standbys as a loss. Recovery lasts
        from the kill to the first commit of the new process. A standby counts as a device, also in
        the two [effective training time ratios](docs/internals/ettr.md#two-definitions) (ETTR).""",
    ]
