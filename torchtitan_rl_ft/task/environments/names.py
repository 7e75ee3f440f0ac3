"""The names under which `ps` and `top` show an environment's processes."""

from __future__ import annotations

import os
from pathlib import Path

from torchtitan_rl_ft.base.host import process
from torchtitan_rl_ft.base.run_folder import ProcessId
from torchtitan_rl_ft.task.plugins.workers.finding import IDLE as IDLE
from torchtitan_rl_ft.task.plugins.workers.finding import ORPHAN as ORPHAN
from torchtitan_rl_ft.task.plugins.workers.finding import PLAYING as PLAYING
from torchtitan_rl_ft.task.plugins.workers.finding import STEPPING as STEPPING
from torchtitan_rl_ft.task.plugins.workers.finding import TEMPLATE as TEMPLATE
from torchtitan_rl_ft.task.plugins.workers.finding import named
from torchtitan_rl_ft.task.plugins.workers.finding import take as take


def find(run: Path, *names: str) -> list[ProcessId]:
    """The living processes of a run that have one of `names`. Their last argument is its folder."""
    ending = b"\0%s\0" % os.fsencode(run)
    return [p for p in named(names) if process.proc_file(p.pid, "cmdline").endswith(ending)]
