"""`torchtitan nodes`: shows which nodes a run avoids, and clears their record."""

from __future__ import annotations

import time
from collections.abc import Sequence

from torchtitan_rl_ft.base.liveness.error_record import Entry
from torchtitan_rl_ft.config.errors import ConfigError, listed
from torchtitan_rl_ft.config.resolve import Resolved
from torchtitan_rl_ft.supervisor.launchers.node_record import NodeRecord, avoidance


def nodes(job: Resolved, clear: Sequence[str] | None) -> list[str]:
    """Returns the lines to print. An empty `clear` means all nodes, and the counts of all parts.
    Raises ConfigError."""
    record = NodeRecord(job.run_folder)
    try:
        record.sync()
        if clear is not None and not clear and record.entries:
            record.add(Entry("", "cleared", time.time()))
        lines = [] if clear is None else _clear(record, clear or sorted(record.avoided))
    except OSError as e:
        raise ConfigError(f"cannot use {record.path}: {e.strerror}") from None
    for node, standing in sorted(record.avoided.items()):
        since = time.strftime("%Y-%m-%d %H:%M", time.localtime(standing.since_s))
        lines.append(f"{since}  {avoidance(node, standing)}")
    if not record.avoided:
        lines.append("no node is avoided")
    excluded = job.sections.cluster.exclude_nodes
    if excluded:
        lines.append(f"cluster.exclude_nodes: {', '.join(excluded)}")
    if record.unreadable:
        lines.append(f"skipped {record.unreadable} unreadable line(s) of {record.path}")
    return lines


def _clear(record: NodeRecord, names: Sequence[str]) -> list[str]:
    unknown = [name for name in names if name not in record.avoided]
    if unknown:
        raise ConfigError(
            f"the run does not avoid {listed(unknown, 'or')}, so nothing was cleared; it avoids "
            + (", ".join(sorted(record.avoided)) or "no node")
        )
    for name in names:
        record.add(Entry(name, "cleared", time.time()))
    record.sync()
    return [f"cleared the record of node {name}" for name in names]
