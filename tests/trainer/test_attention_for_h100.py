"""The attention that GPUs use, compiled to an H100's machine code."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.extended

COMPILER = Path(__file__).parents[1] / "fakes" / "h100_compiler.py"
SHARED_MEMORY = 227 << 10  # of one thread block


@pytest.mark.timeout(300)
def test_forward_and_backward_compile_in_the_warm_up_and_fit_an_h100(tmp_path):
    caches = dict.fromkeys(("TORCHINDUCTOR_CACHE_DIR", "TRITON_CACHE_DIR"), str(tmp_path))
    command = [sys.executable, COMPILER, "1", "300", "5000", "32768"]
    subprocess.run(command, cwd=tmp_path, env=os.environ | caches, check=True)
    found = json.loads((tmp_path / "compiled.json").read_text())
    assert found["graphs"] == [["forward", "backward"]] + [[]] * 5
    for direction in ("forward", "backward"):
        kernels = found["kernels"][direction]
        assert all(k["target"] == "sm_90a" and k["binary_bytes"] for k in kernels)
        (attention,) = (kernel for kernel in kernels if kernel["tensor_cores"])
        assert 0 < attention["shared_bytes"] <= SHARED_MEMORY
