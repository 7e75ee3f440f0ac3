"""Decides which changes of a run model are worth an alert, and words them."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any, Literal

from torchtitan_rl_ft.base.events import types as ev
from torchtitan_rl_ft.base.events.eval_trend import Fall
from torchtitan_rl_ft.base.events.faults import SIGNAL_S, FaultRecord
from torchtitan_rl_ft.base.events.log import first_line
from torchtitan_rl_ft.base.events.model import RunModel
from torchtitan_rl_ft.base.events.nodes import on_nodes
from torchtitan_rl_ft.base.exit_codes import ExitCode
from torchtitan_rl_ft.reports.health import HealthLimits, health
from torchtitan_rl_ft.reports.outline import bare


@dataclass(frozen=True)
class Alert:
    """Users' programs read these names and those in `data`, so they stay.

    Only `data["cause"]` may quote anything. The notifier appends what may be sent of it to `text`.
    """

    event: Literal[
        "fault", "parked", "stall", "recovered", "checkpoint", "mirror", "evaluation_fell", "end"
    ]
    severity: Literal["info", "warning", "error"]
    text: str
    step: int | None
    data: dict[str, Any] = field(default_factory=dict)


class AlertSelection:
    """Call `add` after the model has applied an event, and `due` from time to time."""

    def __init__(self, model: RunModel, limits: HealthLimits) -> None:
        self._model, self._limits = model, limits
        self._alerts: list[Alert] = []
        self._faults: list[FaultRecord] = []  # without an alert so far
        self._parked: set[str] = set()
        self._saved_step = model.checkpoint_step
        self._stalled = self._mirror_lags = False
        self._progress_mono_s: float | None = None  # the last before the stall

    def add(self, event: ev.TypedEvent) -> None:
        if self._model.faults.new is not None:
            self._faults.append(self._model.faults.new)
        alert = self._alert_of(event)
        if alert:
            self._alerts.append(alert)
        if bool(self._model.mirror.trouble) != self._mirror_lags:
            self._mirror_lags = not self._mirror_lags
            self._alerts.append(_mirror(self._model))

    def due(self, now_mono_s: float, final: bool = False) -> list[Alert]:
        """The alerts since the last call. A fault comes before what follows from it."""
        alerts, self._alerts = self._alerts, []
        named = {part for alert in alerts for part in alert.data.get("parts", ())}
        counted = set(self._model.faults.records) if self._faults else set()
        faults = [
            record
            for record in self._faults
            if record in counted
            and (final or named.intersection(record.parts) or _settled(record, now_mono_s))
        ]
        self._faults = [record for record in self._faults if record not in faults]
        return [*map(_fault, faults), *alerts, *([] if final else self._stall(now_mono_s))]

    def _alert_of(self, event: ev.TypedEvent) -> Alert | None:
        name, step = event.subject, self._model.done
        match event:
            case ev.Park(phase="parked") if name not in self._parked:  # a failed retry parks again
                self._parked.add(name)
                data = {"parts": [name], "cause": first_line(event.cause), "retry_s": event.delay_s}
                return Alert("parked", "error", f"{name} is parked", step, data)
            case ev.Park(phase="recovered") if name in self._parked:
                self._parked.remove(name)
                return recovered("parked", [name], f"{name} has recovered", step)
            case ev.Park(phase="removed"):
                self._parked.discard(name)
            case ev.Fault(verdict=ev.Verdict.CLEARED):
                parts = list(map(bare, event.parts))
                return recovered("fault", parts, f"recovered: {', '.join(parts)}", step)
            case ev.Checkpoint() if event.step != self._saved_step:  # two roles may report it
                self._saved_step = event.step
                text = f"saved the checkpoint of step {event.step}"
                return Alert("checkpoint", "info", text, event.step, {"path": event.path})
            case ev.Commit(late=False) if event.step == self._saved_step:  # a rewind or rollback
                self._saved_step = None
            case ev.Eval() if self._model.eval_trend.new:
                return _fell(self._model.eval_trend.new)
        return None

    def _stall(self, now_mono_s: float) -> list[Alert]:
        found, step = health(self._model, now_mono_s, self._limits), self._model.done
        if found.state == "stalled" and not self._stalled:
            self._stalled, self._progress_mono_s = True, self._model.progress_mono_s
            return [stall(found.reason, step)]
        if self._stalled and self._model.progress_mono_s != self._progress_mono_s:
            self._stalled = False
            return [recovered("stall", [], "the job makes progress again", step)]
        return []


def _settled(record: FaultRecord, now_mono_s: float) -> bool:
    """An exit may yet turn out to belong to a lost node or to a preemption. An injected fault
    waits until the job has found it, or until it is over."""
    known = record.noticed or not record.down
    return bool(record.symptom) or (known and now_mono_s - record.mono_s >= SIGNAL_S)


def _fault(record: FaultRecord) -> Alert:
    parts = list(map(bare, record.parts))
    data = {"role": record.role, "parts": parts, "nodes": list(record.nodes)}
    found = {"cause": record.cause, "symptom": record.symptom, "verdict": record.verdict}
    job_waits = record.symptom in (ev.Symptom.STORAGE, ev.Symptom.SERVICE)
    severity = "error" if job_waits else "warning"
    what = ev.name_parts(parts, record.verdict) + on_nodes(record.nodes)
    if record.role == "node":
        what = f"a node was lost, with {what}"
    elif record.symptom == ev.Symptom.STORAGE:
        what = "the storage fails"
    elif record.symptom:
        what += f" ({record.symptom})"
    text = f"fault in step {record.step}: {what}"
    return Alert("fault", severity, text, record.step, {**data, **found})


def _mirror(model: RunModel) -> Alert:
    mirror, saved = model.mirror, model.checkpoint_step
    if not mirror.trouble:
        return recovered("mirror", [], f"mirror: {mirror.text(saved)}", model.done)
    text = f"uploads to the mirror fail or lag, and it is {mirror.lag_steps(saved)} steps behind"
    data = {"cause": mirror.trouble, "step": mirror.step, "lag_steps": mirror.lag_steps(saved)}
    return Alert("mirror", "warning", text, model.done, data)


def storage_fault(cause: str) -> Alert:
    """For storage that fails before the job has an event log."""
    data = {"role": "storage", "parts": ["storage"], "nodes": [], "cause": cause}
    found = {"symptom": ev.Symptom.STORAGE, "verdict": ev.Verdict.PERSISTENT}
    return Alert("fault", "error", "the storage fails", None, {**data, **found})


def _fell(falls: list[Fall]) -> Alert:
    falls = [fall for fall in falls if fall.eval_set] or falls
    text = "; ".join(
        f"the held-out reward{f.eval_set and f' of {f.eval_set}'} fell from {f.best.reward:.3f} "
        f"at step {f.best.step} to {f.now.reward:.3f} at step {f.now.step}"
        for f in falls
    )
    sets = [
        {
            "name": f.eval_set,
            "reward": f.now.reward,
            "best": f.best.reward,
            "best_step": f.best.step,
        }
        for f in falls
    ]
    return Alert("evaluation_fell", "error", text, falls[0].now.step, {"sets": sets})


def stall(cause: str, step: int | None) -> Alert:
    return Alert("stall", "error", "the job is stalled", step, {"cause": cause})


def recovered(after: str, parts: list[str], text: str, step: int | None) -> Alert:
    return Alert("recovered", "info", text, step, {"after": after, "parts": parts})


def end(exit_code: int | None, cause: str, step: int | None, faults: int | None) -> Alert:
    """`exit_code` is None if the supervisor was killed, and `step` if no role was started."""
    data = {"exit_code": exit_code, "cause": first_line(cause), "faults": faults}
    when = "during its start" if step is None else f"after step {step}"
    code = "" if exit_code is None else f" with exit code {exit_code:d}"
    text = f"the job ended {when}{code}"
    text += f" (faults in the run: {faults})" if faults else ""
    if exit_code in (ExitCode.REQUEUE, ExitCode.INTERRUPTED):
        return Alert("end", "warning", text, step, data)
    return Alert("end", "info" if exit_code == ExitCode.DONE else "error", text, step, data)
