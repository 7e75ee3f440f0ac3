"""A real engine reports the predicted checksums, in every family that has an exact proof."""

import hf_models
import pytest
from external_server import external_server
from moe_models import make_moe
from wrapped_models import CONFIGS, make_wrapped

from torchtitan_rl_ft.weights.engine_parameters import FAMILIES
from torchtitan_rl_ft.weights.manifest import checkpoint_manifest
from torchtitan_rl_ft.weights.proof import EngineLayout, derive_proof

# A CPU pads the inner width of 48. Between them, the cases have biases and a tied head.
CASES = [
    (hf_models.make_model, "llama3", "bfloat16"),
    (hf_models.make_model, "qwen2", "float16"),
    (hf_models.make_model, "qwen3", "float32"),
    (lambda folder, _, **k: make_moe(folder, moe_intermediate_size=48), "qwen3_moe", "float32"),
    *((make_wrapped, name, "float32") for name in ("glm4", "ministral3", "mistral", "phi3")),
]


def test_every_family_with_an_exact_proof_has_a_case():
    configs = CONFIGS | hf_models.VARIANTS | {"qwen3_moe": {"model_type": "qwen3_moe"}}
    assert {configs[variant]["model_type"] for _, variant, _ in CASES} == FAMILIES


@pytest.mark.extended
@pytest.mark.timeout(200)
@pytest.mark.parametrize(("make", "variant", "dtype"), CASES, ids=[case[1] for case in CASES])
def test_an_engine_reports_the_predicted_checksums(tmp_path, make, variant, dtype):
    model = make(tmp_path / "model", variant, intermediate_size=48)
    with external_server(tmp_path, model, f"--dtype={dtype}") as server:
        server.wait_until_up()
        shown = server.checksums()
    proof = derive_proof(model, checkpoint_manifest(model), EngineLayout(dtype, 1, on_cpu=True))
    assert proof.kind == "exact" and proof.problem(shown, [], None) is None
