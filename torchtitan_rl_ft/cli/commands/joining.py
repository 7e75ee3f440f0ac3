"""`torchtitan join`: this machine generates for a job that runs elsewhere."""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import os
import signal
import time

from torchtitan_rl_ft.base.concurrency.tasks import until_first
from torchtitan_rl_ft.base.exit_codes import ExitCode
from torchtitan_rl_ft.base.home import cache_home
from torchtitan_rl_ft.base.host import open_files
from torchtitan_rl_ft.base.host.stderr import say
from torchtitan_rl_ft.base.host.terminal import printable
from torchtitan_rl_ft.base.liveness import clock
from torchtitan_rl_ft.base.storage import pause
from torchtitan_rl_ft.config.errors import ConfigError
from torchtitan_rl_ft.job.preflight.host_check import engine_host_problem
from torchtitan_rl_ft.serving.engines.pool import PoolFailed
from torchtitan_rl_ft.serving.joining.ticket import TICKET_ENV, Ticket
from torchtitan_rl_ft.serving.worker.job_client import JobClient, JobEnded, JobUnreachable
from torchtitan_rl_ft.serving.worker.worker import Worker, WorkerOptions


def join(args: argparse.Namespace) -> int:
    """Generate until the job ends or a signal comes. Returns the exit code. Raises ConfigError."""
    inherited = os.environ.pop(TICKET_ENV, "")  # the engines do not need it
    text = args.ticket or inherited
    if not text:
        raise ConfigError(
            f"no ticket was given: pass what `torchtitan ticket RUN` prints, or set {TICKET_ENV}"
        )
    parsed = Ticket.parse(text)
    problem = engine_host_problem(args.engine_python)
    if problem:
        raise ConfigError(problem)
    open_files.raise_limit()
    pause.follow(None)
    options = WorkerOptions(args.folder or cache_home(), args.engines, args.engine_python)
    try:
        clock.run(_work(parsed, options, args.wait))
    except JobEnded:
        _show("the job has ended")
    except (JobUnreachable, PoolFailed, OSError) as e:
        say(f"error: {e}")
        return ExitCode.CONFIG if isinstance(e, PoolFailed) and e.permanent else ExitCode.FAILED
    return ExitCode.DONE


async def _work(ticket: Ticket, options: WorkerOptions, wait_s: float) -> None:
    stop = asyncio.Event()
    for signum in (signal.SIGTERM, signal.SIGINT):
        asyncio.get_running_loop().add_signal_handler(signum, stop.set)

    async def until_stopped() -> None:
        await stop.wait()
        _show("leaving; the job continues this machine's samples elsewhere")

    async with JobClient(ticket, wait_s, _show) as job:
        await until_first(Worker(job, options, _show).run(), until_stopped())


def _show(line: str) -> None:
    with contextlib.suppress(OSError):  # a closed terminal is no reason to leave
        print(f"{time.strftime('%H:%M:%S')} {printable(line)}", flush=True)
