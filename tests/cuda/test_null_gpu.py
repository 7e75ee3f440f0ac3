"""The null GPU counts what torch asks of it, and is as strict as a GPU."""

import os
import signal
import subprocess
import sys

import pytest
from null_gpu import computing, library

pytestmark = [pytest.mark.extended, pytest.mark.timeout(200)]

COUNTS = """
import os, pytest, torch
from null_gpu.counters import Counts, read, reset_peak

assert read() == Counts()
os.environ["NULL_GPU_MIB"] = "100"
there, pinned = torch.empty(8, device="cuda"), torch.empty(8, pin_memory=True)
before = read()
there.copy_(pinned, non_blocking=True).add_(1)[:2].cpu()
counted = read() - before
assert counted == Counts(launches=1, synchronizations=1, to_host=8, to_device=32, pageable=8)
torch.empty(90 << 20, dtype=torch.uint8, device="cuda")
with pytest.raises(torch.OutOfMemoryError):
    torch.empty(100 << 20, dtype=torch.uint8, device="cuda")
assert (read().used, read().peak, read().contexts) == (2 << 20, 92 << 20, 1)
reset_peak()
assert read().peak == 2 << 20
"""

STRICTNESS = """
import ctypes, pytest, resource, torch, torch.distributed as dist
from torchtitan_rl_ft.trainer.replica.shards import DataParallel
from torchtitan_rl_ft.trainer.step import coverage

dist.init_process_group("nccl", store=dist.HashStore(), rank=0, world_size=1)
there, here = torch.ones(3, device="cuda"), torch.ones(3)
assert (there * torch.tensor(2.0) + torch.tensor([1.0] * 3, device="cuda")).tolist() == [3.0] * 3
for mixed in (lambda: there + here, lambda: here.sum().add_(there.sum()), there.numpy):
    with pytest.raises((RuntimeError, TypeError), match="same device|to numpy"):
        mixed()
vector = coverage.abstain(8, leader=True)
with pytest.raises(RuntimeError, match="No backend type associated with device type cpu"):
    DataParallel(0, 2).sum(vector)
DataParallel(0, 2).sum(vector.cuda())

offloaded = there.clone()
offloaded.untyped_storage().resize_(0)
with pytest.raises(RuntimeError, match="illegal memory access|not allocated"):
    offloaded + 1

# Rank 1 never joins the sum.
group = dist.ProcessGroupNCCL(dist.HashStore(), 0, 2)
work = group.allreduce([summed := there.clone()])
assert there.sum().item() == 3 and not work.is_completed()
group.abort()
assert work.is_completed() and summed.min().item() > 1e30

resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
print("the host reads the device", flush=True)
ctypes.string_at(there.data_ptr(), 4)
"""


def run(script, env):
    env = os.environ | env | {"PYTHONPATH": os.pathsep.join(sys.path)}
    return subprocess.run([sys.executable, "-c", script], env=env, capture_output=True, text=True)


def test_it_counts_calls_bytes_and_memory():
    done = run(COUNTS, library.environment())
    assert done.returncode == 0, done.stderr


def test_it_rejects_what_a_gpu_rejects():
    done = run(STRICTNESS, computing.environment())
    assert "the host reads" in done.stdout and done.returncode == -signal.SIGSEGV, done.stderr
