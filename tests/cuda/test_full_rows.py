"""On a GPU, short samples fill their micro-batches, which run without a synchronization."""

import pytest
from null_gpu.trace import Case

pytestmark = [pytest.mark.extended, pytest.mark.timeout(300)]

LORA = "qwen3-4b:2 1 24 configs/qwen3_4b_lora_1gpu.toml"
SHARDED = "qwen3-8b:2 8 80 configs/qwen3_8b_math.toml"
MOE = "qwen3-30b-a3b:2 64 80 configs/qwen3_30b_a3b_math.toml --rl.updates_per_batch=1"
WRAPPED_MOE = "glm-4.7-flash:3 64 80 configs/glm_4_7_flash_math.toml --rl.updates_per_batch=1"


def test_short_samples_fill_the_rows_of_the_recipes(trace, tmp_path):
    texts = [
        "smollm2-135m:2 1 24 configs/smollm2_135m.toml",
        "qwen3-0.6b:2 1 24 configs/qwen3_gsm8k_1gpu.toml",
        LORA,
    ]
    for found in trace([Case(text, rows=0, steps=1, scales=(0.125,)) for text in texts]):
        assert not found.error, found.error
        job = found.case.job(tmp_path)
        planned = job.get("training.local_batch_size") * job.get("training.seq_len")
        *full, last = found.micro_batches
        assert set(full) <= {planned} and last <= planned, found.case.text
        assert found.row_synchronizations == 0


def test_only_the_exchange_of_experts_synchronizes(trace):
    expected = {
        f"{LORA} --rl.loss=gspo --rl.kl_coef=0.01 --rl.entropy_coef=0.01": 0,
        f"{SHARDED} --parallelism.context_parallel_degree=2": 0,
        f"{SHARDED} --parallelism.tensor_parallel_degree=2": 0,
        "qwen3.5-4b:4 1 80 configs/qwen3_gsm8k_1gpu.toml --training.local_batch_size=1": 0,
        "qwen3-30b-a3b:2 1 80": 0,
        "qwen3-30b-a3b:2 1 80 --rl.updates_per_batch=2 --rl.routing_replay=true": 0,
        # One for each layer, and again when it is recomputed
        f"{MOE} --activation_checkpoint.mode=selective": 2,
        f"{MOE} --activation_checkpoint.mode=full": 4,
        f"{WRAPPED_MOE} --activation_checkpoint.mode=full": 4,  # its first layer has no experts
        "glm-4.7-flash:2 1 80": 0,
    }
    traces = trace([Case(text, steps=1, rows=1) for text in expected])
    assert [found.error for found in traces if found.error] == []
    assert {t.case.text: t.row_synchronizations / len(t.micro_batches) for t in traces} == expected
