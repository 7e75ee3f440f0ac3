"""One trainer rank of a GPU recipe, at its real size and within its GPU's memory: a dense model,
the largest one with experts, and LoRA with images. `benchmarks.gpu_traces` traces all recipes."""

import json

import pytest

from benchmarks import ROOT
from benchmarks.gpu_traces import CASES, IMAGES, RECIPES, aims_of, figures_of

RESULT = ROOT / "benchmarks/results/gpu_traces.json"
STORED = json.loads(RESULT.read_text())["figures"]["jobs"]
RENEW = f"if that is intended, run `python -m benchmarks.gpu_traces --out {RESULT}`"


def test_every_gpu_recipe_has_a_stored_trace_that_meets_the_aims():
    files = ROOT.glob("torchtitan_rl_ft/configs/*.toml")
    assert {file.name for file in files if "--gpu-memory-gb" in file.read_text()} == RECIPES.keys()
    assert STORED.keys() == CASES.keys()
    assert all(aim.met for aim in aims_of(STORED).values())


@pytest.mark.extended
@pytest.mark.timeout(1200)
def test_a_rank_fits_its_estimate_and_has_the_stored_peak(trace):
    names, jobs = ["guide", "qwen3_235b_a22b_math.toml", IMAGES], {}
    for name, found in zip(names, trace([CASES[name] for name in names]), strict=True):
        jobs[name] = figures_of(found)
        assert found.traced <= found.estimated <= 1.1 * found.traced, name
        assert found.estimated <= found.case.gpu_bytes and not found.cache_flushes, name
        assert found.contexts.bit_count() == 1, f"{name} touches another rank's GPU"
        assert not [e for e in found.events if e.kind in ("fault", "warn")], name
        assert bool(found.images) == (name == IMAGES), name
        stored = pytest.approx(STORED[name]["traced_gib"], rel=0.03)
        assert jobs[name]["traced_gib"] == stored, f"the peak of {name} has changed; {RENEW}"
    assert all(aim.met for aim in aims_of(jobs).values())
