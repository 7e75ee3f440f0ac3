"""Closes two gaps in SGLang's deterministic mode on GPUs: the float32 output layer, and autotuning.

Engines import this file by path, so it imports only its neighbors.
"""

from __future__ import annotations

import functools
from typing import Any

if __package__:
    from torchtitan_rl_ft.models.platform.patching import patch
    from torchtitan_rl_ft.models.platform.triton_tuning import choose_without_timing
else:
    from patching import patch  # type: ignore[import-not-found]
    from triton_tuning import choose_without_timing  # type: ignore[import-not-found]


def complete_invariant_mode() -> None:
    """Extend what SGLang does when it turns on its batch-invariant kernels, if it ever does.

    The float32 output layer is a `torch.mm` with `out_dtype`. SGLang replaces that operator, but
    copies the whole transposed weight in each call. It also leaves out the form with `out`, which
    CUDA graphs use, so cuBLAS would round by the size of the batch. Both forms get its Triton
    kernel here, which reads the weight in place.
    """
    import torch
    from sglang.srt import batch_invariant_ops as package
    from sglang.srt.batch_invariant_ops import batch_invariant_ops as kernels

    def product(left: Any, right: Any, out_dtype: Any) -> Any:
        return kernels._matmul_persistent_triton(left.contiguous(), right, out_dtype)

    def product_into(left: Any, right: Any, out_dtype: Any, *, out: Any) -> Any:
        return out.copy_(product(left, right, out_dtype))

    enable = package.enable_batch_invariant_mode

    @functools.cache  # it also keeps the library alive, whose end would remove the operator
    def enable_all() -> torch.library.Library:
        enable()
        choose_without_timing()
        library = torch.library.Library("aten", "IMPL")
        library.impl("aten::mm.dtype_out", product_into, "CUDA")
        return library

    patch(kernels, "_mm_dtype_compat", product)
    patch(package, "enable_batch_invariant_mode", enable_all)
