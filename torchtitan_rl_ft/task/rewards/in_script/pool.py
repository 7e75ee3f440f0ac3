"""The job's end: stands in for a `WorkerPool`, with the script as its only worker."""

from __future__ import annotations

import asyncio
import contextlib
import os
import socket
from collections.abc import Callable, Generator, Sequence
from typing import Any

from torchtitan_rl_ft.base.run_folder import job_inputs
from torchtitan_rl_ft.config.derived.cleanup import user_cleanup_s
from torchtitan_rl_ft.task.plugins.forks.client import address
from torchtitan_rl_ft.task.plugins.retries import CallsKeepFailing
from torchtitan_rl_ft.task.plugins.workers.channel import Channel, WorkerTimeout
from torchtitan_rl_ft.task.plugins.workers.process import WorkerRefused
from torchtitan_rl_ft.task.rewards.pool import START_TIMEOUT_S, Question

HOST_ENV = "TORCHTITAN_RL_FT_SCRIPT_REWARDS"
"""The private folder with the script's socket, if the user's rewards run there."""

SOCKET = "rewards.socket"
LOOK_S = 0.1


def is_offered() -> bool:
    return bool(os.getenv(HOST_ENV))


class ScriptStuck(CallsKeepFailing):
    """The script has not come back from a late call."""


class ScriptPool:
    """Its methods are those of `WorkerPool`, and can also raise ScriptStuck.

    Args:
        name: Names the functions in messages.
        setup: The arguments of `worker.Functions`.
        overtime_s: How long the script may stay in a call after that has timed out.
        close_timeout_s: The time limit for closing the functions.
        on_close_failed: Is told if closing them fails.
    """

    def __init__(
        self,
        name: str,
        setup: dict[str, Any],
        overtime_s: float,
        close_timeout_s: float,
        on_close_failed: Callable[[str], None],
    ) -> None:
        self._name, self._setup, self._overtime_s = name, setup, overtime_s
        self._close_timeout_s, self._on_close_failed = close_timeout_s, on_close_failed
        self._channel: Channel | None = None
        self._turn = asyncio.Lock()
        self._busy_s = 0.0
        """How much longer the script may be in a call whose caller has stopped waiting."""

    async def start(self) -> dict[str, Any]:
        with socket.socket(socket.AF_UNIX) as connection, _reaching_the_script():
            connection.setblocking(False)
            with address(os.environ[HOST_ENV], SOCKET) as path:
                connection.connect(path)
            self._channel = await Channel.open(connection)
        request: dict[str, Any] = {"load": self._setup}
        request["cleanup_s"] = user_cleanup_s(self._close_timeout_s)
        request["inputs"] = str(job_inputs() or "")
        try:
            greeting = await self._ask(request, START_TIMEOUT_S)
        except WorkerTimeout as e:
            late = f"the script has not loaded {self._name} within {START_TIMEOUT_S:g} s"
            raise WorkerRefused({"error": late, "transient": True}) from e
        if "error" in greeting:
            raise WorkerRefused(greeting)
        return greeting

    async def ask_in_order(self, questions: Sequence[Question], answers: list[Any]) -> None:
        async with self._turn:
            await self._until_free()
            for question in questions:
                answer = await self._ask({**question.request}, question.timeout_s)
                answers.append(answer | {"pid": None})  # no other worker could take the next try
                if "error" in answer:
                    return

    async def replace(self, pid: int | None) -> None:
        """Nothing can take the script's place."""

    async def close(self) -> None:
        """A busy script closes the functions when it finds that the job has hung up."""
        if self._channel is None:
            return
        with contextlib.closing(self._channel), contextlib.suppress(WorkerRefused):
            try:
                if not self._busy_s:
                    answer = await self._ask({"close": True}, self._close_timeout_s)
                    if "error" in answer:
                        self._on_close_failed(answer["error"])
            except WorkerTimeout:
                limit = f"{self._close_timeout_s:g} s (rollout.cleanup_timeout)"
                self._on_close_failed(f"timed out after {limit}")

    async def _ask(self, request: dict[str, Any], timeout_s: float) -> dict[str, Any]:
        assert self._channel is not None
        self._busy_s = timeout_s + self._overtime_s
        try:
            with _reaching_the_script():
                answer = await self._channel.ask(request | {"timeout_s": timeout_s}, timeout_s)
        except WorkerTimeout:
            self._busy_s = self._overtime_s
            raise
        self._busy_s = 0.0
        return answer

    async def _until_free(self) -> None:
        """A call's time limit must not pay for the call before it."""
        if not self._busy_s:
            return
        assert self._channel is not None
        try:
            with _reaching_the_script():
                await self._channel.ask({"ping": True, "timeout_s": 0}, self._busy_s)
        except WorkerTimeout:
            self._busy_s = LOOK_S
            raise ScriptStuck(
                f"the script is stuck in {self._name}: a call has timed out (rl.reward_timeout_s), "
                f"and has not returned {self._overtime_s:g} s later. Give the call a time limit of "
                "its own, or set rl.isolate_rewards = true, so that the job can kill late calls. "
                "Then run the script again",
                self._setup["specs"],
                may_pass=True,
            ) from None
        self._busy_s = 0.0


@contextlib.contextmanager
def _reaching_the_script() -> Generator[None]:
    """The job stops by itself when the script has died. Until then, its samples wait."""
    try:
        yield
    except (EOFError, OSError) as e:
        error = "the script has ended. Run it again"
        raise WorkerRefused({"error": error, "transient": True, "blameless": True}) from e
