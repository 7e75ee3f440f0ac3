"""A scripted serving role, and a rollout loop over it with a real journal."""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import Callable, Mapping
from pathlib import Path

from journal_cases import split

from torchtitan_rl_ft.base.events.log import EventList
from torchtitan_rl_ft.base.rpc.serving import Usage
from torchtitan_rl_ft.base.run_folder import RunFolder
from torchtitan_rl_ft.base.version import Version
from torchtitan_rl_ft.config.sections import (
    ObservabilitySection,
    RecoverySection,
    RLSection,
    RolloutSection,
    Sections,
)
from torchtitan_rl_ft.journal.exits import ExitNote
from torchtitan_rl_ft.journal.ledger import Ledger
from torchtitan_rl_ft.journal.records import CommitRecord, Member, SealedBatch, next_token
from torchtitan_rl_ft.journal.samples import GenerateRequest, Sample
from torchtitan_rl_ft.journal.store import Journal
from torchtitan_rl_ft.models.tiny import EOS, tiny_tokenizer
from torchtitan_rl_ft.rollout.batch_builder import BatchBuilder
from torchtitan_rl_ft.rollout.context import RolloutContext
from torchtitan_rl_ft.rollout.deadlock import DeadlockGuard
from torchtitan_rl_ft.rollout.dump_writer import DumpSettings, DumpWriter
from torchtitan_rl_ft.rollout.evaluation.evaluator import Evaluator
from torchtitan_rl_ft.rollout.evaluation.log import EvaluationLog
from torchtitan_rl_ft.rollout.evaluation.sets import evaluation_sets
from torchtitan_rl_ft.rollout.group_pool import GroupPool
from torchtitan_rl_ft.rollout.group_rollout import GroupRollout
from torchtitan_rl_ft.rollout.judging import Scorer
from torchtitan_rl_ft.rollout.loop import RolloutLoop
from torchtitan_rl_ft.rollout.serving_client import ServedPolicy, ServingUnavailable
from torchtitan_rl_ft.rollout.tasks.sorting import SortDigits, reward
from torchtitan_rl_ft.rollout.transcript_log import TranscriptLog
from torchtitan_rl_ft.rollout.wrong_engines.guard import EngineGuard
from torchtitan_rl_ft.task.chat.codec import Codec
from torchtitan_rl_ft.task.data.stages import FIRST_STAGE, Stage
from torchtitan_rl_ft.task.plugins.failures import Failure, failure
from torchtitan_rl_ft.task.plugins.protocols import PluginContext
from torchtitan_rl_ft.task.rewards.conventions import native_caller
from torchtitan_rl_ft.task.rewards.filters import InProcessFilter
from torchtitan_rl_ft.task.rewards.functions import Failed
from torchtitan_rl_ft.task.rewards.scores import Score
from torchtitan_rl_ft.task.rewards.scoring import RewardSet
from torchtitan_rl_ft.task.rewards.weighted import Term, WeightedRewards

TOKENIZER = tiny_tokenizer()
CODEC = Codec(TOKENIZER, (), hidden_ids=set(TOKENIZER.get_added_tokens_decoder()))
MEMBER = Member(0, "uuid-0", 1, 0.0, "elsewhere")


def context(seed: int = 0) -> PluginContext:
    return PluginContext(seed, TOKENIZER, Path("nowhere"))


class LocalWorkers:
    """Stands in for `RewardWorkers`, and calls a test's closure on the event loop."""

    batched = ()

    def __init__(self, reward, timeout_s: float, spec: str = "reward") -> None:
        self.specs, self._spec = [spec], spec
        self._reward, self._timeout_s = native_caller(reward), timeout_s

    def name_of(self, specs):
        return f"rl.reward = {self._spec!r}"

    async def call(self, prompt, responses, positions, specs):
        (response,) = responses
        try:
            async with asyncio.timeout(self._timeout_s):
                result = self._reward(prompt, response)
                return {
                    self._spec: [Score.of(await result if inspect.isawaitable(result) else result)]
                }
        except TimeoutError:
            return Failed(self._spec, Failure("timed out", timed_out=True))
        except Exception as e:
            return Failed(self._spec, Failure.of(failure(e)))

    async def close(self) -> None:
        pass


def judge_of(reward, group_filter=None, *, timeout_s: float) -> Scorer:
    sets = [RewardSet(LocalWorkers(reward, timeout_s))]
    rewards = WeightedRewards([Term("reward", "reward", "native")], sets)
    return Scorer(rewards, group_filter and InProcessFilter("filter", group_filter))


class ScriptedServing:
    """Stands in for ServingClient. Sample i of a prompt "ab>" is right if i is even, else "00"."""

    def __init__(self) -> None:
        self.served: ServedPolicy | None = None
        self.newest: Version | None = None
        self.requests: list[GenerateRequest] = []
        self.fail: Callable[[GenerateRequest], Exception | None] = lambda request: None
        self.held: asyncio.Event | None = None  # when set, answers wait for it
        self.version_of: Callable[[GenerateRequest], int] | None = None
        self.checks: list[float] = []  # limits
        self.check_held: asyncio.Event | None = None
        self.check_fails: Exception | None = None
        self.usage: Usage | Exception = Usage(0, 0.0, 0.0, 0, 0)
        self._changed = asyncio.Event()

    def serve(self, version: int, state: Version) -> None:
        self.served, self.newest = ServedPolicy(version, state), state
        self._changed.set()

    async def policy(self, after: int, timeout_s: float) -> ServedPolicy | None:
        while self.served is None or self.served.number <= after:
            self._changed.clear()
            await self._changed.wait()
        return self.served

    async def check(self, timeout_s: float) -> list[int]:
        self.checks.append(timeout_s)
        if self.check_held is not None:
            await self.check_held.wait()
        if self.check_fails is not None:
            raise self.check_fails
        return []

    async def take_usage(self) -> Usage:
        if isinstance(self.usage, Exception):
            raise self.usage
        return self.usage

    async def generate(self, request: GenerateRequest, on_chunks=None) -> list[Sample]:
        self.requests.append(request)
        await asyncio.sleep(0)
        if self.served is None:
            raise ServingUnavailable("no engine")
        version = self.version_of(request) if self.version_of else self.served.number
        if self.held is not None:
            await self.held.wait()
        if (error := self.fail(request)) is not None:
            raise error
        digits = TOKENIZER.decode(list(request.input_ids), skip_special_tokens=True)[:2]
        samples = []
        for i in range(request.n):
            text = "".join(sorted(digits)) if i % 2 == 0 else "00"
            ids = [*TOKENIZER.encode(text).ids, TOKENIZER.token_to_id(EOS)]
            samples.append(
                Sample(ids, [-0.5] * 3, [version] * 3, "stop", "engine", version, version)
            )
        return samples


class Host:
    """A rollout loop over a real journal and ledger."""

    def __init__(
        self,
        folder: Path,
        serving: ScriptedServing,
        *,
        mode: str = "sync",
        max_policy_age: int = 0,
        groups: int = 3,
        samples: int = 4,
        steps: int = 3,
        start_fraction: float = 0.5,
        reward=reward,
        group_filter=None,
        judge: Scorer | None = None,
        source=None,
        max_prompt_tokens: int = 16,
        max_failures: int = 3,
        eval_prompts: int = 0,
        eval_interval: int = 0,
        timeout_s: float = 30.0,
        trainers: bool = True,
        dumps: DumpSettings | None = None,
        health_check_timeout_s: float = 2.0,
        durable: bool = True,
        partial_interval_tokens: int = 0,
        attempt: str = "job",
        trace: bool = False,
        limits: Mapping[str, float] | None = None,
        config: Sections | None = None,
        codec: Codec = CODEC,
        exports=None,
        limit_is_set: bool = True,
        stage: Stage = FIRST_STAGE,
        record_kinds=(),
    ) -> None:
        """A whole `config` replaces the single settings."""
        self.serving = serving
        self.events = EventList()
        self.journal = Journal.open(folder / "journal", events=self.events, durable=durable)
        evaluations = EvaluationLog(RunFolder(folder), self.journal, eval_interval, steps)
        self.ledger = Ledger(
            self.journal,
            events=self.events,
            metrics_path=folder / "metrics.jsonl",
            why_incomplete=lambda checkpoint: None,
            evaluations=evaluations,
        )
        self.eval_path = folder / "eval.json"
        config = config or Sections(
            rl=RLSection(
                mode=mode,
                start_fraction=start_fraction,
                max_policy_age=max_policy_age,
                groups_per_step=groups,
                samples_per_prompt=samples,
                max_prompt_failures=max_failures,
                eval_prompts=eval_prompts,
                **(limits or {}),
            ),
            rollout=RolloutSection(
                debug_mode="none" if trainers else "rollout_only",
                max_concurrent_groups=64,
                max_prompt_tokens=max_prompt_tokens,
                drop_long_prompts=True,
                request_timeout_s=2.0,  # limits a drain
                health_check_timeout=health_check_timeout_s,
                engine_start_timeout_s=timeout_s,
            ),
            recovery=RecoverySection(
                partial_interval_tokens=partial_interval_tokens, batch_wait_timeout_s=timeout_s
            ),
            observability=ObservabilitySection(trace_samples=trace),
        )
        self.context = shared = RolloutContext(
            config,
            self.ledger,
            serving,
            codec,
            self.events,
            RunFolder(folder),
            limit_is_set,
            stage,
            record_kinds=record_kinds,
        )
        source = source or SortDigits(context())
        rollout = GroupRollout(shared, judge or judge_of(reward, group_filter, timeout_s=10.0))
        batches = BatchBuilder(shared, steps, evaluations, dumps and DumpWriter(shared, dumps))
        transcripts = TranscriptLog(RunFolder(folder), 0, shared.events)
        self.pool = pool = GroupPool(shared, source, rollout, batches, transcripts)
        guard, sets = EngineGuard(shared, pool), evaluation_sets(source, config, codec)
        evaluator = Evaluator(shared, sets, rollout, evaluations, guard, exports)
        note = ExitNote(folder / "drain.json", attempt) if attempt else None
        self.loop = RolloutLoop(
            shared, pool, batches, evaluator, guard, DeadlockGuard(shared), note
        )

    def publish(self) -> None:
        """Serve the policy of the tip as the next version."""
        served = self.serving.served
        self.serving.serve(1 if served is None else served.number + 1, self.journal.tip)

    async def batch(self, timeout_s: float = 5.0) -> SealedBatch:
        """The batch to train next, once it is sealed."""
        async with asyncio.timeout(timeout_s):
            while self.journal.head() is None:
                await asyncio.sleep(0.005)
        return self.journal.batch(self.journal.head().batch_id)

    async def train(self, *, publish: bool = True) -> SealedBatch:
        """Commit the next step as a trainer would, and publish. A replay gets a new history id."""
        batch = await self.batch()
        tip, head = self.journal.tip, self.journal.head()
        record = CommitRecord(
            tip.step + 1,
            head.batch_id,
            head.digest,
            tip.history_id,
            next_token(tip.history_id, head.digest, self.journal.last_commit_id()),
            1,
            1,
            split(batch, 1),
        )
        self.ledger.committed(MEMBER, record, {})
        if publish:
            self.publish()
        return batch

    def kinds(self, kind: str) -> list[dict]:
        return [e for e in self.events.events if e["kind"] == kind]

    def close(self) -> None:
        self.journal.close()


class Running:
    """`async with Running(host)`: the loop runs; its end is `await running.ended`."""

    def __init__(self, host: Host) -> None:
        self.host = host

    async def __aenter__(self) -> asyncio.Task:
        self.task = asyncio.create_task(self.host.loop.run())
        return self.task

    async def __aexit__(self, *_: object) -> None:
        self.task.cancel()
        await asyncio.gather(self.task, return_exceptions=True)
        self.host.close()
