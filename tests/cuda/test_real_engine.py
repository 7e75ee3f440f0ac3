"""Real SGLang at full size on a null GPU, against the options and estimates that it gets from us.

Each engine has only what the plan leaves it of the GPU, so a reserve that is too small fails with
the allocator's own error.
"""

import math
from pathlib import Path

import pytest
from null_gpu.engine import trace_engines
from null_gpu.trace import Case

from torchtitan_rl_ft.config.derived.groups import engine_groups
from torchtitan_rl_ft.config.planning.engine_memory import engine
from torchtitan_rl_ft.config.planning.engine_options import GIB, MIB
from torchtitan_rl_ft.config.planning.model_sizes import policy_size

pytestmark = [pytest.mark.extended, pytest.mark.cold, pytest.mark.timeout(700)]

LORA = "configs/qwen3_4b_lora_1gpu.toml --job.layout=manual"  # a trainer need not fit
RESIDENT = "--rollout.placement=colocated --rollout.offload=false --rollout.engines=1"
SEPARATE = "--rollout.placement=separate --rl.groups_per_step=64"


@pytest.fixture(autouse=True)
def beside_the_recipes(monkeypatch):
    monkeypatch.chdir(Path(__file__).parents[2])


def spare_cache_bytes(found):
    spare_tokens = found.cache_tokens - found.estimate.cache_tokens(found.gpu_bytes)
    return spare_tokens * found.estimate.token_bytes


def traced(case):
    (found,) = trace_engines([case])
    assert "Capture target decode CUDA graph end" in found.log
    assert found.version == 1 and found.checksums
    if not case.startswith(("qwen3.5", "qwen2.5-vl")):  # which get a witness proof
        assert set(found.checksums) == found.parameters
    assert found.peak <= found.gpu_bytes
    assert 0 <= spare_cache_bytes(found) < 256 * MIB
    if found.released is not None:
        assert found.released <= found.estimate.options.idle_graph_bytes
        assert found.phases["install"].used == pytest.approx(found.phases["flushed"].used, rel=0.01)
    return found


@pytest.mark.parametrize(
    ("case", "samples"),
    [
        pytest.param(f"qwen3-4b 1 15.99 {LORA}", 24, id="4b-on-16"),
        pytest.param(f"qwen3-8b 1 22.49 {LORA}", 12, id="8b-on-24"),
        pytest.param(f"llama-3b 2 23.99 {LORA} {SEPARATE}", 100, id="separate"),
    ],
)
def test_an_engine_fills_a_small_gpu_and_survives_its_heaviest_load(case, samples):
    found = traced(case)
    options, size = found.estimate.options, found.gpu_bytes
    assert found.phases["most requests"].requests == options.running_requests(size)
    assert found.phases["teacher"].prefilled == options.prefill_chunk(size)
    assert found.estimate.holds_a_sample(size) and found.cache_tokens >= samples * 1024
    assert found.peak > 0.95 * size
    assert (found.released or 0) < 0.75 * GIB


@pytest.mark.parametrize(
    "case",
    [
        pytest.param("qwen3-4b 8 80", id="hopper"),
        # A null GPU reads every small weight, which takes seconds for each layer of experts.
        pytest.param(
            f"qwen3-30b-a3b:1 1 7.99 {LORA} --lora.rank=0 --rollout.max_prompt_tokens=4096",
            id="experts",
        ),
        # It gets no prefix cache, which would need lengths that a kernel has computed.
        pytest.param(f"qwen3.5-4b 1 23.99 {LORA}", id="recurrent"),
    ],
)
def test_other_kinds_of_engine_match_their_estimates(case):
    traced(case)


@pytest.mark.parametrize("keys", ["", "--debug.deterministic=true"], ids=["usual", "reproducible"])
def test_a_resident_engine_needs_no_more_than_its_estimate(tmp_path, keys):
    """Only that much is free, as if it restarted beside a trainer that has taken all the rest."""
    text = f"qwen3-0.6b:4 1 {{}} {LORA} --lora.rank=0 {RESIDENT} {keys}"
    job = Case(text.format(139)).job(tmp_path)
    needs = engine(job, engine_groups(job.sections.rollout)[0], policy_size(job), on_gpu=True)
    found = traced(text.format(math.ceil(needs.device_bytes / GIB * 100) / 100))
    assert found.cache_tokens == 257 * 1024 and found.released is None
    assert found.phases["most requests"].requests == 256
    assert "prefill CUDA graph end" in found.log


def test_an_engine_that_starts_ahead_loads_nothing_before_its_gate_opens():
    """It takes turns, so its scheduler needs the memory saver's preloaded library."""
    (found,) = trace_engines([f"qwen3-0.6b:2 1 23.99 {LORA} --lora.rank=0"], ahead=True)
    assert "Init parallel ends" in found.log_at_gate and "Load weight" not in found.log_at_gate
    assert "Capture target decode CUDA graph end" in found.log and found.version == 1
    assert found.released < GIB < found.phases["install"].used


def test_an_engine_with_latent_attention_has_the_estimated_cache():
    # Two layers cache 30 million tokens, whose indices outweigh all else that a release keeps.
    (found,) = trace_engines([f"glm-4.7-flash:2 1 79.99 {LORA} --lora.rank=0"])
    assert found.peak <= found.gpu_bytes and 0 <= spare_cache_bytes(found) < 256 * MIB


def test_the_engine_of_the_recipe_with_images_encodes_whole_chunks_of_them():
    found = traced("qwen2.5-vl-3b 1 23.99 configs/qwen2_5_vl_3b_lora_1gpu.toml")
    assert found.phases["images"].prefilled == found.estimate.options.prefill_chunk(found.gpu_bytes)
    assert any(name.startswith("visual.") for name in found.checksums)
