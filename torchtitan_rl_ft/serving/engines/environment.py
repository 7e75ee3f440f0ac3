"""What an engine needs from its host: variables, compilers and a scratch folder.

`hosts_of` runs the other functions on the engine's hosts.
"""

from __future__ import annotations

import importlib.util
import os
import re
import shlex
import shutil
import socket
import subprocess
import sys
import tempfile
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from torchtitan_rl_ft.base.host import kernel_caches
from torchtitan_rl_ft.base.host.brief_command import run_briefly
from torchtitan_rl_ft.base.host.gpus import visible_gpus
from torchtitan_rl_ft.base.host.network import interface_of
from torchtitan_rl_ft.base.host.ports import HOST
from torchtitan_rl_ft.base.run_folder import RunFolder
from torchtitan_rl_ft.models import platform
from torchtitan_rl_ft.supervisor.launchers.base import Place

PROGRAMS = Path(platform.__file__).parent

QUERY_TIMEOUT_S = 60.0
_FIND_RUNTIME = """
import pathlib, sys
for folder in sys.path:
    for library in pathlib.Path(folder).glob("nvidia/*/lib/libcudart.so.*"):
        print(library.parent.absolute())
"""

_KERNEL_HEADERS = ("cuda/std/type_traits", "curand.h")
"""FlashInfer's sampler includes these. The first rejects runtime headers of another version than
the compiler's, which pip's CUDA packages can have."""

_LONGEST_SCRATCH = 80
"""SGLang puts sockets into its TMPDIR; a socket's path has at most 107 characters."""


@dataclass(frozen=True)
class EngineHost:
    """What one host contributes to one start of an engine."""

    variables: dict[str, str]
    scratch: Path
    """The engine's TMPDIR, which is removed with it."""

    interface: str
    """The network interface with the place's address."""

    programs: Path
    """Its `PROGRAMS`, the folder of the engines' entry points."""

    gpu_bytes: int = 0
    """The memory of its smallest GPU, or 0 if that is unknown."""

    nccl_interface: str = ""
    """The NCCL_SOCKET_IFNAME that the user has set on it."""


async def hosts_of(
    places: Sequence[Place],
    folder: RunFolder,
    slot: int | None,
    python: str,
    takes_turns: bool = False,
) -> dict[str, EngineHost]:
    """Prepare the host of each place, and return them by node. Without a `slot`, the scratch folder
    is a temporary one. Raises OSError."""
    hosts = {}
    for node, place in {place.node: place for place in places}.items():
        # The run folder of a cluster is shared storage, which is no place for sockets.
        scratch = None if node or slot is None else folder.path / "serving" / f"engine-{slot}"
        hosts[node] = await place.call(prepare_host, place.address, scratch, python, takes_turns)
    return hosts


def prepare_host(address: str, scratch: Path | None, python: str, takes_turns: bool) -> EngineHost:
    """`python` is `rollout.engine_python`. Raises OSError."""
    problem = host_problem(python)
    if problem:
        raise OSError(f"on {socket.gethostname()}, {problem}")
    variables = _variables(address, python, takes_turns)
    scratch = make_scratch(scratch)
    variables["TMPDIR"] = str(scratch)
    if visible_gpus():
        variables |= kernel_caches.variables(on_cluster=address != HOST)
    gpu_bytes = min((gpu.memory_bytes or 0 for gpu in visible_gpus()), default=0)
    nccl_interface = os.environ.get("NCCL_SOCKET_IFNAME", "")
    return EngineHost(variables, scratch, _interface(address), PROGRAMS, gpu_bytes, nccl_interface)


def preview_host(takes_turns: bool) -> EngineHost:
    """This host as a local engine on a CPU will find it, without a scratch folder."""
    return EngineHost(
        _variables(HOST, "", takes_turns), Path(os.devnull), _interface(HOST), PROGRAMS
    )


def _interface(address: str) -> str:
    return os.environ.get("GLOO_SOCKET_IFNAME") or interface_of(address) or "lo"


def _variables(address: str, python: str, takes_turns: bool) -> dict[str, str]:
    path = os.environ.get("PATH", os.defpath)
    # SGLang compiles kernels with ninja, which pip puts beside the interpreter.
    program = shutil.which(python or sys.executable, path=path) or sys.executable
    # SGLang sends its warm-up request to itself, and exits if a proxy gets it instead. On a
    # cluster it also calls engines on nodes that are not known yet.
    direct = os.environ.get("no_proxy") or os.environ.get("NO_PROXY")
    all_direct = direct == "*" or address != HOST
    return {
        "PATH": os.pathsep.join([path, os.path.dirname(os.path.abspath(program))]),
        "no_proxy": "*" if all_direct else ",".join(filter(None, [direct, HOST])),
        # Without an address SGLang looks for a route to the internet.
        "SGLANG_HOST_IP": os.environ.get("SGLANG_HOST_IP") or address,
        **(cuda_runtime(python or sys.executable) if takes_turns else {}),
    }


def cuda_runtime(python: str) -> dict[str, str]:
    """The variables with which the loader finds the libcudart that pip has installed for `python`.
    Engines that take turns preload torch_memory_saver, which needs it before torch loads it."""
    folders = [os.environ.get("LD_LIBRARY_PATH"), *_output(python, "-c", _FIND_RUNTIME).split("\n")]
    return {"LD_LIBRARY_PATH": os.pathsep.join(dict.fromkeys(filter(None, folders)))}


def _output(*command: str) -> str:
    """Empty for a broken program, whose real use reports the error."""
    try:
        return run_briefly(command, QUERY_TIMEOUT_S).stdout
    except (OSError, subprocess.TimeoutExpired):
        return ""


def host_problem(python: str, environ: Mapping[str, str] = os.environ) -> str | None:
    """Why SGLang cannot run on this host, or None. Another interpreter than this one may bring its
    own compilers."""
    if python and shutil.which(python, path=environ.get("PATH")) is None:
        return f"rollout.engine_python = {python!r} is not a program"
    if not python and visible_gpus() and not Path("/dev/kfd").exists():
        return compiler_problem(environ)
    return None


def _nvcc(environ: Mapping[str, str]) -> str:
    """Looks where SGLang does."""
    home = environ.get("CUDA_HOME") or environ.get("CUDA_PATH")
    if home:
        return f"{home}/bin/nvcc"
    return shutil.which("nvcc", path=environ.get("PATH", os.defpath)) or "/usr/local/cuda/bin/nvcc"


def toolkit_warning(cuda: str) -> str | None:
    """`cuda` is the version that torch was built for."""
    nvcc, major = _nvcc(os.environ), cuda.partition(".")[0]
    found = re.search(r"release (\d+)\.", _output(nvcc, "--version"))
    if found is None or found[1] == major:
        return None
    return (
        f"{nvcc} belongs to CUDA {found[1]} and torch to CUDA {major}, so the kernels that SGLang "
        f"compiles may not work: set CUDA_HOME to a toolkit of CUDA {major}"
    )


def compiler_problem(environ: Mapping[str, str]) -> str | None:
    """Why SGLang cannot compile its CUDA kernels, or None."""
    path = environ.get("PATH", os.defpath)
    if not shutil.which(nvcc := _nvcc(environ)):
        return (
            f"SGLang compiles GPU kernels when it starts, but {nvcc} does not exist: install the "
            "CUDA toolkit (in a container, use a `devel` image) and set CUDA_HOME to its folder"
        )
    if not shutil.which(compiler := environ.get("CXX", "c++"), path=path):
        return (
            f"SGLang compiles GPU kernels when it starts, but {compiler} is not a program: install "
            "g++, or set CXX"
        )
    error = _header_error(nvcc, environ)
    if error:
        return (
            f"SGLang compiles GPU kernels when it starts, but {nvcc} fails on their headers "
            f"({error}): install the whole CUDA toolkit, not pip's packages, and set CUDA_HOME to "
            "its folder"
        )
    return None


def _header_error(nvcc: str, environ: Mapping[str, str]) -> str | None:
    """Preprocess `_KERNEL_HEADERS` with the options of flashinfer/jit/cpp_ext.py, and return the
    first error. A compiler that gives no answer has none: the engine reports that."""
    command = [nvcc, "-E", "-std=c++17", "-x", "cu", os.devnull]
    command += [f"--pre-include={header}" for header in _KERNEL_HEADERS]
    spec = importlib.util.find_spec("flashinfer")
    if spec and spec.origin:
        command.append(f"-I{Path(spec.origin).parent}/data/cccl/libcudacxx/include")
    compiler = environ.get("CC")
    if compiler:
        command += ["-ccbin", compiler]
    try:
        command += shlex.split(environ.get("FLASHINFER_EXTRA_CUDAFLAGS", ""))
        done = run_briefly(command, QUERY_TIMEOUT_S, environ)
    except (OSError, ValueError, subprocess.TimeoutExpired):
        return None
    if not done.returncode:
        return None
    found = re.search(r"(?:error|fatal) *: *(?:#error )?(.+)", done.stderr)
    return found[1].strip('" ') if found else done.stderr.strip() or f"exit code {done.returncode}"


def make_scratch(preferred: Path | None) -> Path:
    """Create an empty folder for an engine's sockets: `preferred` if it can hold them, else a
    temporary folder. Raises OSError."""
    if preferred is not None:
        shutil.rmtree(preferred, ignore_errors=True)
        preferred.mkdir(parents=True)
    path = preferred or Path(tempfile.mkdtemp(prefix="rl_ft-"))
    for parent in (tempfile.gettempdir(), "/tmp"):
        if _holds_sockets(path):
            break
        shutil.rmtree(path, ignore_errors=True)
        path = Path(tempfile.mkdtemp(prefix="rl_ft-", dir=parent))
    return path


def _holds_sockets(folder: Path) -> bool:
    """Mounted object stores and some parallel file systems have no Unix sockets."""
    if len(os.fsencode(folder)) > _LONGEST_SCRATCH:
        return False
    try:
        with socket.socket(socket.AF_UNIX) as probe:
            probe.bind(str(folder / "probe"))
        (folder / "probe").unlink()
    except OSError:
        return False
    return True
