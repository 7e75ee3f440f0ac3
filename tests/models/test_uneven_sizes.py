"""Tensor parallelism on sizes that it does not divide, as in a fine-tune with an added token."""

import pytest
from hf_models import make_model
from model_configs import problems

DEGREE = "parallelism.tensor_parallel_degree"
EVEN = {"vocab_size": 18, "num_attention_heads": 4, "num_key_value_heads": 2}


@pytest.mark.parametrize(("name", "size"), [("vocab_size", 17), ("intermediate_size", 65)])
def test_only_the_default_back_end_refuses_an_uneven_size(tmp_path, name, size):
    model = make_model(tmp_path, "smollm2", **EVEN | {name: size})
    (problem,) = problems(model, f"--{DEGREE}=2")
    assert f"{DEGREE} = 2" in problem and f"{name} of {size}" in problem
    assert 'parallelism.spmd_backend = "partial_dtensor"' in problem
    assert not problems(model)
    for backend in ("partial_dtensor", "full_dtensor"):
        assert not problems(model, f"--{DEGREE}=2", f"--parallelism.spmd_backend={backend}")


@pytest.mark.parametrize("backend", ["spmd_types", "partial_dtensor", "full_dtensor"])
def test_every_back_end_refuses_uneven_heads(tmp_path, backend):
    model = make_model(tmp_path, "smollm2", **EVEN)
    (problem,) = problems(model, f"--{DEGREE}=4", f"--parallelism.spmd_backend={backend}")
    assert f"{DEGREE} = 4" in problem and "num_key_value_heads of 2" in problem


def test_even_sizes_are_accepted(tmp_path):
    assert not problems(make_model(tmp_path, "smollm2", **EVEN), f"--{DEGREE}=2")
