"""Builds the null GPU's library from `source/`. It needs g++ and nm."""

from __future__ import annotations

import contextlib
import fcntl
import functools
import hashlib
import re
import subprocess
import sysconfig
from collections.abc import Callable
from pathlib import Path

SOURCE = Path(__file__).with_name("source")
CACHE = Path.home() / ".cache/torchtitan_rl_ft/null_gpu"
PACKAGES = Path(sysconfig.get_path("purelib"))
INCLUDE = PACKAGES / "nvidia/cu13/include"
NAME = "libcuda.so.1"
COMPILER = "g++ -xc++ - -std=c++20 -shared -fPIC -Wl,-Bsymbolic"

CALLERS = ("torch/lib/lib*.so", "sgl_kernel/**/*.so")
# These need no driver, so NVIDIA's own libraries answer them.
LEFT_ALONE = r"^(?!cuGet).*(GetError(String|Name)|GetVersion)|ncclGetLastError|__cuda(R|Unr)egister"
# A function that `source/` does not define is an alias of the first of these that matches its name.
DEFAULTS = {
    "launch": r"Launch\w*Kernel|Memset|^cublas.*([gG]em[mv]|[dD]ot|Matmul$)"
    r"|^nccl(All|Reduce|B|Send|Recv)",
    "synchronize": "Synchronize",
    "new_handle": r"(Stream|Event|cublas\w*)Create|CtxGetCurrent|CtxRetain|ModuleLoad"
    r"|ModuleGetFunction|GetKernel|GraphInstantiate",
    "succeed": "",
}


def environment(mib: int | None = None, sm: int = 90) -> dict[str, str]:
    """The variables to add to a process's environment, so that it has eight null GPUs.

    Args:
        mib: The device memory that each process can get; 1 TiB by default. A process may change
            NULL_GPU_MIB itself. NULL_GPU_MIB_1 replaces it for device 1, and so on.
        sm: The architecture, such as 89 for an RTX 4090 or 90 for an H100.
    """
    library = build()
    return {
        # torch would compile its RMSNorm with CuTe, whose kernels the null GPU cannot load.
        "TORCH_DISABLE_NATIVE_JIT": "1",
        "LD_PRELOAD": str(library),
        "LD_LIBRARY_PATH": str(library.parent),
        "TRITON_LIBCUDA_PATH": str(library.parent),
        # What is tuned here must never reach a real GPU.
        "TORCHINDUCTOR_CACHE_DIR": str(CACHE / "inductor"),
        "TRITON_CACHE_DIR": str(CACHE / "triton"),
        "CUDA_VISIBLE_DEVICES": "0,1,2,3,4,5,6,7",
        "NULL_GPU_SM": str(sm),
    } | ({} if mib is None else {"NULL_GPU_MIB": str(mib)})


@functools.cache
def build() -> Path:
    callers = sorted(path for pattern in CALLERS for path in PACKAGES.glob(pattern))
    inputs = [Path(__file__), *sorted(SOURCE.iterdir()), PACKAGES / "torch/version.py"]
    flags = "-O1", "-Wno-attribute-alias", f"-Wl,-soname,{NAME}"
    library = compiled(NAME, inputs, lambda: _program(callers), *flags)
    with contextlib.suppress(FileExistsError):
        library.with_name("libnvidia-ml.so.1").symlink_to(NAME)
    return library


def compiled(name: str, inputs: list[Path], program: Callable[[], str], *flags: str) -> Path:
    """A shared library, which is built once for each state of its `inputs`."""
    command = [*COMPILER.split(), f"-I{INCLUDE}", *flags]
    key = "".join([*command, *(path.read_text() for path in inputs)])
    folder = CACHE / hashlib.sha256(key.encode()).hexdigest()[:16]
    folder.mkdir(parents=True, exist_ok=True)
    with (folder / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not (folder / name).exists():
            part = folder / "unfinished"
            subprocess.run([*command, "-o", part], input=program(), text=True, check=True)
            part.rename(folder / name)
    return folder / name


def _program(callers: list[Path]) -> str:
    files = sorted(SOURCE.glob("*.cpp"))
    defined = {name for file in files for name in re.findall(r"API int (\w+)\(", file.read_text())}
    lines = [f'#include "{file}"' for file in files]
    for name in sorted(_wanted(callers) - defined):
        default = next(default for default, names in DEFAULTS.items() if re.search(names, name))
        lines.append(f'API int {name}() __attribute__((alias("{default}")));')
    return "\n".join(lines)


def _wanted(callers: list[Path]) -> set[str]:
    """The functions that the callers link to, and those that they may look up at run time."""
    linked = subprocess.check_output(["nm", "-Du", *callers], text=True)
    names = re.findall(r" U ((?:__cuda|cuda|cublas|nccl|cu(?!File)[A-Z])\w+)", linked)
    names += re.findall(r"\bcu[A-Z]\w+", (INCLUDE / "cuda.h").read_text())
    looked_up = (PACKAGES / "torch/include/c10/cuda/driver_api.h").read_text()
    names += ["nvmlInit", *re.findall(r"nvml[A-Z]\w+", looked_up)]
    return {name for name in names if not re.search(LEFT_ALONE, name)}
