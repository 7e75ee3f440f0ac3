"""Calls the user's rewards or filter in worker processes, once. scoring.py repeats failed calls."""

from __future__ import annotations

import asyncio
import contextlib
import functools
import itertools
import logging
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

from torchtitan_rl_ft.base.exit_codes import like
from torchtitan_rl_ft.base.host import open_files
from torchtitan_rl_ft.base.liveness import clock
from torchtitan_rl_ft.config.derived.cleanup import user_cleanup_s
from torchtitan_rl_ft.config.derived.set_rewards import REWARD_KEY, with_own_keys
from torchtitan_rl_ft.config.errors import ConfigError
from torchtitan_rl_ft.config.sections import RolloutSection
from torchtitan_rl_ft.models.images.packs import ImageLost
from torchtitan_rl_ft.task.plugins.failures import Failure
from torchtitan_rl_ft.task.plugins.forks.client import advice_on_timeouts
from torchtitan_rl_ft.task.plugins.protocols import PluginContext, Prompt, Response, describe_prompt
from torchtitan_rl_ft.task.plugins.retries import SHORT_WAIT_S
from torchtitan_rl_ft.task.plugins.workers.channel import WorkerTimeout
from torchtitan_rl_ft.task.plugins.workers.process import Cleanup, WorkerDied, WorkerRefused
from torchtitan_rl_ft.task.rewards.conventions import SLIME
from torchtitan_rl_ft.task.rewards.in_script import pool as script_pool
from torchtitan_rl_ft.task.rewards.judge import Ticket
from torchtitan_rl_ft.task.rewards.pool import Question, WorkerPool
from torchtitan_rl_ft.task.rewards.questions import NoJudge, with_judges
from torchtitan_rl_ft.task.rewards.scores import Score
from torchtitan_rl_ft.task.rewards.spawning import has_users_rewards, spawn

logger = logging.getLogger(__name__)

SLOW_S, SLOW_SHARE = 5.0, 0.25
"""The user is told how to allow overlap once calls have queued for this long in all, and for this
share of the time since the first one."""

CROWDED = (
    "a call timed out beside many others, and finished when it was repeated. If calls slow each "
    "other down, lower rl.reward_concurrency"
)
ON_GPU = (
    "each process that runs it takes GPU memory that the job has not planned for, and "
    '"cuda" is a GPU of the job. Use the CPU, or a GPU that no engine or trainer has '
    "(docs/reference/rewards.md#reward-models)"
)
ONE_AT_A_TIME = (
    "the job is waiting for these calls, which it makes one at a time. If they can safely overlap, "
    "set rl.reward_workers, or rl.reward_concurrency for an async function"
)
MISLEADING_PATHS = (
    "a function uses the text of a relative image path, which does not open from the working "
    "folder. That is right if it adds its own folder. Otherwise, open os.path.abspath(path), or "
    "start the job in the folder where the paths start (docs/reference/images.md#relative-paths)"
)

UNKNOWN: dict[str, Any] = {"scores": []}
"""Takes the place of an answer that depends on a judge, in a command that has none."""


@dataclass(frozen=True)
class WorkerSettings:
    timeout_s: float
    """For each response of a call."""

    workers: int = 1
    concurrency: int = 0
    """The most calls at once. 0: one in each worker."""

    args: dict[str, Any] = field(default_factory=dict)
    """Settings of the job under slime's names."""

    options: dict[str, Any] = field(default_factory=dict)
    """Keyword arguments for each function, besides those of its spec."""

    keys: Mapping[str, str] = field(default_factory=dict)
    """The key that messages name for each spec, if the sets of a mixture have their own."""

    step: Callable[[], int] = lambda: 0
    """The last committed step."""

    warn: Callable[[str], None] = logger.warning
    close_timeout_s: float = RolloutSection().cleanup_timeout
    overtime_s: float = SHORT_WAIT_S
    """How long a script may stay in a call after that has timed out."""

    epochs_per_step: float = 0.0
    images: Path | None = None
    """The folder with the packs, if the data has images."""

    turn: asyncio.Lock | None = None
    """Held during each call, unless the user allows overlap. The rewards that run in an
    environment's workers hold it too."""


@dataclass(frozen=True)
class Failed:
    """The first function that has failed in a try."""

    spec: str
    failure: Failure


def named(key: str, specs: Sequence[str], own_keys: Mapping[str, str]) -> str:
    """How messages name some functions. Those without one of `own_keys` are of `key`."""
    by_key = itertools.groupby(specs, lambda spec: own_keys.get(spec, key))
    return " and ".join(f"{own} = {', '.join(map(repr, some))}" for own, some in by_key)


class PluginWorkers:
    """The worker processes that some functions share. `key` is "rl.reward" or "rl.filter"."""

    def __init__(
        self, key: str, specs: Sequence[str], context: PluginContext, settings: WorkerSettings
    ) -> None:
        self.specs, self.settings = specs, settings
        self.name = named(key, specs, settings.keys)
        self._warn_once = functools.cache(lambda text: settings.warn(f"{self.name}: {text}"))
        setup = {
            "key": key,
            "specs": specs,
            "seed": context.seed,
            "model_path": str(context.model_path),
            "args": settings.args,
            "images": settings.images and str(settings.images),
        }
        closing: dict[str, Any] = {
            "close_timeout_s": settings.close_timeout_s,
            "on_close_failed": lambda error: self._warn_once(f"close() {error}"),
        }
        self._is_script = script_pool.is_offered() and has_users_rewards(setup)
        self._pool: WorkerPool | script_pool.ScriptPool
        if self._is_script:
            self._pool = script_pool.ScriptPool(self.name, setup, settings.overtime_s, **closing)
        else:
            is_users = key != REWARD_KEY or has_users_rewards(setup)
            limit_s = user_cleanup_s(settings.close_timeout_s) if is_users else 0.0
            self._pool = WorkerPool(
                functools.partial(spawn, setup),
                size=settings.workers,
                concurrency=settings.concurrency,
                on_crowded=lambda: self._warn_once(CROWDED),
                cleanup=Cleanup(limit_s, lambda text: settings.warn(f"{self.name}: {text}")),
                **closing,
            )
        open_files.raise_limit()  # workers inherit it, and each call may hold connections

    async def greeting(self) -> dict[str, Any]:
        """Import the functions in a first worker, and describe each. Raises ConfigError."""
        try:
            return await self._pool.start()
        except WorkerRefused as e:
            raise ConfigError(like(e, with_own_keys(str(e), self.settings.keys))) from e
        except WorkerDied as e:
            raise ConfigError(like(e, f"{self.name} cannot be imported: {e}")) from e

    async def ask(self, questions: Sequence[Question]) -> tuple[list[Any], Failure | None]:
        """Return one worker's answers up to the first failed call, and that call's failure.

        Raises:
            ImageLost: A function cannot get its images.
            ScriptStuck: The script has not come back from an earlier call.
        """
        answers: list[dict[str, Any]] = []
        failure = None
        try:
            await self._pool.ask_in_order(questions, answers)
        except WorkerTimeout:
            limit_s = questions[len(answers)].timeout_s
            advice = "" if self._is_script else advice_on_timeouts()
            late = f"timed out after {limit_s:g} s (rl.reward_timeout_s){advice}"
            failure = Failure(late, timed_out=True)
        except WorkerRefused as e:
            failure = e.failure
        except WorkerDied as e:
            failure = Failure(str(e))
        for answer in answers:
            if answer.get("lost"):
                raise ImageLost(answer["lost"])
            if answer.get("on_gpu"):
                self._warn_once(ON_GPU)
            if answer.get("misleading_paths"):
                self._warn_once(MISLEADING_PATHS)
        for n, answer in enumerate(answers):
            if "error" in answer:
                return answers[: n + 1], Failure.of(answer, answer["pid"])
        return answers, failure

    async def replace(self, pid: int | None) -> None:
        """Have a fresh worker take the place of `pid`."""
        await self._pool.replace(pid)

    async def close(self) -> None:
        await self._pool.close()


class RewardWorkers(PluginWorkers):
    """Calls some rewards in their listed order, in one worker."""

    def __init__(
        self, specs: Sequence[str], context: PluginContext, settings: WorkerSettings
    ) -> None:
        super().__init__(REWARD_KEY, specs, context, settings)
        self.conventions: dict[str, str] = {}
        self.batched: set[str] = set()
        """The specs of the functions that take a whole prompt group."""
        self._encode = functools.lru_cache(16)(  # once for the calls of a group
            lambda text: context.tokenizer.encode(text, add_special_tokens=False).ids
        )
        self._worked: Callable[[], Awaitable[object]] | None = None
        self._first_call_s: float | None = None
        self._queue, self._queued_s = 0, 0.0

    def name_of(self, specs: Sequence[str]) -> str:
        """How messages name some of the functions."""
        return named(REWARD_KEY, specs, self.settings.keys)

    async def start(self) -> None:
        """Import the functions and learn their conventions. Raises ConfigError."""
        for spec, (convention, batched) in (await self.greeting()).items():
            self.conventions[spec] = convention
            if batched:
                self.batched.add(spec)

    async def call(
        self,
        prompt: Prompt,
        responses: Sequence[Response],
        positions: Sequence[int],
        specs: Sequence[str],
    ) -> dict[str, list[Score]] | Failed:
        """Score `responses`, which have these positions in their group, with each of `specs`."""
        self._queue += 1
        try:
            async with self.settings.turn or contextlib.nullcontext():
                began_s = clock.now()
                result = await self._call(prompt, responses, positions, specs)
                if not isinstance(result, Failed):
                    self._worked = functools.partial(
                        self._call, prompt, responses, positions, specs
                    )
                elif result.failure.worker and not result.failure.blameless:
                    await self._replace_if_spoiled()
                elif self._is_script and await self._is_script_spoiled(result.failure):
                    result = replace(result, failure=replace(result.failure, blameless=True))
        finally:
            self._queue -= 1
        if self.settings.turn and not isinstance(result, Failed):
            self._note_queue(began_s)
        return result

    async def _replace_if_spoiled(self) -> None:
        """Repeat the last call that has worked, and replace the worker if it fails now.

        A call that raises can leave its worker unusable, as an assertion on a GPU does. The samples
        that are tried after it would then fail in every worker, and share its verdict.
        """
        if self._worked and isinstance(again := await self._worked(), Failed):
            worked, self._worked = self._worked, None  # an outage costs one worker, not one a call
            await self.replace(again.failure.worker)
            if worked and not isinstance(await worked(), Failed):
                self._worked = worked

    async def _is_script_spoiled(self, failure: Failure) -> bool:
        """Whether the last call that has worked fails now too. No fresh worker can show that a
        failure is the sample's own, and without this test every sample might get the error reward.
        """
        if failure.blameless or failure.timed_out or self._worked is None:
            return False
        return isinstance(await self._worked(), Failed)

    def _note_queue(self, began_s: float) -> None:
        """Count the time of a call that has kept others waiting."""
        if self._first_call_s is None:  # the first call may load a model
            self._first_call_s = clock.now()
        elif self._queue:
            self._queued_s += clock.now() - began_s
        if self._queued_s >= max(SLOW_S, SLOW_SHARE * (clock.now() - self._first_call_s)):
            self._warn_once(ONE_AT_A_TIME)

    async def _call(
        self,
        prompt: Prompt,
        responses: Sequence[Response],
        positions: Sequence[int],
        specs: Sequence[str],
    ) -> dict[str, list[Score]] | Failed:
        requests = self._requests(prompt, responses, positions, specs)
        answers: list[dict[str, Any]] = []
        about = f"the call for {describe_prompt(prompt)}"
        while len(answers) < len(requests):
            more, failure = await self._ask_with_judges(requests[len(answers) :], about)
            if failure and answers:  # it may lack the result of a function that had no judge
                more, failure = [*(a for a in more if "error" not in a), UNKNOWN], None
            answers += more
            if failure:
                failed = sum("error" not in answer for answer in answers)
                return Failed(requests[failed]["spec"], failure)
        found: dict[str, list[Score]] = {spec: [] for spec in specs}
        for request, answer in zip(requests, answers, strict=True):
            scores = [Score(**score) for score in answer["scores"]]
            found[request["spec"]] += scores or [Score()] * len(request["responses"])
        return found

    async def _ask_with_judges(
        self, requests: Sequence[dict[str, Any]], about: str
    ) -> tuple[list[Any], Failure | None]:
        """`ask`, for calls that may have questions for a judge."""
        answers: list[dict[str, Any]] = []
        failure: Failure | None = None

        async def attempt(ticket: Ticket | None) -> None:
            nonlocal answers, failure
            held, limit_s = {"ticket": ticket and vars(ticket)}, self.settings.timeout_s
            sent: list[dict[str, Any]] = [each | held for each in requests]
            sent[0]["lists"] = {}  # the worker passes it on to the following calls
            answers, failure = await self.ask(
                [Question(r["spec"], r, limit_s * len(r["responses"]), about) for r in sent]
            )

        try:
            await with_judges(attempt)
        except NoJudge:
            # `preview` and `check` start no engines, so a function that asks a judge has no score.
            answers = [UNKNOWN if a.get("asked") or "error" in a else a for a in answers]
            return answers or [UNKNOWN], None
        return answers, failure

    def _requests(
        self,
        prompt: Prompt,
        responses: Sequence[Response],
        positions: Sequence[int],
        specs: Sequence[str],
    ) -> list[dict[str, Any]]:
        shared = {
            "prompt": prompt.to_json(),
            "step": self.settings.step(),
            "epochs_per_step": self.settings.epochs_per_step,
            "options": self.settings.options,
        }
        whole = [(positions[0], list(map(vars, responses)))]
        singly = [(i, [vars(each)]) for i, each in zip(positions, responses, strict=True)]

        def own(spec: str) -> dict[str, Any]:
            # The ids take longer to make and to send than all the rest, and only slime passes them.
            wanted = self.conventions[spec] == SLIME.name
            return {"spec": spec, "prompt_ids": self._encode(prompt.text) if wanted else None}

        return [
            shared | own(spec) | {"sample": first, "responses": part}
            for spec in specs
            for first, part in (whole if spec in self.batched else singly)
        ]
