"""Where a user's state and caches are: below the home folder, or in a private temporary folder if
they cannot be written there. A folder that the user has named in a variable is never replaced."""

from __future__ import annotations

import contextlib
import errno
import functools
import os
import shutil
import stat
import tempfile
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path

from torchtitan_rl_ft.files import replacing_folder

PACKAGE = "torchtitan_rl_ft"
STATE_ENV, CACHE_ENV = "XDG_STATE_HOME", "XDG_CACHE_HOME"

STATE_PARENTS = ("/tmp", "/dev/shm")
"""TMPDIR differs between a scheduler's job and a shell, from which `stop` must find the state."""

_NOT_OURS = (errno.ENOENT, errno.ENOTDIR, errno.EACCES)
_HUB_HOME = ("HF_HOME", CACHE_ENV)


class NoPrivateFolder(Exception):
    """Neither the home folder nor a temporary one can be used."""


@dataclass(frozen=True)
class Cache:
    """A folder that a library writes below the home folder."""

    variable: str
    usual: str
    also_set_by: tuple[str, ...] = ()
    has_downloads: bool = False


CACHES = (
    # HF_HOME itself stays, because it holds the login.
    Cache("HF_HUB_CACHE", ".cache/huggingface/hub", ("HUGGINGFACE_HUB_CACHE", *_HUB_HOME), True),
    Cache("HF_DATASETS_CACHE", ".cache/huggingface/datasets", _HUB_HOME, True),
    Cache("HF_MODULES_CACHE", ".cache/huggingface/modules", _HUB_HOME),
    Cache("HF_XET_CACHE", ".cache/huggingface/xet", _HUB_HOME),
    Cache("MPLCONFIGDIR", ".config/matplotlib", ("XDG_CONFIG_HOME",)),
    # In an engine, this one also holds the kernels of FlashInfer, DeepGEMM, Inductor and Triton.
    Cache("SGLANG_CACHE_DIR", ".cache/sglang"),
    Cache("SGLANG_JIT_CACHE_DIR", ".cache/sglang/jit"),
    Cache("TILELANG_CACHE_DIR", ".tilelang/cache"),
    Cache("TORCH_EXTENSIONS_DIR", ".cache/torch_extensions", (CACHE_ENV,)),
    Cache("TRITON_HOME", ".triton", ("TRITON_CACHE_DIR",)),
    Cache("TVM_FFI_CACHE_DIR", ".cache/tvm-ffi"),
)


def state_home() -> Path:
    """The folder for state that is private to this user. Other hosts may share it, so a pid in it
    means nothing without its host. Raises NoPrivateFolder."""
    if chosen := os.environ.get(STATE_ENV):
        return Path(chosen, PACKAGE)
    if _was_writable(usual := _below_home(f".local/state/{PACKAGE}")):
        return usual
    return _private_folder(next(filter(is_writable, map(Path, STATE_PARENTS)), None)) / "state"


def cache_home() -> Path:
    """The folder for this package's caches. It may be unusable, which only makes starts slower."""
    if chosen := os.environ.get(CACHE_ENV):
        return Path(chosen, PACKAGE)
    if not _was_writable(usual := _below_home(f".cache/{PACKAGE}")):
        with contextlib.suppress(NoPrivateFolder):
            return _private_folder() / "cache" / PACKAGE
    return usual


def move_caches() -> None:
    """Apply `with_caches` to this process. Call it before the libraries are imported."""
    moved = with_caches(os.environ)
    for name in os.environ.keys() - moved.keys():
        del os.environ[name]
    os.environ.update(moved.items() - os.environ.items())


def with_caches(base: Mapping[str, str]) -> dict[str, str]:
    """`base`, with a private folder for each cache that cannot be written on this host. It drops
    what an earlier call has added, perhaps on another host."""
    added = moved_caches(base)
    env = {name: value for name, value in base.items() if name not in added}
    of_sglang = env.get("SGLANG_CACHE_DIR")
    for cache in unwritable_caches(env):
        with contextlib.suppress(NoPrivateFolder):  # the start checks report it
            folder = _private_folder() / "cache" / cache.usual.removeprefix(".cache/").lstrip(".")
            if cache.variable == "TILELANG_CACHE_DIR" and of_sglang:
                folder = Path(of_sglang, "tilelang").expanduser()  # where an engine would put it
            if cache.has_downloads:
                _offer_downloads(_below_home(cache.usual), folder)
            env[cache.variable] = str(folder)
    return env


def moved_caches(env: Mapping[str, str]) -> dict[str, str]:
    """The variables of `env` that `with_caches` has pointed to a private folder."""
    names = (cache.variable for cache in CACHES)
    return {name: env[name] for name in names if f"/{PACKAGE}-home-" in env.get(name, "")}


def unwritable_caches(env: Mapping[str, str]) -> list[Cache]:
    """Those that `env` leaves at their usual place, where they cannot be written."""
    usual = (c for c in CACHES if not any(map(env.get, (c.variable, *c.also_set_by))))
    return [cache for cache in usual if not _was_writable(_below_home(cache.usual))]


def chosen_caches(env: Mapping[str, str]) -> Iterator[tuple[str, Path]]:
    """The variables with which the user has placed caches, and their folders."""
    for name in dict.fromkeys(n for cache in CACHES for n in (cache.variable, *cache.also_set_by)):
        if env.get(name) and name != "XDG_CONFIG_HOME":  # it is usually only read
            yield name, Path(os.path.expanduser(env[name]))


def is_writable(folder: Path) -> bool:
    """Whether this user may create files in `folder`, which need not exist. Storage that fails
    counts as writable: the job waits for it, and does not move."""
    folder = folder.absolute()
    for path in (folder, *folder.parents):
        try:
            return stat.S_ISDIR(path.stat().st_mode) and os.access(path, os.W_OK | os.X_OK)
        except OSError as e:
            if e.errno not in _NOT_OURS:
                return True
    return False


@functools.cache  # a process keeps its folders
def _was_writable(folder: Path) -> bool:
    return folder.is_absolute() and is_writable(folder)


def _below_home(name: str) -> Path:
    """Relative if the user has no home folder."""
    return Path(os.path.expanduser("~"), name)


def _private_folder(parent: Path | None = None) -> Path:
    """Create this user's folder in `parent`, or in TMPDIR. Its name is known, so another user may
    have been first. Raises NoPrivateFolder."""
    try:
        folder = Path(parent or tempfile.gettempdir(), f"{PACKAGE}-home-{os.getuid()}")
        with contextlib.suppress(FileExistsError):
            folder.mkdir(0o700)
        found = folder.lstat()
        if stat.S_ISDIR(found.st_mode) and found.st_uid == os.getuid() and not found.st_mode & 0o22:
            if found.st_mode & 0o77:  # a library has created it again after a clean-up
                folder.chmod(0o700)
            return folder
        problem = f"{folder} is not a folder of this user alone"
    except OSError as e:
        problem = str(e)
    raise NoPrivateFolder(
        f"the home folder is not writable, and there is no private temporary one ({problem}): "
        f"set {STATE_ENV} and TMPDIR to writable folders of your own"
    )


def _offer_downloads(old: Path, new: Path) -> None:
    """Link what a read-only cache holds into its replacement, so that an image with its models
    needs no network. What cannot be linked is downloaded again."""
    with contextlib.suppress(OSError):
        for entry in old.iterdir():
            if entry.is_dir() and not (new / entry.name).exists():
                with (
                    contextlib.suppress(OSError),
                    replacing_folder(new / entry.name, first_wins=True) as folder,
                ):
                    _link_files(entry, folder)


def _link_files(old: Path, new: Path) -> None:
    """The libraries rewrite locks, unfinished downloads and the files that name a revision."""
    for entry in old.iterdir():
        if entry.is_dir():
            (new / entry.name).mkdir()
            _link_files(entry, new / entry.name)
        elif "refs" in entry.parent.parts[-3:]:
            shutil.copyfile(entry, new / entry.name)
        elif entry.suffix not in (".lock", ".incomplete"):
            (new / entry.name).symlink_to(entry)
