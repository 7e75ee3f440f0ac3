"""The events that get a console line of their own. Repeats are counted instead of printed."""

from __future__ import annotations

import re
from collections.abc import Hashable, Iterable
from dataclasses import dataclass

from torchtitan_rl_ft.base import exit_codes
from torchtitan_rl_ft.base.events import types as ev
from torchtitan_rl_ft.base.events.log import first_line
from torchtitan_rl_ft.base.events.nodes import Nodes, on_nodes
from torchtitan_rl_ft.base.host.terminal import printable
from torchtitan_rl_ft.reports.held_out import covered
from torchtitan_rl_ft.reports.missing import missing_text, samples_text

MAX_GIVEN_UP = 3

# An error from C++, such as Gloo's: "RuntimeError: [pair.cc:561] What happened. General advice."
_NATIVE_ERROR = re.compile(r"(?:\b\w+Error: )?\[[^\s\[]+\.(?:cc|cpp|h):\d+\] (.*?)(?:\. [^;]*|$)")


def notice(event: ev.TypedEvent) -> str | None:
    subject, cause = event.subject, _NATIVE_ERROR.sub(r"\1", first_line(event.cause))
    where = on_nodes(event.nodes)
    match event:
        case ev.Exit(lost_node=str(node)):
            return f"{subject} was lost with node {first_line(node)}"
        case ev.Exit(drained_node=str(node)):
            return f"{subject} has left node {first_line(node)}, which is being drained"
        case ev.Spawn(phase=None) if where:
            return f"{subject} starts{where}"
        case ev.Park(waits_for_node=True) | ev.Park(blocked=True):
            return f"{subject} {cause}"
        case ev.Exit(phase="fault"):
            return _exit_line(event, cause)
        case ev.Exit(returncode=exit_codes.SECOND_OPINION):
            return f"{subject}: {cause}"
        case ev.Restart():
            return f"restarting {subject}, attempt {event.attempt}"
        case ev.Park(phase="parked", delay_s=None):
            return f"{subject} is parked: {cause}; run `torchtitan scale` to retry it"
        case ev.Park(phase="parked"):
            return f"{subject} is parked: {cause}; retrying in {event.delay_s:g} s"
        case ev.Park(phase="recovered"):
            return f"{subject} has recovered"
        case ev.MemorySnapshot():
            return f"{subject} continues from {event.source}"
        case ev.Scale():
            return f"{subject} was {event.phase}"
        case ev.Stop():
            who = "the job" if event.replica_id is None else f"trainer-{event.replica_id}"
            return f"{who} stops after step {event.step}: {cause}"
        case ev.Promote(standby=str(standby)):
            return f"{standby} replaces {subject}"
        case ev.Promote(replaces=str(lost)):
            return f"standby {subject} replaces {lost}"
        case ev.Phase(phase="evaluation") if cause:
            return cause
        case ev.Eval(reward=float()) | ev.Eval(incomplete=True):
            sets = "; ".join(f"{name}: {_score(score)}" for name, score in event.sets.items())
            state = " is incomplete" if event.incomplete else ""
            return f"evaluation at step {event.step}{state}: {sets or _score(event)}"
        case ev.Mirror(phase="fail"):
            return f"warning: {cause}"
        case ev.Mirror(phase="hold" | "wait") if cause:
            return cause
        case ev.Chaos():
            return f"chaos: {event.phase}: {cause} ({subject}{where})"
        case ev.Partial(lost_worker=True):
            return f"an episode of {subject} has recovered by {event.recovery}: {cause}"
        case ev.Refuse():
            lost = f" after losing {', '.join(event.failing)}" if event.failing else ""
            return f"step {event.step} refused by {event.name}{lost}: {cause}"
        case ev.Quorum() if event.left:
            return f"step {event.step} continues without {', '.join(event.left)}"
        case ev.Fault(phase=ev.Symptom.STORAGE):
            return None  # the supervisor has printed it while the log could not be written
        case ev.Fault() if event.has_symptom:
            state = "recovered" if event.verdict == ev.Verdict.CLEARED else "fault"
            return f"{state}: {ev.name_parts(event.parts, event.verdict) or event.phase}: {cause}"
        case ev.Fault():
            return f"fault: {subject}{where}: {cause}"
        case ev.Stall(phase="begin"):
            return f"stall: {cause}"
        case ev.Stall():
            return f"the stall of {subject} is over"
        case ev.Unscored():
            lost = f"{samples_text(event.samples)} of {first_line(event.prompt)}"
            return f"warning: gave up {lost}, because {first_line(subject)} kept failing: {cause}"
        case ev.Note():
            return printable(event.cause or "")
        case ev.Warn():
            return f"warning: {subject}{where or on_nodes([event.node])}: {cause}"
    return None


def _score(score: ev.Eval | ev.SetScore) -> str:
    shares = {"accuracy": score.accuracy}
    if score.k > 1:
        shares = {f"mean@{score.k}": score.accuracy, f"pass@{score.k}": score.pass_at_k}
    parts = [f"{name} {share:.1%}" for name, share in shares.items() if share is not None]
    count = covered(score)
    if count:
        parts[-1] += f" on {count} of {score.prompts} prompts"
    parts.append("no reward" if score.reward is None else f"reward {score.reward:.3f}")
    text = f"{', '.join(parts)} on {score.prompts} held-out prompts"
    if score.incomplete:
        return f"{text}, but {missing_text(score.missing_samples, score.samples, score.error)}"
    return f"{text}, {score.unjudged} unscored" if score.unjudged else text


def _exit_line(event: ev.Exit, cause: str) -> str:
    """The pid, the uptime and the last output are left to the event log."""
    if event.signal is not None and "signal" not in cause and "killed by" not in cause:
        cause += f" (signal {event.signal})"
    elif event.returncode is not None and event.returncode >= 0 and "exit code" not in cause:
        cause += f" (exit code {event.returncode})"
    log = f" (log: {event.log})" if event.log and event.log not in cause else ""
    return f"{event.subject}{on_nodes(event.nodes)} ended: {cause}{log}"


@dataclass
class _Printed:
    pattern: Hashable
    text: str
    repeats: int = 0


class Notices:
    """Prints a notice once, and counts those that differ only in their numbers. The count is
    printed when something else happens to the same process or step, or at the end."""

    def __init__(self) -> None:
        self._last: dict[tuple[str, str], _Printed] = {}
        self._nodes, self._given_up = Nodes(), 0

    def of(self, event: ev.TypedEvent) -> list[str]:
        """The lines to print for the next event."""
        is_loss = self._nodes.add(event)
        loss = [first_line(event.lost_why)] if is_loss and isinstance(event, ev.Exit) else []
        return [*loss, *self._about_subject(event)]

    def _about_subject(self, event: ev.TypedEvent) -> list[str]:
        if isinstance(event, ev.Commit):
            return self._flush([topic for topic in self._last if topic[0] == "step"])
        text = notice(event)
        if text is None:
            return []
        if isinstance(event, ev.Unscored):
            self._given_up += 1
            if self._given_up == MAX_GIVEN_UP:
                return [text, "(further samples that are given up appear in the summary)"]
            return [text] if self._given_up < MAX_GIVEN_UP else []
        match event:
            case ev.Refuse() | ev.Quorum():  # every group reports the same one
                topic, pattern = ("step", str(event.kind)), event.step
            case ev.Warn(shared=True):
                pattern = _without_numbers(first_line(event.cause))
                topic = ("shared", pattern)
            case ev.Mirror():
                topic, pattern = ("mirror", ""), _without_numbers(text)
            case ev.Partial():
                topic, pattern = ("step", str(event.kind)), _without_numbers(text)
            case ev.Fault(parts=[part, *_]):
                topic, pattern = ("process", part), _without_numbers(text)
            case _:
                topic, pattern = ("process", event.subject), _without_numbers(text)
        last = self._last.get(topic)
        may_repeat = isinstance(
            event, ev.Refuse | ev.Quorum | ev.Warn | ev.Fault | ev.Partial | ev.Mirror
        )
        if may_repeat and last is not None and last.pattern == pattern:
            last.repeats += 1
            return []
        lines = [*self._flush([topic] if last else []), text]
        self._last[topic] = _Printed(pattern, text)
        return lines

    def end(self) -> list[str]:
        """The counts that have not been printed yet."""
        return self._flush(list(self._last))

    def _flush(self, topics: Iterable[tuple[str, str]]) -> list[str]:
        printed = [self._last.pop(topic) for topic in topics]
        return [f"({p.repeats} more like: {p.text[:100]})" for p in printed if p.repeats]


def _without_numbers(text: str) -> str:
    return re.sub(r"\d+(\.\d+)?", "#", text)
