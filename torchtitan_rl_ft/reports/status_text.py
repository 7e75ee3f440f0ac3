"""The run model as lines of text, for `torchtitan status`."""

from __future__ import annotations

from torchtitan_rl_ft.base.events import types as ev
from torchtitan_rl_ft.base.events.log import Kind
from torchtitan_rl_ft.base.events.model import Measured, RunModel
from torchtitan_rl_ft.base.events.processes import ProcessRecord
from torchtitan_rl_ft.base.host.terminal import duration
from torchtitan_rl_ft.reports.episodes import episode_lines
from torchtitan_rl_ft.reports.ettr_text import labeled
from torchtitan_rl_ft.reports.health import activity
from torchtitan_rl_ft.reports.missing import given_up_lines, missing_text
from torchtitan_rl_ft.reports.reward_curve import sparkline

CURVE_WIDTH = 48
LAST_OUTAGES = 3


def run_rows(
    model: RunModel, measured: Measured, now_mono_s: float, running: bool = True
) -> list[tuple[str, str]]:
    """Labels and lines. What is unknown has no row."""
    if model.first_event is None:
        return []
    rewards, quorum = model.curves["reward"].values, model.quorum
    drops = ", ".join(f"{k.split(' N times')[0]} {n}" for k, n in model.dropped.most_common())
    rows = [
        ("run", _progress(model, now_mono_s)),
        ("time left", _time_left(model.time_left_s(now_mono_s)) if running else ""),
        ("reward", f"{rewards[-1]:.3f}  {sparkline(rewards, CURVE_WIDTH)}" if rewards else ""),
        ("incomplete", _incomplete(model.evaluation)),
        *labeled("unscored", given_up_lines(model.given_up.samples, model.given_up.by_error)),
        *labeled("episodes", episode_lines(model.episodes)),
        ("versions", _versions(model)),
        ("mirror", model.mirror.text(model.checkpoint_step)),
        (
            "quorum",
            f"{quorum.quorum_id} at step {quorum.step}: {', '.join(quorum.trainers[:16])}"
            if quorum and quorum.quorum_id  # 0 without fault tolerance
            else "",
        ),
        ("ETTR", _ettr(measured, model.job.ettr_window_s)),
        ("faults", _faults(model)),
        ("dropped", drops and f"{model.dropped.total()} prompt groups: {drops}"),
        *labeled("outages", [o.line() for o in model.outages.current()[-LAST_OUTAGES:]]),
    ]
    return [row for row in rows if row[1]]


def process_text(process: ProcessRecord, now_mono_s: float) -> str:
    """What a role or an engine is doing."""
    text = process.phase.replace("_", " ") if process.phase else process.state
    if process.phase and process.step is not None:
        text += f" (step {process.step})"
    text += f" for {duration(max(0.0, now_mono_s - process.since_mono_s), 1)}"
    if process.restarts:
        text += f", restarts {process.restarts}"
    return f"{text}: {process.reason}" if process.reason else text


def _incomplete(newest: ev.Eval | None) -> str:
    if newest is None or not newest.incomplete:
        return ""
    missing = missing_text(newest.missing_samples, newest.samples, newest.error)
    return f"the evaluation at step {newest.step}: {missing}"


def _progress(model: RunModel, now_mono_s: float) -> str:
    unit, done = ("step", model.step) if model.groups else ("rollout", len(model.dumped))
    parts = [activity(model), f"{unit} {done} of {model.job.total_steps}"]
    parts.append(duration(model.elapsed_s(now_mono_s)))
    if model.groups:
        parts.append(f"groups {model.groups_up}/{model.groups}")
    if model.engines:
        parts.append(f"engines {model.engines_serving}/{model.engines_expected}")
    if model.buffered_batches:
        parts.append(f"batches buffered {model.buffered_batches}")
    return ", ".join(parts)


def _time_left(seconds: float | None) -> str:
    return f"about {duration(seconds, long_s=100)}" if seconds else ""


def _versions(model: RunModel) -> str:
    parts = []
    if model.published is not None:
        parts.append(f"published {model.version} (step {model.published.step})")
    held = model.held_versions
    if held:
        parts.append(f"engines hold {held[0]}" + (f" to {held[-1]}" if held[-1] > held[0] else ""))
    if model.checkpoint_step is not None:
        parts.append(f"checkpoint at step {model.checkpoint_step}")
    return ", ".join(parts)


def _ettr(measured: Measured, window_s: float) -> str:
    ettr = measured.ettr
    if ettr is None:
        return ""
    parts = []
    for name, figure in (("strict", ettr.strict), ("paper", ettr.paper)):
        text = f"{name} {figure.ratio:.3f}"
        for last in measured.samples[-1:]:
            text += f", last {window_s:g} s {getattr(last, f'{name}_window'):.3f}"
        if figure.fault_free is not None:
            text += f", without faults {figure.fault_free:.3f}"
        parts.append(text)
    if ettr.step_s is not None:
        parts.append(f"undisturbed step {duration(ettr.step_s, 2)}")
    return "; ".join(parts)


def _faults(model: RunModel) -> str:
    restarts = ", ".join(f"{role} {n}" for role, n in model.processes.restarts.most_common())
    parts = [f"{model.faults.count}", f"restarts: {restarts}" if restarts else "no restarts"]
    if model.nodes.total_losses:
        parts.append(f"nodes lost: {model.nodes.total_losses}")
    for kind, text in ((Kind.REFUSE, "refused commits"), (Kind.HEAL, "heals")):
        if model.totals[kind]:
            parts.append(f"{text}: {model.totals[kind]}")
    return "; ".join(parts)
