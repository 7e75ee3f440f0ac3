"""The worker processes that host a job's environment, one for each running episode."""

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
"""The least time that an import or a constructor gets."""

FILES_PER_WORKER = 4
"""Its socket, its pidfd, its episode's request to serving, and one for the rest of the role."""

MAX_TOKEN_CHARS = 128
"""Workers cut an observation to this many characters for each token that it may have."""

BUSY_RETRY_S = 0.05
MAX_BUSY_RETRY_S = 5.0
UNCLAIMED_S = 3600.0
NEVER_SUCCEEDS_CALLS = 32


class InstanceLost(Exception):
    """The worker ended, or the environment raised. The message says what and where."""

    @property
    def contact(self) -> Contact:
        """What the failed call has met on the network."""
        cause = self.__cause__
        return cause.contact if isinstance(cause, WorkerDied | WorkerTimeout) else Contact()

    @property
    def blameless(self) -> bool:
        """Whether the model cannot be at fault."""
        return isinstance(self.__cause__, Disconnected | Unserved)

    @property
    def worker_ended(self) -> bool:
        return type(self.__cause__) is WorkerDied

    @property
    def killed(self) -> bool:
        """By SIGKILL or in an unknown way, so probably from outside."""
        return self.worker_ended and str(self).endswith(("SIGKILL)", "ended"))


class NoInstance(InstanceLost):
    """The worker or the constructor failed, before either saw a row."""


class CallTimeout(InstanceLost):
    """A call exceeded environment.timeout_s, and its worker was killed."""


@dataclass(frozen=True)
class Step:
    messages: list[Message]
    reward: float | None
    done: bool
    snapshot: str | None
    """Only with the recovery "resume", of an environment that has `state_dict`."""

    ask: Ask | None = None
    """Only from an agent that goes on."""

    error: str = ""
    """The text of a ModelError, which ends the episode."""

    digest: str = ""
    """`Mask.digest` of the messages before they were shortened."""

    unreachable: str = ""
    """The error of a tool whose service failed. It is among the messages too."""

    contact: Contact = field(default_factory=Contact)


class Instance:
    """One episode's environment. Methods raise InstanceLost; only `release` may follow that."""

    def __init__(self, pool: EnvironmentPool, worker: Worker) -> None:
        self._pool = pool
        self._worker = worker
        self._timeout_s = pool._config.timeout_s
        self._failed = False
        self._released = False
        self._file: Path | None = None
        self.first_ask: Ask | None = None
        """An agent's, after `reset`."""
        self.model_error = ""
        """The text of a ModelError in `step` or `get_reward`."""
        self.contact = Contact()
        """What the last call has met on the network. `finish` counts as one call."""

    async def reset(
        self, row: dict[str, Any], seed: int, expected: str = ""
    ) -> tuple[list[Message], list[Tool]]:
        """Waits while the environment is busy. For `expected`, see `Cue`."""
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
        """After `reset`."""
        await self._ask("restore", snapshot=snapshot)

    async def step(self, message: Message, episode: str, turn: int, cue: Cue | None = None) -> Step:
        """`episode` is a unique id, and `turn` counts from 1. Adds the ids of the calls."""
        pool = self._pool
        answer = None
        if calls := message.get("tool_calls"):
            calls = [{**each, "id": f"{episode}-{turn}-{i}"} for i, each in enumerate(calls)]
            message = {**message, "tool_calls": calls}
        request: dict[str, Any] = {"message": message, "turn": turn, "file": None}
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
            # An address that the model has chosen says nothing about the tool's own service.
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
        return (await self._ask_reward("get_reward"))["reward"]

    async def finish(
        self, prompt: Prompt, response: Response, outages: Outages | None = None
    ) -> tuple[float | None, dict[str, Score]]:
        """The result of `get_reward`, and that of each hosted reward by its spec. With `outages`,
        those wait for their services, which can raise ServiceDown."""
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
                if outages and e.contact.used:  # the episode decides, with a new instance
                    raise
                scores[spec] = Score(error=f"timed out after {limit_s:g} s (rl.reward_timeout_s)")
                break
        return reward, scores

    async def _score(self, call: Call | None, limit_s: float, **arguments: Any) -> Score:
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
        earlier = self.contact
        answer = await self._ask_reward("score", limit_s, **arguments)
        if failed := answer.get("failure"):
            score = Score.failed(failed["error"], Contact.of(failed))
        else:
            score = Score(**answer["score"], contact=self.contact)
        if earlier.used or score.error:
            self.contact = earlier
        return score

    def release(self) -> None:
        """Close the episode in the background, then free the worker. Never raises."""
        if not (self._released or self._pool._closed):
            self._released = True
            task = asyncio.create_task(self._close())
            self._pool._closing.add(task)
            task.add_done_callback(self._pool._closing.discard)

    async def _close(self) -> None:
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
            if waiting := [freed for freed in pool._waiting.values() if not freed.is_set()]:
                waiting[0].set()
            pool._free.release()
            pool.capacity.free(self)
        if self._file:
            with contextlib.suppress(OSError):
                await asyncio.to_thread(self._file.unlink)

    async def _ask_reward(self, method: str, limit_s: float = 0.0, **arguments: Any) -> Answer:
        """`_ask` for code that may ask a judge. Also raises ConfigError."""

        def attempt(ticket: Ticket | None) -> Awaitable[Answer]:
            fields = None if ticket is None else vars(ticket)
            return self._ask(method, limit_s, ticket=fields, **arguments)

        try:
            return await with_judges(attempt)
        except NoJudge:
            return {"reward": None, "score": {}}

    async def _ask(self, method: str, limit_s: float = 0.0, **arguments: Any) -> Answer:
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
    recovery: str
    """environment.recovery, with "auto" resolved."""

    has_reward: bool
    """The environment itself gives rewards, from `step` or `get_reward`."""

    hosted_rewards: list[str]
    """The specs in rl.reward that take `environments`, and so run in these workers."""

    by_column: bool
    """The column "environment" chooses between several factories."""

    tools_broken = ""
    """The last error, if many calls have raised and no tool has ever returned."""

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
        self._grace_s = resolved.sections.rollout.cleanup_timeout / 4  # for each stage of `close`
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
        self._waiting: dict[Instance, asyncio.Event] = {}  # for a busy environment, oldest first
        self._progress_s = 0.0
        self._failures: Counter[str] = Counter()
        self._succeeded: set[str] = set()
        self._once = Once()
        self._closed = False
        self.capacity = Capacity(lambda e: isinstance(e, InstanceLost) and not e.worker_ended, warn)
        # Under a supervisor, a step outlives this process and is handed over to the next.
        hands_over = self.recovery == "resume" and is_supervised()
        self._job = ProcessId.of(os.getppid()) if hands_over else None
        self._folder = plugins_folder(run) / "steps"
        self._inherited: set[Path] = set()

    @classmethod
    async def open(
        cls, resolved: Resolved, warn: Callable[[str], None], step: Callable[[], int] = lambda: 0
    ) -> EnvironmentPool:
        """Import the environment. `step` gives the last committed step. Raises ConfigError."""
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
        """Wait for a worker, first come first served. A `fresh` one replaces an idle one, whose
        connections may date from before an outage. Raises InstanceLost."""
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
        """Acquire an instance and `reset` it. A failure is waited out while other episodes hold
        instances. Raises InstanceLost."""

        async def attempt(fresh: bool) -> tuple[Instance, T]:
            instance = await self.acquire(fresh=fresh)
            try:
                return instance, await reset(instance)
            except BaseException:
                instance.release()
                raise

        return await self.capacity.enter(attempt, fresh=fresh)

    async def close(self) -> None:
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
        """Make a first instance, and find the rewards that need one."""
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
        except WorkerDied:  # it may have been killed from outside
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
        else:  # it has imported more than the other workers will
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
        """A worker that has its instance already only proves that it lives."""
        try:
            accepted(await call(worker, "construct", timeout_s))
        except BaseException:
            await self._retire([worker])
            raise
        return Instance(self, worker)

    async def _retire(self, workers: list[Worker]) -> None:
        quitting = [call(w, "quit", self._start_timeout_s) for w in workers if w.ready]
        await wait_up_to(asyncio.gather(*quitting, return_exceptions=True), self._grace_s)
        await kill(workers)
        self._workers.difference_update(workers)

    def _count_call(self, tool: str, failure: Answer | None) -> None:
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
        """It may be a bug in the agent. The console shows only a warning's first line."""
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
        report = self._warn if self._once.first("close") else logger.info
        report(f"{self._config.key} failed after an episode, and its worker is replaced: {error}")


def _setup(resolved: Resolved) -> Setup:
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
