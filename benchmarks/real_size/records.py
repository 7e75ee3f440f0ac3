"""What the records of tokens cost the head: its longest stalls, and their share of a step.

    python -m benchmarks.real_size --part records [--samples 128] [--quick] [--out FILE] [--verify]

The records are the routes of Qwen3-235B, 752 bytes for each token. The job is that of
`benchmarks.real_size`, with responses of 32k tokens that all end together. The design size of 2,048
responses needs 100 GB of memory, so by default this runs 128 of them at the token rate of all.

One step runs without records and one with them. Its engines have the speed that the planner
estimates for the 235B recipe, and the planner's training time is added to both. The trainers
download all records before they commit. A third step loses rollout on the way.
"""

from __future__ import annotations

import sys
import tempfile
from pathlib import Path
from typing import NamedTuple

from msgspec.structs import replace

from benchmarks.real_size.__main__ import measure
from benchmarks.real_size.large import model
from benchmarks.real_size.load import GPUS_PER_NODE, SAMPLES_PER_PROMPT, Load
from benchmarks.report import Aim, finish, options

from null_gpu import models
from torchtitan_rl_ft.base.host.gpus import Gpu, assume_gpus
from torchtitan_rl_ft.config.planning.engine_options import FILL, GIB
from torchtitan_rl_ft.config.planning.model_sizes import policy_size
from torchtitan_rl_ft.config.planning.step_time import step_time
from torchtitan_rl_ft.config.resolve import resolve

GPU_BYTES = 80 * GIB


class Pace(NamedTuple):
    generated_per_s: float
    trained_per_s: float


def recipe_pace() -> Pace:
    with tempfile.TemporaryDirectory() as folder, assume_gpus([Gpu("0", GPU_BYTES)]):
        assets = models.write(Path(folder), model.NAME)
        keys = ["--model.flavor=hf", f"--model.hf_assets_path={assets}"]
        job = resolve([f"--job.config_file={model.RECIPE}", *keys])
        size = policy_size(job)
        times = size and step_time(job, size, GPU_BYTES, node_gpus=GPUS_PER_NODE)
    assert times
    rl, rollout = job.sections.rl, job.sections.rollout
    tokens = rl.groups_per_step * rl.samples_per_prompt * FILL * rollout.max_response_tokens
    return Pace(tokens / times.generation_s, tokens / times.training_s)


def main() -> int:
    parser = options(__doc__, quick="32 responses")
    parser.add_argument("--samples", type=int, default=128, help="each takes 50 MB of memory")
    args = parser.parse_args()
    if args.samples < 1 or args.samples % SAMPLES_PER_PROMPT:
        parser.error(f"--samples must be a positive multiple of {SAMPLES_PER_PROMPT}")
    pace = recipe_pace()
    parts = {"engines": 4, "replica_groups": 2, "ranks_per_group": 1, "finished_steps": 0}
    samples = 32 if args.quick else args.samples
    plain = Load(samples, 32_768, tokens_per_s=pace.generated_per_s, **parts)
    routed = replace(plain, routes=True)
    steps = {"without": (plain, False), "with": (routed, False), "killed": (routed, True)}
    rows = {}
    for name, (load, kills) in steps.items():
        with tempfile.TemporaryDirectory(prefix="records_") as folder:
            row = rows[name] = measure(load, Path(folder), kills=kills)
        print(f"{name}: {load.samples:,} x {load.length:,} tokens in {row['took_s']} s")
        for role in ("serving", "rollout"):
            costs = f"{row['cpu_us'][role]:.2f} µs and {row['bytes'][role]:.0f} bytes per token"
            print(f"  {role:10}  longest stall {row['stall_s'][role]:.2f} s  {costs}", flush=True)
    step_s = rows["without"]["took_s"] + plain.tokens / pace.trained_per_s
    added_s = rows["with"]["took_s"] - rows["without"]["took_s"]
    problems = [p for row in rows.values() for p in (*row["false_deaths"], *row["ledger_problems"])]
    aims = {
        "stall_s": Aim(max(max(rows[n]["stall_s"].values()) for n in ("with", "killed")), 1.0),
        "percent_of_a_step": Aim(100 * added_s / step_s, 5.0),
        "problems": Aim(len(problems), 0),
    }
    figures = {"steps": rows, "estimated": pace._asdict()}
    return finish("real_size_records", figures, aims, verify=args.verify, out=args.out)


if __name__ == "__main__":
    sys.exit(main())
