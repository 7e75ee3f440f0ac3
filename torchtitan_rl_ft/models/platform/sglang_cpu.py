"""What SGLang needs to serve on a machine without an accelerator.

    python -m torchtitan_rl_ft.models.platform.sglang_cpu <arguments of sglang.launch_server>

* The `sgl_kernel` on PyPI is built for CUDA and fails to load without it. The CPU path calls
  nothing in it but one op, which is defined below, and those of sglang_cpu_qwen3_5.py.
* SGLang spawns its scheduler and detokenizer, and each imports everything again: 19 of the 28 CPU
  seconds that one engine takes to start. Without CUDA there is no reason not to fork, so the
  server process imports once and its children are forked from it.
* SGLang leaves a file in /dev/shm when it is killed. Here it goes into the engine's TMPDIR, which
  is removed with the engine.
* `--enable-deterministic-inference` makes SGLang honor a request's `sampling_seed`. SGLang
  refuses it for the CPU's attention backend, and it installs Triton kernels. Both are patched out.
* The kernels of decoding are slow and depend on the batch. sglang_cpu_kernels.py replaces them.
* Some model families lack a kernel. sglang_cpu_families.py adds those.
* Requests that arrive together each prefill their common prompt. Here the first one does, and the
  others find it in the prefix cache one pass later.
* SGLang counts all memory that any process takes during its start as its own weights. Here the KV
  cache's budget is `--mem-fraction-static` of the machine's memory.
* `--enable-memory-saver` needs CUDA. Here a release frees the weights and keeps the KV cache.
* Prefill and decode engines transfer only GPU memory. sglang_nixl.py adapts them.

Importing this module changes nothing and needs no torch; `main` does the work.
"""

from __future__ import annotations

import contextlib
import importlib
import itertools
import mmap
import multiprocessing
import sys
import tempfile
import types
from collections.abc import Sequence
from typing import Any

if __package__:
    from torchtitan_rl_ft.models.platform import (
        sglang_images,
        sglang_nixl,
        sglang_routes,
        sglang_smolvlm,
    )
    from torchtitan_rl_ft.models.platform.patching import patch
    from torchtitan_rl_ft.models.platform.sglang_served_model import (
        architectures,
        import_only_served_model,
    )
    from torchtitan_rl_ft.models.platform.sglang_server import (
        begin_fast_imports,
        end_fast_imports,
        naming_untested_sglang,
        serve,
    )
else:  # run by path, by an interpreter that may lack this package
    import sglang_nixl  # type: ignore[import-not-found]
    import sglang_routes  # type: ignore[import-not-found]
    from patching import patch  # type: ignore[import-not-found]
    from sglang_served_model import (  # type: ignore[import-not-found]
        architectures,
        import_only_served_model,
    )
    from sglang_server import begin_fast_imports, end_fast_imports, naming_untested_sglang, serve  # type: ignore[import-not-found]

MADV_FREE = 8  # conda's Python lacks this name

ENVIRONMENT = {
    "SGLANG_USE_CPU_ENGINE": "1",
    "THP_MEM_ALLOC_ENABLE": "1",  # huge pages for the weights, which every token reads
    # Reuse the temporaries of each pass, instead of faulting them in again.
    "MALLOC_MMAP_THRESHOLD_": str(32 << 20),
    "MALLOC_TRIM_THRESHOLD_": str(256 << 20),
    # Seeded sampling is wrapped in torch.compile; without a C++ compiler that ends the scheduler.
    "TORCHDYNAMO_DISABLE": "1",
    "TOKENIZERS_PARALLELISM": "false",  # the library warns after a fork otherwise
}

CACHE_TOKENS = 8192

ARGUMENTS = (
    "--device=cpu",
    "--dtype=float32",
    "--attention-backend=torch_native",
    "--disable-overlap-schedule",
    "--mem-fraction-static=0.1",
    f"--max-total-tokens={CACHE_TOKENS}",
    "--enable-deterministic-inference",
    "--skip-server-warmup",
    # An idle scheduler polls its sockets in a busy loop: two take most of a core from the trainers.
    "--sleep-on-idle",
)

DECODE_ARGUMENTS = ("--disaggregation-decode-retraction-backup=cpu_tensor",)
"""By default, a decode engine keeps retracted requests in pinned memory, which needs CUDA."""

SERVER_MODULES = (
    "sglang.srt.entrypoints.http_server",
    "sglang.srt.managers.detokenizer_manager",
    "sglang.srt.managers.scheduler",
    "sglang.srt.models.registry",
)
"""What the server's children need, imported before they are forked."""

SHARED_PREFIX_TOKENS = 8
"""A shorter uncached common prefix is not worth another forward pass."""

ALIGNMENT = 64
"""Of the tensors that torch allocates."""

_libraries: list[Any] = []
"""Keeps op libraries alive, because torch drops an op when its library is collected."""


def main(argv: Sequence[str]) -> None:
    """Run one SGLang server until it is stopped."""
    if SERVER_MODULES[0] not in sys.modules:  # a fork of sglang_fork_server.py has them
        begin_imports()
        finish_imports(argv)
    for architecture in architectures(argv)[:1]:
        argv = [*_families().adapt(architecture), *argv]
    _release_weights(keep="--enable-weights-cpu-backup" in argv)
    sglang_nixl.adapt_to_cpu()
    sglang_routes.use_plain_memory()
    serve(argv)


def begin_imports() -> None:
    """Import and adapt the parts of SGLang that do not depend on the model."""
    begin_fast_imports()
    # It has only CUDA kernels, and would take a seventh of the time of the imports.
    sys.modules["flashinfer"] = None  # type: ignore[assignment]
    _stub_kernel_loader()
    _fork_children()
    _define_seed_hash()
    _allow_deterministic_sampling()
    _keep_out_of_shared_memory()
    _budget_cache_from_total_memory()
    _install_kernels()
    _families().prepare_imports()


def finish_imports(argv: Sequence[str], *more: str) -> None:
    """Import the rest, and the modules `more`. Only the model in `argv` matters."""
    import_only_served_model(argv)
    _prefill_shared_prefixes_once()
    if __package__ and sglang_images.SMOLVLM in architectures(argv):
        more += sglang_smolvlm.MODULES
    for name in (*SERVER_MODULES, *more):
        importlib.import_module(name)
    # On a CPU, SGLang collects garbage whenever it flushes its cache. Unless the imported modules
    # were frozen here, scanning them would add half a second to each weight update.
    end_fast_imports()


def _install_kernels() -> None:
    if __package__:
        from torchtitan_rl_ft.models.platform.sglang_cpu_kernels import install
    else:
        from sglang_cpu_kernels import install  # type: ignore[import-not-found]
    install()


def _families() -> types.ModuleType:
    if __package__:
        from torchtitan_rl_ft.models.platform import sglang_cpu_families
    else:
        import sglang_cpu_families  # type: ignore[import-not-found]
    return sglang_cpu_families


def _stub_kernel_loader() -> None:
    """Stand in for the module of `sgl_kernel` that loads its CUDA library."""
    loader: Any = types.ModuleType("sgl_kernel.load_utils")
    loader._load_architecture_specific_ops = lambda: None
    loader._preload_cuda_library = lambda: None
    sys.modules["sgl_kernel.load_utils"] = loader


def _fork_children() -> None:
    """Turn SGLang's `set_start_method("spawn", force=True)` into fork."""
    choose = multiprocessing.set_start_method

    def fork(method: str | None, force: bool = False) -> None:
        choose("fork", force=True)

    patch(multiprocessing, "set_start_method", fork)


def _keep_out_of_shared_memory() -> None:
    """Put the scheduler's memory-mapped load statistics into TMPDIR."""
    import sglang.srt.managers.load_snapshot as load_snapshot

    path_for = load_snapshot.shm_path_for

    def in_scratch(ipc_name: str) -> str:
        return path_for(ipc_name).replace("/dev/shm", tempfile.gettempdir())

    patch(load_snapshot, "shm_path_for", in_scratch)


def _budget_cache_from_total_memory() -> None:
    """Free memory changes as trainers start. In a container, it also excludes the page cache."""
    import psutil
    from sglang.srt.utils import device

    total = psutil.virtual_memory().total
    limit = device.get_instance_memory_status("/sys/fs/cgroup/memory.max") or total
    patch(device, "get_free_cpu_memory", lambda: min(total, limit))


def _release_weights(*, keep: bool) -> None:
    """Do without torch_memory_saver. As on a GPU, released weights come back without their values,
    unless SGLang is asked to `keep` a copy."""
    import torch
    from sglang.srt.managers.scheduler_components import weight_updater
    from sglang.srt.utils.torch_memory_saver_adapter import TorchMemorySaverAdapter as Adapter

    # A release calls it in any CUDA build.
    patch(torch.cuda, "synchronize", lambda device=None: None)
    create = Adapter.create
    patch(Adapter, "create", staticmethod(lambda enable: create(False)))
    # SGLang calls this pair just before it releases the weights and just after it resumes them.
    export, restore = weight_updater._export_static_state, weight_updater._import_static_state

    memory: dict[int, mmap.mmap] = {}  # by model

    def release(model: Any) -> Any:
        buffers, sizes = export(model), {}
        storages = dict.fromkeys(p.untyped_storage() for p in model.parameters() if p.nbytes)
        for storage in () if keep else storages:
            sizes[storage] = storage.nbytes()
            storage._swap_data_ptr_(torch.UntypedStorage(0))
        if id(model) in memory:
            try:  # the kernel takes the pages if it needs them; the others need no new page fault
                memory[id(model)].madvise(MADV_FREE)
            except OSError:
                del memory[id(model)]
        return buffers, sizes

    def resume(model: Any, static_params: Any) -> None:
        buffers, sizes = static_params
        starts = [0, *itertools.accumulate(n + -n % ALIGNMENT for n in sizes.values())]
        if len(memory.get(id(model), b"")) < starts[-1]:
            memory[id(model)] = mmap.mmap(-1, starts[-1], mmap.MAP_PRIVATE)
            with contextlib.suppress(OSError):
                memory[id(model)].madvise(mmap.MADV_HUGEPAGE)
        for (storage, n), start in zip(sizes.items(), starts, strict=False):
            part = torch.frombuffer(memory[id(model)], dtype=torch.uint8, count=n, offset=start)
            storage._swap_data_ptr_(part.fill_(0).untyped_storage())
        restore(model, buffers)

    patch(weight_updater, "_export_static_state", release)
    patch(weight_updater, "_import_static_state", resume)


# Prefill --------------------------------------------------------------------------------------


def _prefill_shared_prefixes_once() -> None:
    """Leave a request in the queue while another one of the same pass computes its prefix."""
    from sglang.srt.managers.scheduler_components import prefill_admission as admission

    add = admission.PrefillAdder.add_one_req
    skipped = admission.PrefillOutcome(admitted=False, scan_verdict=admission.AddReqResult.CONTINUE)

    def add_unless_shared(self: Any, req: Any, *args: Any, **kwargs: Any) -> Any:
        tokens, end = req.full_untruncated_fill_ids, req.prefix_len + SHARED_PREFIX_TOKENS
        reusable = end <= req._compute_max_prefix_len(len(tokens))
        if reusable and self.tree_cache.supports_prefix_sharing():
            prefix = tokens[:end]
            if any(other.full_untruncated_fill_ids[:end] == prefix for other in self.can_run_list):
                return skipped
        return add(self, req, *args, **kwargs)

    patch(admission.PrefillAdder, "add_one_req", add_unless_shared)


# Seeded sampling ------------------------------------------------------------------------------


def _allow_deterministic_sampling() -> None:
    """Accept the CPU's attention backend; leave out kernels that exist for CUDA only.

    Per-request seeds then work. The CPU's batch-invariant kernels are in sglang_cpu_kernels.py.
    """
    import sglang.srt.batch_invariant_ops as batch_invariant_ops
    from sglang.srt.arg_groups import choices

    choices.add_deterministic_attention_backend_choices(["torch_native"])
    choices.add_radix_supported_deterministic_attention_backend_choices(["torch_native"])
    patch(batch_invariant_ops, "enable_batch_invariant_mode", lambda *args, **kwargs: None)


def _define_seed_hash() -> None:
    """Define `sgl_kernel::murmur_hash32_cpu`, which the CPU build of sgl_kernel has."""
    import torch

    library = torch.library.Library("sgl_kernel", "FRAGMENT")
    library.define("murmur_hash32_cpu(Tensor seed, Tensor positions, Tensor columns) -> Tensor")

    def hashed(seed: Any, positions: Any, columns: Any) -> Any:
        import numpy as np

        words = seed_hash(seed.numpy().astype(np.uint64), positions.numpy(), columns.numpy())
        return torch.from_numpy(words)

    library.impl("murmur_hash32_cpu", hashed, "CPU")
    _libraries.append(library)


def seed_hash(seed: Any, positions: Any, columns: Any) -> Any:
    """MurmurHash3 (x86, 32 bit, seed 0) of the blocks (seed low, seed high, position, column).

    `seed` [n] uint64, `positions` [n], `columns` [m]; returns [n, m] uint32. The same function as
    SGLang's Triton kernel (kernels/ops/sampling/murmur_hash.py), so a seed draws the same tokens
    on both. Source: A. Appleby, MurmurHash3.cpp, public domain.
    """
    import numpy as np

    u32 = np.uint32

    def rotated(x: Any, by: int) -> Any:
        return (x << u32(by)) | (x >> u32(32 - by))

    def mixed(h: Any, k: Any) -> Any:
        k = rotated(k * u32(0xCC9E2D51), 15) * u32(0x1B873593)
        return rotated(h ^ k, 13) * u32(5) + u32(0xE6546B64)

    h = np.zeros(len(seed), u32)
    h = mixed(h, (seed & np.uint64(0xFFFFFFFF)).astype(u32))
    h = mixed(h, (seed >> np.uint64(32)).astype(u32))
    h = mixed(h, positions.astype(u32))
    h = mixed(h[:, None], columns.astype(u32)[None, :])
    h ^= u32(16)  # length in bytes
    h = (h ^ (h >> u32(16))) * u32(0x85EBCA6B)
    h = (h ^ (h >> u32(13))) * u32(0xC2B2AE35)
    return h ^ (h >> u32(16))


if __name__ == "__main__":
    with naming_untested_sglang():
        main(sys.argv[1:])
elif __name__ == "__mp_main__":  # a child that was spawned instead of forked
    _stub_kernel_loader()
