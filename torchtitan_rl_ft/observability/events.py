"""The released import path of `events/log.py`."""

import sys

from torchtitan_rl_ft.events.log import Event, EventList, EventLog, EventSink, Kind, read_events

__all__ = ["Event", "EventList", "EventLog", "EventSink", "Kind", "read_events"]

sys.modules[__name__] = sys.modules["torchtitan_rl_ft.events.log"]
