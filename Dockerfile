# The image that examples/kubernetes/ names, for x86-64 hosts with NVIDIA driver 580 or newer.
#
#   docker build --tag registry.example/torchtitan-rl-ft:latest .
#
# This image has not been built; the tests only lint this file and check what it copies and installs.
# See "Container image" in docs/reference/install.md.

# The CUDA version of the locked torch. SGLang compiles kernels when it starts, so it needs `devel`.
FROM nvidia/cuda:13.2.2-devel-ubuntu24.04

# g++, python3-dev: SGLang and Triton compile code at run time.
# ibverbs-providers, libibmad5, librdmacm1t64: RDMA for NCCL and UCX.
# libnuma1: SGLang binds its ranks to NUMA nodes.
# wget: KubeRay's health probes.
# Ubuntu removes superseded versions from its archive, so pins would break the build.
# hadolint ignore=DL3008
RUN apt-get update \
    && DEBIAN_FRONTEND=noninteractive apt-get install -y --no-install-recommends \
        ca-certificates g++ ibverbs-providers libibmad5 libnuma1 librdmacm1t64 \
        python3-dev python3-venv wget \
    && rm -rf /var/lib/apt/lists/* \
    && python3 -m venv /opt/venv
ENV PATH=/opt/venv/bin:$PATH CUDA_HOME=/usr/local/cuda PYTHONUNBUFFERED=1

# The 11 GB of libraries get their own layer, which a change to the source does not rebuild. Unlike
# uv, pip also writes their bytecode, which every new container would otherwise compile again.
WORKDIR /opt/source
COPY requirements-lock.txt ./
RUN pip install --no-cache-dir --no-deps -r requirements-lock.txt

COPY pyproject.toml README.md LICENSE ./
COPY torchtitan_rl_ft torchtitan_rl_ft
RUN pip install --no-cache-dir --no-build-isolation -c requirements-lock.txt \
        ".[torchft,sglang,ray,ucx,s3,otel,fla]" \
    && torchtitan --version

# Compiled kernels and downloads go to the volume, where the next container finds them. The compilers
# ignore XDG_CACHE_HOME, and SGLANG_CACHE_DIR covers neither trainers nor SGLang's own kernels.
ENV XDG_CACHE_HOME=/runs/.cache \
    CUDA_CACHE_PATH=/runs/.cache/cuda \
    CUTE_DSL_CACHE_DIR=/runs/.cache/cute \
    SGLANG_CACHE_DIR=/runs/.cache/sglang \
    SGLANG_JIT_CACHE_DIR=/runs/.cache/sglang/jit \
    TILELANG_CACHE_DIR=/runs/.cache/tilelang \
    TORCHINDUCTOR_CACHE_DIR=/runs/.cache/inductor \
    TRITON_CACHE_DIR=/runs/.cache/triton \
    TVM_FFI_CACHE_DIR=/runs/.cache/tvm-ffi

WORKDIR /runs
# Drop the base image's entry point, which prints a banner before the output of `--json`.
ENTRYPOINT []
CMD ["torchtitan", "--help"]
