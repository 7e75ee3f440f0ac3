"""The CPU time that the head's roles need for a step, at 8, 64 and 256 scripted engines.

    python -m benchmarks.control_plane [--quick] [--engines N ...] [--out FILE] [--verify]

The work grows with the engines. In each step, every engine installs a version, is probed, and
streams 2 prompt groups of 8 samples of 96 tokens. Every 8 engines share a node with a weight
server, which receives the manifest of a 16 GB version. The job is rl_ft.toml in sync mode, in which
all requests of a step wait for the installs at once. A step takes at least 6 s at every size.

Measured, each as the CPU time of its own process: the real supervisor (events, console, the
trainer's place), serving (pool, routing, probes, installs, transfers between weight servers,
records, the polling of every place) and rollout (rewards, journal, ledger, ETTR).

Not measured, and scripted: engines, weight servers and one trainer. One process plays all nodes,
with a real `PlaceActor` and a sleeping process for each place. Ray is replaced by calls over a Unix
socket, so the CPU time of its client and of its head is missing. There is no lighthouse, no
gateway, no fault, and no check of the cluster before the start. Unlike on a cluster, the supervisor
also watches the sleeping processes, because they are on its host.

Aim: from each size to the next, the CPU time of a step grows no faster than the engines.
"""

from __future__ import annotations

import argparse
import itertools
import math
import sys
import tempfile
import time
from pathlib import Path
from typing import Any

import psutil

from benchmarks.control_plane.stand_in_ray import GPUS_PER_NODE, NODES_ENV, SOCKET_ENV
from benchmarks.live.driver import SUPERVISOR, Job
from benchmarks.report import Aim, finish
from torchtitan_rl_ft.events.log import Kind

ROOT = Path(__file__).parents[2]
ROLES = ("serving", "rollout", SUPERVISOR)
GROUPS_PER_ENGINE, SAMPLES, TOKENS = 2, 8, 96
START_LIMIT_S = 300.0


def job_keys(engines: int) -> list[str]:
    groups = GROUPS_PER_ENGINE * engines
    keys = {
        "cluster.launcher": "ray",
        "training.steps": 1000,
        "training.seq_len": 16 + TOKENS,
        "fault_tolerance.enable": "false",
        "fault_tolerance.replica_groups": 1,
        "rl.groups_per_step": groups,
        "rl.samples_per_prompt": SAMPLES,
        "rl.eval_prompts": 0,
        "rollout.engines": engines,
        "rollout.max_concurrent_groups": groups,
        "rollout.max_response_tokens": TOKENS,
        "rollout.weight_transport": "nixl",
        "rollout.retain_ttl": 0,
    }
    return [word for key, value in keys.items() for word in (f"--{key}", str(value))]


def cpu_s(job: Job) -> dict[str, float]:
    """The CPU time of each role so far."""
    times = {role: psutil.Process(job.folder.role(role).pid).cpu_times() for role in ROLES}
    return {role: t.user + t.system for role, t in times.items()}


def measure(engines: int, steps: int, folder: Path) -> dict[str, Any]:
    with Job(folder / "run") as job:
        # Only the namespace cluster keeps Ray from contacting outside addresses.
        (folder / "ray.py").write_text("raise ImportError('this benchmark must not use Ray')")
        job.import_from(ROOT)
        job.import_from(folder)
        job.env |= {SOCKET_ENV: str(folder / "nodes"), "TMPDIR": str(folder)}
        job.env[NODES_ENV] = str(1 + math.ceil(engines / GPUS_PER_NODE))
        job.spawn("nodes", sys.executable, "-m", f"{__package__}.nodes")
        job.wait_for((folder / "nodes").exists, "the nodes")
        run = ["run", "rl_ft.toml", "--job.dump_folder", str(job.folder.path), *job_keys(engines)]
        job.spawn(SUPERVISOR, sys.executable, "-m", f"{__package__}.head", *run)
        job.wait_event(Kind.READY, engines, START_LIMIT_S, adopted=False)
        job.wait_step(first := job.step() + 2)
        began_s, before = time.monotonic(), cpu_s(job)
        job.wait_step(first + steps)
        took_s, after = time.monotonic() - began_s, cpu_s(job)
        installs = sum(first <= e.step < first + steps for e in job.events(Kind.INSTALL))
        assert installs == engines * steps and not job.events(Kind.FAULT), job.story()
    per_step_ms = {role: 1000 * (after[role] - before[role]) / steps for role in ROLES}
    per_step_ms["total"] = sum(per_step_ms.values())
    return {
        "engines": engines,
        "samples": engines * GROUPS_PER_ENGINE * SAMPLES,
        "step_s": round(took_s / steps, 2),
        "cpu_ms": {role: round(ms, 1) for role, ms in per_step_ms.items()},
    }


def growth(small: dict[str, Any], large: dict[str, Any]) -> float:
    """The factor by which the CPU time grows, divided by that of the engines."""
    return large["cpu_ms"]["total"] / small["cpu_ms"]["total"] * small["engines"] / large["engines"]


def main() -> int:
    parser = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    parser.add_argument("--quick", action="store_true", help="3 steps instead of 8")
    parser.add_argument("--engines", type=int, nargs="+", default=[8, 64, 256])
    parser.add_argument("--out", type=Path)
    parser.add_argument("--verify", action="store_true")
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
        f"growth_{a['engines']}_to_{b['engines']}": Aim(growth(a, b), 1.0)
        for a, b in itertools.pairwise(rows)
    }
    figures = {"steps": steps, "rows": rows}
    return finish("control_plane", figures, aims, verify=args.verify, out=args.out)


if __name__ == "__main__":
    sys.exit(main())
