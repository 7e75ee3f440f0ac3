"""An engine's load from a weight server's buffers. The cases run in a process on null GPUs."""

import os
import subprocess
import sys
from pathlib import Path
from unittest import mock

import pytest
import torch
from null_gpu import computing, counters
from safetensors.torch import save
from torch.cuda import _pin_memory_utils as pinning

from torchtitan_rl_ft.models.platform import sglang_buffers
from torchtitan_rl_ft.models.platform.sglang_buffers import Buffers
from torchtitan_rl_ft.weights import shards
from torchtitan_rl_ft.weights.server import store


def write(path, seed):
    """Overwrite the file in place, as a trainer does."""
    generator = torch.manual_seed(seed)
    tensors = {
        "b": torch.randn(33, 5, generator=generator).bfloat16(),
        "a": torch.randn(7, generator=generator),
        "scalar": torch.tensor(float(seed)),
    }
    path.touch()
    with open(path, "r+b") as file:
        file.write(save(tensors, {"format": "pt"}))
    return tensors


def loads(buffers, path, expected):
    """Returns what the load asked of the GPU."""
    before = counters.read()
    found = dict(buffers.of(str(path)).tensors())
    cost = counters.read() - before
    assert list(found) == sorted(expected)
    torch.testing.assert_close(found, expected, rtol=0, atol=0, check_device=False)
    for tensor in found.values():
        tensor.zero_()
    return cost


def a_reused_buffer_is_pinned_once_and_gives_its_new_version(folder):
    buffers, path = Buffers(), folder / "step-1"
    with mock.patch.object(pinning, "pin_memory", wraps=pinning.pin_memory) as pin:
        loads(buffers, path, write(path, 1))
        path = path.rename(folder / "step-3")
        expected = write(path, 3)
        cost = loads(buffers, path, expected)
        loads(buffers, path, expected)  # the model's changes have not reached the file
    assert (pin.call_count, cost.synchronizations, cost.pageable) == (1, 1, 0)

    with mock.patch("torch.cuda.cudart", wraps=torch.cuda.cudart) as runtime:
        buffers.release_removed()
        assert not runtime.called
        path.unlink()
        buffers.release_removed()
        assert runtime.call_count == 1 and str(folder) not in Path("/proc/self/maps").read_text()


def a_load_needs_neither_pinned_nor_free_memory(folder):
    path = folder / "step-2"
    expected = write(path, 2)
    with mock.patch.object(pinning, "pin_memory", side_effect=RuntimeError("refused")):
        assert loads(Buffers(), path, expected).pageable > 0
        with mock.patch.object(torch.Tensor, "to", side_effect=torch.OutOfMemoryError):
            assert loads(Buffers(), path, expected).to_device == 0
        loads(Buffers(), path, expected)


@pytest.mark.timeout(300)
def test_the_cases_on_null_gpus(tmp_path):
    env = os.environ | computing.environment() | {"PYTHONPATH": os.pathsep.join(sys.path)}
    subprocess.run([sys.executable, __file__, tmp_path], env=env, check=True)


def test_it_knows_what_a_weight_server_writes():
    assert sglang_buffers.COMMITTED_FILE == store.COMMITTED_FILE
    dtypes = {getattr(torch, dtype): name for name, dtype in sglang_buffers.DTYPES.items()}
    assert dtypes == shards.DTYPES


if __name__ == "__main__":
    a_reused_buffer_is_pinned_once_and_gives_its_new_version(Path(sys.argv[1]))
    a_load_needs_neither_pinned_nor_free_memory(Path(sys.argv[1]))
