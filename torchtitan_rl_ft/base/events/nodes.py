"""The nodes of a cluster on which a run has had processes, and the losses of those nodes."""

from __future__ import annotations

from collections.abc import Iterable

from torchtitan_rl_ft.base.events import types as ev
from torchtitan_rl_ft.base.events.log import first_line


def on_nodes(nodes: Iterable[str | None]) -> str:
    """Text to append to the name of a process. Empty if it runs on the supervisor's host."""
    names = first_line(", ".join(filter(None, nodes)))
    return f" on {names}" if names else ""


class Nodes:
    """The part of the run model that follows nodes. It is empty for a job on one host."""

    def __init__(self) -> None:
        self.states: dict[str, str] = {}
        """By name: up, drained or lost."""
        self.total_losses = 0

    def add(self, event: ev.TypedEvent) -> bool:
        """Returns True for the first event of a loss."""
        match event:
            case ev.Run(phase="start" | "resume"):
                self.states.clear()
            case ev.Spawn():
                # A promoted standby may have been started before its node was drained.
                new = [n for n in event.nodes if event.phase is None or n not in self.states]
                self.states.update(dict.fromkeys(new, "up"))
            case ev.Exit(drained_node=str(node)):
                self.states[node] = "drained"
            case ev.Exit(lost_node=str(node)):
                is_new = self.states.get(node) != "lost"
                if is_new:
                    self.states[node] = "lost"
                    self.total_losses += 1
                return is_new
        return False
