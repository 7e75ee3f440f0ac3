"""Starts the process of a reward's worker (worker.py)."""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import socket
import sys
from typing import Any

from torchtitan_rl_ft.host.process import bound_to_parent
from torchtitan_rl_ft.plugins.workers.channel import Channel
from torchtitan_rl_ft.plugins.workers.process import StackLog, Worker, died


async def spawn(setup: dict[str, Any], stacks: StackLog) -> Worker:
    """Start a worker that calls `worker.serve(**setup)`. Raises WorkerDied, OSError."""
    command = [sys.executable, "-P", "-m", "torchtitan_rl_ft.rewards.worker", json.dumps(setup)]
    ours, theirs = socket.socketpair()
    with ours, theirs, contextlib.ExitStack() as stack:
        channel = stack.enter_context(contextlib.closing(await Channel.open(ours)))
        child = await asyncio.create_subprocess_exec(
            *bound_to_parent(command),
            stdin=theirs.fileno(),
            stdout=theirs.fileno(),
            env={**os.environ, "OMP_NUM_THREADS": "1"},
            start_new_session=True,
        )
        try:
            worker = Worker(channel, child.pid, stacks, child)
        except ProcessLookupError as e:
            raise died(await child.wait()) from e
        stack.pop_all()
    return worker
