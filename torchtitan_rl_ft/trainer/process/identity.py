"""How this rank identifies itself to the ledger, the event log and serving."""

from __future__ import annotations

import functools
import logging
import os
import socket
import threading
import uuid
from pathlib import Path
from typing import Any

from torchtitan_rl_ft.base.events.log import EventLog, EventSink, Kind
from torchtitan_rl_ft.base.liveness.epochs import EPOCH_ENV
from torchtitan_rl_ft.base.rpc.client import RoleClient, RoleRefused, RoleUnreachable, call
from torchtitan_rl_ft.base.run_folder import (
    ProcessId,
    RunFolder,
    start_count,
)
from torchtitan_rl_ft.base.session_folder import Owner, Trainer
from torchtitan_rl_ft.config.resolve import Resolved
from torchtitan_rl_ft.journal.records import Member
from torchtitan_rl_ft.reports.otel import export_events, forward_torchft

logger = logging.getLogger(__name__)

REGISTER_TIMEOUT_S = 120.0


def rank_name(replica_id: int) -> str:
    return f"trainer-{replica_id}.{os.environ.get('RANK', '0')}"


def this_member(replica_id: int) -> Member:
    me = ProcessId.current()
    return Member(
        replica_id=replica_id,
        uuid=uuid.uuid4().hex,
        pid=me.pid,
        start_time=me.start_time,
        host=socket.gethostname(),
        epoch=os.environ.get(EPOCH_ENV, ""),
    )


def event_sink(run: RunFolder, replica_id: int) -> EventSink:
    """Only rank 0 writes the events of its group."""
    return event_log(run.path, replica_id) if os.environ.get("RANK", "0") == "0" else _NoEvents()


class _NoEvents:
    def emit(self, kind: Kind, **fields: Any) -> None:
        pass


@functools.cache  # the log outlives in-process restarts
def event_log(path: Path, replica_id: int) -> EventLog:
    run = RunFolder(path)
    events = EventLog(
        run.events,
        run=path.name,
        role="trainer",
        name=f"trainer-{replica_id}",
        attempt=start_count(),
    )
    settings = Resolved.read(path).sections.otel
    exporter = export_events(events, settings, run.secret())
    if exporter is not None:
        forward_torchft(exporter)
    return events


def register_with_serving(serving: RoleClient, member: Member) -> None:
    """Tell serving, in the background, which job owns this process. Serving kills the process if
    that job dies and leaves it behind. Does nothing in a process that no job started, nor on a node
    of a cluster, where the process ends with its place."""
    owner = Owner.from_environment()
    if owner is None or member.epoch:
        return
    name = rank_name(member.replica_id)
    trainer = Trainer(member.pid, member.start_time, member.host, owner.attempt, name)

    def register() -> None:
        try:
            call(serving, trainer, REGISTER_TIMEOUT_S)
        except (RoleUnreachable, RoleRefused) as e:
            logger.warning("could not register %s with serving: %s", name, e)

    threading.Thread(target=register, daemon=True).start()
