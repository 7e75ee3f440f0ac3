"""The summary of a run, printed when it ends and by `torchtitan report`."""

from __future__ import annotations

import statistics
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import asdict, dataclass
from typing import Any

from torchtitan_rl_ft.events.accounts import Ettr
from torchtitan_rl_ft.events.history import Recovery, Segment
from torchtitan_rl_ft.events.metric_rows import Row, committed_rows
from torchtitan_rl_ft.events.model import RunModel
from torchtitan_rl_ft.events.outage import Outage
from torchtitan_rl_ft.reports.ettr_text import ettr_rows, labeled, longest_outages
from torchtitan_rl_ft.reports.reward_curve import terminal_curve
from torchtitan_rl_ft.reports.save_advice import SaveAdvice

MEAN_OF_STEPS = 5
MAX_FAULT_LINES = 8
LAST_RECOVERIES = 3


@dataclass(frozen=True)
class Summary:
    """The fields are the keys of `torchtitan report --json`."""

    outcome: str
    total_steps: int
    # Of the last run segment:
    wall_s: float
    eval_reward: float | None
    eval_prompts: int
    phase_s: dict[str, float]  # the start-up, and the sums of the time/* metrics
    ettr: Ettr | None
    transport: str
    faults: dict[str, int]
    dropped: int
    recoveries: list[Recovery]
    dumps: list[str]
    # Of all run segments:
    steps: int
    reward_steps: list[int]
    rewards: list[float]
    evaluations: list[tuple[int, float]]  # step and held-out reward
    saving: SaveAdvice | None
    outages: list[Outage]
    exports: list[str]
    notes: list[str]  # problems with the event log itself

    @property
    def first_reward(self) -> float | None:
        return statistics.fmean(self.rewards[:MEAN_OF_STEPS]) if self.rewards else None

    @property
    def last_reward(self) -> float | None:
        return statistics.fmean(self.rewards[-MEAN_OF_STEPS:]) if self.rewards else None

    def to_json(self) -> dict[str, Any]:
        found = asdict(self) | {"first_reward": self.first_reward, "last_reward": self.last_reward}
        if self.saving is not None:
            found |= {"mtbf_s": self.saving.mtbf_s, "save_interval_s": self.saving.interval_s}
        ettr = None if self.ettr is None else self.ettr.to_json()
        return found | {"ettr": ettr, "outages": [o.to_json() for o in self.outages]}


def summarise(
    model: RunModel,
    metrics: Iterable[Row],
    *,
    outcome: str,
    transport: str,
    unreadable: int = 0,
    exports: Sequence[str] = (),
) -> Summary:
    """`model` must keep its segments. `transport` is the configured one, which is shown unless
    serving reported another; it is empty if the job publishes nothing."""
    last = model.segments[-1] if model.segments else Segment()
    rows = committed_rows(
        {k: v for k, v in row.items() if k in ("step", "reward/mean") or k.startswith("time/")}
        for row in metrics
    )
    dumps = [last.dumps[step] for step in sorted(last.dumps)]
    by_step = {r["step"]: r.get("reward/mean") for r in rows} or {d.step: d.reward for d in dumps}
    rewards = {step: reward for step, reward in by_step.items() if reward is not None}
    evaluations = committed_rows(
        {"step": e.step, "reward": e.reward} for s in model.segments for e in s.evaluations
    )
    evaluation = next((e for e in reversed(last.evaluations) if e.reward is not None), None)
    balance = model.balance()
    ettr = None if balance is None else balance.ettr()
    return Summary(
        outcome=outcome,
        total_steps=model.job.total_steps,
        wall_s=last.end_s - last.start_s,
        eval_reward=None if evaluation is None else evaluation.reward,
        eval_prompts=0 if evaluation is None else evaluation.prompts,
        phase_s=_phases(rows, last, ettr),
        ettr=ettr,
        transport=last.transport or transport,
        faults=dict(last.incidents),
        dropped=last.drops,
        recoveries=last.recoveries,
        dumps=[dump.path for dump in dumps],
        steps=rows[-1]["step"] if rows else 0,
        reward_steps=list(rewards),
        rewards=list(rewards.values()),
        evaluations=[(e["step"], e["reward"]) for e in evaluations if e["reward"] is not None],
        saving=SaveAdvice.of(model.segments) if model.segments else None,
        outages=model.outages.all(),
        exports=list(exports),
        notes=_notes(unreadable, last.wall_jumps_s),
    )


def _phases(rows: Sequence[Row], segment: Segment, ettr: Ettr | None) -> dict[str, float]:
    commit_s = dict(segment.commit_s)
    rows = [row for row in rows if row["step"] in commit_s]
    sums: dict[str, float] = defaultdict(float)
    for row in rows:
        for key, value in row.items():
            if key.startswith("time/") and key.endswith("_s") and value is not None:
                sums[key.removeprefix("time/").removesuffix("_s")] += value
    if ettr is None:
        return dict(sums)
    for first in rows[:1]:  # waiting for the first batch while engines start is start-up
        after_startup_s = commit_s[first["step"]] - segment.start_s - ettr.startup_s
        early_s = max(0.0, (first.get("time/step_s") or 0.0) - after_startup_s)
        for key in ("step", "wait_batch"):
            sums[key] -= min(early_s, first.get("time/wait_batch_s") or 0.0)
    return {"start-up": ettr.startup_s, **sums}


def _notes(unreadable: int, wall_jumps_s: Sequence[float]) -> list[str]:
    notes = [skipped_lines(unreadable)] if unreadable else []
    if wall_jumps_s:
        jumps = ", ".join(f"{jump_s:+.1f} s" for jump_s in wall_jumps_s[:3])
        more = f" and {len(wall_jumps_s) - 3} more times" if len(wall_jumps_s) > 3 else ""
        notes.append(f"the wall clock jumped by {jumps}{more}; durations are not affected")
    return notes


def skipped_lines(count: int) -> str:
    lines = "1 line" if count == 1 else f"{count} lines"
    return f"skipped {lines} of events.jsonl: truncated, or written by another version"


def render(summary: Summary, run_folder: str) -> list[str]:
    """The summary as lines of text."""
    only_rollouts = summary.dumps and not summary.steps
    unit, done = ("rollouts", len(summary.dumps)) if only_rollouts else ("steps", summary.steps)
    listed = {(o.name, o.began_s) for o in summary.ettr.outages} if summary.ettr else set()
    earlier = [o for o in summary.outages if (o.name, o.began_s) not in listed]
    training = [
        ("time", _time_text(summary.phase_s)),
        *ettr_rows(summary.ettr),
        *labeled("earlier" if summary.ettr else "outages", longest_outages(earlier)),
    ]
    faults = [text if n == 1 else f"{text} (x{n})" for text, n in summary.faults.items()]
    heals = [_recovery_line(r) for r in summary.recoveries]
    rows = [
        ("outcome", summary.outcome),
        (unit, f"{done} of {summary.total_steps} in {summary.wall_s:.0f} s"),
        ("reward", _reward_text(summary, unit)),
        ("held-out", _eval_text(summary)),
        *([] if only_rollouts else training),
        ("transport", summary.transport),
        ("dropped", f"{summary.dropped} prompt groups or batches"),
        ("dumps", _dumps_text(summary.dumps)),
        *labeled("faults", _some(faults[:MAX_FAULT_LINES], faults) or ["none"]),
        *labeled("healed", _some(heals[-LAST_RECOVERIES:], heals)),
        *labeled("MTBF", summary.saving.lines() if summary.saving else []),
        *labeled("model", summary.exports),
        ("run folder", run_folder),
        *labeled("note", summary.notes),
    ]
    table = [f"{label:<11}{text}" for label, text in rows if text]
    return ["", *terminal_curve(summary.rewards), "", *table]


def _some(shown: list[str], lines: Sequence[str]) -> list[str]:
    more = len(lines) - len(shown)
    return shown + ([f"and {more} more, see `torchtitan report --json`"] if more else [])


def _reward_text(summary: Summary, unit: str) -> str:
    if not summary.rewards:
        return "none: no step was committed"
    n = min(MEAN_OF_STEPS, len(summary.rewards))
    means = f"means of the first and last {n} {unit}"
    return f"{summary.first_reward:.3f} -> {summary.last_reward:.3f} ({means})"


def _dumps_text(dumps: Sequence[str]) -> str:
    return f"{len(dumps)} files, {dumps[0]} to {dumps[-1]}" if len(dumps) > 1 else "".join(dumps)


def _eval_text(summary: Summary) -> str:
    if summary.eval_reward is None:
        return "not evaluated"
    text = f"{summary.eval_reward:.3f} greedy on {summary.eval_prompts} prompts"
    initial = dict(summary.evaluations[:-1]).get(0)
    return text if initial is None else f"{text} ({initial:.3f} before training)"


def _time_text(phase_s: Mapping[str, float]) -> str:
    """The start-up and the steps, and in parentheses the parts of the steps, longest first."""
    parts = {k: v for k, v in phase_s.items() if k not in ("start-up", "step") and v >= 0.05}
    inside = ", ".join(f"{k} {v:.1f}" for k, v in sorted(parts.items(), key=lambda p: -p[1]))
    text = ", ".join(f"{k} {phase_s[k]:.1f} s" for k in ("start-up", "step") if k in phase_s)
    return (f"{text} ({inside})" if inside else text) or "none"


def _recovery_line(recovery: Recovery) -> str:
    phases = ", ".join(f"{p.replace('_', ' ')} {s:.2f}" for p, s in recovery.phase_s.items())
    return f"{recovery.name} at step {recovery.step}: {recovery.total_s:.2f} s ({phases})"
