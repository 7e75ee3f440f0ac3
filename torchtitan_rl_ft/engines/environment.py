"""What an engine needs from its host: environment variables, compilers and a scratch folder."""

from __future__ import annotations

import os
import shutil
import socket
import sys
import tempfile
from collections.abc import Mapping
from pathlib import Path

from torchtitan_rl_ft.host.ports import HOST
from torchtitan_rl_ft.run_folder import RunFolder

_LONGEST_SCRATCH = 80
"""SGLang puts sockets into its TMPDIR; a socket's path has at most 107 characters."""


def host_variables(environ: Mapping[str, str], python: str) -> dict[str, str]:
    """Additions to `environ` for an engine that `python` runs; empty means this interpreter."""
    path = environ.get("PATH", os.defpath)
    # SGLang compiles kernels with ninja, which pip puts beside the interpreter.
    program = shutil.which(python or sys.executable, path=path) or sys.executable
    # SGLang sends its warm-up request to itself, and exits if a proxy gets it instead.
    direct = environ.get("no_proxy") or environ.get("NO_PROXY")
    return {
        "PATH": os.pathsep.join([path, os.path.dirname(os.path.abspath(program))]),
        "no_proxy": "*" if direct == "*" else ",".join(filter(None, [direct, HOST])),
    }


def compiler_problem(environ: Mapping[str, str]) -> str | None:
    """Why SGLang cannot compile its CUDA kernels, or None. Looks where SGLang does."""
    path = environ.get("PATH", os.defpath)
    home = environ.get("CUDA_HOME") or environ.get("CUDA_PATH")
    nvcc = f"{home or '/usr/local/cuda'}/bin/nvcc"
    if not shutil.which(nvcc) and (home or not shutil.which("nvcc", path=path)):
        return (
            f"SGLang compiles GPU kernels when it starts, but {nvcc} does not exist: install the "
            "CUDA toolkit (in a container, use a `devel` image) and set CUDA_HOME to its folder"
        )
    if not shutil.which(compiler := environ.get("CXX", "c++"), path=path):
        return (
            f"SGLang compiles GPU kernels when it starts, but {compiler} is not a program: install "
            "g++, or set CXX"
        )
    return None


def make_scratch(folder: RunFolder, slot: int) -> Path:
    """Create an empty folder for an engine's sockets: in the run folder if it can hold them, else
    in a temporary folder. Raises OSError."""
    path = folder.path / "serving" / f"engine-{slot}"
    shutil.rmtree(path, ignore_errors=True)
    path.mkdir(parents=True)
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
