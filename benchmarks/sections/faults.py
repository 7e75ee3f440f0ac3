"""Sections on lost groups, hosts and engines, their detection, and random faults."""

from __future__ import annotations

import statistics
from typing import Any

from benchmarks.sections.result import Result
from benchmarks.sections.text import count, markdown_table, mean_of, span

WAITS = """`wait_ratio` comes from a whole job with a standby engine. It is the longest wait for a
    batch around a kill, divided by the median wait."""


def _added_s(r: Result) -> list[float]:
    return [float(row["added s"]) for row in r.records(0)]


def replica_loss_headline(r: Result) -> str:
    return f"""the other groups of a tiny model lose {mean_of(_added_s(r), ".2f")} s per kill,
        and at most {max(_added_s(r)):.2f} s in {count(len(_added_s(r)), "kill")}."""


def replica_loss(r: Result) -> list[str]:
    added, layouts = _added_s(r), {row["layout"] for row in r.records(0)}
    return [
        f"""A trainer group gets SIGKILL as it enters a phase of its step, with default timeouts.
        The cost is the survivors' longest interval between commits, minus the median interval
        before the kill. Over {len(added)} kills in {len(layouts)} layouts of groups and ranks, the
        median cost is {statistics.median(added):.2f} s."""
    ]


def host_loss_headline(r: Result) -> str:
    f = r.figures
    ours, theirs = ((x["stall_s"] for x in f[arm]["losses"]) for arm in ("recovery", "restart"))
    return f"""training of a tiny model stalls for {span(ours, ".0f")} s, against
        {span(theirs, ".0f")} s with a job restart ({len(f["ratios"])} hosts lost, each a Linux
        namespace)."""


def host_loss(r: Result) -> list[str]:
    f = r.figures
    recovery, restart = f["recovery"], f["restart"]
    rows = [
        [", ".join(ours["roles"]), f"{ours['stall_s']:.1f}", f"{theirs['stall_s']:.1f}", f"{x:.2f}"]
        for ours, theirs, x in zip(recovery["losses"], restart["losses"], f["ratios"], strict=True)
    ]
    head = ["roles on the lost host", "stall with recovery, s", "with a restart, s", "ratio"]
    settings = ", ".join(f"`{key} = {value}`" for key, value in f["settings"].items())
    return [
        f"""Hosts of a Ray cluster, which are namespaces of one machine, lose power one after the
        other. The job is `rl_ft.toml` with {settings}. It either replaces the lost roles, or ends
        and resumes on a new cluster. The time of a restart includes {f["detection_s"]:g} s for the
        detection (`cluster.node_timeout_s`), and nothing for a queue or for starting Ray. The stall
        is the longest gap between commits, minus the usual step ({recovery["step_s"]:.1f} s with
        recovery, {restart["step_s"]:.1f} s with restarts). The table names the roles that the
        recovering job lost; a restart replaces all roles, whichever host is lost.""",
        "\n".join(markdown_table(head, rows)),
        f"""The mean ratio is {r.value("mean_stall_ratio"):.2f} ({r.verdict("mean_stall_ratio")}).
        Recovery lost {recovery["samples"]["lost"]:,} of {recovery["samples"]["accepted"]:,}
        accepted samples. The restarts keep the journal, and lost {restart["samples"]["lost"]:,}.
        All hosts share the machine's cores, which slows down a restart, and the survivors while a
        replacement starts. {"This is a quick run, with two host losses." * (len(rows) == 2)}""",
    ]


def engine_recovery(r: Result) -> list[str]:
    f = r.figures
    return [
        f"""An engine is killed under load. Its replacement serves the current weights after
        {mean_of(f["promoted_s"], ".1f")} s with a standby engine and
        {mean_of(f["replaced_s"], ".1f")} s without (means of {len(f["replaced_s"])} kills). New
        engines start without a fork server, as on GPUs.
        {WAITS if "wait_ratio" in r.aims else ""}"""
    ]


def detection(r: Result) -> list[str]:
    f, trials, aim = r.figures, r.data["trials"], "hangs/max_cost_above_a_step_s"
    rows = [
        (name, f"{case['max_s']:.1f}" if case["retired"] else "never", f"{case['cost_s']:.1f}")
        for name, case in f["cases"].items()
        if case["kind"] != "innocent"
    ]
    harmless = (name for name, case in f["cases"].items() if case["kind"] == "innocent")
    return [
        f"""This benchmark measures what a hang costs with the time limits of `torchtitan init`. One
        job on the tiny model, with two groups and two engines, meets {f["faults"]} faults in turn.
        A fault's cost is the time by which its steps exceed the median step of
        {trials[-1]["step_s"]:.1f} s, until the job is whole again. A real model takes longer to
        restart, and longer steps raise [the limits](docs/reference/timeouts.md).""",
        "\n".join(markdown_table(("fault", "found after, s", "cost, s"), rows)),
        f"""The worst hang costs one step and {r.value(aim):.1f} s ({r.verdict(aim, " s")}). The job
        also meets {count(f["innocents"], "harmless case")}: {"; ".join(harmless)}. Precision is
        {f["precision"]:.2f} and recall {f["recall"]:.2f}.""",
    ]


def soak_headline(r: Result) -> str:
    findings = r.value("findings of samples")
    samples = (
        "no sample was" if findings == 0 else f"**{findings} audit findings** say samples were"
    )
    late = sum(part.get("groups_too_old", 0) for part in r.data["parts"].values())
    but = f", apart from {count(late, 'prompt group')} dropped as too old" if late else ""
    return f"""under {r.value("faults that hit")} kills, freezes and network faults, {samples} lost
        or trained twice{but}."""


def _combinations(jobs: list[dict[str, Any]]) -> str:
    passed = sum(not any(job["problems"].values()) for job in jobs)
    text = f"""`--only combinations` draws short jobs from a [pairwise
        plan](benchmarks/soak/combinations/plan.py) of {len(jobs[0]["levels"])} factors, such as
        mode, model, placement, teachers, images, episodes with several rows and artificially long
        phases. The faults are overlapping kills, hangs, injected out-of-memory errors, and
        preemptions, after which some jobs resume from their mirror on an empty disk. {passed} of
        {count(len(jobs), "job")} met their faults and ended with every role running, no error in
        the ledger, no dropped prompt and an export that matches the last checkpoint."""
    if twins := [job["from_twin"] for job in jobs if job.get("from_twin") is not None]:
        text += f""" Of {count(len(twins), "sync job")}, {twins.count(0)} ended with bitwise the
            same weights as without faults."""
        if any(twins):
            text += f" The largest difference is {max(twins):.2g} of the update."
    return text


def soak(r: Result) -> list[str]:
    jobs = [part for part in r.data["parts"].values() if "faults" in part]
    blocks = []
    if jobs:
        blocks.append(
            f"""Random faults, drawn from a seed, hit every role of {count(len(jobs), "job")} in
            sync, async and semi-sync mode; {sum(job["overlapping"] for job in jobs)} faults struck
            while the job was still recovering from an earlier one. A job whose supervisor is killed
            is resubmitted. Jobs that ended early: {r.value("jobs that ended early")}. Hangs:
            {r.value("hangs")}. Leftover processes, ports and shared memory:
            {r.value("processes, ports")}. The longest stall was
            {max(job["longest_stall_s"] for job in jobs):.0f} s."""
        )
    if combined := [part for part in r.data["parts"].values() if "levels" in part]:
        blocks.append(_combinations(combined))
    if marks := r.data["parts"].get("growth", {}).get("marks"):
        early, late = marks
        disk_mb = sum(late["disk_mb"].values()) - sum(early["disk_mb"].values())
        cpu = [100 * (late["cpu_ms"][role] / ms - 1) for role, ms in early["cpu_ms"].items() if ms]
        blocks.append(
            f"""From step {early["step"]:,} to {late["step"]:,} of a job without faults, step time
            changes by {100 * (r.value("step time ratio") - 1):+.0f} %, a role's memory by at most
            {100 * (r.value("largest memory ratio") - 1):+.0f} %, and the job's files by
            {disk_mb:+.0f} MB. The roles' CPU time per step changes by {min(cpu):+.0f} to
            {max(cpu):+.0f} %. Each of the two measurements covers only 100 steps, so a change in
            the machine's speed would also appear as growth, in all roles alike."""
        )
    return blocks
