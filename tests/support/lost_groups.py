"""The prompt groups that a run has lost, by its events and its journal."""

from collections import Counter

from torchtitan_rl_ft.events.log import Kind, read_events
from torchtitan_rl_ft.journal.snapshot import snapshot
from torchtitan_rl_ft.journal.store import REISSUED


def lost_groups(folder) -> dict[int, str]:
    """Why each was lost, by id. Accepted samples must be kept, whatever the reason for a drop. A
    group that is dropped before that must have its prompt issued again."""
    # The events are read first: in a job that still runs, the journal is ahead of them.
    accepted = Counter(e.data["group"] for e in read_events(folder.events) if e.kind is Kind.ACCEPT)
    with snapshot(folder.journal) as rows:
        groups = rows("SELECT id, state, reason, coalesce(key, id) FROM all_groups ORDER BY id")
    keys = {key for *_, key in groups}
    kept = {group for group, state, _, _ in groups if state in ("accepted", "sealed")}
    return {
        group: f"prompt group {group} was dropped: {reason}"
        for group, state, reason, key in groups
        if state == "dropped" and f"{key}{REISSUED}" not in keys
    } | {
        group: f"the accepted samples of group {group} were lost"
        for group, count in accepted.items()
        if count > 1 or group not in kept
    }
