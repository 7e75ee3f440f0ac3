"""A worker as its pool sees it: a process that answers in time, or is ended."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import logging
import signal
import time
from collections.abc import Callable, Collection, Coroutine, Mapping
from typing import Any, Protocol

from torchtitan_rl_ft.base.concurrency.tasks import in_background
from torchtitan_rl_ft.base.exit_codes import transient_if, was_killed
from torchtitan_rl_ft.base.host import process
from torchtitan_rl_ft.base.run_folder import ProcessId
from torchtitan_rl_ft.config.errors import listed
from torchtitan_rl_ft.task.plugins.failures import Failure
from torchtitan_rl_ft.task.plugins.stacks import DUMP_SIGNAL
from torchtitan_rl_ft.task.plugins.workers.channel import Channel, WorkerTimeout
from torchtitan_rl_ft.task.plugins.workers.ending import END_SIGNAL, LATE_SIGNAL

logger = logging.getLogger(__name__)

EXIT_POLL_S = 30.0
"""How often to look for a worker that is stuck in its exit. A job may have thousands."""

EXIT_GRACE_S = 2.0
"""How long a worker may take to exit after either side has hung up."""

TOGETHER_S = 0.1
"""Workers that are killed within this time share one warning."""


class WorkerDied(Exception):
    """The worker ended instead of answering."""


class CallCancelled(WorkerTimeout):
    """A late call was cancelled, and its worker goes on with the others."""

    def __init__(self, timeout: WorkerTimeout, stalled_s: float) -> None:
        super().__init__(str(timeout))
        self.stalled_s = stalled_s


class WorkerRefused(WorkerDied):
    """The worker cannot work, or its call has raised. `answer` is its message with `"error"`."""

    def __init__(self, answer: Mapping[str, Any]) -> None:
        super().__init__(transient_if(answer.get("transient"), answer["error"]))
        self.failure = Failure.of(answer)
        self.plugins: list[str] = answer.get("plugins", [])
        """The specs of the code that cannot be loaded, if that is the cause."""


class Cleanup:
    """How the workers of one pool end.

    Args:
        limit_s: Their time to clean up (see ending.py). With 0, they are killed at once.
        warn: Is told which ones were killed at that limit.
    """

    def __init__(self, limit_s: float = 0.0, warn: Callable[[str], None] | None = None) -> None:
        self.limit_s, self._warn = limit_s, warn
        self._turn = asyncio.Lock()
        self._unnamed: list[str] = []

    async def name(self, work: str) -> None:
        """Warn that the worker for `work` is about to be killed."""
        if not (self.limit_s and self._warn and work):
            return
        self._unnamed.append(work)
        await asyncio.sleep(TOGETHER_S)
        if self._unnamed:
            killed, self._unnamed = self._unnamed, []
            logger.info("killing the workers of: %s", "; ".join(killed))
            self._warn(
                f"killed {listed(killed)}, whose clean-up had not ended after {self.limit_s:.3g} s "
                "(2/3 of rollout.cleanup_timeout): release what it held. The log has its stack"
            )

    async def dump(self, worker: ProcessId) -> None:
        """Have `worker` log its stack within EXIT_GRACE_S. The caller must still kill it.

        They take turns: faulthandler writes a word at a time, so their stacks would be mixed."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(EXIT_GRACE_S), self._turn:
                await process.stop_alone(worker, EXIT_GRACE_S / 4, DUMP_SIGNAL)


class Child(Protocol):
    async def wait(self) -> int | None: ...


class Worker:
    """The process `pid`, which leads a Unix session. Pass `child` if that has its return code."""

    def __init__(
        self,
        channel: Channel,
        pid: int,
        cleanup: Cleanup,
        child: Child | None = None,
    ) -> None:
        """Raises ProcessLookupError."""
        self._channel, self.id, self._cleanup = channel, ProcessId.of(pid), cleanup
        self.work = "a worker"
        """What it does, for the warning if it is killed."""
        self._unanswered, self._ids = 0, itertools.count()
        self._stopping: asyncio.Task[None] | None = None
        exited = child.wait() if child else process.wait_exit(self.id, EXIT_POLL_S)
        self._exit = in_background(exited)
        self._exit.add_done_callback(lambda _: channel.close())  # a fork may hold it open

    @property
    def ready(self) -> bool:
        """Whether every call has returned an answer. One that was cancelled has not."""
        return not self._unanswered

    @property
    def usable(self) -> bool:
        return self._stopping is None and not self.ended

    @property
    def ended(self) -> bool:
        return self._exit.done()

    @property
    def returncode(self) -> int | None:
        return self._exit.result() if self.ended else None

    async def ask(self, request: Any, timeout_s: float, *, cleans_up: bool = False) -> Any:
        """`Channel.ask`, which ends the worker with its subprocesses if it is late or hangs up. A
        late request that `cleans_up` gets no further time. Raises WorkerTimeout, WorkerDied."""
        self._unanswered += 1
        try:
            answer = await self._channel.ask(request, timeout_s)
        except WorkerTimeout:
            await self._once(self._give_up if cleans_up else lambda: self._interrupt(LATE_SIGNAL))
            raise
        except (EOFError, OSError) as e:
            raise await self._death() from e
        self._unanswered -= 1
        return answer

    async def ask_overlapping(
        self, request: Mapping[str, Any], timeout_s: float, on_waiting: Callable[[], None]
    ) -> Any:
        """`ask` for a worker that uses overlap.py. After `on_waiting`, it can take another request.
        Also raises CallCancelled."""
        self._channel.expect_result(call_id := next(self._ids))
        try:
            answer = await self.ask({**request, "id": call_id}, timeout_s)
            if "pending" not in answer:
                return answer
            on_waiting()
            left_s = max(timeout_s - answer["took_s"], timeout_s / 2)  # others may have run too
            self._unanswered += 1
            try:
                answer = await self._channel.result(call_id, left_s)
            except WorkerTimeout as e:
                answer = await self.ask({"cancel": call_id}, EXIT_GRACE_S)
                raise CallCancelled(e, answer.get("stalled_s", timeout_s)) from e
            except (EOFError, OSError) as e:
                raise await self._death() from e
            self._unanswered -= 1
            return answer
        finally:
            self._channel.forget(call_id)

    async def _death(self) -> WorkerDied:
        await self._once(self.stop)  # its subprocesses must not run beside a recovery
        return died(self.returncode)

    async def end(self) -> None:
        """Interrupt its calls, let it clean up, and kill what is left of it."""
        await self._once(lambda: self._interrupt(END_SIGNAL))

    async def _interrupt(self, signum: Any) -> None:
        if not self._cleanup.limit_s:
            return await (self._give_up() if signum == LATE_SIGNAL else kill([self]))
        process.kill(self.id, signum)
        process.kill(self.id, signal.SIGCONT)
        await self._await_exit(self._cleanup.limit_s)

    async def _await_exit(self, limit_s: float) -> None:
        try:
            await asyncio.wait([self._exit], timeout=limit_s)
        finally:
            await (self._give_up() if process.can_run(self.id) else kill([self]))

    async def _give_up(self) -> None:
        children: list[ProcessId] = []
        try:
            await self._cleanup.name(self.work)
            children = await asyncio.to_thread(process.descendants, self.id)
            await self._cleanup.dump(self.id)
        finally:
            await kill([self], children)

    async def _once(self, end: Callable[[], Coroutine[Any, Any, None]]) -> None:
        """Hundreds of calls may see the same failure."""
        self._stopping = self._stopping or in_background(end())
        await asyncio.shield(self._stopping)

    async def stop(self) -> None:
        """Give a worker without calls time to exit, then kill what is left of it."""
        self._channel.end_requests()
        await self._await_exit(max(EXIT_GRACE_S, self._cleanup.limit_s))


def died(returncode: int | None) -> WorkerDied:
    how = "" if returncode is None else f" ({process.describe(returncode)})"
    return WorkerDied(transient_if(was_killed(returncode), f"its process ended{how}"))


async def kill(workers: Collection[Worker], others: Collection[ProcessId] = ()) -> None:
    """Kill workers with their subprocesses, even if the caller is cancelled meanwhile."""
    leaders, deadline_s = [w.id for w in workers], time.monotonic() + EXIT_GRACE_S
    await asyncio.shield(in_background(process.kill_sessions(leaders, deadline_s, others)))
    exits = [w._exit for w in workers if not w.ended]
    if exits:
        await asyncio.wait(exits, timeout=deadline_s - time.monotonic())
