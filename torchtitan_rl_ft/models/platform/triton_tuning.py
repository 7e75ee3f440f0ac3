"""Makes Triton choose the same kernels in every process.

Engines import this file by path, so it imports nothing else from this package.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

if __package__:
    from torchtitan_rl_ft.models.platform.patching import patch
else:
    from patching import patch  # type: ignore[import-not-found]


def choose_without_timing() -> None:
    """Make `triton.autotune` take the first configuration that the GPU can run.

    It normally takes the fastest. A restarted process may time them differently, and another block
    size sums in another order. The kernels of recurrent layers are tuned like this.
    """
    from triton.runtime import Autotuner

    def run_once(kernel: Callable[[], None], quantiles: Sequence[float]) -> list[float]:
        kernel()  # if it does not fit the GPU, this raises and Triton passes it over
        return [0.0] * len(quantiles)

    def ignore_stored_times(_: Any, key: Any, configs: Any, tune: Callable[[], None]) -> bool:
        tune()
        return False

    patch(Autotuner, "do_bench", staticmethod(run_once))
    patch(Autotuner, "check_disk_cache", ignore_stored_times)
