"""All that we override, replace or use privately in our libraries. Run this after an upgrade."""

import ast
import importlib
import pkgutil
import re
import sys
import sysconfig
from operator import attrgetter
from pathlib import Path
from types import ModuleType

import pytest

import torchtitan_rl_ft
from torchtitan_rl_ft.models.platform import torchtitan_cpu
from torchtitan_rl_ft.models.platform.patching import patch

PACKAGE = Path(torchtitan_rl_ft.__file__).parent
FUNCTIONS = ast.FunctionDef | ast.AsyncFunctionDef


def table(text):
    return {row[0]: set(row[1:]) for row in map(str.split, re.split(r"\n(?=\S)", text.strip()))}


# Our class, and the methods of a library that it overrides.
OVERRIDES = table("""
cli.api.pickling:Pickler reducer_override
task.chat.chat_template:_GenerationTag parse
task.chat.chat_template:_Sandbox getattr
models.float32_head:Float32Head forward
models.float32_head:_Float32Logits forward backward
models.routing:_Choice __torch_function__
models.titan:BiasedRowwiseLinear forward
models.titan:DecoderAdapter to_hf from_hf
models.titan_moe:AnyDtypeExperts forward
models.titan_moe:BalanceableExperts forward
models.titan_moe:RepeatableDispatcher _local_reorder
models.titan_rope:ScaledRoPE _precompute_cache
models.wrapper:WrappedDecoder.Config to_dict update_from_config get_nparams_and_flops
models.wrapper:WrappedDecoder train verify_module_protocol init_states forward
models.wrapper:WrappedAdapter to_hf from_hf
models.wrapper_experts:_CopiedTopK __torch_function__
models.platform.packed_attention:BlockwiseAttention forward
reports.prometheus:_One collect
task.rewards.lazy_images:LazyImage __eq__ load
base.rpc.json_body:JsonBody decode write
base.rpc.server:LimitedRunner server
trainer.checkpoint.manager:RLCheckpointManager.Config __post_init__
trainer.checkpoint.manager:RLCheckpointManager dcp_load _find_load_step _states_to_load
    _create_checkpoint_id _should_save _save dcp_save _purge_stale_checkpoints _close
trainer.checkpoint.storage:Stager _stage_untyped_storage
trainer.checkpoint.storage:Writer finish prepare_local_plan write_data
trainer.checkpoint.storage:_SyncingFiles create_stream
models.platform.dcp_reading:Reader read_metadata
models.platform.dcp_reading:Planner load_bytes
trainer.checkpoint.storage:LoadPlanner commit_tensor
trainer.context_parallel.layout:GroupLayout get_all_one_dimensional_meshes non_data_parallel_size
trainer.image_encoder:ImageEncoder forward
trainer.losses.recorder:RecordingLoss __call__
trainer.memory.recomputation:PartialAC apply _wrap_block
trainer.optimizers:RLOptimizers _resolve_optimizer_factory
trainer.replica.group:ReplicaGroup enabled get_dp_info maybe_set_all_reduce_hook
trainer.replica.manager:Manager wait_quorum
trainer.replica.nccl:ProcessGroupNCCL _wrap_work errored
trainer.replica.process_group:InterruptibleGroup configure errored shutdown getBackendName
trainer.replica.state_transport:StateTransport metadata shutdown send_checkpoint
    disallow_checkpoint recv_checkpoint
trainer.rl_trainer:RLFaultTolerantTrainer init_distributed train close should_continue_training
    train_step state_dict load_state_dict
trainer.sealed_batches:SealedBatchLoader __iter__ state_dict load_state_dict
""")

# A library's file, and its names that we replace or that are private. The files are searched, since
# SGLang cannot be imported beside a trainer, and attributes of instances are in no class.
USED = table("""
ray/_private/authentication/authentication_utils.py is_token_auth_enabled
ray/_private/worker.py _private print_to_stdstream
setproctitle/__init__.py setproctitle
sgl_kernel/__init__.py _load_architecture_specific_ops _preload_cuda_library
sglang/srt/arg_groups/model_hook.py attention_backends_of
sglang/srt/batch_invariant_ops/__init__.py enable_batch_invariant_mode
sglang/srt/batch_invariant_ops/batch_invariant_ops.py _mm_dtype_compat _matmul_persistent_triton
sglang/srt/entrypoints/http_server.py _wait_and_warmup get_serving serve_generate_request
    _create_error_response
sglang/srt/configs/model_config.py is_multimodal is_image_understandable_model
sglang/srt/layers/attention/linear/gdn_backend.py forward_decode forward_extend
sglang/srt/layers/attention/torch_native_backend.py init_forward_metadata _run_sdpa_forward_decode
    _run_sdpa_forward_extend
sglang/srt/layers/layernorm.py forward_native _norm
sglang/srt/layers/logits_processor.py _compute_lm_head
sglang/srt/layers/moe/fused_moe_native.py F
sglang/srt/layers/moe/topk.py biased_grouped_topk _can_bypass_trtllm_routing
sglang/srt/layers/quantization/unquant.py apply
sglang/srt/layers/rotary_embedding/base.py forward_native
sglang/srt/layers/rotary_embedding/factory.py get_rope_cpu
sglang/srt/layers/sampler.py multinomial_with_seed _sample_from_probs _build_sampling_mask_output
sglang/srt/managers/detokenizer_manager.py event_loop sock_recv
sglang/srt/managers/load_snapshot.py shm_path_for
sglang/srt/managers/mm_utils.py get_embedding_and_mask
sglang/srt/managers/req.py _compute_max_prefix_len
sglang/srt/managers/scheduler_components/prefill_admission.py add_one_req
sglang/srt/managers/scheduler_components/batch_result_processor.py _maybe_collect_routed_experts
sglang/srt/managers/scheduler_components/output_streamer.py _GenerationStreamAccumulator to_payload
sglang/srt/managers/scheduler_components/request_retirer.py _prepare_retraction
sglang/srt/managers/scheduler.py init_model_worker on_idle process_input_requests run_batch
    run_event_loop
    init_model_config
sglang/srt/managers/scheduler_components/weight_updater.py check_weights _export_static_state
    _import_static_state
sglang/srt/managers/tokenizer_control_mixin.py check_weights
sglang/srt/managers/tokenizer_manager.py handle_loop init_model_config _tokenize_one_request
    _send_batch_request _coalesce_streaming_chunks _add_sampling_output_to_meta_info
sglang/srt/mem_cache/prefill_plan.py _cut_grid
sglang/srt/model_executor/model_runner.py init_routed_experts_capturer
sglang/srt/model_executor/weight_checker.py _compute_checksum _hash_tensor _get_model
sglang/srt/model_loader/loader.py buffered_multi_thread_safetensors_weights_iterator
sglang/srt/models/deepseek_common/attention_forward_methods/forward_mla.py torch
sglang/srt/models/deepseek_v2.py F
sglang/srt/models/gemma4_causal.py __init__ _is_cpu
sglang/srt/models/glm4_moe.py F
sglang/srt/models/glm4_moe_lite.py F
sglang/srt/models/qwen2_moe.py fused_gate_sigmoid_mul_add
sglang/srt/models/qwen3_5.py _GDN_FUSED_QKVZBA_RATIOS fused_sigmoid_mul forward
    forward_prepare_fused_gate _apply_qk_norm
sglang/srt/runtime_context.py get_buffer
sglang/srt/sampling/sampling_mask_validation.py _validate_support_bound
sglang/srt/state_capturer/base.py ALLOC_MEMORY_FUNCS
sglang/srt/state_capturer/routed_experts.py _get_local_slice
sglang/srt/utils/device.py get_free_cpu_memory
sglang/srt/utils/torch_memory_saver_adapter.py create
sglang/srt/weight_cache/coordinator.py sync_ranks
starlette/requests.py _body
nixl_cu13/_api.py create_backend nixlAgent
torch/_C/_distributed_c10d.pyi _C _timeout _device_types _get_backend
torch/_dynamo/__init__.py _dynamo
torch/_inductor/choices.py _inductor get_flex_attention_bwd_configs
torch/_inductor/config.py mix_order_reduction
torch/_inductor/lowering.py lowerings sort_fallback
torch/_inductor/fx_passes/mkldnn_fusion.py _linear_pointwise
torch/_utils.py _utils _get_available_device_type _get_device_module
torch/cuda/__init__.py synchronize
torch/distributed/checkpoint/_state_dict_stager.py _pin_memory_utils _stage_untyped_storage
torch/distributed/checkpoint/staging.py _state_dict_stager
torch/distributed/checkpoint/filesystem.py _FileSystemWriter
torch/distributed/distributed_c10d.py _distributed_c10d all_to_all _abort_process_group
    _get_default_store _resolve_process_group _world _coalescing_manager
torch/distributed/fsdp/_fully_shard/_fsdp_param.py _module_info _sharded_param_data
    reset_sharded_param
torch/distributed/fsdp/_fully_shard/_fsdp_state.py _is_root
torch/distributed/fsdp/_fully_shard/_fully_shard.py _get_fsdp_state _fsdp_param_groups fsdp_params
torch/distributed/rendezvous.py TCPStore
torch/distributed/tensor/_api.py _local_tensor _dtensor_spec _redistribute
torch/distributed/tensor/_random.py _random _rng_tracker
torch/distributed/tensor/debug/__init__.py _clear_sharding_prop_cache
torch/distributed/tensor/placement_types.py _StridedShard _StridedShardOffsetMode
    _local_shard_size_and_offset
torch/lib/libtorch_python.so _swap_data_ptr_ _dump_fr_trace _dump_nccl_trace _foreach_norm
    _foreach_mul_ _foreach_copy_
torch.distributed:ProcessGroupGloo._Options _Options _devices _threads
torch/utils/_pytree.py _pytree
PIL/Image.py _im
torchft/manager.py ManagerServer _client _store _quorum_future
torchft/process_group.py allreduce _errored _pg
torchtitan/components/checkpointer/dcp.py _flattened_model_states_sd
torchtitan/components/loss.py _maybe_compile
torchtitan/components/optimizer/optimizer.py _build_param_groups _resolve_optimizer_factory
torchtitan/config/manager.py parse_args _load_config _validate_config
torchtitan/models/common/decoder.py _skip_lm_head
torchtitan/models/common/moe.py _grouped_mm
torchtitan/models/qwen3/__init__.py _EMBEDDING_SKIP_INIT _LINEAR_INIT _NORM_INIT
triton/runtime/autotuner.py do_bench check_disk_cache
transformers/modeling_utils.py _init_weights
transformers/integrations/moe.py _apply_gate
transformers/models/deepseek_v3/modeling_deepseek_v3.py variance_epsilon
transformers/models/qwen3_vl/modeling_qwen3_vl.py _deepstack_process
transformers/models/qwen3_5_moe/modeling_qwen3_5_moe.py torch_chunk_gated_delta_rule
transformers/models/qwen3_5/modeling_qwen3_5.py torch_chunk_gated_delta_rule
opentelemetry/exporter/otlp/proto/http/_log_exporter/__init__.py _log_exporter
""")

OF_PYTHON = {"_asdict", "_clear", "_exit", "_fields", "_lru_cache_wrapper", "_replace"}
OF_PYTHON |= {"_get_running_loop"}
OF_PYTHON |= {"_current_frames", "_getframe", "_run_exitfuncs", "set_start_method"}
# What a fork of a script resets in asyncio and weakref. tests/cli/api/test_api_forks.py uses each.
OF_PYTHON |= {"_set_running_loop", "_selector", "_default_executor", "_ssock", "_csock"}
OF_PYTHON |= {"_make_self_pipe", "_registry", "_registered_with_atexit"}
OF_PYTHON |= {"_operator", "_signal"}  # the sandbox starts sooner without their wrappers
OF_PYTHON |= {"_WorkItem", "_set_native_id"}  # to interrupt a call; test_cleanup.py uses both
OF_VERIFIERS = {"_as_error"}  # it has an interpreter of its own, in test_verifiers.py


@pytest.fixture(scope="module")
def modules():
    return {
        ".".join(p.relative_to(PACKAGE).with_suffix("").parts): [
            *ast.walk(ast.parse(p.read_text()))
        ]
        for p in PACKAGE.rglob("*.py")
    }


def is_library(module):
    return module.split(".")[0] not in {PACKAGE.name, *sys.stdlib_module_names}


def imports(nodes):
    """Local name -> the dotted name that it stands for."""
    return {
        alias.asname or alias.name: f"{getattr(node, 'module', '')}.{alias.name}".lstrip(".")
        for node in nodes
        if isinstance(node, ast.Import | ast.ImportFrom)
        for alias in node.names
    }


def from_libraries(nodes):
    found = imports(nodes).items()
    return {
        name.split(".")[0] for name, full in found if is_library(full) or "trainer.titan." in full
    }


def root(node):
    return re.split(r"\W", ast.unparse(node))[0]


def classes(body, prefix=""):
    for node in body:
        if isinstance(node, ast.ClassDef):
            yield prefix + node.name, node
            yield from classes(node.body, f"{prefix}{node.name}.")


def test_the_marked_methods_are_those_that_override_a_library(modules):
    torchtitan_cpu.install()
    marked, overriding = {}, {}
    for module, nodes in modules.items():
        libraries = from_libraries(nodes) - {"msgspec", "Struct"}
        for name, node in classes(nodes[0].body):
            if libraries.isdisjoint(map(root, node.bases)):
                continue
            cls = attrgetter(name)(importlib.import_module(f"{PACKAGE.name}.{module}"))
            inherited = {
                n for base in cls.__mro__ if is_library(base.__module__) for n in vars(base)
            }
            for method in (m for m in node.body if isinstance(m, FUNCTIONS)):
                if "override" in map(root, method.decorator_list):
                    marked.setdefault(f"{module}:{name}", set()).add(method.name)
                if method.name in inherited - {"__init__"}:
                    overriding.setdefault(f"{module}:{name}", set()).add(method.name)
    assert overriding == marked == OVERRIDES


@pytest.mark.parametrize("file", USED)
def test_the_library_has_the_names(file):
    if ":" in file:  # a compiled class
        text = f"{file} {dir(pkgutil.resolve_name(file))}".encode()
    else:
        text = f"{file} ".encode() + Path(sysconfig.get_path("purelib"), file).read_bytes()
    patterns = {name: rf"{name}\b(?<!\w{name})".encode() for name in USED[file]}
    assert [name for name, pattern in patterns.items() if not re.search(pattern, text)] == []


def test_every_replaced_or_private_name_is_listed(modules):
    defined, mentioned, replaced = set(), set(), set()
    for nodes in modules.values():
        mentioned |= {word for full in imports(nodes).values() for word in full.split(".")}
        for node in nodes:
            match node:
                case ast.Call(func=ast.Name("patch"), args=[_, ast.Constant(name), _]):
                    replaced.add(name)
                case ast.Attribute(ast.Name("self"), name, ast.Store()) | ast.Name(
                    name, ast.Store()
                ):
                    defined.add(name)
                case ast.FunctionDef(name) | ast.AsyncFunctionDef(name) | ast.ClassDef(name):
                    defined.add(name)
                case ast.Attribute(attr=name):
                    mentioned.add(name)
    private = {name for name in mentioned - defined if re.match("_[^_]", name)}
    listed = set().union(*USED.values())
    assert (private | replaced) - listed - OF_PYTHON - OF_VERIFIERS == set()
    assert listed - mentioned - replaced == set()


def test_nothing_of_a_library_is_replaced_by_assignment(modules):
    assert not [
        f"{module}: {ast.unparse(node)}"
        for module, nodes in modules.items()
        if (libraries := from_libraries(nodes))
        for node in nodes
        if isinstance(node, ast.Attribute) and isinstance(node.ctx, ast.Store)
        if root(node) in libraries
    ]


def test_a_renamed_attribute_is_an_error():
    with pytest.raises(AttributeError, match="library has no purge.*tested versions"):
        patch(ModuleType("library"), "purge", print)
