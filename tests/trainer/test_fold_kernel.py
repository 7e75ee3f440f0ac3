"""The kernel behind a GPU's checksums, in Triton's interpreter."""

import os
import subprocess
import sys

import pytest
import torch

from torchtitan_rl_ft.trainer.guards import state_hashes
from torchtitan_rl_ft.trainer.guards.state_hashes import ROW_WORDS, hash_of_copy, hashes

GPU = torch.device("cuda")


class OnGpu(torch.Tensor):
    """Takes the path of a GPU's tensor, and stays on the host."""

    is_cpu, is_cuda = False, True


def state():
    from torchtitan_rl_ft.trainer.guards.fold_kernel import PROGRAM_ROWS

    row, generator = 4 * ROW_WORDS, torch.manual_seed(0)
    sizes = [1, 6, row - 1, row, row + 2, 9 * row, PROGRAM_ROWS * row, (PROGRAM_ROWS + 1) * row + 7]
    found = {n: torch.randint(256, (n,), generator=generator, dtype=torch.uint8) for n in sizes}
    matrix = torch.randn(70, 101, generator=generator)
    return found | {
        "empty": torch.ones(0, 3),
        "scalar": torch.tensor(2.0),
        "matrix": matrix,
        "later rows": matrix[3:],
        "columns": matrix[:, ::2],
        "between words": matrix.bfloat16()[1:],
    }


def the_kernel_gives_the_hashes_of_the_operators():
    tensors = state()
    on_gpu = {name: t.as_subclass(OnGpu) for name, t in tensors.items()}
    *found, on_host = hashes(on_gpu | {"host": tensors["matrix"]})
    assert state_hashes._kernel_works(tensors["matrix"].device)
    assert found == [hash_of_copy(t, GPU) for t in tensors.values()]
    assert on_host == hash_of_copy(tensors["matrix"], torch.device("cpu"))


@pytest.mark.timeout(200)
def test_the_kernel_in_the_interpreter():
    env = os.environ | {"TRITON_INTERPRET": "1", "PYTHONPATH": os.pathsep.join(sys.path)}
    subprocess.run([sys.executable, __file__], env=env, check=True)


def test_a_wrong_kernel_is_not_used(monkeypatch, caplog):
    monkeypatch.setattr(state_hashes, "_hash_together", lambda tensors: [1] * len(tensors))
    monkeypatch.setattr(state_hashes, "_kernel_works", state_hashes._kernel_works.__wrapped__)
    tensors = state()
    found = hashes({name: t.as_subclass(OnGpu) for name, t in tensors.items()})
    assert found == [hash_of_copy(t, GPU) for t in tensors.values()]
    assert "their Triton kernel is wrong" in caplog.text


def test_no_kernel_is_built_where_compiling_is_off(monkeypatch):
    monkeypatch.setenv("TORCHDYNAMO_DISABLE", "1")
    monkeypatch.delattr(state_hashes, "_hash_together")
    assert not state_hashes._kernel_works.__wrapped__(GPU)


if __name__ == "__main__":
    the_kernel_gives_the_hashes_of_the_operators()
