"""Compiles the trainer's attention for an H100, without a GPU. No kernel runs.

    python h100_compiler.py LENGTH...

Dynamo traces fake host tensors: first the warm-up's rows, then one row of each length. Inductor
lowers each graph as if its tensors were on the GPU, and Triton builds the last two graphs' kernels.
The results go to `compiled.json`. The patches cannot be undone, so this is a process of its own.
"""

import copy
import json
import re
import sys
from pathlib import Path
from types import SimpleNamespace
from unittest import mock

import torch
import torch._inductor.compile_fx
import triton
from functorch.compile import make_boxed_func, min_cut_rematerialization_partition
from torch._dynamo.backends.common import aot_autograd
from torch._inductor.codecache import PyCodeCache
from torch._inductor.debug import DebugContext
from torch._inductor.decomposition import select_decomp_table
from torch._inductor.graph import GraphLowering
from torch._inductor.virtualized import V
from torch._subclasses.fake_tensor import FakeTensorMode
from torch.nn.attention.flex_attention import flex_attention
from torch.utils._pytree import tree_map
from torchtitan.models.common.attention import FlexAttention
from triton.backends.compiler import GPUTarget

from torchtitan_rl_ft.platform import compiling, torchtitan_cpu
from torchtitan_rl_ft.platform.packed_attention import packed_mask, row_multiple
from torchtitan_rl_ft.trainer.losses.batching import MicroBatcher
from torchtitan_rl_ft.trainer.losses.warm_up import warm_up_rows

HEADS, KV_HEADS, HEAD_DIM, SEQ_LEN = 32, 8, 128, 9216  # as in qwen3_8b_math.toml
GPU = torch.device("cuda:0")
H100 = SimpleNamespace(
    name="NVIDIA H100 80GB HBM3",
    gcnArchName="",
    major=9,
    minor=0,
    multi_processor_count=132,
    regs_per_multiprocessor=65536,
    max_threads_per_multi_processor=2048,
    max_threads_per_block=1024,
    warp_size=32,
    total_memory=80 << 30,
    L2_cache_size=50 << 20,
    shared_memory_per_block=48 << 10,
    shared_memory_per_block_optin=227 << 10,
    shared_memory_per_multiprocessor=228 << 10,
)


def pretend_h100():
    interface = "torch._dynamo.device_interface.CudaInterface"
    for name, value in {
        "torch.cuda.get_device_properties": H100,
        "torch.cuda.get_device_capability": (9, 0),
        "torch.cuda.current_device": 0,
        f"{interface}.get_device_properties": H100,
        f"{interface}.Worker.get_device_properties": H100,
        f"{interface}.get_compute_capability": 90,
        f"{interface}.current_device": 0,
        "torch._inductor.scheduler.has_triton": True,
        "torch.utils._triton.has_triton": True,
        "torch.utils._triton.triton_hash_with_backend": "H100",
        "torch._inductor.runtime.triton_helpers.set_driver_to_gpu": None,
        "torchtitan_rl_ft.platform.torchtitan_cpu.needed": False,
    }.items():
        mock.patch(name, return_value=value).start()
    mock.patch("torch.nn.attention.flex_attention._validate_device", lambda *_: None).start()
    mock.patch(  # nothing can be timed, so take the last candidate
        "torch._inductor.kernel.flex.flex_attention.autotune_select_algorithm",
        lambda name, choices, *_, **__: (choices[-1].output_node(), choices[-1]),
    ).start()
    target = GPUTarget("cuda", 90, H100.warp_size)
    triton.runtime.driver.set_active(
        SimpleNamespace(get_current_target=lambda: target, get_current_device=lambda: 0)
    )


def inputs_of(graph):
    return [node.meta["val"] for node in graph.graph.find_nodes(op="placeholder")]


def on_gpu(graph, mode):
    def move(x):
        if isinstance(x, torch.Tensor):
            with mode:
                return torch.empty_strided(x.size(), x.stride(), dtype=x.dtype, device=GPU)
        return GPU if isinstance(x, torch.device) else x

    moved = torch.fx.GraphModule(graph, copy.deepcopy(graph.graph))
    for name, child in graph.named_children():
        setattr(moved, name, on_gpu(child, mode))
    for node in moved.graph.nodes:
        node.kwargs = tree_map(move, dict(node.kwargs))
        if "val" in node.meta:
            node.meta["val"] = tree_map(move, node.meta["val"])
    moved.recompile()
    return moved


def lowering(direction, programs):
    """A compiler that appends Inductor's program for each graph to `programs`."""

    def lower(graph, _):
        mode = torch._guards.detect_fake_mode(inputs_of(graph))
        moved = on_gpu(graph, mode)
        inputs = inputs_of(moved)
        with (
            torch._inductor.config.patch(FlexAttention.inductor_configs),
            V.set_fake_mode(mode),
            V.set_debug_handler(DebugContext()),
            V.set_real_inputs(inputs),
        ):
            lowered = GraphLowering(
                moved, inputs, shape_env=mode.shape_env, is_backward=direction == "backward"
            )
            with V.set_graph_handler(lowered), V.set_extern_kernel_nodes([]):
                lowered.run(*inputs)
                programs.append((direction, lowered.codegen()[0].value))
        return make_boxed_func(graph.forward)

    return lower


def build_kernels(program):
    pattern = r"async_compile.triton\('(\w+)', '''(.*?)''', device_str"
    for name, source in re.findall(pattern, program, re.DOTALL):
        tuner = getattr(PyCodeCache.load(source), name)
        with mock.patch("triton.compile", wraps=triton.compile) as spy:
            tuner._precompile_config(tuner.configs[0])
        kernel = triton.compile(*spy.call_args.args, **spy.call_args.kwargs)  # from the cache
        yield {
            "target": re.search(r"\.target (\w+)", kernel.asm["ptx"])[1],
            "tensor_cores": "wgmma" in kernel.asm["ptx"],
            "binary_bytes": len(kernel.asm["cubin"]),
            "shared_bytes": kernel.metadata.shared,
        }


def main(lengths):
    pretend_h100()
    torch._functorch.config.force_non_lazy_backward_lowering = True
    torch._functorch.config.enable_autograd_cache = False
    torch.autograd.set_multithreading_enabled(False)
    programs = []
    backend = aot_autograd(
        fw_compiler=lowering("forward", programs),
        bw_compiler=lowering("backward", programs),
        decompositions=select_decomp_table(),
        partition_fn=min_cut_rematerialization_partition,
    )
    FlexAttention._compiled_flex_attn = torch.compile(flex_attention, backend=backend)
    config = torchtitan_cpu.attention_config()
    attention, block = config.build(), row_multiple(config)
    batcher = MicroBatcher(rows=1, seq_len=SEQ_LEN, multiple=block, shortest=2 * block)
    rows = [len(row.ends_S) for row in warm_up_rows(batcher, SEQ_LEN)]
    graphs = []
    with FakeTensorMode(allow_non_fake_inputs=True), compiling.any_length():
        for length in [*rows, *map(batcher.row_length, lengths)]:
            q, k, v = (
                torch.empty(1, length, heads, HEAD_DIM, dtype=torch.bfloat16, requires_grad=True)
                for heads in (HEADS, KV_HEADS, KV_HEADS)
            )
            mask, before = packed_mask(config, torch.full((length,), length)), len(programs)
            attention(q, k, v, attention_masks=mask, scale=HEAD_DIM**-0.5, enable_gqa=True)
            graphs.append([direction for direction, _ in programs[before:]])
    kernels = {direction: list(build_kernels(program)) for direction, program in programs[-2:]}
    Path("compiled.json").write_text(json.dumps({"graphs": graphs, "kernels": kernels}))


if __name__ == "__main__":
    main(map(int, sys.argv[1:]))
