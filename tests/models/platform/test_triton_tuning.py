"""A deterministic job's choice among the configurations of a Triton kernel."""

import triton
from triton.runtime import Autotuner, OutOfResources

from torchtitan_rl_ft.models.platform.triton_tuning import choose_without_timing


class Kernel:
    """Stands in for a compiled kernel whose largest block does not fit the GPU."""

    @staticmethod
    def fn():
        """Triton looks for a Python function."""

    def run(self, *_, BLOCK, **__):
        if BLOCK > 64:
            raise OutOfResources(BLOCK, 64, "shared memory")
        return BLOCK


def test_the_first_configuration_that_fits_is_taken_whatever_was_stored(monkeypatch):
    for name in ("do_bench", "check_disk_cache"):  # restored after the test
        monkeypatch.setattr(Autotuner, name, vars(Autotuner)[name])
    choose_without_timing()
    configs = [triton.Config({"BLOCK": size}) for size in (128, 32, 64, 16)]
    tuner = Autotuner(Kernel(), ["n"], configs, ["n"], None, None, cache_results=True)
    assert tuner.run(7) == 32
