"""The tested versions of torch, TorchTitan, torchft and SGLang, and the messages about others.

`run`, `check` and `doctor` compare against `LOCKED`. Versions are read from the packages'
metadata, so no library is imported.

Like sglang_server.py, this file imports nothing from this package.
"""

from __future__ import annotations

from importlib import metadata
from typing import NamedTuple


class Tested(NamedTuple):
    """Versions that were tested together. The fields are named after the distributions."""

    torch: str
    torchtitan: str
    torchft: str
    sglang: str


LOCKED = Tested(torch="2.15.0", torchtitan="0.3.0", torchft="0.2.0", sglang="1.0.2")
"""The versions in requirements-lock.txt."""


def installed(library: str) -> str | None:
    """Return the version of `library` in this interpreter, or None if it has no metadata here."""
    try:
        return metadata.version(library)
    except metadata.PackageNotFoundError:
        return None


def release(version: str) -> str:
    """Return `version` without the name of its build, such as "+cpu"."""
    return version.partition("+")[0]


def tested(library: str) -> str:
    """Return the tested version of `library`."""
    return getattr(LOCKED, library)


def is_tested(library: str, version: str) -> bool:
    return release(version) == tested(library)


def untested(library: str, version: str | None) -> str | None:
    """Return a warning that names `version` and the tested one, or None if they agree.

    An unknown version (None) gets no warning.
    """
    if version is None or is_tested(library, version):
        return None
    return f"{library} {version} has not been tested, only {tested(library)}"


def engine_warning(sglang: str | None, torch: str | None) -> str | None:
    """Return a warning about the libraries of an engine's interpreter, or None.

    SGLang's kernels are built for one torch, so the tested SGLang also needs the tested torch.
    """
    if sglang is None:
        return None
    if not is_tested("sglang", sglang):
        return untested("sglang", sglang)
    if torch is not None and not is_tested("torch", torch):
        return f"sglang {sglang} has been tested only with torch {LOCKED.torch}, not {torch}"
    return None


def torchtitan_problem() -> str | None:
    """Return why this package cannot work with the installed TorchTitan, or None.

    Other releases move the names that this package imports, so call it before any such import.
    """
    version = installed("torchtitan")
    if version is None or is_tested("torchtitan", version):
        return None
    return (
        f"torchtitan {version} is installed, but this package works only with {LOCKED.torchtitan}: "
        f"pip install torchtitan=={LOCKED.torchtitan}"
    )
