"""What a start makes of `cluster.exclude_nodes`, and of the nodes that the run avoids."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import replace

from torchtitan_rl_ft.config.errors import ConfigError, listed
from torchtitan_rl_ft.config.resolve import Resolved
from torchtitan_rl_ft.supervisor.launchers.node_health import Node
from torchtitan_rl_ft.supervisor.launchers.node_record import NodeRecord, Standing, avoidance


def without_excluded(job: Resolved, nodes: Sequence[Node]) -> list[Node]:
    """Remove the nodes in `cluster.exclude_nodes`. The head comes first in `nodes`. If it is
    excluded, it stays without its devices."""
    (head, *others), names = nodes, job.sections.cluster.exclude_nodes
    head = replace(head, total={}, free={}) if head.is_among(names) else head
    return [head, *(node for node in others if not node.is_among(names))]


def avoided(job: Resolved) -> dict[str, Standing]:
    """Return the nodes that earlier faults of the run have marked, by name. Raises ConfigError."""
    try:
        return NodeRecord.read(job.run_folder).avoided
    except NotADirectoryError:  # another check reports the run folder
        return {}
    except OSError as e:
        raise ConfigError(f"cannot read {e.filename}: {e.strerror}; mend or remove it") from None


def warnings(job: Resolved, nodes: Sequence[Node]) -> Iterator[str]:
    """Warn of excluded names that match no node, and of the nodes that the run avoids.

    A name without a node is no error, because a bad node may have been taken away.
    """
    names = sorted({node.name for node in nodes})
    for name in job.sections.cluster.exclude_nodes:
        if not any(node.is_among([name]) for node in nodes):
            yield (
                f"cluster.exclude_nodes: no node has the name or address {name!r}, so it applies "
                f"only if one joins; the nodes are {listed(names)}"
            )
    for name, standing in sorted(avoided(job).items()):
        if name in names:
            undo = f"torchtitan nodes {job.run_folder.path} --clear {name}"
            yield f"{avoidance(name, standing)}; once it is repaired, run `{undo}`"
