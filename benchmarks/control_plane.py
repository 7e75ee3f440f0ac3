"""The head's CPU time per step, at 8, 64 and 256 scripted engines.

    python -m benchmarks.control_plane [--quick] [--engines N ...] [--out FILE] [--verify]

The work grows with the engines. In each step, every engine installs a version, is probed, and
streams 2 prompt groups of 8 samples of 96 tokens. Every 8 engines share a node with a weight
server, which receives the manifest of a 16 GB version. A step takes at least 6 s at every size.

This is the job of `benchmarks.real_size`, with short samples, one rank and no fault.

Aim: from each size to the next, the CPU time of a step grows no faster than the engines.
"""

from __future__ import annotations

import itertools
import sys
import tempfile
import time
from pathlib import Path
from typing import Any

import psutil

from benchmarks.common.live.driver import Job
from benchmarks.real_size.job import ROLES, release, started
from benchmarks.real_size.load import Load
from benchmarks.report import Aim, finish, options

from torchtitan_rl_ft.events.log import Kind

SAMPLES_PER_ENGINE, TOKENS = 16, 96


def cpu_s(job: Job) -> dict[str, float]:
    """The CPU time of each role so far."""
    times = {role: psutil.Process(job.folder.role(role).pid).cpu_times() for role in ROLES}
    return {role: t.user + t.system for role, t in times.items()}


def measure(engines: int, steps: int, folder: Path) -> dict[str, Any]:
    samples = SAMPLES_PER_ENGINE * engines
    load = Load(
        samples,
        TOKENS,
        engines,
        replica_groups=1,
        ranks_per_group=1,
        finished_steps=0,
        steps=1000,
        tokens_per_s=2 * samples * TOKENS,
        step_s=6.0,
    )
    with started(load, folder) as job:
        release(job)
        job.wait_step(first := job.step() + 2)
        began_s, before = time.monotonic(), cpu_s(job)
        totals_s = [sum(before.values())]
        for step in range(first, first + steps):
            job.wait_step(step + 1)
            totals_s.append(sum(cpu_s(job).values()))
        took_s, after = time.monotonic() - began_s, cpu_s(job)
        installs = sum(first <= e.step < first + steps for e in job.events(Kind.INSTALL))
        assert installs == engines * steps and not job.events(Kind.FAULT), job.story()
    per_step_ms = {role: 1000 * (after[role] - before[role]) / steps for role in ROLES}
    per_step_ms["total"] = sum(per_step_ms.values())
    return {
        "engines": engines,
        "samples": samples,
        "step_s": round(took_s / steps, 2),
        "ms_per_engine": [1000 * (b - a) / engines for a, b in itertools.pairwise(totals_s)],
        "cpu_ms": {role: round(ms, 1) for role, ms in per_step_ms.items()},
    }


def main() -> int:
    parser = options(__doc__, quick="3 steps instead of 8")
    parser.add_argument("--engines", type=int, nargs="+", default=[8, 64, 256])
    args = parser.parse_args()
    if min(args.engines) < 1:
        parser.error("--engines: each size needs at least one engine")
    steps, rows = 3 if args.quick else 8, []
    for engines in sorted(set(args.engines)):
        with tempfile.TemporaryDirectory(prefix="control_plane_") as folder:
            rows.append(row := measure(engines, steps, Path(folder)))
        cells = "  ".join(f"{role} {ms:6.0f} ms" for role, ms in row["cpu_ms"].items())
        print(f"{engines:4} engines  step {row['step_s']:.1f} s  {cells}", flush=True)
    aims = {
        f"growth_{a['engines']}_to_{b['engines']}": Aim.ratio(
            b["ms_per_engine"], a["ms_per_engine"], 1.0
        )
        for a, b in itertools.pairwise(rows)
    }
    figures = {"steps": steps, "rows": rows}
    return finish("control_plane", figures, aims, verify=args.verify, out=args.out)


if __name__ == "__main__":
    sys.exit(main())
