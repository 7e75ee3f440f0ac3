"""Makes an engine wait for its GPU once for all checksums. SGLang waits for each parameter's, and
generation is suspended meanwhile.

Like sglang_server.py, this file imports nothing from this package.
"""

from __future__ import annotations

from typing import Any

if __package__:
    from torchtitan_rl_ft.models.platform.patching import patch
else:
    from patching import patch  # type: ignore[import-not-found]


def hash_parameters_together() -> None:
    """Call this in a scheduler process. SGLang still decides which tensors it reports, and hashes
    those that are no parameter on a GPU."""
    import torch
    from sglang.srt.model_executor import weight_checker
    from sglang.srt.multimodal.cache.digest import structured_digests

    checker, hash_tensor = weight_checker.WeightChecker, weight_checker._hash_tensor
    compute = checker._compute_checksum
    known: dict[tuple[Any, ...], str] = {}

    def place(tensor: Any) -> tuple[Any, ...]:
        return tensor.data_ptr(), tensor.dtype, tensor.shape, tensor.stride()

    def compute_together(self: Any, *args: Any, **options: Any) -> Any:
        parameters = [p.data for p in self._get_model().parameters() if p.is_cuda]
        if parameters:
            torch.cuda.synchronize()  # as SGLang does, in case another stream still writes them
        digests = (digest[:8].hex() for digest in structured_digests(parameters))
        known.update(zip(map(place, parameters), digests, strict=True))
        try:
            return compute(self, *args, **options)
        finally:
            known.clear()

    patch(weight_checker, "_hash_tensor", lambda t: known.get(place(t)) or hash_tensor(t))
    patch(checker, "_compute_checksum", compute_together)
