"""The patches for routes that only GPUs need, on real SGLang. Its tensors stay on the host."""

import os
import subprocess
import sys
from types import SimpleNamespace
from unittest import mock

import pytest
import torch

from torchtitan_rl_ft.models.platform import sglang_routes


def blackwells_kernel_leaves_the_choice_to_the_router():
    from sglang.srt import runtime_context
    from sglang.srt.layers.moe import topk, utils

    settings = mock.Mock()
    with mock.patch.object(runtime_context, "get_exec", return_value=settings):
        sglang_routes.stream_routes()

    def output_format(routes):
        settings.features.enable_return_routed_experts = routes
        router = SimpleNamespace(_runner_backend_bound=False, topk_config=topk.TopKConfig(top_k=2))
        with mock.patch.object(topk, "get_moe_a2a_backend", lambda: utils.MoeA2ABackend.NONE):
            topk.TopK.bind_runner_backend(
                router,
                utils.MoeRunnerBackend.FLASHINFER_TRTLLM,
                routing_method_type=utils.RoutingMethodType.Renormalize,
            )
        return router.topk_config.output_format

    assert output_format(routes=False) == topk.TopKOutputFormat.BYPASSED
    assert output_format(routes=True) == topk.TopKOutputFormat.STANDARD


def the_second_attention_group_reads_its_own_rows():
    from sglang.srt.layers import dp_attention
    from sglang.srt.model_executor.forward_batch_info import ForwardBatch
    from sglang.srt.state_capturer import routed_experts

    sglang_routes._sort_and_clear_after_each_pass()

    def rows(counts, *, in_graph, padded):
        """The last decode graph had 4 rows for each group. Only its replay leaves out the padding
        of the counts. Each row has its own index as the expert."""
        capturer = SimpleNamespace(stage_start_layer=0, stage_end_layer=1, topk_size=1)
        capturer.device_cache = SimpleNamespace(buffer=torch.arange(32).view(32, 1, 1))
        batch = ForwardBatch.__new__(ForwardBatch)
        batch.global_num_tokens_cpu = counts
        if padded:
            batch.global_num_tokens_padded_cpu = counts
        read = routed_experts.RoutedExpertsCapturer._get_local_slice
        with (
            mock.patch.object(dp_attention, "dp_slot_in", lambda _: 1),
            mock.patch.object(routed_experts, "is_dp_attention_enabled", lambda: True),
            mock.patch.object(routed_experts, "_is_scattered_a2a_backend", lambda: False),
        ):
            return read(capturer, batch, in_graph, 4).flatten().tolist()

    assert rows([3, 2], in_graph=True, padded=False) == [4, 5]
    assert rows([7, 2], in_graph=False, padded=True) == [7, 8]
    assert rows([8, 8], in_graph=True, padded=True) == [*range(8, 16)]


@pytest.mark.extended
@pytest.mark.timeout(300)
def test_routes_are_recorded_and_found_as_on_gpus():
    env = os.environ | {"PYTHONPATH": os.pathsep.join(sys.path)}
    subprocess.run([sys.executable, __file__], env=env, check=True)


if __name__ == "__main__":
    blackwells_kernel_leaves_the_choice_to_the_router()
    the_second_attention_group_reads_its_own_rows()
