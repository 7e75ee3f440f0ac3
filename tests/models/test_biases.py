"""Tensor-parallel ranks add each bias once."""

import json
import os
import subprocess
import sys

import pytest


@pytest.mark.extended
@pytest.mark.timeout(300)
def test_logprobs_and_gradients_equal_those_of_transformers(tmp_path):
    env = os.environ | {"PYTHONPATH": os.pathsep.join(sys.path), "OMP_NUM_THREADS": "1"}
    subprocess.run([sys.executable, "-m", "biased_ranks", tmp_path], env=env, check=True)
    for rank in json.loads((tmp_path / "errors.json").read_text()):
        assert "model.layers.0.self_attn.o_proj.bias" in rank["qwen3"]
        for case, errors in rank.items():
            print(case, max(errors.values()))
            assert all(error < 1e-4 for error in errors.values()), (case, errors)
