"""A command in the process that job_process.py starts. Its argument is `main`'s, as JSON.

With `[chaos]`, the process executes its command line a second time. So it must not consume its
input, and the pipe must stay inheritable.
"""

from __future__ import annotations

import io
import json
import os
import shutil
import signal
import sys
import threading
import time
from typing import Any

from torchtitan_rl_ft.base.exit_codes import ExitCode
from torchtitan_rl_ft.base.host import caller
from torchtitan_rl_ft.config.errors import ConfigError
from torchtitan_rl_ft.task.plugins.objects import SCRIPT_ENV

PARENT_POLL_S = 0.2
SIGTERM_LAG_S = 1.0  # a scheduler signals one process after another


def main(
    file: str | None,
    values: dict[str, Any],
    command: list[str],
    parent: int,
    pipe: int,
    relayed: list[str],
) -> int:
    """`relayed` names the streams, "stdout" and "stderr", that are pipes to `parent`."""
    caller.connect(pipe)
    try:
        _reset_signals()
        for name, stream in (("stdout", sys.stdout), ("stderr", sys.stderr)):
            if isinstance(stream, io.TextIOWrapper):
                encoding = "utf-8" if name in relayed else None
                stream.reconfigure(encoding=encoding, errors="backslashreplace")
        threading.Thread(target=_end_with, args=(parent, relayed), daemon=True).start()
        from torchtitan_rl_ft.cli import dispatch  # slow enough to be interrupted

        exit_code = dispatch.run_job(file, values, command)
    except ConfigError as e:
        caller.report(problems=e.problems)
        exit_code = e.exit_code
    except KeyboardInterrupt:
        caller.report(cause="stopped by SIGINT")
        exit_code = ExitCode.INTERRUPTED
    except Exception as e:
        caller.report(cause=f"{type(e).__name__}: {e}", exit_code=ExitCode.FAILED)
        raise
    finally:  # the parent may be dead
        shutil.rmtree(os.environ.get(SCRIPT_ENV, ""), ignore_errors=True)
        if os.getppid() == parent:  # a reward that holds its GIL keeps it from seeing this end
            os.kill(parent, caller.ENDED_SIGNAL)
    caller.report(exit_code=exit_code)
    return exit_code


def _reset_signals() -> None:
    """A child inherits ignored and blocked signals. SIGHUP stays as it is, for nohup."""
    signal.signal(signal.SIGINT, signal.default_int_handler)
    for signum in (signal.SIGTERM, signal.SIGCHLD):
        signal.signal(signum, signal.SIG_DFL)
    signal.pthread_sigmask(signal.SIG_SETMASK, ())


def _end_with(parent: int, relayed: list[str]) -> None:
    """Stop the job as Ctrl-C does when `parent` dies, unless a signal has made it save already.
    PR_SET_PDEATHSIG would cut that save short, and can signal once for each of its threads."""
    while os.getppid() == parent:
        time.sleep(PARENT_POLL_S)
    with open(os.devnull, "wb") as nowhere:
        for name in relayed:
            os.dup2(nowhere.fileno(), getattr(sys, f"__{name}__").fileno())
    time.sleep(SIGTERM_LAG_S)
    if not caller.reported.get("saving"):
        os.kill(os.getpid(), signal.SIGINT)


if __name__ == "__main__":
    sys.exit(main(**json.loads(sys.argv[1])))
