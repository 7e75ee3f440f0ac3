"""The memory that `torchtitan check` estimates, against real jobs on the CPU.

    python -m benchmarks.memory_estimate [--quick] [--verify] [--out FILE] [--model NAME]

Each job trains SmolLM2-135M-Instruct for two steps on prompts that nearly fill a micro-batch. A
role's peak is the greatest anonymous memory of its processes, which leaves out mapped libraries and
files. `shared` is the greatest size of the weight server's folder.
"""

from __future__ import annotations

import collections
import contextlib
import json
import random
import re
import signal
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import psutil

from benchmarks.report import Aim, also_written_to, finish, options

from torchtitan_rl_ft.config.derived.model_folder import model_folder
from torchtitan_rl_ft.config.resolve import Resolved
from torchtitan_rl_ft.models.families import read_architecture
from torchtitan_rl_ft.models.size import ModelSize
from torchtitan_rl_ft.planning.estimates import loads
from torchtitan_rl_ft.planning.job_plan import JobPlan
from torchtitan_rl_ft.roles import fork_server
from torchtitan_rl_ft.run_folder import REPLICA_ENV

JOB = """--training.steps 2 --rl.groups_per_step 1 --rl.samples_per_prompt 2 --rl.eval_prompts 0
--rollout.engines 1 --rollout.max_prompt_tokens 496 --rollout.max_response_tokens 16
--fault_tolerance.replica_groups 1 --export.no-final --recovery.memory_snapshot false"""
CASES = {
    "one rank": "",
    "recomputed activations, KL": "--activation_checkpoint.mode full --rl.kl_coef 0.1",
    "two ranks": "--fault_tolerance.ranks_per_group 2",
    "two groups": "--fault_tolerance.replica_groups 2",
}
REWARD = "def reward(prompt, response):\n    return sum(response.token_ids) % 7 / 7\n"
WORDS = ("red", "green", "cat", "dog", "bird", "runs", "near", "under", "house", "tree")
PROMPT_WORDS = 450
INTERVAL_S = 0.05
JOB_TIMEOUT_S = 900.0
STARTS_RANKS = {fork_server.FORK_SERVER[-1], "--fault_tolerance.replica_id"}
"""Marks the fork server and a group's launcher. The ranks share their pages, and count them."""


def anonymous_bytes(process: psutil.Process, *, forked: bool) -> int:
    """Forked processes share pages, which only the slower proportional count divides up."""
    file, field = ("smaps_rollup", "Pss_Anon") if forked else ("status", "RssAnon")
    found = re.search(rf"{field}:\s+(\d+)", Path(f"/proc/{process.pid}/{file}").read_text())
    return int(found[1]) << 10 if found else 0


def role_of(process: psutil.Process) -> str:
    lineage = process, *process.parents()[:2]
    if any("platform.sglang_" in " ".join(p.cmdline()) for p in lineage):
        return "engine-0"
    group = process.environ().get(REPLICA_ENV)
    return "other roles" if group is None else f"trainer-{group}"


def sample(job: psutil.Process, shared: Path) -> collections.Counter[str]:
    used: collections.Counter[str] = collections.Counter()
    for process in (job, *job.children(recursive=True)):
        with contextlib.suppress(psutil.Error, OSError):
            role = role_of(process)
            if role == "other roles" and not STARTS_RANKS.isdisjoint(process.cmdline()):
                continue
            used[role] += anonymous_bytes(process, forked=role == "engine-0")
    with contextlib.suppress(OSError):
        files = {(s := f.stat()).st_ino: s.st_blocks * 512 for f in shared.rglob("*")}
        used["shared"] = sum(files.values())
    return used


def measure(arguments: list[str], folder: Path, shared: Path) -> collections.Counter[str]:
    """The peak of each role. Raises RuntimeError if the job fails."""
    command = [sys.executable, "-m", "torchtitan_rl_ft", "run", "smollm2_135m.toml", *arguments]
    peaks: collections.Counter[str] = collections.Counter()
    end = time.monotonic() + JOB_TIMEOUT_S
    with subprocess.Popen(command, cwd=folder, stdout=sys.stderr) as job:
        try:
            while job.poll() is None and time.monotonic() < end:
                with contextlib.suppress(psutil.NoSuchProcess):
                    peaks |= sample(psutil.Process(job.pid), shared)
                time.sleep(INTERVAL_S)
        finally:
            job.send_signal(signal.SIGINT)
    if job.returncode:
        raise RuntimeError(f"the job ended with exit code {job.returncode}")
    return peaks


def estimate(run: Path) -> dict[str, int]:
    job = Resolved.read(run)
    model = ModelSize.of(read_architecture(model_folder(job)))
    ((_, roles),) = loads(job, JobPlan.of(job.sections).on_host(()), model)
    found = {role.name: role.memory.host_bytes for role in roles if role.memory}
    return found | {"shared": sum(role.shared_bytes for role in roles)}


def run_case(case: str, model: str) -> list[dict[str, object]]:
    rng = random.Random(0)
    rows = [{"prompt": " ".join(rng.choices(WORDS, k=PROMPT_WORDS))} for _ in range(8)]
    with tempfile.TemporaryDirectory() as name, tempfile.TemporaryDirectory(dir="/dev/shm") as shm:
        folder = Path(name)
        (folder / "data.jsonl").write_text("\n".join(map(json.dumps, rows)))
        (folder / "reward.py").write_text(REWARD)
        arguments = [*JOB.split(), *CASES[case].split(), "--model.hf_assets_path", model]
        arguments += ["--data.path", "data.jsonl", "--rl.reward", "reward.py:reward"]
        arguments += ["--job.dump_folder", "run", "--weights.memory_folder", shm]
        peaks = measure(arguments, folder, Path(shm))
        return [
            {"case": case, "role": role, "estimated": size, "measured": peaks[role]}
            for role, size in estimate(folder / "run").items()
        ]


def main() -> int:
    parser = options(__doc__, quick="only the first case")
    parser.add_argument("--case", action="append", choices=CASES, help="default: all")
    parser.add_argument("--model", default="HuggingFaceTB/SmolLM2-135M-Instruct")
    args = parser.parse_args()
    cases = args.case or list(CASES)[: 1 if args.quick else None]
    rows = [row for case in cases for row in run_case(case, args.model)]
    ratios = [row["estimated"] / row["measured"] for row in rows]
    with also_written_to(args.out):
        print(f"{'case':<28}{'role':<13}estimated GiB  measured GiB  ratio")
        for row, ratio in zip(rows, ratios, strict=True):
            estimated, measured = row["estimated"] / 2**30, row["measured"] / 2**30
            print(
                f"{row['case']:<28}{row['role']:<13}{estimated:13.2f}{measured:14.2f}{ratio:7.2f}"
            )
        aims = {
            "lowest estimate / measured peak": Aim(min(ratios), 0.9, at_most=False),
            "highest estimate / measured peak": Aim(max(ratios), 1.5),
        }
        figures = {"model": args.model, "rows": rows}
        return finish("memory_estimate", figures, aims, verify=args.verify)


if __name__ == "__main__":
    sys.exit(main())
