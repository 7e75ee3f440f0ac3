"""What a step asks of a GPU after its passes."""

import pytest
from null_gpu.trace import Case

pytestmark = [pytest.mark.extended, pytest.mark.timeout(300)]


def test_the_optimizer_the_checks_and_publishing_launch_less_than_a_kernel_a_tensor(trace):
    recipe = "1 24 configs/qwen3_gsm8k_1gpu.toml --compile.enable=false"
    small, large = trace([Case(f"qwen3-0.6b:{n} {recipe}", rows=1) for n in (2, 6)])
    assert not small.error + large.error

    def after_passes(found):
        return found.count("launches") - found.count("launches", "forward_backward")

    added_tensors = 4 * 11
    assert 0 < after_passes(large) < after_passes(small) + added_tensors / 2
