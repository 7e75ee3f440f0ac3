"""Reward functions, called in worker processes or in this process."""

from __future__ import annotations

import asyncio
import contextlib
import functools
import inspect
import json
import logging
import os
import sys
from collections.abc import AsyncGenerator, Awaitable, Callable, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, Protocol

from torchtitan_rl_ft.config.errors import ConfigError
from torchtitan_rl_ft.exit_codes import like
from torchtitan_rl_ft.host import open_files
from torchtitan_rl_ft.images.packs import ImageLost
from torchtitan_rl_ft.plugins.awaiting import is_async
from torchtitan_rl_ft.plugins.guard import Launch
from torchtitan_rl_ft.plugins.loading import describe_error
from torchtitan_rl_ft.plugins.network import Contact, Trace
from torchtitan_rl_ft.plugins.protocols import PluginContext, Prompt, Response, Reward
from torchtitan_rl_ft.plugins.time_limit import call_limit
from torchtitan_rl_ft.plugins.workers.channel import WorkerTimeout
from torchtitan_rl_ft.plugins.workers.child import failure
from torchtitan_rl_ft.plugins.workers.process import WorkerDied, WorkerRefused
from torchtitan_rl_ft.rewards import call_state
from torchtitan_rl_ft.rewards.conventions import NATIVE, native_caller
from torchtitan_rl_ft.rewards.images import RewardImages
from torchtitan_rl_ft.rewards.judge import Ticket, holding
from torchtitan_rl_ft.rewards.pool import Questions, WorkerPool
from torchtitan_rl_ft.rewards.questions import NoJudge, with_judges
from torchtitan_rl_ft.rewards.scores import Score
from torchtitan_rl_ft.rewards.threads import DaemonThreads

logger = logging.getLogger(__name__)

MAX_DEFAULT_WORKERS = 8
DEFAULT_CONCURRENCY = 256
THREADS = min(32, (os.cpu_count() or 1) + 4)  # as in asyncio's default executor

CROWDED = (
    "a call timed out beside many others, and finished when it was repeated. If calls slow each "
    "other down, lower rl.reward_concurrency"
)
ON_GPU = (
    "each worker (rl.reward_workers) takes GPU memory that the job has not planned for, and "
    '"cuda" is a GPU of the job. Use the CPU, or a GPU that no engine or trainer has '
    "(docs/reference/rewards.md#reward-models)"
)
CHANGES_ARGUMENTS = (
    "a function changes its arguments, and as in TRL the later ones see that. If they should not, "
    "set rl.isolate_rewards = true"
)
MISLEADING_PATHS = (
    "a function uses the text of a relative image path, which does not open from the working "
    "folder. That is right if it adds its own folder. Otherwise, open os.path.abspath(path), or "
    "start the job in the folder where the paths start (docs/reference/images.md#relative-paths)"
)

Start = Callable[[Prompt, Launch], Awaitable[asyncio.Future[Any]]]
"""Starts an in-process call: `CallGuard.start` for one function, or `unguarded`."""


async def unguarded(prompt: Prompt, launch: Launch) -> asyncio.Future[Any]:
    return launch()


class RewardFailed(Exception):
    """An in-process reward or the filter raised, was late, or returned something invalid."""

    scores: list[Score] | None = None
    """One per response, unless the whole call failed."""


class RewardFunction(Protocol):
    convention: str
    batched: bool

    async def scores(self, prompt: Prompt, responses: Sequence[Response]) -> list[Score]:
        """One score per response. Raises RewardFailed."""
        ...

    async def close(self) -> None: ...


class InProcessReward:
    """A `(prompt, response)` plug-in, which may share state with the data source and the filter."""

    convention: str = NATIVE.name
    batched: bool = False

    def __init__(
        self,
        reward: Reward,
        timeout_s: float,
        start: Start = unguarded,
        concurrency: int = 0,
        images: RewardImages | None = None,
    ) -> None:
        """`timeout_s` limits the calls for one group together, from when they start."""
        self._reward, self._timeout_s, self._start = reward, timeout_s, start
        self._caller, self._images = native_caller(reward), images
        self.is_async = is_async(reward)
        most = concurrency or DEFAULT_CONCURRENCY
        self._most = most if self.is_async else min(most, THREADS)
        self._threads, self._free = DaemonThreads(), asyncio.Semaphore(self._most)
        self._line = asyncio.Lock()

    async def scores(self, prompt: Prompt, responses: Sequence[Response]) -> list[Score]:
        run = self._on_loop if self.is_async else self._in_thread
        traces = [Trace() for _ in responses]
        try:
            scores = await with_judges(functools.partial(run, prompt, responses, traces))
        except TimeoutError:
            # The limit is the group's, so only a call of its own shows that a response hangs.
            contacts = (each.contact.at_timeout() for each in traces)
            contact = max(contacts, key=lambda each: (each.failed, each.used))
            error = f"no reward within {self._timeout_s:g} s"
            scores = [Score.failed(error, contact, hung=len(responses) == 1)] * len(responses)
        finally:
            for trace in traces:
                trace.close()
        if self._images and self._images.lost:
            raise ImageLost(self._images.lost)
        if errors := [score for score in scores if score.error]:
            failed = RewardFailed(errors[0].error)
            failed.scores = scores
            raise failed
        return scores

    def _call(self, prompt: Prompt, response: Response) -> Any:
        """The user's code gets a list. A response that waits holds a compact array."""
        if self._images:
            prompt = self._images.fill(prompt, native=True)
        return self._caller(prompt, replace(response, token_ids=list(response.token_ids)))

    async def _on_loop(
        self,
        prompt: Prompt,
        responses: Sequence[Response],
        traces: list[Trace],
        ticket: Ticket | None,
    ) -> list[Score]:
        turns = asyncio.Semaphore(self._most)

        async def score(response: Response, trace: Trace) -> Score:
            async with turns:
                with contextlib.closing(trace), trace.running():
                    try:
                        found = Score.of(await self._call(prompt, response))
                    except (Exception, SystemExit) as e:  # the user's code
                        return _failed(e)
            return replace(found, contact=trace.contact)

        async with self._room_for(min(len(responses), self._most)):
            with holding(ticket):
                call = await self._start(
                    prompt, lambda: asyncio.gather(*map(score, responses, traces))
                )
                async with call_limit(self._timeout_s):
                    return await call

    async def _in_thread(
        self,
        prompt: Prompt,
        responses: Sequence[Response],
        traces: list[Trace],
        ticket: Ticket | None,
    ) -> list[Score]:
        def score(response: Response, trace: Trace) -> Score:
            with contextlib.closing(trace), trace.running():
                try:
                    return replace(Score.of(self._call(prompt, response)), contact=trace.contact)
                except BaseException as e:  # the user's code
                    return _failed(e)

        def score_all() -> list[Score]:
            with holding(ticket):
                return list(map(score, responses, traces))

        async with self._free:
            call = await self._start(prompt, lambda: self._threads.submit(score_all))
            async with call_limit(self._timeout_s):
                return await asyncio.shield(call)  # the thread goes on, and the guard must know

    @contextlib.asynccontextmanager
    async def _room_for(self, calls: int) -> AsyncGenerator[None]:
        async with contextlib.AsyncExitStack() as stack:
            async with self._line:  # or two groups could each hold half of what they need
                for _ in range(calls):
                    await stack.enter_async_context(self._free)
            yield

    async def close(self) -> None:
        self._threads.close()
        close = getattr(self._reward, "close", None)
        if callable(close) and inspect.isawaitable(result := close()):
            await result


def _failed(error: BaseException) -> Score:
    logger.info("the reward failed", exc_info=error)
    return Score.failed(describe_error(error), Contact.of(failure(error)))


@dataclass(frozen=True)
class WorkerSettings:
    timeout_s: float
    workers: int = 0
    """0: one per core, from 2 to MAX_DEFAULT_WORKERS."""

    args: dict[str, Any] = field(default_factory=dict)
    """Settings of the job under slime's names."""

    step: Callable[[], int] = lambda: 0
    """The last committed step."""

    concurrency: int = 0
    """0: DEFAULT_CONCURRENCY, or one call per worker if that is more."""

    warn: Callable[[str], None] = logger.warning
    epochs_per_step: float = 0.0
    images: Path | None = None
    """The folder with the packs, if the data has images."""


class PluginWorkers:
    """The worker processes that some functions share. `key` is "rl.reward" or "rl.filter"."""

    def __init__(
        self, key: str, specs: Sequence[str], context: PluginContext, settings: WorkerSettings
    ) -> None:
        self._key, self._name = key, f"{key} = {', '.join(map(repr, specs))}"
        self.settings = settings
        self.encode = functools.lru_cache(1)(  # once for the calls of a group
            lambda text: context.tokenizer.encode(text, add_special_tokens=False).ids
        )
        self._warn_once = functools.cache(settings.warn)
        self._greeting: dict[str, Any] = {}
        self.arguments_change = False
        """Whether a function has changed the arguments that it shares with the later ones."""
        setup = {
            "key": key,
            "specs": specs,
            "seed": context.seed,
            "model_path": str(context.model_path),
            "args": settings.args,
            "images": settings.images and str(settings.images),
        }
        cores = len(os.sched_getaffinity(0))
        self._size = settings.workers or max(2, min(MAX_DEFAULT_WORKERS, cores))
        self.pool = WorkerPool(
            [sys.executable, "-P", "-m", "torchtitan_rl_ft.rewards.worker", json.dumps(setup)],
            size=self._size,
            timeout_s=settings.timeout_s,
            concurrency=settings.concurrency or max(DEFAULT_CONCURRENCY, settings.workers),
            on_crowded=lambda: self._warn_once(f"{self._name}: {CROWDED}"),
        )
        open_files.raise_limit()  # workers inherit it, and each call may hold connections

    async def greeting(self) -> dict[str, Any]:
        """Import the functions in a first worker. Raises ConfigError."""
        try:
            self._greeting = self._greeting or await self.pool.start()
            return self._greeting
        except WorkerRefused as e:
            raise ConfigError(like(e, str(e))) from e
        except WorkerDied as e:
            raise ConfigError(like(e, f"{self._name} cannot be imported: {e}")) from e

    def protect(self, spec: str, variable: str) -> None:
        """Keep the calls of `spec` from overwriting each other's `variable` (call_state.py).

        A concurrency that the user has set still applies, with a warning if calls overlap then.
        """
        concurrency = self.settings.concurrency
        if not concurrency:
            self.pool.stop_overlapping()
        if not concurrency or concurrency > self._size:
            self._warn_once(call_state.warning(spec, variable, overlaps=bool(concurrency)))

    async def ask(self, questions: Questions) -> list[dict[str, Any]]:
        """One worker's answers, with "error" if a call failed. None follow a crash or a timeout.
        Raises ImageLost."""
        answers: list[dict[str, Any]] = []
        try:
            await self._ask_again_after_death(questions, answers)
        except WorkerTimeout as e:
            error = f"timed out after {self.settings.timeout_s:g} s (rl.reward_timeout_s)"
            answers.append({"error": error, "hung": True, "contact": vars(e.contact)})
        except WorkerRefused as e:  # no response can make an import fail
            answers.append({"error": str(e), "disconnected": True})
        except WorkerDied as e:
            answers.append({"error": str(e), "crashed": True, "contact": vars(e.contact)})
        for (spec, _), answer in zip(questions, answers, strict=False):
            if answer.get("lost"):
                raise ImageLost(answer["lost"])
            if "traceback" in answer:
                logger.info("%s = %r:\n%s", self._key, spec, answer["traceback"])
            if answer.get("on_gpu"):
                self._warn_once(f"{self._name}: {ON_GPU}")
            if answer.get("misleading_paths"):
                self._warn_once(f"{self._name}: {MISLEADING_PATHS}")
            if answer.get("arguments_changed"):
                self.arguments_change = True
                self._warn_once(f"{self._name}: {CHANGES_ARGUMENTS}")
        return answers

    async def _ask_again_after_death(self, questions: Questions, answers: list[Any]) -> None:
        """The worker may have been killed from outside, so each call gets a second one."""
        died_at: set[int] = set()
        while True:
            try:
                return await self.pool.ask_in_order(questions, answers)
            except WorkerDied:
                if len(answers) in died_at:
                    raise
                died_at.add(len(answers))

    async def close(self) -> None:
        await self.pool.close()


class WorkerReward:
    """A reward in worker processes. A call that hangs, exits or raises fails only its own
    responses."""

    def __init__(self, spec: str, workers: PluginWorkers) -> None:
        self.spec, self.workers = spec, workers
        self.convention, self.batched, self.is_async = NATIVE.name, False, False
        self._linked_set = 0

    async def start(self) -> None:
        """Import the function and learn its convention. Raises ConfigError."""
        found = (await self.workers.greeting())[self.spec]
        self.convention, self.batched, self.is_async, self._linked_set, variable = found
        if variable:
            self.workers.protect(self.spec, variable)

    def is_linked(self, other: WorkerReward) -> bool:
        """Whether one of two functions with the same workers may use what the other has left."""
        return self._linked_set == other._linked_set or self.workers.arguments_change

    def parts(self, positions: Sequence[int]) -> list[Sequence[int]]:
        """The responses of each call."""
        return [positions] if self.batched else [[i] for i in positions]

    async def scores(self, prompt: Prompt, responses: Sequence[Response]) -> list[Score]:
        parts = self.parts(range(len(responses)))
        rounds = await asyncio.gather(*(call_in_order([self], prompt, responses, p) for p in parts))
        return [score for found in rounds for score in found[self]]

    async def close(self) -> None:
        await self.workers.close()


Round = dict[WorkerReward, list[Score]]


async def call_in_order(
    functions: Sequence[WorkerReward],
    prompt: Prompt,
    responses: Sequence[Response],
    positions: Sequence[int],
    *,
    is_retry: bool = False,
) -> Round:
    """Score the responses at `positions` in one worker, as far as it gets."""
    workers = functions[0].workers
    calls = [(function, part) for function in functions for part in function.parts(positions)]
    shared = {
        "prompt": prompt.to_json(),
        "prompt_ids": workers.encode(prompt.text),
        "step": workers.settings.step(),
        "is_retry": is_retry,
        "epochs_per_step": workers.settings.epochs_per_step,
    }
    requests: list[dict[str, Any]] = [
        shared | {"spec": f.spec, "sample": p[0], "responses": [vars(responses[i]) for i in p]}
        for f, p in calls
    ]
    requests[0]["lists"] = {}  # the worker passes it on to the following calls
    answers: list[dict[str, Any]] = []

    async def attempt(ticket: Ticket | None) -> None:
        held = {"ticket": ticket and vars(ticket)}
        answers[:] = await workers.ask([(each["spec"], each | held) for each in requests])

    has_judge, lacks_reply = True, False
    try:
        await with_judges(attempt)
    except NoJudge:  # as in `preview`, which still shows the other functions
        if not any(answer.get("asked") for answer in answers):
            raise
        has_judge = False
    found: Round = {}
    for (function, part), answer in zip(calls, answers, strict=False):
        if (answer.get("asked") and not has_judge) or (lacks_reply and "error" in answer):
            scores = [Score()] * len(part)
            lacks_reply |= not function.is_async
        else:
            scores = _scores_in(answer, len(part))
        found.setdefault(function, []).extend(scores)
    return found


def _scores_in(answer: dict[str, Any], count: int) -> list[Score]:
    contact = Contact.of(answer)
    if "error" not in answer:
        return [Score(**score, contact=contact) for score in answer["scores"]]
    if answer.get("crashed") and not (contact.failed or contact.denied):
        return [Score(error=answer["error"], cause="response")] * count
    return [Score.failed(answer["error"], contact, hung="hung" in answer)] * count
