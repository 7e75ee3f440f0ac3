"""Null GPUs, which run the CUDA path of the installed libraries on a host without a GPU.

A preloaded library stands in for CUDA's runtime and driver, NVML, cuBLAS and NCCL. Everything above
them is real: torch's argument checks, streams and caching allocator, FSDP, torchft and Triton.
Kernels are counted and do nothing, so this proves no kernel's result and no speed.

`library.environment` gives a process null GPUs, and `counters.read` says what it asked of them.
With `computing.environment` the CPU supplies the results, and `job.py` runs whole jobs there.
"""
