"""The summary of a run: in brief when it ends, and in full by `torchtitan report`."""

from __future__ import annotations

import shlex
import statistics
from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import asdict, dataclass
from typing import Any

from torchtitan_rl_ft.base.events.accounts import Ettr
from torchtitan_rl_ft.base.events.episodes import EpisodeSums
from torchtitan_rl_ft.base.events.history import (
    EngineSums,
    FunctionRewards,
    RecoveryRecord,
    Rewards,
    Segment,
)
from torchtitan_rl_ft.base.events.log import first_line
from torchtitan_rl_ft.base.events.model import STAGE, RunModel
from torchtitan_rl_ft.base.events.outage import Outage
from torchtitan_rl_ft.base.host.terminal import duration, part, printable
from torchtitan_rl_ft.config.errors import counted
from torchtitan_rl_ft.reports.episodes import episode_lines
from torchtitan_rl_ft.reports.ettr_text import ettr_rows, labeled, longest_outages
from torchtitan_rl_ft.reports.held_out import (
    Evaluation,
    ends_of,
    evaluations_of,
    held_out_rows,
    incomplete_lines,
    set_lines,
)
from torchtitan_rl_ft.reports.missing import given_up_lines, samples_text
from torchtitan_rl_ft.reports.reward_curve import terminal_curve
from torchtitan_rl_ft.reports.save_advice import SaveAdvice
from torchtitan_rl_ft.reports.time_lost import TimeLost

MEAN_OF_STEPS = 5
MAX_FAULT_LINES = 8
LAST_RECOVERIES = 3


@dataclass(frozen=True)
class EngineUse:
    """How well a run has used its engines."""

    idle_fraction: float
    moved_samples: int
    reprefilled_tokens: int

    @classmethod
    def of(cls, sums: EngineSums) -> EngineUse | None:
        """None if no step has these metrics."""
        generation_s = sums.total("generation_s")
        if not generation_s:
            return None
        moved, reprefilled = sums.total("moved_samples"), sums.total("reprefilled_tokens")
        return cls(sums.total("idle_s") / generation_s, int(moved), int(reprefilled))

    def text(self) -> str:
        return (
            f"{100 * self.idle_fraction:.0f} % idle during generation; samples moved: "
            f"{self.moved_samples:,}; tokens prefilled again: {self.reprefilled_tokens:,}"
        )


@dataclass(frozen=True)
class FaultCount:
    """The faults that a run has survived, and the processes that have not come back: over all run
    segments, by role. A lost node is one fault, with the role "node"."""

    survived: dict[str, int]
    unrecovered: dict[str, int]

    @classmethod
    def of(cls, model: RunModel) -> FaultCount:
        survived, unrecovered = (model.faults.by_role(recovered=r) for r in (True, False))
        return cls(dict(survived.most_common()), dict(unrecovered.most_common()))

    def __bool__(self) -> bool:
        return bool(self.survived or self.unrecovered)

    def text(self) -> str:
        counts = (("survived", self.survived), ("not recovered", self.unrecovered))
        parts = [
            f"{sum(by_role.values())} {state} ({', '.join(f'{r} {n}' for r, n in by_role.items())})"
            for state, by_role in counts
            if by_role
        ]
        return ", ".join(parts) or "none"


@dataclass(frozen=True)
class FunctionSummary:
    """A reward function's mean score in its first and last steps, before its weight."""

    first: float | None
    last: float | None
    never_varied: bool  # within a prompt group, in any of `compared_steps`
    compared_steps: int


@dataclass(frozen=True)
class SetSummary:
    """How a set of a mixture has done in training, in the first and the last steps that have it."""

    prompts: int
    reward: tuple[float, float] | None
    accuracy: tuple[float, float] | None  # None unless every step with a reward has one


@dataclass(frozen=True)
class Summary:
    """The fields are the keys of `torchtitan report --json`."""

    outcome: str
    total_steps: int
    # Of the last run segment:
    wall_s: float
    eval_reward: float | None  # None if the last evaluation is incomplete
    eval_prompts: int
    phase_s: dict[str, float]  # the start-up, and the sums of the time/* metrics
    in_wait_batch_s: dict[str, float]  # the parts of that phase in which no engine could generate
    ettr: Ettr | None
    transport: str
    faults: dict[str, int]
    dropped: int
    dropped_by_kind: dict[str, int]
    overload_refusals: int
    recoveries: list[RecoveryRecord]
    dumps: list[str]
    # Of all run segments:
    steps: int
    reward_steps: list[int]
    rewards: list[float]
    functions: dict[str, FunctionSummary]
    data_sets: dict[str, SetSummary]
    unscored: int  # samples of trained batches that have no reward
    with_error_reward: int  # samples of trained batches
    given_up: int  # samples whose calls kept failing, whether or not their group was trained
    given_up_by_error: dict[str, int]  # the first few errors
    evaluations: list[tuple[int, float]]  # step and held-out reward, of the complete ones
    incomplete_evaluations: list[Evaluation]
    held_out: list[Evaluation]  # the first and the last evaluation, or the only one
    eval_sets: dict[str, list[Evaluation]]  # all evaluations of each named set
    task_changed: bool  # the evaluations belong to several series, or the steps to several stages
    episodes: EpisodeSums
    engine_use: EngineUse | None
    fault_count: FaultCount
    fault_records: list[dict[str, Any]]
    heals_without_restart: int
    time_lost: TimeLost | None
    between_jobs_s: float
    saving: SaveAdvice | None
    outages: list[Outage]
    exports: list[str]
    export_steps: list[int | None]
    checkpoint_step: int | None
    notes: list[str]  # problems with the event log itself

    @property
    def first_reward(self) -> float | None:
        return _ends(self.rewards)[0] if self.rewards else None

    @property
    def last_reward(self) -> float | None:
        return _ends(self.rewards)[1] if self.rewards else None

    @property
    def only_rollouts(self) -> bool:
        return bool(self.dumps) and not self.steps

    def to_json(self) -> dict[str, Any]:
        found = asdict(self) | {"first_reward": self.first_reward, "last_reward": self.last_reward}
        if not self.episodes:
            del found["episodes"]
        if self.saving is not None:
            found |= {"mtbf_s": self.saving.mtbf_s, "save_interval_s": self.saving.interval_s}
        ettr = None if self.ettr is None else self.ettr.to_json()
        return found | {"ettr": ettr, "outages": [o.to_json() for o in self.outages]}


def summarise(
    model: RunModel,
    *,
    outcome: str,
    transport: str,
    unreadable: int = 0,
    exports: Sequence[tuple[str, int | None]] = (),
) -> Summary:
    """`model` must keep its segments. `transport` is the configured one, which is shown unless
    serving reported another; it is empty if the job publishes nothing. `exports` are
    folders and their steps."""
    last = model.segments[-1] if model.segments else Segment()
    dumps = [last.dumps[step] for step in sorted(last.dumps)]
    # If this job trains nothing, any metrics in the folder are an earlier job's.
    steps = model.metrics.get("step", 0) if model.job.groups else 0
    if steps:
        reward_steps, rewards = list(model.rewards.steps), list(model.rewards.values)
        functions = model.functions
    else:
        functions = FunctionRewards()
        for dump in dumps:
            functions.add({"step": dump.step, **dump.functions})
        reward_steps = [d.step for d in dumps if d.reward is not None]
        rewards = [d.reward for d in dumps if d.reward is not None]
    eval_sets = evaluations_of(model.segments)
    evaluations = eval_sets.pop("")
    evaluation = last.evaluations[-1] if last.evaluations else None
    faults = Counter(r.line() for r in model.faults.of_last_segment() if r.noticed)
    balance = model.balance()
    ettr = None if balance is None else balance.ettr()
    return Summary(
        outcome=outcome,
        total_steps=model.job.total_steps,
        wall_s=last.end_s - last.start_s,
        eval_reward=None if evaluation is None or evaluation.incomplete else evaluation.reward,
        eval_prompts=0 if evaluation is None else evaluation.prompts,
        phase_s=_phases(last, ettr),
        in_wait_batch_s=dict(last.engine_waits.seconds),
        ettr=ettr,
        transport=last.transport or transport,
        faults=dict(faults + last.incidents),
        dropped=last.drops.total(),
        dropped_by_kind=dict(last.drops.most_common()),
        overload_refusals=last.overload_refusals,
        recoveries=last.recoveries,
        dumps=[dump.path for dump in dumps],
        steps=steps,
        reward_steps=reward_steps,
        rewards=rewards,
        functions=_functions(functions),
        data_sets={name: _set(series) for name, series in sorted(functions.by_set.items())},
        unscored=model.reward_gaps.unscored if steps else 0,
        with_error_reward=model.reward_gaps.with_error_reward if steps else 0,
        given_up=model.given_up.samples,
        given_up_by_error=dict(model.given_up.by_error.most_common()),
        evaluations=[
            (e.step, e.reward) for e in evaluations if e.reward is not None and not e.incomplete
        ],
        incomplete_evaluations=[e for e in evaluations if e.incomplete],
        held_out=ends_of(evaluations),
        eval_sets=eval_sets,
        task_changed=len({e.series for s in model.segments for e in s.evaluations}) > 1
        or STAGE in model.metrics,
        episodes=model.episodes,
        engine_use=EngineUse.of(model.engine_sums) if steps and model.job.engines else None,
        fault_count=FaultCount.of(model),
        fault_records=[record.to_json() for record in model.faults.records],
        heals_without_restart=sum(s.heals_without_restart for s in model.segments),
        time_lost=TimeLost.of(model),
        between_jobs_s=model.whole.between_jobs_s if model.whole else 0.0,
        saving=SaveAdvice.of(model) if model.segments else None,
        outages=model.outages.all(),
        exports=[path for path, _ in exports],
        export_steps=[step for _, step in exports],
        checkpoint_step=model.checkpoint_step,
        notes=_notes(unreadable, last.wall_jumps_s, model.gap_step),
    )


def _steps_per_end(values: Sequence[float]) -> int:
    """The first and the last steps must not overlap, or a short run would show no change."""
    return max(1, min(MEAN_OF_STEPS, len(values) // 2))


def _ends(values: Sequence[float]) -> tuple[float, float]:
    n = _steps_per_end(values)
    return statistics.fmean(values[:n]), statistics.fmean(values[-n:])


def _functions(functions: FunctionRewards) -> dict[str, FunctionSummary]:
    return {
        name: FunctionSummary(
            first=_ends(means.values)[0] if means.values else None,
            last=_ends(means.values)[1] if means.values else None,
            never_varied=bool(varied.values) and not any(varied.values),
            compared_steps=len(varied.values),
        )
        for name, (means, varied) in functions.by_name.items()
        if means.values or varied.values
    }


def _set(series: dict[str, Rewards]) -> SetSummary:
    keys = "prompts", "reward/mean", "accuracy"
    prompts, rewards, right = (series.get(key, Rewards()).values for key in keys)
    accuracy = _ends(right) if right and len(right) == len(rewards) else None
    return SetSummary(int(sum(prompts)), _ends(rewards) if rewards else None, accuracy)


def _phases(segment: Segment, ettr: Ettr | None) -> dict[str, float]:
    sums, first, commit = segment.phase_s, segment.first_row, segment.first_commit
    if ettr is None:
        return sums
    if first and commit:  # waiting while the engines start is start-up
        after_startup_s = commit.mono_s - segment.start_s - ettr.startup_s
        early_s = max(0.0, (first.get("time/step_s") or 0.0) - after_startup_s)
        for phase in (p for p in ("take_device", "release_device", "wait_batch") if p in sums):
            seconds = min(early_s, first.get(f"time/{phase}_s") or 0.0)
            early_s -= seconds
            for key in ("step", phase):
                sums[key] = sums.get(key, 0.0) - seconds
    return {"start-up": ettr.startup_s, **sums}


def _notes(unreadable: int, wall_jumps_s: Sequence[float], gap_step: int | None) -> list[str]:
    notes = [skipped_lines(unreadable)] if unreadable else []
    if wall_jumps_s:
        jumps = ", ".join(f"{jump_s:+.1f} s" for jump_s in wall_jumps_s[:3])
        more = f" and {len(wall_jumps_s) - 3} more times" if len(wall_jumps_s) > 3 else ""
        notes.append(f"the wall clock jumped by {jumps}{more}; durations are not affected")
    if gap_step is not None:
        notes.append(
            f"a snapshot was lost, and the event log lacks details up to step {gap_step}: ETTR "
            "and the counts of prompt groups leave out those steps"
        )
    return notes


def skipped_lines(count: int) -> str:
    lines = "1 line" if count == 1 else f"{count} lines"
    return f"skipped {lines} of events.jsonl: truncated, or written by another version"


def render_brief(summary: Summary, run_folder: str) -> list[str]:
    """The lines for the end of a run."""
    more = [
        ("dropped", _dropped_text(summary) if summary.dropped else ""),
        ("details", f"torchtitan report {shlex.quote(run_folder)}"),
    ]
    return _render(summary, run_folder, more)


def render(summary: Summary, run_folder: str) -> list[str]:
    """The lines of `torchtitan report`."""
    listed = {(o.name, o.began_s) for o in summary.ettr.outages} if summary.ettr else set()
    earlier = [o for o in summary.outages if (o.name, o.began_s) not in listed]
    training = [
        ("time", _time_text(summary)),
        *ettr_rows(summary.ettr),
        *labeled("earlier" if summary.ettr else "outages", longest_outages(earlier)),
    ]
    heals = [_recovery_line(r) for r in summary.recoveries]
    more = [
        *held_out_rows(summary.held_out)[1:],
        *([] if summary.only_rollouts else training),
        ("engines", summary.engine_use.text() if summary.engine_use else ""),
        ("transport", summary.transport),
        ("dropped", _dropped_text(summary)),
        *labeled("healed", _some(heals[-LAST_RECOVERIES:], heals)),
        *labeled("MTBF", summary.saving.lines() if summary.saving else []),
    ]
    return _render(summary, run_folder, more)


def _render(summary: Summary, run_folder: str, more: Sequence[tuple[str, str]]) -> list[str]:
    """The reward curve, what came of the run, and how it went."""
    rollouts = summary.only_rollouts
    unit, done = ("rollouts", len(summary.dumps)) if rollouts else ("steps", summary.steps)
    incidents = [text if n == 1 else f"{text} (x{n})" for text, n in summary.faults.items()]
    result = [
        ("outcome", summary.outcome),
        held_out_rows(summary.held_out)[0],
        *labeled("sets", set_lines(summary.eval_sets)),
        *labeled("incomplete", incomplete_lines(summary.incomplete_evaluations)),
        ("faults", _faults_text(summary)),
        *labeled("unscored", _unscored_lines(summary)),
        ("penalized", _penalized_text(summary.with_error_reward)),
        ("time lost", "" if rollouts else _time_lost_text(summary)),
        (
            "idle",
            f"{duration(summary.between_jobs_s)} between jobs" * (summary.between_jobs_s >= 1),
        ),
        *labeled("model", [] if rollouts else _model_lines(summary, run_folder)),
        ("dumps", _dumps_text(summary.dumps)),
    ]
    course = [
        (unit, f"{done} of {summary.total_steps} in {duration(summary.wall_s)}"),
        ("reward", _reward_text(summary, unit)),
        *labeled("data sets", _data_set_lines(summary.data_sets)),
        *labeled("functions", _function_lines(summary, unit)),
        *labeled("episodes", episode_lines(summary.episodes)),
        *labeled("incidents", _some(incidents[:MAX_FAULT_LINES], incidents)),
        ("overload", _overload_text(summary.overload_refusals)),
        *more,
        ("run folder", run_folder),
        *labeled("note", summary.notes),
    ]
    return ["", *terminal_curve(summary.rewards), "", *_table(result), "", *_table(course)]


def _table(rows: Iterable[tuple[str, str]]) -> list[str]:
    """A cause may quote what a model has written."""
    return [
        f"{'' if i else label:<11}{printable(line)}"
        for label, text in rows
        for i, line in enumerate(text.splitlines())
    ]


def _time_lost_text(summary: Summary) -> str:
    """Empty for a run without faults, unless something else has delayed it, such as a drain."""
    lost = summary.time_lost
    if lost is None:
        return "unknown: no undisturbed step to compare with" if summary.fault_count else ""
    return lost.text() if summary.fault_count or lost.in_jobs_s >= 1 else ""


def _model_lines(summary: Summary, run_folder: str) -> list[str]:
    """An export may be older than the last step: the best one, or that of an earlier start."""
    lines = [
        path if step in (None, summary.steps) else f"{path} (step {step})"
        for path, step in zip(summary.exports, summary.export_steps, strict=True)
    ]
    saved = summary.checkpoint_step
    if saved is not None and all((step or 0) < saved for step in summary.export_steps):
        command = f"torchtitan export {shlex.quote(run_folder)} OUT"
        lines.append(f"the checkpoint of step {saved} is not exported: run `{command}`")
    return lines or ["no export and no checkpoint"]


def _dropped_text(summary: Summary) -> str:
    kinds = ", ".join(f"{n} {first_line(kind)}" for kind, n in summary.dropped_by_kind.items())
    return f"{summary.dropped} prompt groups or batches" + (f": {kinds}" if kinds else "")


def _faults_text(summary: Summary) -> str:
    n = summary.heals_without_restart
    if not n:
        return summary.fault_count.text()
    heals = f"{n} {'heal' if n == 1 else 'heals'} without a restart"
    return f"{summary.fault_count.text()}; {heals}" if summary.fault_count else heals


def _unscored_lines(summary: Summary) -> list[str]:
    lines = given_up_lines(summary.given_up, summary.given_up_by_error)
    if summary.unscored:
        text = f"the steps left out {samples_text(summary.unscored)} without a reward"
        lines.append(f"in all, {text}" if lines else text)
    return lines


def _penalized_text(samples: int) -> str:
    return f"{samples_text(samples)} failed or reached a limit" if samples else ""


def _overload_text(refusals: int) -> str:
    text = f"engines refused at least {refusals} requests, which waited and were sent again"
    return text if refusals else ""


def _some(shown: list[str], lines: Sequence[str]) -> list[str]:
    more = len(lines) - len(shown)
    return shown + ([f"and {more} more, see `torchtitan report --json`"] if more else [])


def _reward_text(summary: Summary, unit: str) -> str:
    if not summary.rewards:
        return "none: no step was committed"
    if summary.task_changed:
        return f"{summary.rewards[-1]:.3f} at the end (the reward or the prompts have changed)"
    if len(summary.rewards) == 1:
        return f"{summary.rewards[0]:.3f}"
    n = _steps_per_end(summary.rewards)
    means = f"means of the first and last {n} {unit}" if n > 1 else f"first and last {unit[:-1]}"
    return f"{summary.first_reward:.3f} -> {summary.last_reward:.3f} ({means})"


def _data_set_lines(sets: dict[str, SetSummary]) -> list[str]:
    lines, width = [], max(map(len, sets), default=0)
    for name, s in sets.items():
        text = "reward {:.3f} -> {:.3f}".format(*s.reward) if s.reward else "no reward"
        text += ", accuracy {:.1%} -> {:.1%}".format(*s.accuracy) if s.accuracy else ""
        lines.append(f"{name:<{width}}  {text}, on {counted(s.prompts, 'training prompt')}")
    return lines


def _function_lines(summary: Summary, unit: str) -> list[str]:
    """A single function that varies would only repeat the reward."""
    lines, width = [], max(map(len, summary.functions), default=0)
    for name, f in summary.functions.items():
        text = "no score" if f.first is None else f"{f.first:.3f} -> {f.last:.3f}"
        if f.never_varied:
            text += (
                f"; never varied within a group in {f.compared_steps} {unit}, so it gave no signal"
            )
        if f.never_varied or len(summary.functions) > 1:
            lines.append(f"{name:<{width}}  {text}")
    return lines


def _dumps_text(dumps: Sequence[str]) -> str:
    return f"{len(dumps)} files, {dumps[0]} to {dumps[-1]}" if len(dumps) > 1 else "".join(dumps)


def _time_text(summary: Summary) -> str:
    """The start-up and the steps, and in parentheses the parts of the steps, longest first."""
    phase_s = summary.phase_s | summary.in_wait_batch_s
    phase_s["wait_batch"] = phase_s.get("wait_batch", 0.0) - sum(summary.in_wait_batch_s.values())
    parts = {k: v for k, v in phase_s.items() if k not in ("start-up", "step") and v >= 0.05}
    inside = ", ".join(f"{k} {part(v, 1)}" for k, v in sorted(parts.items(), key=lambda p: -p[1]))
    text = ", ".join(f"{k} {duration(phase_s[k], 1)}" for k in ("start-up", "step") if k in phase_s)
    return (f"{text} ({inside})" if inside else text) or "none"


def _recovery_line(recovery: RecoveryRecord) -> str:
    phases = ", ".join(f"{p.replace('_', ' ')} {part(s, 2)}" for p, s in recovery.phase_s.items())
    return f"{recovery.name} at step {recovery.step}: {duration(recovery.total_s, 2)} ({phases})"
