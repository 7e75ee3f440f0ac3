"""One trainer rank of each GPU recipe, at its real size and within its GPU's memory."""

import json

import pytest

from benchmarks import ROOT
from benchmarks.gpu_traces import CASES, COUNTERS, IMAGES, RECIPES, aims_of, figures_of

RESULT = ROOT / "benchmarks/results/gpu_traces.json"
STORED = json.loads(RESULT.read_text())["figures"]["jobs"]
RENEW = f"if that is intended, run `python -m benchmarks.gpu_traces --out {RESULT}`"
COMMON = ["guide", "qwen3_8b_math.toml", "Qwen3-4B with LoRA", "Qwen3-8B with LoRA"]
LARGE = ["qwen3_32b_math.toml", "qwen3_235b_a22b_math.toml"]
WRAPPED = ["qwen3_5_35b_a3b_math.toml", "glm_4_7_flash_math.toml"]
OTHERS = [name for name in CASES if name not in COMMON + LARGE + WRAPPED]


def test_every_gpu_recipe_has_a_stored_trace_that_meets_the_aims():
    files = ROOT.glob("torchtitan_rl_ft/configs/*.toml")
    assert {file.name for file in files if "--gpu-memory-gb" in file.read_text()} == RECIPES.keys()
    assert STORED.keys() == CASES.keys()
    assert all(aim.met for aim in aims_of(STORED).values())


@pytest.mark.extended
@pytest.mark.timeout(3600)  # a step of Qwen3.5 launches 3.4 million kernels
@pytest.mark.parametrize(
    "names",
    [COMMON, OTHERS, LARGE, WRAPPED],
    ids=["common", "others", "large", "wrapped"],
)
def test_a_rank_fits_its_estimate_and_makes_the_stored_calls(trace, names):
    for name, found in zip(names, trace([CASES[name] for name in names]), strict=True):
        figures = figures_of(found)
        assert found.traced <= found.estimated <= 1.1 * found.traced, name
        assert found.estimated <= found.case.gpu_bytes and not found.cache_flushes, name
        assert found.contexts.bit_count() == 1, f"{name} touches another rank's GPU"
        assert not [e for e in found.events if e.kind in ("fault", "warn")], name
        assert bool(found.images) == (name == IMAGES), name
        for key in ("traced_gib", "micro_batches", *COUNTERS):
            noise = 1 << 20 if key in ("to_host", "to_device", "pageable") else 0
            stored = pytest.approx(STORED[name][key], rel=0.03, abs=noise)
            assert figures[key] == stored, f"{key} of {name} has changed; {RENEW}"
