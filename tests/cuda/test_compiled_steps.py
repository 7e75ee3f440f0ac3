"""Trainers run compiled kernels on rows of many lengths, and compile in the warm-up alone.

The models have their real widths, on which Inductor's choices depend, but few layers. Triton builds
each kernel for the GPU's architecture, and refuses one that needs too much shared memory.
"""

from dataclasses import replace

import pytest
from null_gpu.trace import Case, tracer

pytestmark = [pytest.mark.extended, pytest.mark.timeout(900)]

MANUAL = "--job.layout=manual --training.local_batch_size"
LORA = f"1 24 configs/qwen3_4b_lora_1gpu.toml {MANUAL}=4"
FULL = f"1 24 configs/qwen3_gsm8k_1gpu.toml {MANUAL}=8"
QWEN3_5 = f"qwen3.5-4b:4 {LORA} --training.local_batch_size=2"
SHARDED = "qwen3-8b:2 8 80 configs/qwen3_8b_math.toml"
SPLIT = "--parallelism.context_parallel_degree=2"
COMPILE = "--compile.enable=true"
LAYERS = f"{COMPILE} --compile.components=model"
WITHOUT_GRADIENTS = "--rl.kl_coef=0.01 --rl.updates_per_batch=2"
REPLAY = "--rl.updates_per_batch=2 --rl.routing_replay=true"
RECOMPUTED = "--activation_checkpoint.mode=full"
TAKING_TURNS = "--rollout.offload=true"  # on so large a GPU, both sides would stay
SCALES = (1, 0.001, 0.04, 0.11, 0.3, 0.8)


@pytest.fixture(scope="module")
def trace():
    """The keys of cached graphs do not cover our patches of Inductor. Triton's cache stays."""
    with tracer(TORCHINDUCTOR_FX_GRAPH_CACHE="0", TORCHINDUCTOR_AUTOGRAD_CACHE="0") as trace:
        yield trace


def varied(text, **options):
    return Case(text, compiled=True, steps=len(SCALES), scales=SCALES, shortest=0.3, **options)


def assert_compiled_once(found, graphs):
    assert not found.error, found.error
    assert len(found.lengths) >= 4 and min(found.lengths) == 256
    assert found.graphs == [graphs] * (1 + len(SCALES))
    assert 0 < found.kernels[0] == found.kernels[-1]
    if "colocated" in found.layout:  # no graph holds on to the device's memory
        assert min(s.reserved for s in found.spans if s.step == len(SCALES)) < 128 << 20


def peaks(found):
    return [max(s.tensors for s in found.spans if s.step == i + 1) for i in range(len(SCALES))]


@pytest.mark.parametrize(
    ("case", "graphs"),
    [
        (varied(f"qwen3-4b:2 {LORA} {WITHOUT_GRADIENTS}", sm=86), 2),
        (varied(SHARDED), 1),
    ],
    ids=["lora", "selective"],
)
def test_attention_compiles_once_and_allocates_what_its_stand_in_does(trace, case, graphs):
    real, cheap = trace([case, replace(case, compiled=False)])
    assert_compiled_once(real, graphs)
    assert real.row_synchronizations == 0
    assert peaks(cheap) == pytest.approx(peaks(real), abs=8 << 20)


@pytest.mark.parametrize(
    ("case", "graphs"),
    [
        (varied(f"qwen3-0.6b:2 {FULL} {COMPILE}", sm=89), 2),
        (varied(f"qwen3-4b:2 {LORA} {COMPILE} {WITHOUT_GRADIENTS} --rl.loss=gspo"), 4),
        (varied(f"{SHARDED} {LAYERS} --rl.kl_coef=0.01 {SPLIT}"), 2),
        (varied(f"qwen3-30b-a3b:2 1 80 {LAYERS} {REPLAY} {RECOMPUTED} {TAKING_TURNS}", sm=80), 2),
        # Its heads of size 256 do not fit the default kernel on these GPUs.
        (varied(f"{QWEN3_5} {LAYERS}", sm=89), 4),
        (varied(f"{QWEN3_5} --debug.deterministic=true", sm=120), 1),
    ],
    ids=["full", "lora", "reference", "replay", "qwen3.5", "deterministic"],
)
def test_layers_and_losses_compile_once(trace, case, graphs):
    assert_compiled_once(*trace([case]), graphs)
