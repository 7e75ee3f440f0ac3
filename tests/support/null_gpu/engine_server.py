"""Runs models/platform/sglang_server.py on a null GPU. This file has all that differs from a real
start.

* The kernels that SGLang, FlashInfer and Triton compile on first use are not built. Their Python
  wrappers still run, and allocate the outputs. FlashInfer does not compare a prefill's length with
  the sum that it has read from the GPU.
* A vision tower keeps its empty windows, because a kernel would count the others.
* torch says whether a side stream is being captured. SGLang asks cuda-python, which has its own
  copy of CUDA's runtime.
* The detokenizer, which uses no GPU, is forked. That saves one import of SGLang.
* /server_info also reports the scheduler's memory since the last call. From the first call on, the
  scheduler can get only LATER_MIB, as when a trainer has started beside it.
"""

import multiprocessing
import os
import runpy

LATER_MIB = "NULL_GPU_LATER_MIB"


def _nothing(*args, **kwargs):
    return None


class _Kernels:
    def __getattr__(self, name):
        if name.startswith("__"):
            raise AttributeError(name)
        return (lambda *args: [0] * 16) if name == "plan" else _nothing


class _AnyLength(int):
    def __ne__(self, other):
        return False


def _skip_compilers():
    import flashinfer.jit.core
    import sglang.kernels.jit.utils
    import torch
    import triton.runtime

    from torchtitan_rl_ft.models.platform.patching import patch

    patch(sglang.kernels.jit.utils, "load_jit", lambda *args, **kwargs: _Kernels())
    patch(flashinfer.jit.core.JitSpec, "build_and_load", lambda self: _Kernels())
    patch(triton.runtime.JITFunction, "run", _nothing)
    patch(triton.runtime.Autotuner, "run", _nothing)
    patch(torch, "unique_consecutive", lambda ends: ends)
    for layout in ("Paged", "Ragged"):
        wrapper = getattr(flashinfer, f"BatchPrefillWith{layout}KVCacheWrapper")
        wrapper._qo_indptr_last = property(lambda self: _AnyLength(), _nothing)


def _ask_torch_about_captures():
    import torch
    from sglang.srt.model_executor.runner_backend_utils.breakable_cuda_graph import (
        breakable_cuda_graph,
    )

    from torchtitan_rl_ft.models.platform.patching import patch

    is_capturing = torch.cuda.is_current_stream_capturing
    patch(breakable_cuda_graph, "_is_stream_capturing", lambda stream: is_capturing())


def _report_memory():
    import torch
    from sglang.srt.managers.scheduler import Scheduler

    from null_gpu import counters

    get_state, run_batch, batches = Scheduler.get_internal_state, Scheduler.run_batch, []

    def counted(self, batch, *args, **kwargs):
        batches.append((len(batch.reqs), batch.extend_num_tokens or 0))
        return run_batch(self, batch, *args, **kwargs)

    def with_memory(self, request):
        answer, counts = get_state(self, request), counters.read()
        answer.internal_state["null_gpu"] = {
            "used": counts.used,
            "peak": counts.peak,
            "temporary": torch.cuda.max_memory_allocated() - torch.cuda.memory_allocated(),
            "cache_flushes": torch.cuda.memory_stats()["num_alloc_retries"],
            "requests": max((requests for requests, _ in batches), default=0),
            "prefilled": max((tokens for _, tokens in batches), default=0),
        }
        batches.clear()
        counters.reset_peak()
        torch.cuda.reset_peak_memory_stats()
        torch.cuda.reset_accumulated_memory_stats()
        os.environ["NULL_GPU_MIB"] = os.environ[LATER_MIB]
        return answer

    Scheduler.get_internal_state, Scheduler.run_batch = with_memory, counted


def _start(process):
    method = "fork" if "detokenizer" in process._target.__name__ else "spawn"
    return multiprocessing.get_context(method).Process._Popen(process)


if __name__ in ("__main__", "__mp_main__"):
    if __name__ == "__main__":
        multiprocessing.Process._Popen = staticmethod(_start)
    else:
        _skip_compilers()
        _ask_torch_about_captures()
        _report_memory()
    runpy.run_module("torchtitan_rl_ft.models.platform.sglang_server", run_name=__name__)
