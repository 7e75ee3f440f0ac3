"""Makes the all-reduce across replica groups fail in one process, as a broken link would.

That process gets an error, and the others wait for it. A trainer is started with `site/` in its
PYTHONPATH, which wraps torchft's process groups on import. Before each all-reduce the wrapper looks
for a request: a file named after the pid of the rank or of its launcher.
"""

from __future__ import annotations

import os
from collections.abc import MutableMapping
from pathlib import Path
from typing import Any

from torchtitan_rl_ft.base.host.process import proc_file
from torchtitan_rl_ft.base.run_folder import RUN_ENV, RunFolder
from torchtitan_rl_ft.models.platform.patching import patch

SITE = Path(__file__).parent / "site"
ONCE, ALL = "once", "all"


class AllReduceFailed(RuntimeError):
    """An injected failure."""


def install(environment: MutableMapping[str, str]) -> None:
    """Make Python processes that start with `environment` load the wrapper."""
    paths = [str(SITE), *filter(None, environment.get("PYTHONPATH", "").split(os.pathsep))]
    environment["PYTHONPATH"] = os.pathsep.join(dict.fromkeys(paths))


def is_wrapped(pid: int) -> bool:
    """Whether process `pid` was started with the wrapper."""
    words = proc_file(pid, "environ").split(b"\0")
    paths = next((w[len(b"PYTHONPATH=") :] for w in words if w.startswith(b"PYTHONPATH=")), b"")
    return str(SITE).encode() in paths.split(os.pathsep.encode())


# In a trainer -----------------------------------------------------------------------------------


def wrap(process_group: Any) -> None:
    """Patch the module `torchft.process_group`. One class there serves gloo, NCCL and XCCL."""
    run = os.environ.get(RUN_ENV)
    if not run:
        return
    folder = _requests(RunFolder(run))
    all_reduce = process_group.ProcessGroupWrapper.allreduce

    def allreduce(group: Any, *args: Any, **kwargs: Any) -> Any:
        for pid in (os.getpid(), os.getppid()):
            if _take_request(folder / str(pid)):
                raise AllReduceFailed("the all-reduce has failed (injected)")
        return all_reduce(group, *args, **kwargs)

    patch(process_group.ProcessGroupWrapper, "allreduce", allreduce)


def _take_request(path: Path) -> bool:
    """Whether this all-reduce must fail. A request for one failure is used up by the rank that
    renames it."""
    try:
        if path.read_text() == ALL:
            return True
        path.rename(path.with_name(f"{path.name}.{os.getpid()}"))  # only one rank succeeds
    except OSError:  # no request, or another rank was faster
        return False
    return True


# In the injector --------------------------------------------------------------------------------


def request(folder: RunFolder, pid: int, what: str) -> None:
    """Fail the next all-reduce (`ONCE`), or `ALL`, of process `pid` or its children. Raises
    OSError."""
    path = _requests(folder) / str(pid)
    path.parent.mkdir(parents=True, exist_ok=True)
    new = path.with_name(f".{pid}")
    new.write_text(what)
    new.rename(path)


def failed_rank(folder: RunFolder, pid: int) -> int | None:
    """The pid that took the `ONCE` request for `pid`; None if none has yet."""
    found = [int(p.suffix[1:]) for p in _requests(folder).glob(f"{pid}.*")]
    return found[0] if found else None


def withdraw(folder: RunFolder, pid: int) -> None:
    """Remove the request for `pid`."""
    (_requests(folder) / str(pid)).unlink(missing_ok=True)
    for taken in _requests(folder).glob(f"{pid}.*"):
        taken.unlink(missing_ok=True)


def _requests(folder: RunFolder) -> Path:
    return folder.path / "chaos" / "failing_reduce"
