"""`check` estimates 0 to 10 % more than a trainer's traced peak, and LoRA fits common GPUs."""

import pytest
from null_gpu import peaks
from null_gpu.trace import GUIDE, Case, estimate

from torchtitan_rl_ft import cli
from torchtitan_rl_ft.config.planning.trainer_options import stored_dtype
from torchtitan_rl_ft.config.resolve import resolve

STORED, PARTS = peaks.stored(), 4
SLOW = ("gemma4", "glm-", "moonlight", "qwen3.5-35b")  # transformers takes seconds to size each
LORA = "--lora.rank=16 --rollout.max_prompt_tokens=16 --rollout.max_response_tokens=1008"
SMALL_GPUS = [f"qwen3-4b 1 15.99 {LORA}", f"qwen3-8b 1 22.49 {LORA}"]


def misses(mib_by_case, folder):
    ratios = {}
    for i, (text, mib) in enumerate(mib_by_case.items()):
        estimated, outside = estimate(peaks.case_of(text).job(folder / str(i)))
        ratios[text] = estimated / ((mib << 20) + outside)
    return {text: ratio for text, ratio in ratios.items() if not 1 <= ratio <= 1.1}


@pytest.mark.parametrize(
    "slow", [False, pytest.param(True, marks=[pytest.mark.extended, pytest.mark.timeout(300)])]
)
def test_each_estimate_is_just_above_the_stored_peak(tmp_path, slow):
    stored = {text: mib for text, mib in STORED.items() if text.startswith(SLOW) == slow}
    assert stored and misses(stored, tmp_path) == {}


@pytest.mark.extended
@pytest.mark.timeout(600)
@pytest.mark.parametrize("part", range(PARTS))
def test_the_stored_peaks_are_those_of_this_trainer(trace, tmp_path, part):
    """Of the models that are cut to a few layers, which are quick to trace."""
    cut = [text for text in STORED if ":" in text.split()[0]]
    found = peaks.traced(cut[part::PARTS], trace)
    assert misses(found, tmp_path) == {}
    wanted = pytest.approx({text: STORED[text] for text in found}, rel=0.03)
    assert found == wanted, "run python -m null_gpu.peaks --all"


@pytest.mark.parametrize("text", SMALL_GPUS, ids=["4B", "8B"])
def test_the_planner_accepts_lora_on_one_small_gpu(tmp_path, text):
    assert Case(text).job(tmp_path).get("rollout.placement") == "colocated"


@pytest.mark.extended
@pytest.mark.timeout(600)
def test_lora_trains_within_one_small_gpu(trace):
    cases = [Case(text, limited=True, sm=89, steps=3, shortest=0.3) for text in SMALL_GPUS]
    for found in trace(cases, workers=2):
        assert not found.error and not found.cache_flushes
        assert found.traced <= found.estimated <= found.case.gpu_bytes


@pytest.mark.parametrize(
    "key",
    [
        "--lora.rank=0",
        "--training.dtype=float32",
        "--training.mixed_precision_param=float32",
        '--rollout.engine_args=["--dtype=float16"]',
        '--rollout.external_urls=["http://engine:1"]',
    ],
)
def test_the_base_is_rounded_only_if_nothing_would_use_its_other_bits(key):
    job = resolve(["--lora.rank=4"])
    assert [stored_dtype(job, on_gpu=on_gpu) for on_gpu in (True, False)] == ["bfloat16", "float32"]
    assert stored_dtype(resolve(["--lora.rank=4", key]), on_gpu=True) == "float32"


@pytest.mark.parametrize(("gib", "code", "tight"), [(20, 2, False), (24, 0, True), (32, 0, False)])
def test_a_layout_that_barely_fits_is_the_last_choice(tmp_path, capsys, gib, code, tight):
    (job := tmp_path / "job.toml").write_text('[model]\nname = "qwen3"\nflavor = "4B"\n')
    keys = [f"--job.dump_folder={tmp_path}/run", f"--model.hf_assets_path={tmp_path}/absent"]
    assert (
        cli.main(["check", str(job), *GUIDE, *keys, "--gpus=6", f"--gpu-memory-gb={gib}"]) == code
    )
    assert ("trainer-0 barely fits" in capsys.readouterr().err) == tight


@pytest.mark.parametrize(("gib", "code"), [(8, 0), (5, 2)])
def test_a_layout_that_nearly_fits_is_tried_with_a_warning(tmp_path, capsys, gib, code):
    (job := tmp_path / "job.toml").write_text('[model]\nname = "qwen3"\nflavor = "0.6B"\n')
    keys = [f"--job.dump_folder={tmp_path}/run", f"--model.hf_assets_path={tmp_path}/absent"]
    keys += ["--gpus=6", f"--gpu-memory-gb={gib}"]
    assert cli.main(["check", str(job), *GUIDE, *keys]) == code
    said = "error: no layout fits" if code else "warning: trainer-0 does not fit"
    assert said in capsys.readouterr().err


@pytest.mark.extended
@pytest.mark.timeout(600)
def test_a_job_that_barely_fits_trains_at_its_planned_size(trace):
    (found,) = trace([Case("qwen3-4b 6 24", limited=True, steps=3, shortest=0.5)])
    assert not found.error and found.estimated > found.case.gpu_bytes
    assert not [event for event in found.events if event.kind in ("fault", "warn")]
