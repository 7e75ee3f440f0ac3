"""Holds back batches and evaluations while their engines are in doubt, and acts on a verdict."""

from __future__ import annotations

import asyncio
import math
from collections import deque
from collections.abc import Iterable
from statistics import fmean

import msgspec
from msgspec.structs import replace

from torchtitan_rl_ft.base.concurrency.changes import Changes
from torchtitan_rl_ft.base.events import types as ev
from torchtitan_rl_ft.base.liveness import clock, thresholds
from torchtitan_rl_ft.base.version import Version
from torchtitan_rl_ft.config.derived.windows import in_windows
from torchtitan_rl_ft.config.errors import ConfigError
from torchtitan_rl_ft.config.planning.job_plan import JobPlan
from torchtitan_rl_ft.journal.scoring import Reviewer
from torchtitan_rl_ft.journal.specimens import UNKNOWN, Origins, Specimen, engine_names
from torchtitan_rl_ft.rollout.context import RolloutContext
from torchtitan_rl_ft.rollout.group_pool import GroupPool
from torchtitan_rl_ft.rollout.serving_client import GenerationFailed, ServingUnavailable
from torchtitan_rl_ft.rollout.wrong_engines import hearing
from torchtitan_rl_ft.rollout.wrong_engines.origins import GroupOrigin
from torchtitan_rl_ft.rollout.wrong_engines.probes import BatchProbes


class _Verdict(msgspec.Struct):
    step: int  # the last one that was trained
    sources: list[str]  # to retire; the later samples are discarded in any case


class EngineGuard(Reviewer):
    """A verdict stays in the journal until it is carried out, so a restart cannot lose it."""

    def __init__(self, context: RolloutContext, groups: GroupPool) -> None:
        self._context, self._journal, self._groups = context, context.journal, groups
        self._scoring, plan = context.ledger.scoring, JobPlan.of(context.config)
        # If the sides take turns, each probe moves the state.
        self._probes = BatchProbes(optional=not plan.sections.rollout.takes_turns)
        own = sum(len(engines.names) for engines in plan.policy_engines)
        self._has_peers = own + len(context.config.rollout.external_urls) > 1
        self._head: tuple[int, list[GroupOrigin]] = 0, []
        self._probed = self._cleared = 0  # batch ids
        self._futile: deque[tuple[int, float]] = deque(maxlen=thresholds.FALSE_ALARMS)  # step, gap
        self._repeats: list[int] = []  # the recent steps that were repeated on a doubt alone
        self._erred: dict[str, int] = {}  # the step of each source's last transient error
        self._disputed: Version | None = None  # the last weights whose batch had too large a gap
        self._warned = False
        self._one_at_a_time, self._changes = asyncio.Lock(), Changes()
        self._review: asyncio.Task[None] | None = None
        self._retiring: asyncio.Task[None] | None = None
        stored = self._journal.engine_verdict()
        self._verdict = msgspec.json.decode(stored, type=_Verdict) if stored else None
        self._scoring.reviewer = self

    # What the ledger asks -------------------------------------------------------------------

    def holds(self, batch_id: int) -> bool:
        unprobed = self._review is None and self._verdict is None and batch_id != self._probed
        if unprobed and self._is_open(batch_id) and self._scoring.holders(self._journal.tip):
            self._probed, tip = batch_id, self._journal.tip.step
            before = self._journal.plan[tip].batch_id if tip else 0
            dropped = _decode(self._journal.origins_dropped_since(before))
            specimens = self._probes.choose([*self._groups_of(batch_id), *dropped])
            if specimens:
                self._review = self._context.background.start(self._probe(specimens))
        return self._review is not None or self._verdict is not None

    def origins(self, batch_id: int) -> Origins:
        spans = [span for group in self._groups_of(batch_id) for span in group.spans]
        fresh = sorted(filter(self._is_fresh, {span.version for span in spans}))
        # The weights move within a window, and a refusal would change a streamed one's result.
        if in_windows(self._context.config.fault_tolerance) or not self._is_next(batch_id):
            return Origins(spans, fresh)
        excused_gap = self._excused_gap() if self._is_open(batch_id) else None
        return Origins(spans, fresh, excused_gap, self._is_on_policy(batch_id), may_refuse=True)

    def objected(self, batch_id: int, specimens: list[Specimen], excess: str) -> None:
        if self._review is None and self._verdict is None and self._is_next(batch_id):
            specimens = specimens if self._is_open(batch_id) else []
            if specimens or excess:
                review = self._hear_objection(batch_id, specimens, excess, self._journal.tip)
                self._review = self._context.background.start(review)

    # What the rollout loop asks -------------------------------------------------------------

    async def vouches_for(self, specimens: list[Specimen]) -> bool:
        """Check answers of the newest policy. If this returns False, sample them again."""
        if specimens and self._compares(specimen.source for specimen in specimens):
            await self._judge(self._dated(specimens), self._journal.tip)
        sound = self._verdict is None
        await self._changes.wait_until(lambda: self._verdict is None, math.inf)
        return sound

    async def advance(self, dumps_idle: bool) -> bool:
        """Carry out a verdict. Returns True while nothing may be started or sealed. Raises
        ConfigError if the trainers and the engines keep disagreeing."""
        if self._review is not None and self._review.done():
            self._review.result()
            self._review = None
            self._scoring.wake_members()
        if self._verdict is None:
            return False
        if self._retiring is None:
            await self._groups.halt()
            self._retiring = self._context.background.start(self._retire(self._verdict.sources))
        if not (self._retiring.done() and dumps_idle):
            return True
        self._retiring.result()
        self._context.starvation.available()
        # After a rewind, the batches that were trained before the verdict are still good.
        step = max(self._journal.tip.step, min(self._verdict.step, len(self._journal.plan)))
        self._groups.discard_after(step, "an engine's log-probs differed from the trainers'")
        self._journal.close_engine_verdict()
        self._verdict = self._retiring = None
        self._changes.notify()
        return False

    async def _retire(self, sources: list[str]) -> None:
        while True:
            try:
                return await self._context.serving.retire_wrong(sources)
            except (ServingUnavailable, GenerationFailed) as e:
                self._context.starvation.unavailable(str(e))
            await asyncio.sleep(hearing.RETRY_S)

    # Judging --------------------------------------------------------------------------------

    async def _probe(self, specimens: list[Specimen]) -> None:
        began_s, tip = clock.real(), self._journal.tip
        await self._judge(self._dated(specimens), tip)
        if not self._scoring.holders(tip):
            self._probed = 0  # their successors will be asked
        elif self._verdict is None:
            self._probes.charge(len(specimens), clock.real() - began_s)

    async def _hear_objection(
        self, batch_id: int, specimens: list[Specimen], excess: str, tip: Version
    ) -> None:
        gap = await self._judge(specimens, tip, whole=True) if specimens else 0.0
        if self._verdict is not None or self._journal.tip != tip or not self._scoring.holders(tip):
            return
        if excess and self._is_on_policy(batch_id):
            return self._repeat_or_stop(excess, tip)
        if excess:  # only samples of the current weights can show whether age is the cause
            cause = (
                f"{excess}. If the samples' age causes that, lower rl.max_policy_age or the "
                "learning rate, or raise recovery.logprob_tolerance"
            )
            return self._open_verdict(tip.step, [(UNKNOWN, ev.Verdict.UNDECIDED, cause)])
        self._cleared = batch_id
        self._context.metrics.cleared_refusals += 1
        self._futile.append((tip.step, gap))

    def _repeat_or_stop(self, excess: str, tip: Version) -> None:
        """Act on a batch whose gap is beyond the limit, with no engine to blame.

        New samples show whether the fault lasts. They also replace those that an earlier job has
        left when it stopped here. Raises ConfigError.
        """
        if self._disputed == tip:
            raise ConfigError(
                f"step {tip.step + 1} is not trained: {excess}, also with new samples. Likely "
                "causes are engines with a coarser dtype than training.mixed_precision_param, "
                "other rollout.engine_args, and a faulty device. Correct that and run the same "
                "command, or raise recovery.logprob_tolerance to train anyway"
            )
        self._disputed = tip
        self._open_verdict(tip.step, [(UNKNOWN, ev.Verdict.UNDECIDED, excess)])

    async def _judge(
        self, specimens: list[Specimen], tip: Version, *, whole: bool = False
    ) -> float:
        """Returns the largest gap that has led to a hearing, or 0. If the specimens are a `whole`,
        their mean counts, and not only that of the suspicious ones."""
        async with self._one_at_a_time:
            answers = await self._scoring.ask(specimens, tip)
            if not answers:
                if whole:
                    self._warn_unheard(tip)
                return 0.0
            gaps, excused = answers[0].gaps, self._excused_gap() if self._warned else 0.0
            found = hearing.suspicious(specimens, answers[0], excused)
            if not found:
                return 0.0
            prompts = [hearing.prompt_of(specimens[i], gaps[i]) for i in found]
            await self._hear(specimens if whole else [specimens[i] for i in found], prompts, tip)
            return fmean(gaps[found[0]])

    async def _hear(self, accused: list[Specimen], prompts: list[list[int]], tip: Version) -> None:
        finding = await hearing.hear(self._context, tip, accused, prompts)
        if finding is None:
            self._warn_unheard(tip)
        if finding is None or self._journal.tip != tip or self._verdict is not None:
            return
        self._rule(finding, accused, tip.step)
        if not (finding.agrees or finding.wrong or self._warned):
            self._warned = True
            cause = (
                "no engine agrees with the trainers' log-probs, so none is replaced; check "
                "rollout.engine_args and the trainers' devices, or raise recovery.logprob_tolerance"
            )
            ev.emit(self._context.events, ev.Warn, cause=cause, step=tip.step + 1)

    def _warn_unheard(self, tip: Version) -> None:
        if self._journal.tip == tip and self._scoring.holders(tip):
            cause = (
                "samples with a large log-prob gap are used unchecked, because serving or the "
                "trainers did not answer; watch logprob_diff/engine/*"
            )
            ev.emit(self._context.events, ev.Warn, cause=cause, step=tip.step + 1)

    def _rule(self, finding: hearing.Finding, accused: list[Specimen], step: int) -> None:
        """Open the verdict that `finding` calls for, if any."""
        verdicts = dict.fromkeys(finding.wrong, ev.Verdict.PERSISTENT)
        repeated = step in self._erred.values()
        for source in sorted(finding.erred.keys() - {*verdicts, UNKNOWN}):
            if repeated and len({tuple(s.tokens) for s in accused if s.source == source}) == 1:
                continue  # one odd sample comes back with its seed, on any engine
            # An engine that fails only under load passes the test, but not the repeated step.
            again = self._erred.get(source) == step
            verdicts[source] = ev.Verdict.PERSISTENT if again else ev.Verdict.TRANSIENT
            self._erred[source] = step
        if not verdicts and UNKNOWN in finding.erred:
            verdicts[UNKNOWN] = ev.Verdict.UNDECIDED
        if not (verdicts or (finding.doubtful and not repeated and self._grant_repeat(step))):
            return
        gaps = finding.wrong | finding.erred
        causes = {
            source: f"{'its' if source else 'resumed'} log-probs differ from the trainers' by "
            f"{gaps[source]:.2g} on average, another engine's by {finding.peer_gap:.2g}"
            for source in verdicts
        }
        self._open_verdict(step, [(s, verdict, causes[s]) for s, verdict in verdicts.items()])

    def _open_verdict(self, step: int, found: list[tuple[str, ev.Verdict, str]]) -> None:
        """Have the samples after `step` discarded. `found` has each fault's source, verdict and
        cause."""
        fate = "generated again" if self._groups.may_repeat else "dropped"
        faults = [
            {
                "phase": str(ev.Symptom.WRONG_LOGPROBS),
                "verdict": str(verdict),
                "parts": engine_names(source),
                "step": step + 1,
                "cause": f"{cause}; the untrained samples are {fate}",
            }
            for source, verdict, cause in found
        ]
        retired = [source for source, verdict, _ in found if verdict is ev.Verdict.PERSISTENT]
        self._verdict = _Verdict(step, retired)
        self._journal.open_engine_verdict(msgspec.json.encode(self._verdict).decode(), faults)

    def _grant_repeat(self, step: int) -> bool:
        """Allow doubtful samples to be generated again. The job may be healthy, so that happens
        once in a step, in few steps, and never at the cost of a prompt."""
        recent = [each for each in self._repeats if each > step - thresholds.FALSE_ALARM_STEPS]
        if step in recent or len(recent) >= thresholds.FALSE_ALARMS or not self._groups.may_repeat:
            return False
        self._repeats = [*recent, step]
        cause = (
            "some log-probs differ from the trainers', but no engine has failed its test; the "
            "untrained samples are generated again, once"
        )
        ev.emit(self._context.events, ev.Warn, cause=cause, step=step + 1)
        return True

    def _is_next(self, batch_id: int) -> bool:
        """Whether this is the next batch, and no step has trained it before a rewind."""
        head = self._journal.head()
        is_head = head is not None and head.batch_id == batch_id
        return is_head and not self._journal.is_replayed(batch_id)

    def _is_on_policy(self, batch_id: int) -> bool:
        versions = {span.version for group in self._groups_of(batch_id) for span in group.spans}
        return self._context.config.rl.mode == "sync" or all(map(self._is_fresh, versions))

    def _is_open(self, batch_id: int) -> bool:
        """Whether this is the next batch, and its engines can be judged and have not been."""
        if batch_id == self._cleared or not self._is_next(batch_id):
            return False
        sources = {span.source for group in self._groups_of(batch_id) for span in group.spans}
        return bool(sources) and self._compares(sources)

    def _compares(self, sources: Iterable[str]) -> bool:
        """Whether the job has several engines. It may have been scaled up."""
        self._has_peers |= len({name for source in sources for name in engine_names(source)}) > 1
        return self._has_peers

    def _groups_of(self, batch_id: int) -> list[GroupOrigin]:
        if self._head[0] != batch_id:
            self._head = batch_id, _decode(self._journal.origins_in(batch_id))
        return self._head[1]

    def _dated(self, specimens: list[Specimen]) -> list[Specimen]:
        return [replace(each, fresh=self._is_fresh(each.version)) for each in specimens]

    def _is_fresh(self, version_number: int) -> bool:
        return self._journal.is_published_as(self._journal.tip, version_number)

    def _excused_gap(self) -> float:
        since = self._journal.tip.step - thresholds.FALSE_ALARM_STEPS
        recent = [gap for step, gap in self._futile if step > since]
        gap = 2 * min(recent) if len(recent) == thresholds.FALSE_ALARMS else 0.0
        return gap if self._warned else min(gap, thresholds.GROSS_GAP)


def _decode(origins: Iterable[str]) -> list[GroupOrigin]:
    return [msgspec.json.decode(origin, type=GroupOrigin) for origin in origins]
