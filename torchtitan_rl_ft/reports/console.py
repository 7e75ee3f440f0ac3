"""Show the progress of a run in the terminal."""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Callable

from rich.console import Console, Group
from rich.live import Live
from rich.progress_bar import ProgressBar
from rich.table import Table
from rich.text import Text

from torchtitan_rl_ft.base.events import types as ev
from torchtitan_rl_ft.base.events.follower import RunFollower
from torchtitan_rl_ft.base.events.log import UPDATING
from torchtitan_rl_ft.base.events.metric_rows import Row
from torchtitan_rl_ft.base.events.model import RunModel
from torchtitan_rl_ft.base.host.terminal import duration
from torchtitan_rl_ft.base.host.writable import MOST_CHARS, writable
from torchtitan_rl_ft.reports.health import activity
from torchtitan_rl_ft.reports.notices import Notices
from torchtitan_rl_ft.reports.reward_curve import sparkline

REPEAT_ACTIVITY_S = 10.0
MAX_WAITING_LINES = 1000


def step_line(model: RunModel) -> str:
    """The last committed step in one line."""
    row = model.metrics
    parts = [f"step {row.get('step', model.step)}/{model.job.total_steps}"]
    for label, key, form in (
        ("reward", "reward/mean", ".3f"),
        ("policy age", "policy_age/mean", ".1f"),
        ("loss", "loss", "z.4f"),
    ):
        value = row.get(key)
        if value is not None:
            parts.append(f"{label} {value:{form}}")
    kl = row.get("kl/mean")
    if kl:  # 0 without a reference or a teacher
        parts.append(f"kl {kl:z.3f}")
    # `participants` includes groups that were started by hand.
    parts.append(f"groups {row.get('participants') or model.groups_alive:.0f}/{model.groups}")
    if _awaits_kept_engines(model):
        parts.append("engines kept")
    elif model.engines:
        parts.append(f"engines {model.engines_serving}/{model.engines_expected}")
    step_s = row.get("time/step_s")
    if step_s is not None:
        parts.append(duration(step_s, 2))
    if model.processes.parked:
        parts.append("degraded")
    return "  ".join(parts)


def _awaits_kept_engines(model: RunModel) -> bool:
    """A resume can train a stored batch before any kept engine reports that it serves."""
    kept = model.first_event is not None and model.first_event.phase == "reattach"
    states = {engine.state for engine in model.processes.engines.values()}
    return kept and not model.engines_serving and bool(states) and states <= {"unknown", *UPDATING}


def _dump_line(dump: ev.Dump, total: int) -> str:
    reward = "" if dump.reward is None else f"  reward {dump.reward:.3f}"
    return f"rollout {dump.step}/{total}{reward}  {dump.samples} samples  {dump.tokens} tokens"


class ProgressConsole:
    """Shows what the follower reads from now on.

    A terminal gets a panel that is redrawn in place, with notices above it. A pipe or a file gets
    a line per step. Output never blocks: while nobody reads, lines wait and the oldest are dropped.
    """

    def __init__(
        self, follower: RunFollower, console: Console, clock: Callable[[], float] = time.monotonic
    ) -> None:
        self._follower, self._model = follower, follower.model
        self._console, self._clock = console, clock
        self._notices = Notices()
        self._waiting: deque[str] = deque(maxlen=MAX_WAITING_LINES)
        self._activity, self._activity_since_s, self._activity_shown_s = "", 0.0, 0.0
        self._dumped = len(self._model.dumped)
        self._live = None
        if console.is_terminal:
            self._live = Live(console=console, auto_refresh=False, transient=True)
            self._live.start()
        follower.listen(self._on_event, self._on_row)

    def say(self, *lines: str) -> None:
        """Queue lines for the next poll."""
        for line in lines:
            self._waiting.extend(line[i : i + MOST_CHARS] for i in range(0, len(line), MOST_CHARS))

    def poll(self) -> None:
        self._follower.poll()
        self._track_activity()
        out = self._console.file
        while self._waiting and writable(out):
            if self._live is None:
                print(self._waiting.popleft(), file=out, flush=True)
            else:
                self._console.print(Text(self._waiting.popleft(), style="yellow"))
        if self._live is not None and writable(out):
            self._live.update(self._panel(), refresh=True)

    def close(self) -> None:
        try:
            self._follower.poll()
            self.say(*self._notices.end())
            self.poll()
        finally:
            if self._live is not None and writable(self._console.file):
                self._live.stop()

    def _on_event(self, event: ev.TypedEvent) -> None:
        self.say(*self._notices.of(event))
        known, self._dumped = self._dumped, len(self._model.dumped)
        is_new = self._dumped > known  # a restarted rollout role reports its dumps again
        if isinstance(event, ev.Dump) and is_new and not self._model.groups and self._live is None:
            self.say(_dump_line(event, self._model.job.total_steps))

    def _on_row(self, row: Row) -> None:
        if self._live is None:
            self.say(step_line(self._model))

    def _track_activity(self) -> None:
        """Until the first step, a log gets a line whenever the activity changes or lasts."""
        now_s, text = self._clock(), activity(self._model)
        if text != self._activity:
            self._activity, self._activity_since_s = text, now_s
        elif now_s - self._activity_shown_s >= REPEAT_ACTIVITY_S:
            text += f" {duration(now_s - self._activity_since_s)}"
        else:
            return
        self._activity_shown_s = now_s
        if self._live is None and not self._model.under_way:
            self.say(text)

    def _panel(self) -> Group:
        model, now_s = self._model, self._clock()
        unit, done = ("step", model.step) if model.groups else ("rollout", len(model.dumped))
        head = Table.grid(padding=(0, 2))
        head.add_row(
            Text(f"{unit} {done}/{model.job.total_steps}", style="bold"),
            ProgressBar(total=max(1, model.job.total_steps), completed=done, width=40),
            duration(model.elapsed_s(now_s)),
        )
        state = f"{self._activity} {duration(now_s - self._activity_since_s)}"
        if not model.job.total_steps:  # `torchtitan eval`
            return Group(Text(state))
        if model.commits > 0 and not model.stalls:
            state = step_line(model).split("  ", 1)[1]
        curve = sparkline(model.curves["reward"].values, max(10, min(60, self._console.width - 12)))
        return Group(head, Text(state), Text(curve, style="cyan"))
