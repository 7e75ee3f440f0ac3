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
import shutil
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

from torchtitan_rl_ft.base.concurrency.repeats import Once, doubling
from torchtitan_rl_ft.base.concurrency.tasks import wait_up_to
from torchtitan_rl_ft.base.exit_codes import is_transient, transient_if
from torchtitan_rl_ft.base.host import open_files
from torchtitan_rl_ft.base.liveness import clock
from torchtitan_rl_ft.base.run_folder import ProcessId, is_supervised, start_count
from torchtitan_rl_ft.config.derived.cleanup import user_cleanup_s
from torchtitan_rl_ft.config.derived.groups import takes_versions
from torchtitan_rl_ft.config.derived.model_folder import model_folder
from torchtitan_rl_ft.config.derived.plugin_spec import PluginSpec
from torchtitan_rl_ft.config.derived.set_rewards import job_reward_specs, spec_keys, with_own_keys
from torchtitan_rl_ft.config.errors import ConfigError
from torchtitan_rl_ft.config.sections.environment import EnvironmentSection
from torchtitan_rl_ft.task.environments import handover
from torchtitan_rl_ft.task.environments.asking import Ask, Cue, Rules
from torchtitan_rl_ft.task.environments.gate import Gate
from torchtitan_rl_ft.task.environments.hosting import Answer, Setup
from torchtitan_rl_ft.task.environments.masking import Mask
from torchtitan_rl_ft.task.environments.processes import Template, accepted, call
from torchtitan_rl_ft.task.environments.protocol import Message, Tool
from torchtitan_rl_ft.task.environments.tool_record import ToolRecord
from torchtitan_rl_ft.task.environments.worker import OVERTIME_S
from torchtitan_rl_ft.task.plugins.controls import Control
from torchtitan_rl_ft.task.plugins.failures import Failure
from torchtitan_rl_ft.task.plugins.forks.client import advice_on_timeouts
from torchtitan_rl_ft.task.plugins.protocols import Prompt, Response
from torchtitan_rl_ft.task.plugins.typed_json import split
from torchtitan_rl_ft.task.plugins.workers.channel import WorkerTimeout
from torchtitan_rl_ft.task.plugins.workers.process import (
    Cleanup,
    Worker,
    WorkerDied,
    WorkerRefused,
    kill,
)
from torchtitan_rl_ft.task.rewards.questions import NoJudge, Ticket, with_judges
from torchtitan_rl_ft.task.rewards.scores import Score
from torchtitan_rl_ft.task.rewards.weighted import reward_turn

if TYPE_CHECKING:
    from torchtitan_rl_ft.config.resolve import Resolved

logger = logging.getLogger(__name__)


START_TIMEOUT_S = 300.0
"""The time limit for importing or constructing an environment, unless `environment.timeout_s` is
longer."""

FILES_PER_WORKER = 4
"""The number of file descriptors to budget for each worker: its socket, its pidfd, its episode's
connection to serving, and one spare for the rest of the role."""

MAX_TOKEN_CHARS = 128
"""A generous bound on the characters in one token. Workers have no tokenizer, so they cut an
observation to this many characters for each token of `environment.max_observation_tokens`."""

IDLE = "a worker without an episode"

BUSY_RETRY_S = 0.05
MAX_BUSY_RETRY_S = 5.0
UNCLAIMED_S = 3600.0
"""How long a step's result is kept on disk for a restarted rollout role to collect, beyond the
step's own time limit."""


class InstanceLost(Exception):
    """An episode's environment cannot be used any more, because its worker has ended or its code
    has raised.

    `killed` says that the worker ended by SIGKILL or with an unknown status, as after a kill from
    outside. `disconnected` says that the code has raised `ConnectionError` or `Busy`, or an error
    that wraps one. Any other call may have reached its service, and had its side effects.
    """

    def __init__(
        self, failure: Failure, *, killed: bool = False, disconnected: bool = False
    ) -> None:
        super().__init__(failure.error)
        self.failure, self.killed, self.disconnected = failure, killed, disconnected

    @classmethod
    def of(cls, what: str, error: Exception, *, disconnected: bool = False) -> InstanceLost:
        """From the error of a worker's call. `what` names the call."""
        known = error.failure if isinstance(error, WorkerRefused) else Failure("")
        failure = replace(known, error=f"{what}: {error}")
        killed = type(error) is WorkerDied and str(error).endswith(("SIGKILL)", "ended"))
        return cls(failure, killed=killed, disconnected=disconnected)

    def is_like(self, other: InstanceLost) -> bool:
        """Return whether the same method has failed in the same way. An error's text begins with
        the method and the exception's class, each before a colon."""
        same_kind = str(self).split(":")[:2] == str(other).split(":")[:2]
        return same_kind and self.failure.blameless == other.failure.blameless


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

    digest: str = ""
    """A hash of the messages before they were shortened (see `Mask.digest`). A recovery compares it
    to tell whether a repeated step gave the same result."""

    extras: dict[str, float] = field(default_factory=dict)
    """The figures that the step has reported beside its reward."""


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
        self.hash_seed = ""
        """The worker's `seeding.hash_seed`. `reset` sets it."""
        self.model_error = ""
        """The message of a ModelError that `get_reward` has raised, or else empty."""
        self.extras: dict[str, float] = {}
        """The figures that `get_reward` has reported beside the reward."""
        self.turn, self.done = 0, False
        """The number of the last reply that `step` has answered, and whether it ended the task."""

    @property
    def is_reset(self) -> bool:
        return self in self._pool._holders

    def name(self, episode: str) -> None:
        """Say how to name the episode if its worker has to be killed."""
        self._worker.work = episode

    async def reset(
        self, row: dict[str, Any], seed: int, expected: str = "", ticket: Ticket | None = None
    ) -> tuple[list[Message], list[Tool]]:
        """Begin an episode for the data `row`, and return its first messages and its tools.

        If the environment reports that it is busy, this tries again as long as other episodes hold
        instances and advance. When an agent's episode is repeated, `expected` identifies the first
        request that the journal has of it (see `Cue.expected`). `ticket` lets an agent count tokens
        and ask frozen groups.
        """
        pool = self._pool
        began_s = clock.now()
        pauses = doubling(BUSY_RETRY_S, MAX_BUSY_RETRY_S)
        row, types = split(row)
        arguments = {"row": row, "types": types, "seed": seed}
        line = vars(ticket) if ticket else None
        try:
            while True:
                answer = await self._ask("reset", expected=expected, line=line, **arguments)
                if "busy" not in answer:
                    break
                limit_s = self._timeout_s if pool._holders else MAX_BUSY_RETRY_S
                if clock.now() - max(began_s, pool._progress_s) > min(limit_s, self._timeout_s):
                    error = f"reset: the environment stays busy: {answer['busy']}"
                    raise InstanceLost(Failure(error, blameless=True))
                freed = pool._waiting[self] = asyncio.Event()
                await wait_up_to(freed.wait(), next(pauses))
        finally:
            pool._waiting.pop(self, None)
        pool._progress_s = clock.now()
        pool._holders.add(self)
        pool.control.offer(lambda: arguments)
        self.first_ask = Ask(**answer["ask"]) if answer["ask"] else None
        self.hash_seed = answer["hash_seed"]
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
        calls = message.get("tool_calls")
        if calls:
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
        broken = pool.tools.add(answer.pop("calls"))
        if broken:
            self._failed = True  # a new worker may repair the tool
            raise InstanceLost(replace(broken, error=f"step: {broken.error}"))
        self.turn, self.done = turn, answer["done"]
        ask = answer["ask"] and Ask(**answer["ask"])
        return Step(
            answer["messages"],
            answer["reward"],
            answer["done"],
            answer["snapshot"],
            ask,
            answer["digest"],
            answer.get("extras", {}),
        )

    async def get_reward(self) -> float | None:
        """Return the environment's final reward, or None if it gives none."""
        answer = await self._ask_reward("get_reward")
        self.extras = answer.get("extras", {})
        self.model_error = answer.get("model_error", "")
        if self.model_error and self._pool._once.first("limit"):
            self._pool._warn(
                f"{self.model_error}. An agent that fails at a limit gives no reward: catch the "
                "error and return one, or set environment.error_reward"
            )
        return answer["reward"]

    async def score(self, spec: str, prompt: Prompt, response: Response) -> Score | Failure:
        """Call one of `pool.hosted_rewards` on the finished episode. If the function raises, the
        instance stays usable."""
        pool = self._pool
        request = {
            "prompt": prompt.to_json(),
            "prompt_ids": [],
            "responses": [vars(response)],
            "sample": 0,
            "step": pool._step(),
            "epochs_per_step": pool.epochs_per_step,
        }
        async with pool.reward_turn or contextlib.nullcontext():
            answer = await self._ask_reward(
                "score", pool._reward_timeout_s, spec=spec, request=request
            )
        return Failure.of(answer["failure"]) if "failure" in answer else Score(**answer["score"])

    def release(self) -> None:
        """End the episode in the background, and then return its worker to the pool.

        This never raises, and a second call does nothing.
        """
        if not (self._released or self._pool._closed):
            self._released = True
            task = asyncio.create_task(self._close())
            self._pool._closing[task] = self._worker
            task.add_done_callback(self._pool._closing.pop)

    async def _close(self) -> None:
        """Call the environment's `close`.

        Then keep the worker for another episode, or stop it if one of its calls has failed or was
        cancelled.
        """
        pool = self._pool
        worker = self._worker
        try:
            is_spent = False
            if worker.ready and worker.id.alive():
                try:
                    is_spent = "spent" in await self._ask("close", pool._cleanup_s)
                except InstanceLost as e:
                    if not e.failure.timed_out:  # or else its kill has been reported
                        pool._close_failed(e)
            if worker.ready and not (self._failed or is_spent or pool._closed):
                worker.work = IDLE
                pool._idle.append(worker)
            else:
                await pool._retire([worker], interrupt=is_spent)
        finally:
            # This episode has freed its resources, so wake the episode that has waited longest in
            # `reset` because the environment was busy.
            waiting = [freed for freed in pool._waiting.values() if not freed.is_set()]
            if waiting:
                waiting[0].set()
            pool._free.release()
            if self in pool._holders:
                pool._holders.remove(self)
                pool._progress_s = clock.now()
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

        A `limit_s` of 0 stands for `environment.timeout_s`. Raises InstanceLost.
        """
        answer: Answer = {}
        try:
            answer = await call(self._worker, method, limit_s or self._timeout_s, **arguments)
            return accepted(answer)
        except WorkerTimeout as e:
            key = "rl.reward_timeout_s" if method == "score" else "environment.timeout_s"
            error = f"{method}: {e} ({key}){advice_on_timeouts()}"
            raise InstanceLost(Failure(error, timed_out=True)) from e
        except WorkerDied as e:
            self._failed = True
            raise InstanceLost.of(method, e, disconnected=answer.get("disconnected", False)) from e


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

    def __init__(
        self, resolved: Resolved, warn: Callable[[str], None], step: Callable[[], int]
    ) -> None:
        config = resolved.sections.environment
        run = resolved.run_folder
        self._config = config
        self.plugins = [config.key, *(spec for _, spec in config.plugins)]
        """Names the environment's code to the job, if it fails."""
        self._warn = warn
        self._step = step
        self.epochs_per_step = 0.0
        self._reward_timeout_s = resolved.sections.rl.reward_timeout_s
        self._start_timeout_s = max(START_TIMEOUT_S, config.timeout_s)
        self._setup = _setup(resolved)
        self._cleanup_s = self._setup.cleanup_s
        self.mask = Mask(config.ignored_patterns)
        automatic = "replay" if self._setup.stateful else "resume"
        self.recovery = automatic if config.recovery == "auto" else config.recovery
        self._template = Template(config.python, run.path, self._setup, self._start_timeout_s, warn)
        self._template.cleanup = Cleanup(
            self._cleanup_s, lambda text: warn(f"{config.key}: {text}")
        )
        size = min(config.workers, open_files.raise_limit() // FILES_PER_WORKER)
        if size < config.workers:
            warn(f"only {size} of environment.workers fit the limit on open files: raise ulimit -n")
        self._free = asyncio.Semaphore(size)
        self._workers: set[Worker] = set()
        self._idle: list[Worker] = []
        self._closing: dict[asyncio.Task[None], Worker] = {}
        # These instances wait in `reset` because the environment is busy. The oldest comes first.
        self._waiting: dict[Instance, asyncio.Event] = {}
        self._progress_s = 0.0
        self.tools = ToolRecord(warn, resolved.sections.rl.check_reward, step)
        self._once = Once()
        self._closed = False
        self._holders: set[Instance] = set()
        self.control = Control(self._resets)
        self.reward_turn = reward_turn(resolved.sections.rl)
        # Under a supervisor, a worker finishes its step even if this process dies, and leaves the
        # result in a file for the restarted role (see handover.py).
        hands_over = self.recovery == "resume" and is_supervised()
        self._job = ProcessId.of(os.getppid()) if hands_over else None
        self._folder = run.plugins / "steps"
        self._inherited: set[Path] = set()
        self._gate: Gate | None = None

    @classmethod
    async def open(
        cls,
        resolved: Resolved,
        warn: Callable[[str], None],
        step: Callable[[], int] = lambda: 0,
        rewards: Sequence[str] | None = None,
    ) -> EnvironmentPool:
        """Create a pool, and check that a worker can import and construct the environment.

        Args:
            resolved: The job's configuration.
            warn: Shows a warning to the user.
            step: Returns the last committed training step, which reward functions can read.
            rewards: The specs of the rewards of its episodes. By default, all of the job's.

        Raises:
            ConfigError: The environment cannot be loaded, or does not suit the configuration.
        """
        pool = cls(resolved, warn, step)
        key = resolved.sections.environment.key
        async with contextlib.AsyncExitStack() as stack:
            stack.push_async_callback(pool.close)
            if pool._config.endpoint_address and pool._config.has_endpoint:
                pool._gate = Gate(pool._config.endpoint_address)
                pool._setup.gate = pool._gate.address
            try:
                specs = job_reward_specs(resolved.sections) if rewards is None else rewards
                await pool._probe(list(dict.fromkeys(specs)))
            except (WorkerDied, WorkerTimeout, OSError) as e:
                if isinstance(e, WorkerRefused):
                    logger.info("the environment failed to load:\n%s", e.failure.traceback)
                    e.plugins = e.plugins or pool.plugins
                named = str(e).startswith(("environment.", "rl.reward"))
                problem = str(e) if named else f"{key} = {resolved.get(key)!r}: {e}"
                problem = with_own_keys(problem, spec_keys(resolved.sections))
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
                raise InstanceLost.of("cannot start a worker", e) from e
            raise

    async def _resets(self, arguments: dict[str, Any]) -> bool:
        """Return whether a reset that has worked before works in a new worker. That worker is not
        one of `environment.workers`, because waiting episodes may hold all of them."""
        if self._closing:  # the episode that has just failed may hold a server's last place
            await asyncio.wait(self._closing)
        try:
            worker = await self._fork()
            try:
                accepted(await call(worker, "construct", self._start_timeout_s))
                answer = await call(worker, "reset", self._config.timeout_s, **arguments)
                return "busy" not in accepted(answer)
            finally:
                await self._retire([worker], interrupt=True)  # an agent now waits for its reply
        except (WorkerDied, WorkerTimeout, OSError):
            return False

    async def close(self) -> None:
        """Have all workers clean up at the same time, and stop them."""
        self._closed = True
        others = self._workers.difference(self._closing.values())
        idle = others.intersection(self._idle)
        playing = self._retire([*others - idle], interrupt=True)
        await asyncio.gather(self._retire([*idle]), playing, *self._closing)
        await self._template.close()
        if self._gate:
            await self._gate.close()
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
        worker.work = IDLE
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

    async def _retire(self, workers: list[Worker], *, interrupt: bool = False) -> None:
        """Have `workers` clean up, and then kill them. Running calls are interrupted."""
        await asyncio.gather(
            *(self._quit(w) if w.ready and w.usable and not interrupt else w.end() for w in workers)
        )
        await kill(workers)
        self._workers.difference_update(workers)

    async def _quit(self, worker: Worker) -> None:
        """Have `worker` close its environment and its rewards. Warn of the first failure."""
        try:
            accepted(await call(worker, "quit", self._cleanup_s))
        except WorkerTimeout:  # its kill has been reported
            pass
        except WorkerRefused as e:
            report = self._warn if self._once.first("close") else logger.info
            report(f"{self._config.key}: the clean-up of a worker has failed: {e}")
        except WorkerDied as e:  # it may have been killed before this request
            logger.info("a worker has not finished its clean-up: %s", e)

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
        cleanup_s=user_cleanup_s(resolved.sections.rollout.cleanup_timeout),
        rules=vars(_rules_of(config)),
        frozen_groups=[g.name for g in resolved.sections.rollout.groups if not takes_versions(g)],
        rewards=[],
        reward_context={
            "seed": resolved.sections.rl.seed,
            "model_path": str(model_folder(resolved)),
            "args": {"num_rollout": resolved.get("training.steps")},
        },
    )


def _rules_of(config: EnvironmentSection) -> Rules:
    policy = config.policy
    return Rules(
        config.keep_thinking, config.ignore_parameters, policy.serves, policy.reads_parameters
    )
