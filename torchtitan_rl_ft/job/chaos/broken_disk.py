"""Makes a job's calls on one of its folders fail, also those of SQLite and native libraries.

The job's processes preload broken_disk.c. It reads a symbolic link that names the error, the
injector and the folder. The injector is spared, and the fault ends when it does.
"""

from __future__ import annotations

import contextlib
import errno
import hashlib
import os
import platform
import shutil
import subprocess
import sys
from collections.abc import Generator, Mapping
from pathlib import Path

from torchtitan_rl_ft.base.run_folder import RunFolder, state_home
from torchtitan_rl_ft.config.errors import ConfigError

FLAG_ENV = "TORCHTITAN_RL_FT_BROKEN_DISK"
SOURCE = Path(__file__).with_suffix(".c")


def can_build() -> bool:
    return shutil.which("cc") is not None


def environment(run: RunFolder, base: Mapping[str, str]) -> dict[str, str]:
    """Return `base` with the library preloaded, which is compiled on first use. Raises
    ConfigError."""
    digest = hashlib.sha256(SOURCE.read_bytes()).hexdigest()[:12]
    library = state_home() / f"{SOURCE.stem}-{platform.machine()}-{digest}.so"
    if {" ", ":"} & set(str(library)):
        raise ConfigError(
            f"`break disk` cannot preload {library}: set XDG_STATE_HOME to a path "
            "without blanks and colons"
        )
    if not library.exists():
        new = library.with_suffix(f".{os.getpid()}")
        command = ["cc", "-O2", "-shared", "-fPIC", SOURCE, "-o", new, "-ldl"]
        try:
            library.parent.mkdir(parents=True, exist_ok=True, mode=0o700)
            subprocess.run(command, capture_output=True, text=True, check=True)
            new.replace(library)
        except (OSError, subprocess.CalledProcessError) as e:
            why = getattr(e, "stderr", e)
            raise ConfigError(f"`break disk` needs a working C compiler, `cc`: {why}") from e
    preload = f"{base.get('LD_PRELOAD', '')} {library}".strip()
    return {**base, "LD_PRELOAD": preload, FLAG_ENV: str(_flag(run))}


def preload(run: RunFolder) -> None:
    """Run this command again with the library, unless it has it. Raises ConfigError."""
    if os.environ.get(FLAG_ENV) != str(_flag(run)):
        os.execve(
            sys.executable, [sys.executable, *sys.orig_argv[1:]], environment(run, os.environ)
        )


def why_impossible(run: RunFolder) -> str | None:
    """Why no disk of this running job can be broken now, or None."""
    with contextlib.suppress(OSError):
        injector = os.readlink(_flag(run)).split()[1].partition("/")[0]
        if Path("/proc", injector).exists():
            return "another `break disk` still lasts"
    with contextlib.suppress(OSError):
        supervisor = run.role("supervisor")
        if supervisor and f"/{SOURCE.stem}-" in Path(f"/proc/{supervisor.pid}/maps").read_text():
            return None
    return "start the job with chaos.enable, and either no planned fault or one of this kind"


@contextlib.contextmanager
def broken(run: RunFolder, folder: Path, error: str) -> Generator[None]:
    """Make the job's calls on `folder` fail inside the block. `error` is a name such as "EIO".
    Raises OSError."""
    flag = _flag(run)
    flag.unlink(missing_ok=True)
    flag.symlink_to(f"{getattr(errno, error)} {os.getpid()}{folder.resolve()}")
    try:
        yield
    finally:
        flag.unlink(missing_ok=True)


def _flag(run: RunFolder) -> Path:
    return run.path / ".chaos-broken-disk"
