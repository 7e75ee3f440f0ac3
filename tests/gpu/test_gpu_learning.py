"""The README's job with the defaults of a large GPU: it learns as on a CPU, within its memory."""

import time
from collections import Counter

import pytest
from card_parts import GIB, card
from gpu_job import TIMEOUT_S, GpuJob
from job_run import SUPERVISOR
from pretrained import require_smollm2

from torchtitan_rl_ft.base.events import types as ev
from torchtitan_rl_ft.base.exit_codes import ExitCode
from torchtitan_rl_ft.base.host import process
from torchtitan_rl_ft.base.host.gpus import memory_in_use
from torchtitan_rl_ft.config.derived.groups import engine_groups
from torchtitan_rl_ft.config.planning import engine_memory, memory
from torchtitan_rl_ft.config.planning.model_sizes import policy_size
from torchtitan_rl_ft.config.planning.trainer_options import compute_dtype
from torchtitan_rl_ft.config.resolve import Resolved

pytestmark = [pytest.mark.gpu, pytest.mark.timeout(TIMEOUT_S)]


class DriverPeaks(Counter):
    """The most bytes that the driver has shown for the trainer and for the engine. In some
    containers it shows no processes."""

    def look(self, job):
        time.sleep(0.4)
        used = {p.pid: p.used_bytes for use in memory_in_use()[:1] for p in use.processes}
        pids = {"trainer": {e.writer_pid for e in job.typed(ev.Phase) if e.role == "trainer"}}
        if job.attempts("engine-0"):
            root = job.process_of("engine-0")
            pids["engine"] = {each.pid for each in (root, *process.descendants(root))}
        self |= {role: sum(used.get(pid, 0) for pid in own) for role, own in pids.items()}


def test_smollm2_learns_in_bfloat16_within_its_memory(tmp_path):
    require_smollm2()
    part_bytes, peaks = card().memory_bytes // 2, DriverPeaks()
    with GpuJob(tmp_path, part_bytes) as job:
        job.config = "smollm2_135m.toml"
        job.start()
        assert job.wait_exit(SUPERVISOR, lambda: peaks.look(job)) == ExitCode.DONE, job.story()
        resolved = Resolved.read(job.folder.path)
        within = report_memory(resolved, job.metrics(), peaks, part_bytes)
        job.assert_logprobs_agree()
        job.assert_unharmed()
        job.assert_whole()
    assert compute_dtype(resolved, on_gpu=True) == "bfloat16"
    before, *_, after = job.typed(ev.Eval)
    print(f"accuracy: {before.accuracy:.0%} -> {after.accuracy:.0%}; on a CPU 9% -> 100%")
    assert (before.step, after.step) == (0, 20)
    assert before.accuracy < 0.2 and after.accuracy >= 0.9
    assert not job.typed(ev.Refuse)
    assert within


def report_memory(resolved, metrics, peaks, part_bytes):
    """Print each peak beside its estimate, and return whether all are within it."""
    size, rollout = policy_size(resolved), resolved.sections.rollout
    trainer = memory.trainer_rank(resolved, size, on_gpu=True)
    engine = engine_memory.engine(resolved, engine_groups(rollout)[0], size, on_gpu=True)
    allocator, runtime = (
        GIB * max(row["memory/peak_gib"] for row in metrics),
        trainer.device["runtime"],
    )
    rows = {"trainer's allocator": (allocator, trainer.device_bytes - runtime)}
    if peaks["trainer"] and peaks["engine"]:
        rows["trainer outside it"] = peaks["trainer"] - allocator, runtime
        rows["engine"] = peaks["engine"], engine.device_bytes if rollout.is_resident else part_bytes
    else:
        print("the driver does not show the job's processes, so only the allocator is compared")
    for name, (peak, estimate) in rows.items():
        print(f"{name}: peak {peak / GIB:.2f} GiB, estimate {estimate / GIB:.2f} GiB")
    return all(peak <= estimate for peak, estimate in rows.values())
