"""Tells a person what happens to a job, through `observability.on_event`
(docs/reference/alerts.md).

event log, and the supervisor's own events
    -> watch.py      follows them in a thread
    -> selection.py  decides what is worth an alert
    -> notifier.py   queues the alerts, and runs the command
"""
