"""Sections on moving weights to engines and between trainers."""

from __future__ import annotations

from benchmarks.sections.result import Result
from benchmarks.sections.text import span


def _speeds(r: Result, column: str) -> str:
    return span((float(row[column]) for row in r.records(0) if row[column]), ".2f")


def weight_sync(r: Result) -> list[str]:
    receivers = " ".join(map(str, sorted({int(row["receivers"]) for row in r.records(1)})))
    speeds = ", ".join(f"{row['hop to socket']} at {int(row['MB']):,} MB" for row in r.records(0))
    stall = r.figures["stall"]
    return [
        f"""Weights move between weight servers on one host (`--receivers {receivers}`). Receivers
        verify every byte; the baselines verify nothing. A hop is the transfer to one receiver. Its
        speed, relative to a plain socket, is {speeds}. At small sizes, its two HTTP requests and
        its thread switches dominate. Forced onto TCP, a hop has {_speeds(r, "tcp hop to socket")}
        times a socket's speed. Publishing {stall["megabytes"]:,} MB stalls the trainer for
        {r.value("stall_to_disk") * stall["disk_s"]:.2f} s, against {stall["disk_s"]:.2f} s when it
        publishes to disk."""
    ]


def publish_latency(r: Result) -> list[str]:
    aim, found = "bfloat16: ours / bare", r.figures["bfloat16"]
    return [
        f"""An engine has loaded and verified {found["gigabytes"]:.1f} GB of bfloat16 weights
        {found["ours_s"]:.2f} s after a commit. Of that time, the trainer waits
        {found["trainer_stall_s"]:.2f} s. A bare safetensors write to shared memory plus SGLang's
        reload takes {found["bare_s"]:.2f} s. The median ratio is {r.value(aim):.2f}
        ({r.verdict(aim)})."""
    ]


def heal_speed(r: Result) -> list[str]:
    ours, torchft = r.figures["ours"], r.figures["torchft"]
    return [
        f"""A healing rank fetches a state of {ours["gb"]:.1f} GB over loopback at
        {ours["gb_per_s"]:.2f}
        GB/s, and at {torchft["gb_per_s"]:.2f} GB/s with torchft's HTTP transport. Besides the
        state, the healing rank needs {ours["joiner_extra"]:.0%} of its size in host memory, and
        {torchft["joiner_extra"]:.0%} with torchft's. The speed ratio is
        {r.value("speed"):.1f} ({r.verdict("speed, ours / torchft")})."""
    ]
