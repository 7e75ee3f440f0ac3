"""Manages the worker processes that host a job's environment, one for each running episode.

`EnvironmentPool` forks and reuses the workers. `Instance` is an episode's handle on its worker:
each of its calls runs the method of `EnvironmentHost` (hosting.py) in that process.
rollout/environment_episode.py is the caller, and decides what follows a failure.
"""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import logging
import os
import re
import shutil
from collections import Counter
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypeVar

from torchtitan_rl_ft.concurrency.repeats import Once, doubling
from torchtitan_rl_ft.concurrency.tasks import wait_up_to
from torchtitan_rl_ft.config.derived.model_folder import model_folder
from torchtitan_rl_ft.config.derived.plugin_spec import PluginSpec, reward_specs
from torchtitan_rl_ft.config.errors import ConfigError
from torchtitan_rl_ft.environments import handover
from torchtitan_rl_ft.environments.asking import Ask, Cue
from torchtitan_rl_ft.environments.capacity import Capacity
from torchtitan_rl_ft.environments.hosting import Answer, Setup
from torchtitan_rl_ft.environments.masking import Mask
from torchtitan_rl_ft.environments.processes import Disconnected, Template, Unserved, accepted, call
from torchtitan_rl_ft.environments.protocol import Message, Tool
from torchtitan_rl_ft.environments.worker import OVERTIME_S
from torchtitan_rl_ft.exit_codes import is_transient, transient_if
from torchtitan_rl_ft.host import open_files
from torchtitan_rl_ft.liveness import clock
from torchtitan_rl_ft.plugins.call_log import plugins_folder
from torchtitan_rl_ft.plugins.network import Contact
from torchtitan_rl_ft.plugins.outages import NETWORK_TRIES, Call, Outages, Verdict
from torchtitan_rl_ft.plugins.protocols import Prompt, Response
from torchtitan_rl_ft.plugins.typed_json import split
from torchtitan_rl_ft.plugins.workers.channel import WorkerTimeout
from torchtitan_rl_ft.plugins.workers.process import Worker, WorkerDied, WorkerRefused, kill
from torchtitan_rl_ft.rewards.culprits import result_of
from torchtitan_rl_ft.rewards.questions import NoJudge, Ticket, with_judges
from torchtitan_rl_ft.rewards.scores import Score
from torchtitan_rl_ft.run_folder import ProcessId, is_supervised, start_count

if TYPE_CHECKING:
    from torchtitan_rl_ft.config.resolve import Resolved

logger = logging.getLogger(__name__)

T = TypeVar("T")

START_TIMEOUT_S = 300.0
"""The time limit for importing or constructing an environment, unless `environment.timeout_s` is
longer."""

FILES_PER_WORKER = 4
"""The number of file descriptors to budget for each worker: its socket, its pidfd, its episode's
connection to serving, and one spare for the rest of the role."""

MAX_TOKEN_CHARS = 128
"""A generous bound on the characters in one token. Workers have no tokenizer, so they cut an
observation to this many characters for each token of `environment.max_observation_tokens`."""

BUSY_RETRY_S = 0.05
MAX_BUSY_RETRY_S = 5.0
UNCLAIMED_S = 3600.0
"""How long a step's result is kept on disk for a restarted rollout role to collect, beyond the
step's own time limit."""

NEVER_SUCCEEDS_CALLS = 32
"""A tool that has failed this many times without a single success is reported as broken."""


class InstanceLost(Exception):
    """An episode's environment cannot be used any more, because its worker has ended or its code
    has raised.

    The message names the call and the error.
    """

    @property
    def contact(self) -> Contact:
        """The network services that the failed call used, and how they answered."""
        cause = self.__cause__
        return cause.contact if isinstance(cause, WorkerDied | WorkerTimeout) else Contact()

    @property
    def blameless(self) -> bool:
        """Whether the model cannot have caused the error, because a service failed or the
        environment asked for something that the job does not support."""
        return isinstance(self.__cause__, Disconnected | Unserved)

    @property
    def worker_ended(self) -> bool:
        """Whether the worker's process has ended, rather than raised an error or timed out."""
        return type(self.__cause__) is WorkerDied

    @property
    def killed(self) -> bool:
        """Whether the worker ended by SIGKILL or with an unknown status, which suggests that it was
        killed from outside."""
        return self.worker_ended and str(self).endswith(("SIGKILL)", "ended"))


class NoInstance(InstanceLost):
    """A worker could not be started, or the environment's constructor failed.

    Neither has seen a data row, so no prompt or reply is at fault.
    """


class CallTimeout(InstanceLost):
    """A call exceeded environment.timeout_s, and its worker was killed."""


@dataclass(frozen=True)
class Step:
    """The environment's answer to one reply of the model."""

    messages: list[Message]
    reward: float | None
    done: bool
    snapshot: str | None
    """The environment's pickled state after the step. It is set only if the recovery is `"resume"`
    and the environment has `state_dict`."""

    ask: Ask | None = None
    """What an agent requests for the next reply, such as the conversation that the reply continues,
    and its stop strings. It is None if the environment is not an agent, or if the episode is
    over."""

    error: str = ""
    """The message of a ModelError that the environment raised to end the episode, or else empty."""

    digest: str = ""
    """A hash of the messages before they were shortened (see `Mask.digest`). A recovery compares it
    to tell whether a repeated step gave the same result."""

    unreachable: str = ""
    """The error of a tool whose network service failed, or else empty. `messages` also has this
    error, as the tool's result."""

    contact: Contact = field(default_factory=Contact)


class Instance:
    """A handle on the environment of one episode, which runs in a worker process.

    Its async methods raise InstanceLost if the worker ends, times out or reports an exception.
    After that, the caller may only call `release`.
    """

    def __init__(self, pool: EnvironmentPool, worker: Worker) -> None:
        self._pool = pool
        self._worker = worker
        self._timeout_s = pool._config.timeout_s
        self._failed = False
        self._released = False
        self._file: Path | None = None
        self.first_ask: Ask | None = None
        """What an agent requests for its first reply. `reset` sets it; other environments leave it
        None."""
        self.model_error = ""
        """The message of a ModelError that `step` or `get_reward` has raised, or else empty."""
        self.contact = Contact()
        """The network services that the last call used, and how they answered. All the calls that
        `finish` makes count as one."""

    async def reset(
        self, row: dict[str, Any], seed: int, expected: str = ""
    ) -> tuple[list[Message], list[Tool]]:
        """Begin an episode for the data `row`, and return its first messages and its tools.

        If the environment reports that it is busy, this waits and tries again. It gives up once no
        episode of the pool has advanced for `environment.timeout_s`. When an agent's episode is
        repeated, `expected` identifies the first request that the journal has of it (see
        `Cue.expected`).
        """
        pool = self._pool
        began_s = clock.now()
        pauses = doubling(BUSY_RETRY_S, MAX_BUSY_RETRY_S)
        row, types = split(row)
        try:
            while True:
                answer = await self._ask(
                    "reset", row=row, types=types, seed=seed, expected=expected
                )
                if "busy" not in answer:
                    break
                if clock.now() - max(began_s, pool._progress_s) > self._timeout_s:
                    raise InstanceLost(
                        f"reset: the environment stayed busy for {self._timeout_s:g} s "
                        f"(environment.timeout_s) while no episode advanced: {answer['busy']}"
                    )
                freed = pool._waiting[self] = asyncio.Event()
                await wait_up_to(freed.wait(), next(pauses))
        finally:
            pool._waiting.pop(self, None)
        pool._progress_s = clock.now()
        pool.capacity.hold(self)
        self.first_ask = Ask(**answer["ask"]) if answer["ask"] else None
        return answer["messages"], answer["tools"]

    async def restore(self, snapshot: str) -> None:
        """Load a snapshot from an earlier `Step` into the environment. Call `reset` first."""
        await self._ask("restore", snapshot=snapshot)

    async def step(self, message: Message, episode: str, turn: int, cue: Cue | None = None) -> Step:
        """Pass one reply of the model to the environment, and return the environment's answer.

        Args:
            message: The reply. The environment gets a copy in which each tool call has an id.
            episode: An id that is unique to the episode.
            turn: The number of the reply, counted from 1.
            cue: Further information about the reply, which only agents use.
        """
        pool = self._pool
        answer = None
        if calls := message.get("tool_calls"):
            calls = [{**each, "id": f"{episode}-{turn}-{i}"} for i, each in enumerate(calls)]
            message = {**message, "tool_calls": calls}
        request: dict[str, Any] = {"message": message, "turn": turn, "file": None}
        # The worker also writes the step's result to a file. If an earlier rollout process has left
        # one for this episode, collect that result instead of running the step again.
        if pool._job:
            self._file = pool._folder / hashlib.sha256(episode.encode()).hexdigest()[:32]
            request["file"] = str(self._file)
            if self._file in pool._inherited:
                answer = await self._ask("collect", self._timeout_s + OVERTIME_S, **request)
        pool._progress_s = clock.now()
        if not answer:
            answer = await self._ask("step", job=pool._job, cue=vars(cue or Cue()), **request)
        pool._progress_s = clock.now()
        contact = self.contact
        for name, failure in answer.pop("calls"):
            # If a call's arguments contain a URL, the model has chosen the address. A failure to
            # reach it then says nothing about the tool's own service.
            if failure and Contact.of(failure).failed and "://" not in str(calls):
                answer["unreachable"] = f"step: the tool {name} {failure['error']}"
                contact = Contact.of(failure)
            else:
                pool._count_call(name, failure)
        ask = answer.pop("ask", None)
        return Step(
            **answer, error=self.model_error, ask=Ask(**ask) if ask else None, contact=contact
        )

    async def get_reward(self) -> float | None:
        """Return the environment's final reward, or None if it gives none."""
        return (await self._ask_reward("get_reward"))["reward"]

    async def finish(
        self, prompt: Prompt, response: Response, outages: Outages | None = None
    ) -> tuple[float | None, dict[str, Score]]:
        """Compute the rewards of a finished episode that need its environment instance.

        Return the result of the environment's `get_reward`, and the score of each reward function
        in `pool.hosted_rewards`, by its spec. If `outages` is given, a reward function whose
        service fails waits for that service, and ServiceDown is raised if the outage lasts too
        long.
        """
        pool = self._pool
        limit_s = self._pool._reward_timeout_s
        reward = await self.get_reward()
        scores = dict.fromkeys(pool.hosted_rewards, Score())
        if self.model_error:
            return reward, scores
        for spec in scores:
            request = {
                "prompt": prompt.to_json(),
                "prompt_ids": [],
                "responses": [vars(response)],
                "sample": 0,
                "step": pool._step(),
                "epochs_per_step": pool.epochs_per_step,
            }
            try:
                call = Call(outages, f"rl.reward = {spec!r}", prompt.index) if outages else None
                scores[spec] = await self._score(call, limit_s, spec=spec, request=request)
            except CallTimeout as e:
                # A service may have caused the timeout, and the worker is killed now. Let the
                # episode decide whether to retry with a new instance.
                if outages and e.contact.used:
                    raise
                scores[spec] = Score(error=f"timed out after {limit_s:g} s (rl.reward_timeout_s)")
                break
        return reward, scores

    async def _score(self, call: Call | None, limit_s: float, **arguments: Any) -> Score:
        """Run one reward function in the worker.

        If `call` is given, it decides after each failure whether to retry, or whether the model or
        a service is at fault (plugins/outages.py).
        """
        if call is None:
            return await self._score_once(limit_s, arguments)
        with contextlib.closing(call):
            while True:
                score = await self._score_once(limit_s, arguments)
                if not score.error:
                    break
                tries = NETWORK_TRIES if score.contact.used else 1
                verdict = await call.failed(result_of(score), tries)
                if verdict is not Verdict.RETRY:
                    return replace(score, cause="" if verdict is Verdict.MODEL else "service")
                call.begin()
            call.succeeded(score.contact)
        return score

    async def _score_once(self, limit_s: float, arguments: dict[str, Any]) -> Score:
        """Call one reward function in the worker. Its exception becomes a failed score."""
        earlier = self.contact
        answer = await self._ask_reward("score", limit_s, **arguments)
        if failed := answer.get("failure"):
            score = Score.failed(failed["error"], Contact.of(failed))
        else:
            score = Score(**answer["score"], contact=self.contact)
        # `self.contact` says which network services the whole of `finish` used. Keep the value from
        # the first call that used any. A failed reward's value is only stored in its score.
        if earlier.used or score.error:
            self.contact = earlier
        return score

    def release(self) -> None:
        """End the episode in the background, and then return its worker to the pool.

        This never raises, and a second call does nothing.
        """
        if not (self._released or self._pool._closed):
            self._released = True
            task = asyncio.create_task(self._close())
            self._pool._closing.add(task)
            task.add_done_callback(self._pool._closing.discard)

    async def _close(self) -> None:
        """Call the environment's `close`.

        Then keep the worker for another episode, or stop it if one of its calls has failed or was
        cancelled.
        """
        pool = self._pool
        worker = self._worker
        try:
            if worker.ready and worker.id.alive():
                try:
                    await self._ask("close")
                except InstanceLost as e:
                    pool._close_failed(e)
            if worker.ready and not self._failed:
                pool._idle.append(worker)
            else:
                await pool._retire([worker])
        finally:
            # This episode has freed its resources, so wake the episode that has waited longest in
            # `reset` because the environment was busy.
            if waiting := [freed for freed in pool._waiting.values() if not freed.is_set()]:
                waiting[0].set()
            pool._free.release()
            pool.capacity.free(self)
        if self._file:
            with contextlib.suppress(OSError):
                await asyncio.to_thread(self._file.unlink)

    async def _ask_reward(self, method: str, limit_s: float = 0.0, **arguments: Any) -> Answer:
        """Like `_ask`, for a method whose code may ask a judge model.

        It can also raise ConfigError.
        """

        def attempt(ticket: Ticket | None) -> Awaitable[Answer]:
            fields = None if ticket is None else vars(ticket)
            return self._ask(method, limit_s, ticket=fields, **arguments)

        try:
            return await with_judges(attempt)
        except NoJudge:
            # A command such as `torchtitan preview` runs no engines, so code that needs a judge
            # model has no result.
            return {"reward": None, "score": {}}

    async def _ask(self, method: str, limit_s: float = 0.0, **arguments: Any) -> Answer:
        """Call `method` in the worker, and return its answer.

        A `limit_s` of 0 stands for `environment.timeout_s`. Raises InstanceLost, or its subclass
        CallTimeout.
        """
        try:
            answer = accepted(
                await call(self._worker, method, limit_s or self._timeout_s, **arguments)
            )
        except WorkerTimeout as e:
            raise CallTimeout(f"{method}: {e} (environment.timeout_s)") from e
        except WorkerDied as e:
            self._failed = True
            raise InstanceLost(f"{method}: {e}") from e
        self.contact = Contact.of(answer)
        answer.pop("contact", None)
        if "model_error" in answer:
            self.model_error = answer.pop("model_error")
            self._pool._show_first(self.model_error, answer.pop("traceback"))
        return answer


class EnvironmentPool:
    """Starts worker processes on demand, up to `environment.workers`, and lends them to episodes.

    Create a pool with `open`. A worker keeps its environment object, and is reused for later
    episodes until one of its calls fails.
    """

    recovery: str
    """How an episode recovers from a lost worker: the value of `environment.recovery`, with
    `"auto"` replaced by the method that it selects."""

    has_reward: bool
    """Whether the environment itself gives rewards, from `step` or `get_reward`."""

    hosted_rewards: list[str]
    """The specs of the reward functions in `rl.reward` that take an `environments` argument. They
    need the episode's environment object, so they run in its worker."""

    by_column: bool
    """Whether the job has several environment factories, between which each row chooses with its
    column "environment"."""

    tools_broken = ""
    """A description of the last tool error, if a tool has failed many times and no tool has ever
    succeeded. Otherwise it is empty."""

    def __init__(
        self, resolved: Resolved, warn: Callable[[str], None], step: Callable[[], int]
    ) -> None:
        config = resolved.sections.environment
        run = resolved.run_folder
        self._config = config
        self._warn = warn
        self._step = step
        self.epochs_per_step = 0.0
        self._reward_timeout_s = resolved.sections.rl.reward_timeout_s
        self._start_timeout_s = max(START_TIMEOUT_S, config.timeout_s)
        # `close` has several stages, and each may take a quarter of `rollout.cleanup_timeout`.
        self._grace_s = resolved.sections.rollout.cleanup_timeout / 4
        self._setup = _setup(resolved)
        self.mask = Mask(config.ignored_patterns)
        automatic = "replay" if self._setup.stateful else "resume"
        self.recovery = automatic if config.recovery == "auto" else config.recovery
        self._template = Template(config.python, run.path, self._setup, self._start_timeout_s, warn)
        size = min(config.workers, open_files.raise_limit() // FILES_PER_WORKER)
        if size < config.workers:
            warn(f"only {size} of environment.workers fit the limit on open files: raise ulimit -n")
        self._free = asyncio.Semaphore(size)
        self._workers: set[Worker] = set()
        self._idle: list[Worker] = []
        self._closing: set[asyncio.Task[None]] = set()
        # These instances wait in `reset` because the environment is busy. The oldest comes first.
        self._waiting: dict[Instance, asyncio.Event] = {}
        self._progress_s = 0.0
        self._failures: Counter[str] = Counter()
        self._succeeded: set[str] = set()
        self._once = Once()
        self._closed = False
        self.capacity = Capacity(lambda e: isinstance(e, InstanceLost) and not e.worker_ended, warn)
        # Under a supervisor, a worker finishes its step even if this process dies, and leaves the
        # result in a file for the restarted role (see handover.py).
        hands_over = self.recovery == "resume" and is_supervised()
        self._job = ProcessId.of(os.getppid()) if hands_over else None
        self._folder = plugins_folder(run) / "steps"
        self._inherited: set[Path] = set()

    @classmethod
    async def open(
        cls, resolved: Resolved, warn: Callable[[str], None], step: Callable[[], int] = lambda: 0
    ) -> EnvironmentPool:
        """Create a pool, and check that a worker can import and construct the environment.

        Args:
            resolved: The job's configuration.
            warn: Shows a warning to the user.
            step: Returns the last committed training step, which reward functions can read.

        Raises:
            ConfigError: The environment cannot be loaded, or does not suit the configuration.
        """
        pool = cls(resolved, warn, step)
        key = resolved.sections.environment.key
        async with contextlib.AsyncExitStack() as stack:
            stack.push_async_callback(pool.close)
            try:
                await pool._probe(reward_specs(resolved.sections.rl.reward or []))
            except (WorkerDied, WorkerTimeout, OSError) as e:
                named = str(e).startswith(("environment.", "rl.reward"))
                problem = str(e) if named else f"{key} = {resolved.get(key)!r}: {e}"
                may_pass = is_transient(e) or isinstance(e, WorkerTimeout)
                raise ConfigError(transient_if(may_pass, problem)) from e
            if pool._job:
                max_age_s = UNCLAIMED_S + pool._config.timeout_s
                pool._inherited = await asyncio.to_thread(handover.prepare, pool._folder, max_age_s)
            stack.pop_all()
        return pool

    async def acquire(self, *, fresh: bool = False) -> Instance:
        """Wait until a worker is free, and return it as an instance that is not reset yet.

        Callers are served in the order of their arrival. With `fresh`, a new worker replaces an
        idle one, whose network connections may date from before an outage. Raises InstanceLost if
        no worker can be started.
        """
        await self._free.acquire()
        try:
            if fresh and self._idle:
                await self._retire([self._idle.pop(0)])
            while self._idle and not fresh:
                with contextlib.suppress(WorkerDied, WorkerTimeout):
                    return await self._hand_out(self._idle.pop(), self._config.timeout_s)
            return await self._hand_out(await self._fork(), self._start_timeout_s)
        except BaseException as e:
            self._free.release()
            if isinstance(e, WorkerDied | WorkerTimeout | OSError):
                raise NoInstance(f"cannot start a worker: {e}") from e
            raise

    async def start(
        self, reset: Callable[[Instance], Awaitable[T]], *, fresh: bool = False
    ) -> tuple[Instance, T]:
        """Acquire an instance, call `reset` on it, and return the instance with that call's result.

        A failure may only mean that the environment's server is full. So while other episodes hold
        instances, this waits and tries again. Otherwise it raises InstanceLost.
        """

        async def attempt(fresh: bool) -> tuple[Instance, T]:
            instance = await self.acquire(fresh=fresh)
            try:
                return instance, await reset(instance)
            except BaseException:
                instance.release()
                raise

        return await self.capacity.enter(attempt, fresh=fresh)

    async def close(self) -> None:
        """Stop all workers, after giving the released episodes a short time to close."""
        self._closed = True
        if self._closing:
            await asyncio.wait(self._closing, timeout=self._grace_s)
        for task in self._closing:
            task.cancel()
        await self._retire(list(self._workers))
        await self._template.close()
        if self._job:
            await asyncio.to_thread(shutil.rmtree, self._folder, ignore_errors=True)

    async def _probe(self, rewards: list[str]) -> None:
        """Construct the environment in a first worker, to learn whether it gives rewards and
        snapshots, and which of the reward functions in `rewards` need its instance.

        Raises ConfigError if the chosen recovery cannot work.
        """
        rewards = [
            spec
            for spec in rewards
            if self._setup.stateful
            and not PluginSpec.parse(spec).location.startswith("torchtitan_rl_ft.")
        ]
        try:
            worker, found = await self._describe(rewards)
        except WorkerRefused:
            raise
        except WorkerDied:
            # The worker may have been killed from outside, so try once more.
            worker, found = await self._describe(rewards)
        if self._setup.snapshots and not found["snapshots"]:
            raise ConfigError(
                f"environment.recovery = 'resume' would lose the state of {self._config.key}, "
                "which lacks state_dict() and load_state_dict(): add them, or choose 'replay' or "
                "'abandon'"
            )
        self.has_reward = found["has_reward"]
        self.by_column = found["by_column"]
        self.hosted_rewards = self._setup.rewards = found["hosted"]
        if rewards == self.hosted_rewards:
            self._idle.append(worker)
        else:
            # This worker has imported reward functions that the other workers will not import. Stop
            # it, so that every episode runs in the same kind of process.
            await self._retire([worker])

    async def _describe(self, rewards: list[str]) -> tuple[Worker, Answer]:
        worker = await self._fork()
        answer = await call(worker, "describe", self._start_timeout_s, rewards=rewards)
        return worker, accepted(answer)

    async def _fork(self) -> Worker:
        worker = await self._template.fork(detach=self._job is not None)
        self._workers.add(worker)
        return worker

    async def _hand_out(self, worker: Worker, timeout_s: float) -> Instance:
        """Have `worker` construct its environment, and return it as an instance.

        A reused worker has its environment already, so the call only proves that it is alive. A
        worker that fails the call is stopped.
        """
        try:
            accepted(await call(worker, "construct", timeout_s))
        except BaseException:
            await self._retire([worker])
            raise
        return Instance(self, worker)

    async def _retire(self, workers: list[Worker]) -> None:
        """Give `workers` a short time to run their clean-up, and then kill them."""
        quitting = [call(w, "quit", self._start_timeout_s) for w in workers if w.ready]
        await wait_up_to(asyncio.gather(*quitting, return_exceptions=True), self._grace_s)
        await kill(workers)
        self._workers.difference_update(workers)

    def _count_call(self, tool: str, failure: Answer | None) -> None:
        """Record the outcome of one tool call, where `failure` is None for a success.

        Warn at a tool's first failure, and again if it has failed many times without a success.
        """
        if failure is None:
            self._succeeded.add(tool)
            self.tools_broken = ""
            return
        self._failures[tool] += 1
        count = self._failures[tool]
        error = failure["error"]
        if count >= NEVER_SUCCEEDS_CALLS and not self._succeeded:
            self.tools_broken = f"no call has succeeded; the tool {tool} {error}"
        if count == 1:
            logger.info("the tool %s failed:\n%s", tool, failure["traceback"])
            self._warn(f"the tool {tool} {error}. The model gets such errors as the result")
        elif count == NEVER_SUCCEEDS_CALLS and tool not in self._succeeded:
            self._warn(f"the tool {tool} has failed in all of its {count} calls. The last {error}")

    def _show_first(self, error: str, traceback: str) -> None:
        """Warn about the first error that counts as the model's failure, because its real cause may
        be a bug in the user's agent.

        The console shows only the first line of a warning, so that line includes a short form of
        the stack.
        """
        if not self._once.first("model"):
            return
        found = re.findall(r'File "(.+)", line (\d+), in (.+)', traceback)
        frames = [
            f"{Path(file).name}:{line} in {name}"
            for file, line, name in reversed(found)
            if not re.search(r"/(torchtitan_rl_ft/environments|asyncio)/", file)
        ]
        if len(frames) > 7:
            frames = [*frames[:3], "...", *frames[-3:]]
        where = f", at {' <- '.join(frames)}" if frames else ""
        self._warn(
            f"the first error that counts as the model's failure: {error}{where}. "
            f"Check that it is no bug in {self._config.key}; "
            f"rollout's log has every traceback\n{traceback}"
        )

    def _close_failed(self, error: InstanceLost) -> None:
        """Report that an environment's `close` has failed: as a warning the first time, and later
        only in the log."""
        report = self._warn if self._once.first("close") else logger.info
        report(f"{self._config.key} failed after an episode, and its worker is replaced: {error}")


def _setup(resolved: Resolved) -> Setup:
    """Return the settings with which each worker loads the environment and its rewards."""
    config = resolved.sections.environment
    stateful = config.sets_task
    return Setup(
        source={
            "adapter": config.adapter,
            "name": config.agent or config.factory,
            "tools": config.tool_specs,
            "max_turns": config.max_turns,
            "options": config.options,
            "restarted": start_count() > 1,
        },
        stateful=stateful,
        snapshots=stateful and config.recovery == "resume",
        max_chars=MAX_TOKEN_CHARS * config.max_observation_tokens,
        replay_ignore=config.ignored_patterns,
        timeout_s=config.timeout_s,
        rewards=[],
        reward_context={
            "seed": resolved.sections.rl.seed,
            "model_path": str(model_folder(resolved)),
            "args": {"num_rollout": resolved.get("training.steps")},
        },
    )
