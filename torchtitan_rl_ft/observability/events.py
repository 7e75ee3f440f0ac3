"""The released import path of `events/log.py`."""

from torchtitan_rl_ft.events.log import Event, EventLog, Kind, read_events

__all__ = ["Event", "EventLog", "Kind", "read_events"]
