"""A router's bias keeps its float32 values in a version whose weights are rounded."""

import safetensors.torch
import torch

from torchtitan_rl_ft.weights.shard_writer import write_shards
from torchtitan_rl_ft.weights.shards import plan_of

BIAS, WEIGHT = (f"model.layers.1.mlp.gate.{x}" for x in ("e_score_correction_bias", "weight"))


def test_shared_memory_holds_the_exact_bias_beside_bfloat16_weights():
    tensors = {BIAS: 9 + torch.arange(8) / 1000, WEIGHT: 9 + torch.rand(8, 4)}
    plan = plan_of(tensors, 0, lambda value: [value], torch.bfloat16)
    image = bytearray(plan.image.header.ljust(plan.image.nbytes, b"\0"))
    write_shards(plan, tensors, memoryview(image), 1 << 20)
    expected = {BIAS: tensors[BIAS], WEIGHT: tensors[WEIGHT].bfloat16()}
    torch.testing.assert_close(safetensors.torch.load(bytes(image)), expected, rtol=0, atol=0)
