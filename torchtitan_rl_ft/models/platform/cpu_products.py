"""Chooses the library that multiplies a CPU trainer's float32 matrices.

torch uses MKL, which leaves AVX-512 unused on AMD processors. oneDNN uses it, and is twice as fast
there. With only AVX2 it is the slower of the two.
"""

from __future__ import annotations

import torch

PROBE_SIZE = 256
"""torch keeps small products away from oneDNN."""


def use_fastest() -> bool:
    """Choose for the whole process, and return whether it is oneDNN. Products keep float32's
    precision."""
    cpu = torch.cpu.get_capabilities()
    if not (cpu["cpu_name"].startswith("AMD") and cpu.get("avx512_bf16")):
        return False
    # This is the only setting that sends them to oneDNN. It also allows oneDNN to round the inputs
    # to bfloat16, which it does where the processor has AMX.
    matmul = torch.backends.mkldnn.matmul  # pyrefly: ignore[missing-attribute]
    before, matmul.fp32_precision = matmul.fp32_precision, "bf16"
    if cpu.get("amx_tile") or not _keeps_every_bit():
        matmul.fp32_precision = before
        return False
    # `torch.get_float32_matmul_precision()` raises unless torch's older setting agrees. That one
    # also allows TF32 on a GPU, which a CPU trainer does not have.
    torch.set_float32_matmul_precision("medium")
    return True


def _keeps_every_bit() -> bool:
    """In the three layouts of a linear layer's forward and backward passes."""
    last_bit = torch.finfo(torch.float32).eps
    values = torch.full((PROBE_SIZE, PROBE_SIZE), 1 + last_bit, dtype=torch.float32)
    identity = torch.eye(PROBE_SIZE, dtype=torch.float32)
    products = values @ identity.T, identity @ values, values.T @ identity
    return all(torch.equal(product, values) for product in products)
