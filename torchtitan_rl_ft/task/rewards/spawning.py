"""Starts the process of a reward's worker (worker.py): a fork of the job's script, if that has
given the reward, and otherwise a new interpreter."""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import socket
import sys
from typing import Any

from torchtitan_rl_ft.base.host.process import bound_to_parent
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
    ours, theirs = socket.socketpair()
    with ours, theirs, contextlib.ExitStack() as stack:
        channel = stack.enter_context(contextlib.closing(await Channel.open(ours)))
        child = await _start(setup | {"cleanup_s": cleanup.limit_s}, theirs.fileno())
        try:
            worker = Worker(channel, child.pid, cleanup, child)
        except ProcessLookupError as e:
            raise died(await child.wait()) from e
        stack.pop_all()
    return worker


async def _start(setup: dict[str, Any], channel: int) -> asyncio.subprocess.Process | client.Fork:
    command = [sys.executable, "-P", "-m", WORKER, json.dumps(setup)]
    env = {**os.environ, "OMP_NUM_THREADS": "1"}
    if client.has_server() and has_users_rewards(setup):
        return await client.start(client.Program(f"{WORKER}:in_fork", setup, command, env), channel)
    return await asyncio.create_subprocess_exec(
        *bound_to_parent(command), stdin=channel, stdout=channel, env=env, start_new_session=True
    )
