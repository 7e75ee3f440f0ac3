"""The patches that shorten a GPU engine's update, on real SGLang. Its tensors stay on the host."""

import os
import subprocess
import sys
from pathlib import Path
from unittest import mock

import pytest
import torch
from safetensors.torch import save_file

from torchtitan_rl_ft.models.platform import sglang_buffers, sglang_checksums


def checksums_are_sglangs_own():
    from sglang.srt.model_executor import weight_checker

    model = torch.nn.Sequential(torch.nn.Linear(5, 3), torch.nn.BatchNorm1d(3))
    checker = weight_checker.WeightChecker.__new__(weight_checker.WeightChecker)
    checker._get_model = lambda: model
    checker._placement = {f"{p}p_{what}": 1 for p in "tdp" for what in ("rank", "size")}
    stock = checker._compute_checksum
    expected = stock(role="target")
    sglang_checksums.hash_parameters_together()

    def compute():
        with (
            mock.patch.object(torch.Tensor, "is_cuda", True),
            mock.patch.object(weight_checker, "tensor_hash", wraps=weight_checker.tensor_hash) as f,
        ):
            found = checker._compute_checksum(role="target")
        assert f.call_count == len(list(model.buffers()))
        return found

    assert compute() == expected
    model[0].bias.data += 1
    assert compute() == stock(role="target") != expected


def only_a_lone_gpu_pins_and_only_a_servers_buffer(folder):
    from sglang.srt.model_loader import loader

    file = folder / "model.safetensors"
    save_file({"stock": torch.ones(1)}, file)
    sglang_buffers.load_from_pinned_buffers()

    def source(ranks=1, on_gpu=True):
        with (
            mock.patch.object(sglang_buffers.Buffers, "of") as pinned,
            mock.patch.multiple(
                torch.distributed,
                is_initialized=lambda: True,
                get_world_size=lambda: ranks,
                get_rank=lambda: 0,
            ),
            mock.patch("torch.cuda.is_initialized", return_value=on_gpu),
        ):
            pinned().tensors.return_value = [("pinned", None)]
            iterate = loader.buffered_multi_thread_safetensors_weights_iterator
            ((name, _),) = iterate([str(file)], max_workers=1)
        return name

    assert source() == "stock"
    (folder / sglang_buffers.COMMITTED_FILE).touch()
    assert [source(), source(ranks=2), source(on_gpu=False)] == ["pinned", "stock", "stock"]


@pytest.mark.extended
@pytest.mark.timeout(300)
def test_the_cases_beside_sglang(tmp_path):
    env = os.environ | {"PYTHONPATH": os.pathsep.join(sys.path)}
    subprocess.run([sys.executable, __file__, tmp_path], env=env, check=True)


if __name__ == "__main__":
    with mock.patch("torch.cuda.synchronize"):
        checksums_are_sglangs_own()
    only_a_lone_gpu_pins_and_only_a_servers_buffer(Path(sys.argv[1]))
