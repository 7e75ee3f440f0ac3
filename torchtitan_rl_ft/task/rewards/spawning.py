"""Starts the process of a reward's worker (worker.py): a fork of the job's script, if that has
given the reward, and otherwise a new interpreter."""

from __future__ import annotations

import contextlib
import json
import os
import socket
import sys
from typing import Any

from torchtitan_rl_ft.config.derived.plugin_spec import PluginSpec
from torchtitan_rl_ft.task.plugins.forks import client
from torchtitan_rl_ft.task.plugins.loading import is_built_in
from torchtitan_rl_ft.task.plugins.workers.channel import Channel
from torchtitan_rl_ft.task.plugins.workers.process import Cleanup, Worker, died

WORKER = "torchtitan_rl_ft.task.rewards.worker"


def has_users_rewards(setup: dict[str, Any]) -> bool:
    """Whether a worker needs the state of the job's script, if there is one."""
    is_users = not all(is_built_in(PluginSpec.parse(spec)) for spec in setup["specs"])
    return setup["key"] == "rl.reward" and is_users


async def spawn(setup: dict[str, Any], cleanup: Cleanup) -> Worker:
    """Start a worker that calls `worker.serve(**setup)`. Raises WorkerDied, OSError."""
    setup = setup | {"cleanup_s": cleanup.limit_s}
    command = [sys.executable, "-P", "-m", WORKER, json.dumps(setup)]
    env = {**os.environ, "OMP_NUM_THREADS": "1"}
    program = client.Program(command, f"{WORKER}:main", setup, env)
    ours, theirs = socket.socketpair()
    with ours, theirs, contextlib.ExitStack() as stack:
        channel = stack.enter_context(contextlib.closing(await Channel.open(ours)))
        child = await client.start(program, theirs.fileno(), needs_script=has_users_rewards(setup))
        try:
            worker = Worker(channel, child.pid, cleanup, child)
        except ProcessLookupError as e:
            raise died(await child.wait()) from e
        stack.pop_all()
    return worker
