"""Resolves command lines with SGLang's parser and argument hooks, as on a Hopper GPU of any size.

Reads a JSON list of [arguments, GPU bytes, bytes for the cache], and prints what SGLang decides.
"""

import json
import sys
from types import SimpleNamespace
from unittest.mock import patch

from sglang.srt import runtime_context
from sglang.srt.arg_groups import memory_hook
from sglang.srt.arg_groups.model_overrides import qwen3_vl
from sglang.srt.arg_groups.overrides import model_config_of, resolution_result, resolved_view
from sglang.srt.configs.hybrid_arch import mambaish_config
from sglang.srt.mem_cache.kv_cache_configurator import KVCacheConfigurator
from sglang.srt.model_executor import cuda_graph_config
from sglang.srt.server_args import prepare_server_args
from sglang.srt.speculative.spec_info import SpeculativeAlgorithm

HOPPER = dict.fromkeys(("is_cuda", "is_sm90", "is_hopper_with_cuda_12_3", "has_flashinfer"), True)


def decided(argv, gpu_bytes, cache_bytes):
    with (
        patch.object(memory_hook, "get_device_memory_capacity", lambda _: gpu_bytes >> 20),
        patch.object(qwen3_vl, "get_device_memory_capacity", lambda _: gpu_bytes >> 20),
        patch.object(qwen3_vl, "is_sm90_supported", lambda: True),
        patch.object(cuda_graph_config, "default_prefill_backend", lambda: "breakable"),
    ):
        arguments = prepare_server_args([*argv, "--device=cuda"])
        arguments.resolve_once()
    view = resolved_view(arguments)
    attention_ranks = runtime_context.parallel_widths_of(view)["attn_tp_size"]
    limit = view.max_running_requests and view.max_running_requests // view.attn_dp_size
    return {
        "sizes": [view.dp_size, view.attn_dp_size, attention_ranks, view.ep_size],
        "graph_batch": max(view.cuda_graph_config.decode.bs),
        "decode_graphs": view.cuda_graph_config.decode.backend,
        "prefill_graphs": view.cuda_graph_config.prefill.backend,
        "fraction": view.mem_fraction_static,
        "fp32_head": view.enable_fp32_lm_head,
        "head_per_group": view.enable_dp_lm_head,
        "limit": limit,
        "window_ratio": resolution_result(arguments, "swa_full_tokens_ratio"),
        "images": [view.mm_feature_transport, view.prefill_decode_interval],
        "requests": most_requests(arguments, cache_bytes),
    }


def most_requests(arguments, cache_bytes):
    if (recurrent := mambaish_config(model_config_of(arguments))) is None:
        return None
    runtime_context.reset_context()
    runtime_context.publish(arguments, role="test")
    pool = SimpleNamespace(
        mambaish_config=recurrent,
        pp_size=1,
        attn_dp_size=1,
        spec_algorithm=SpeculativeAlgorithm.NONE,
        extra_mamba_cache_bytes_per_req=0,
        fused_entry_bytes=lambda kind: None,
        post_capture_mamba_active=False,
        # These are for speculative decoding and for decode engines.
        extra_mamba_cache_bytes_per_request_row=0,
        _replayssm_spec_model=lambda: False,
        _mamba2_replayssm_spec=lambda: False,
        _req_pool_pre_alloc_size=lambda: 0,
    )
    KVCacheConfigurator._handle_max_mamba_cache(pool, cache_bytes / 2**30)
    states = runtime_context.get_schedule().max_mamba_cache_size
    return states // KVCacheConfigurator._calculate_mamba_ratio(pool)


if __name__ == "__main__":
    with runtime_context.override_platform(**HOPPER, device_sm=90, device_capability=(9, 0)):
        print(json.dumps([decided(*case) for case in json.load(sys.stdin)]))
