"""The inspector role (`recovery.run_workload_inspector_server`): a read-only HTTP view of the
job's ranks. It listens on loopback and requires the run's secret.

    GET /v1/phases                    each rank's phase, its duration and its time limit
    GET /v1/stacks?rank=trainer-1.0   the stacks of all threads of a rank, even if it hangs
    GET /v1/events?last=n             the last lines of events.jsonl
"""

from __future__ import annotations

import asyncio
import json
import signal
import sys
import time
from typing import Any

import psutil
from aiohttp import web

from torchtitan_rl_ft.base.events import types as ev
from torchtitan_rl_ft.base.events.jsonl import JsonlTail
from torchtitan_rl_ft.base.events.log import EventLog, parse_event
from torchtitan_rl_ft.base.exit_codes import ExitCode
from torchtitan_rl_ft.base.liveness.phase_file import PhaseRecord, records, remote_records
from torchtitan_rl_ft.base.liveness.phase_limits import LEARNED
from torchtitan_rl_ft.base.liveness.rank_stacks import (
    NoStacksWritten,
    StacksUnavailable,
    read_stacks,
    state_of,
)
from torchtitan_rl_ft.base.rpc.server import RequestError, make_app, start
from torchtitan_rl_ft.base.run_folder import RunFolder, start_count
from torchtitan_rl_ft.config.resolve import Resolved
from torchtitan_rl_ft.reports.otel import export_events
from torchtitan_rl_ft.supervisor.hang_detector import Learned
from torchtitan_rl_ft.supervisor.hang_limits import hang_limit_s, job_limits
from torchtitan_rl_ft.supervisor.launchers.base import PlaceLost
from torchtitan_rl_ft.supervisor.launchers.node_calls import NodeCalls

NAME = "inspector"

MAX_EVENTS = 10_000


def main(resolved: Resolved) -> int:
    """Serve until SIGTERM or SIGINT."""
    folder, nodes = resolved.run_folder, NodeCalls.of(resolved.sections.cluster)
    events = EventLog(
        folder.events, run=folder.path.name, role=NAME, name=NAME, attempt=start_count()
    )
    export_events(events, resolved.sections.otel, folder.secret())
    try:
        return asyncio.run(_run(resolved, nodes, events))
    except OSError as e:
        port = resolved.sections.recovery.workload_inspector_port
        print(
            f"torchtitan: error: {NAME}: port {port} of loopback: {e.strerror or e}: set "
            "recovery.workload_inspector_port to another one, or to 0 for any",
            file=sys.stderr,
        )
        return ExitCode.FAILED
    finally:
        events.close()


async def _run(resolved: Resolved, nodes: NodeCalls, events: EventLog) -> int:
    """Listen, register the address, and wait for a signal."""
    folder, stop = resolved.run_folder, asyncio.Event()
    for signum in (signal.SIGTERM, signal.SIGINT):
        asyncio.get_running_loop().add_signal_handler(signum, stop.set)
    app = make_app(folder.secret(), routes(resolved, nodes))
    url, runner = await start(app, port=resolved.sections.recovery.workload_inspector_port)
    try:
        folder.register(NAME, url)
        ev.emit(events, ev.Ready, url=url)
        await stop.wait()
    finally:
        folder.unregister(NAME)
        await runner.cleanup()
    return ExitCode.DONE


def routes(resolved: Resolved, nodes: NodeCalls | None = None) -> list[web.RouteDef]:
    """Return the routes that this module's docstring lists. `nodes` reaches the ranks on other
    hosts."""
    folder, call = resolved.run_folder, (nodes or NodeCalls()).call

    async def phases(request: web.Request) -> web.StreamResponse:
        return web.json_response({"ranks": await asyncio.to_thread(phases_of, resolved)})

    async def stacks(request: web.Request) -> web.StreamResponse:
        record, node = _rank(folder, request.query.get("rank", ""))
        try:
            text = await asyncio.to_thread(call, node, read_stacks, record)
        except StacksUnavailable as e:
            raise RequestError(504 if isinstance(e, NoStacksWritten) else 409, str(e)) from e
        except PlaceLost as e:
            raise RequestError(504, str(e)) from e
        return web.json_response({**_identity(record, node), "stacks": text})

    async def last_events(request: web.Request) -> web.StreamResponse:
        try:
            n = int(request.query.get("last", "50"))
        except ValueError:
            n = 0
        if not 1 <= n <= MAX_EVENTS:
            raise RequestError(400, f"last must be a number from 1 to {MAX_EVENTS}")
        found = await asyncio.to_thread(JsonlTail(folder.events, parse=parse_event).last, n)
        return web.json_response({"events": [json.loads(event.to_line()) for event in found]})

    return [
        web.get("/v1/phases", phases),
        web.get("/v1/stacks", stacks),
        web.get("/v1/events", last_events),
    ]


def rank_name(record: PhaseRecord) -> str:
    return f"{record.name}.{record.rank}" if record.rank else record.name


def _watched(folder: RunFolder) -> list[tuple[PhaseRecord, str]]:
    """Each record with its node, which is empty for this host."""
    elsewhere = [(record, record.host) for record in remote_records(folder.phases)]
    return [(record, "") for record in records(folder.phases)] + elsewhere


def _identity(record: PhaseRecord, node: str) -> dict[str, Any]:
    return {"rank": rank_name(record), "pid": record.pid} | ({"node": node} if node else {})


def phases_of(resolved: Resolved) -> list[dict[str, Any]]:
    """Describe each watched process: its phase, how long it has been in it, and the limit that the
    hang detector applies."""
    learned = Learned.read(resolved)
    limits, learned_s = job_limits(resolved, learned.finished), learned.limits_s
    allowed_s = resolved.sections.recovery.allowed_stall_s
    found = []
    for record, node in _watched(resolved.run_folder):
        state = "unknown" if node else state_of(record.id)
        stopped = state == psutil.STATUS_STOPPED  # such a process sends no heartbeats either
        limit_s, origin = limits.of(record.key)
        if stopped and limits.silence_s < limit_s:
            limit_s, origin = limits.silence_s, "recovery.rank_silence_timeout_s"
        stall_s = hang_limit_s(learned_s.get(record.phase, limit_s), allowed_s, stopped=stopped)
        if stall_s < limit_s and (stopped or not record.waits):
            limit_s, origin = stall_s, LEARNED
        found.append(
            {
                **_identity(record, node),
                "state": state,
                "phase": record.phase,
                "step": record.step,
                "first_step": not record.settled,
                "in_phase_s": round(time.monotonic() - record.since_mono_s, 3),
                "limit_s": limit_s if limit_s != float("inf") else None,
                "limit_of": origin,
                "longest_s": record.longest_s,
            }
        )
    return found


def _rank(folder: RunFolder, name: str) -> tuple[PhaseRecord, str]:
    """Find a rank's record and node by its name. Raises RequestError with the names that exist."""
    ranks = {rank_name(r): (r, node) for r, node in _watched(folder) if r.rank.isdigit()}
    if name not in ranks:
        raise RequestError(404, f"rank is one of {', '.join(sorted(ranks)) or '(no rank is up)'}")
    return ranks[name]
