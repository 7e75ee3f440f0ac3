"""A GPU publishes the same bytes as a CPU, through pinned memory and with few synchronizations."""

import os
import subprocess
import sys

import pytest
from null_gpu import computing

pytestmark = [pytest.mark.extended, pytest.mark.timeout(200)]

PUBLISH = """
import functools, torch
from types import SimpleNamespace
from null_gpu.counters import read
from torchtitan_rl_ft.weights.export.merging import Factors
from torchtitan_rl_ft.weights.shard_writer import write_shards
from torchtitan_rl_ft.weights.shards import plan_of

lora = SimpleNamespace(modules=[f"m{i}" for i in range(8)], scale=2.0)
base = {f"{m}.weight": torch.randn(64, 64) for m in lora.modules}
base["huge"] = torch.full((64, 64), 3e38)  # only its sum is infinite
base["long"] = torch.randn(2**21 + 5)
base["long"][-1] = torch.inf
adapter = {f"{m}.lora_{x}": torch.randn(64, 64) / 99 for m in lora.modules for x in "AB"}

def publish(device):
    tensors = {name: t.to(device) for name, t in base.items()} | {"carried": torch.ones(3)}
    factors = Factors(lora, {name: t.to(device) for name, t in adapter.items()})
    plan = plan_of(tensors, 0, lambda own: [own], torch.bfloat16)
    image, before = memoryview(bytearray(plan.image.nbytes)), read()
    merge = functools.partial(factors.merge, served=torch.bfloat16)
    written = write_shards(plan, tensors, image, 8 << 20, merge)
    assert written.non_finite == ["long"]
    return (image, written, list(map(bytes, factors.in_peft_format().data))), read() - before

(expected, _), (found, counts) = publish("cpu"), publish("cuda")
assert found == expected
# The copies of a null GPU end at once, so only the adapter is waited for.
assert (counts.synchronizations, counts.pageable) == (1, 0), counts
"""


def test_a_gpu_publishes_in_batches():
    env = os.environ | computing.environment() | {"PYTHONPATH": os.pathsep.join(sys.path)}
    subprocess.run([sys.executable, "-c", PUBLISH], env=env, check=True)
