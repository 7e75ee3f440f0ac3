"""Stalls, CPU time and memory of the head's roles at the size of a large job.

    python -m benchmarks.real_size [--rounds 1] [--quick] [--out FILE] [--verify]

A job with 32 engines and 128 ranks resumes a journal of 100,000 finished steps. It generates,
seals and commits a batch of 512 x 8k tokens. A second job does so with 2,048 x 32k. All samples
are in flight together and end together. Rollout is killed when 3/4 of the tokens have arrived.

The supervisor, serving, rollout, the reward workers and the lighthouse are real. Engines, weight
servers and ranks are scripted. One process plays all nodes, with a real `PlaceActor` per place.
Ray is replaced by calls over a Unix socket, so its CPU time is missing.

`--part faults` runs the 235B recipe instead, and takes nodes away from it. `--part records`
measures what the records of tokens add.
"""

from __future__ import annotations

import contextlib
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import msgspec

from benchmarks.common.live.driver import Job
from benchmarks.real_size.job import ROLES, release, started
from benchmarks.real_size.load import Load
from benchmarks.real_size.trainer import DONE
from benchmarks.real_size.watch import RoleWatch
from benchmarks.report import Aim, finish, options, run_part

from torchtitan_rl_ft.base.events.log import Kind
from torchtitan_rl_ft.base.host import process
from torchtitan_rl_ft.base.rpc.client import RoleClient
from torchtitan_rl_ft.reports.responses import read_responses, step_file

LOADS = Load(512, 8192), Load(2048, 32_768)
KILL_AT = 0.75
LINEAR = 1.25
"""The most by which a cost per token may grow from one load to the next."""


def drawn_tokens(serving: RoleClient) -> int:
    return serving.get("/v1/status", deadline_s=60)["drawn_tokens"]


def run_step(job: Job, load: Load, serving: RoleClient, kills: bool) -> None:
    limit_s = 120 + 4 * load.tokens / load.tokens_per_s

    def kill_is_due() -> bool:
        missing = KILL_AT * load.tokens - drawn_tokens(serving)
        time.sleep(max(0.0, missing / load.tokens_per_s / 2))  # each look costs serving CPU time
        return missing <= 0

    rollout = job.process_of("rollout")
    release(job)
    if kills:
        job.wait_for(kill_is_due, "tokens", limit_s)
        process.kill(rollout)
    job.wait_for((job.folder.path / DONE).exists, "the step", limit_s)


def kept_responses(job: Job, load: Load, path: Path, token: str) -> tuple[int, float]:
    """How many of the step's responses are kept, and the CPU seconds of the thread that did it."""
    time.sleep(0.5)  # the thread reads its clock after the file appears
    rollout = RoleClient("rollout", lambda: job.folder.role_url("rollout"), token)
    with contextlib.closing(rollout):
        cpu_s = rollout.get("/v1/status", deadline_s=60)["responses_cpu_s"]
    lengths = [response.tokens for response in read_responses(path)]
    assert set(lengths) == {load.length}
    return len(lengths), cpu_s


def measure(load: Load, folder: Path, *, kills: bool = True) -> dict[str, Any]:
    with started(load, folder) as job, contextlib.ExitStack() as stack:
        token = next(job.state.glob("*/*.token")).read_text()
        serving = RoleClient(
            "serving", lambda: job.folder.role_url("serving"), job.session.secret()
        )
        stack.callback(serving.close)
        roles = {role: stack.enter_context(RoleWatch(job.folder, role, token)) for role in ROLES}
        responses = step_file(job.folder, load.finished_steps + load.steps)
        began_s = time.monotonic()
        run_step(job, load, serving, kills)
        took_s, drawn = time.monotonic() - began_s, drawn_tokens(serving)
        job.wait_for(responses.exists, "the responses")
        stack.close()
        kept, keeping_s = kept_responses(job, load, responses, token)
        restarted = [e.data["subject"] for e in job.events(Kind.SPAWN)]
        for name in (*set(restarted), *["rollout"] * kills):
            restarted.remove(name)
        faults = [e.cause for e in job.events(Kind.FAULT) if e.data.get("subject") != "rollout"]
        dead = [f"trainer-{group}" for group in roles["rollout"].dead_groups]
        audit, drops = job.audit(), [e.cause for e in job.events(Kind.DROP)]
    assert audit.history[-1].step == load.finished_steps + load.steps
    return {
        **msgspec.structs.asdict(load),
        "took_s": round(took_s, 1),
        "repeated_share": round(drawn / load.tokens - 1, 4),
        "kept_responses": kept,
        "keeping_s": keeping_s,
        "stall_s": {role: round(w.stall_s, 2) for role, w in roles.items()},
        "cpu_us": {role: round(1e6 * w.cpu_s / load.tokens, 2) for role, w in roles.items()},
        "bytes": {role: round(w.growth_bytes / load.tokens, 1) for role, w in roles.items()},
        "idle_mb": {role: round(w.idle_bytes / 1e6) for role, w in roles.items()},
        "false_deaths": [*restarted, *faults, *dead],
        "ledger_problems": [*audit.problems, *drops, *["superseded"] * audit.superseded],
    }


def aims_of(rows: list[dict[str, Any]]) -> dict[str, Aim]:
    """A timed aim is judged at the size where it is worst, with one trial per round."""
    sizes = sorted({row["samples"] for row in rows})
    loads = [[row for row in rows if row["samples"] == size] for size in sizes]

    def worst(figure: Callable[[dict[str, Any]], float], aim: float) -> Aim:
        return Aim.mean(max((list(map(figure, load)) for load in loads), key=sum), aim)

    def totals(key: str) -> list[list[float]]:
        return [[sum(row[key].values()) for row in load] for load in reversed(loads)]

    aims = {
        "stall_s": worst(lambda row: max(row["stall_s"].values()), 1.0),
        "false_deaths": Aim(sum(len(row["false_deaths"]) for row in rows), 0),
        "serving_us_per_token": worst(lambda row: row["cpu_us"]["serving"], 2.0),
        "keeping_responses_percent": worst(lambda r: 100 * r["keeping_s"] / r["took_s"], 1.0),
        "bytes_per_token": Aim(max(map(max, totals("bytes"))), 40),
        "ledger_problems": Aim(sum(len(row["ledger_problems"]) for row in rows), 0),
    }
    if len(loads) > 1:
        large, small = map(max, totals("bytes"))
        aims["growth_of_time_per_token"] = Aim.ratio(*totals("cpu_us"), LINEAR)
        aims["growth_of_memory_per_token"] = Aim(large / small, LINEAR)
    return aims


def main() -> int:
    parser = options(__doc__, quick="only 512 x 8k tokens")
    parser.add_argument("--rounds", type=int, default=1, help="runs per size; intervals need two")
    run_part(parser, {"faults": "real_size.large.faults", "records": "real_size.records"})
    args = parser.parse_args()
    if args.rounds < 1:
        parser.error("--rounds must be at least 1")
    rows = []
    for load in args.rounds * (LOADS[:1] if args.quick else LOADS):
        with tempfile.TemporaryDirectory(prefix="real_size_") as folder:
            rows.append(row := measure(load, Path(folder)))
        print(f"{load.samples:,} x {load.length:,} tokens in {row['took_s']} s")
        print(f"  kept {row['kept_responses']} responses in {row['keeping_s']:.2f} s of CPU time")
        for role in ROLES:
            costs = f"{row['cpu_us'][role]:.2f} µs and {row['bytes'][role]:.1f} bytes per token"
            print(f"  {role:10}  longest stall {row['stall_s'][role]:.2f} s  {costs}", flush=True)
    return finish("real_size", {"rows": rows}, aims_of(rows), verify=args.verify, out=args.out)


if __name__ == "__main__":
    sys.exit(main())
