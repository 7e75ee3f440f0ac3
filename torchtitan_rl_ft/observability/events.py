"""The released import path of `events/log.py`."""

from torchtitan_rl_ft.events.log import Event, EventList, EventLog, EventSink, Kind, read_events

__all__ = ["Event", "EventList", "EventLog", "EventSink", "Kind", "read_events"]
