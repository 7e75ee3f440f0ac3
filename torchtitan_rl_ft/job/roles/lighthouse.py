"""The lighthouse role: torchft's quorum server, with the run's timings.

Trainers renew leases, and this process sends torchft a heartbeat for each group whose lease holds
(supervisor/lease_heartbeats.py). It comes back at its former port after a restart.
"""

from __future__ import annotations

import contextlib
import functools
import importlib.machinery
import importlib.util
import itertools
import sys
import threading
import time
from dataclasses import replace
from datetime import timedelta
from pathlib import Path
from typing import TYPE_CHECKING, Any
from urllib.parse import urlsplit

from torchtitan_rl_ft.base.events import types as ev
from torchtitan_rl_ft.base.events.log import EventLog
from torchtitan_rl_ft.base.exit_codes import ExitCode
from torchtitan_rl_ft.base.host.network import own_address
from torchtitan_rl_ft.base.host.stop_signal import stop_event
from torchtitan_rl_ft.base.liveness import clock
from torchtitan_rl_ft.base.liveness.leases import Leases
from torchtitan_rl_ft.base.liveness.phase_file import PhaseFile
from torchtitan_rl_ft.base.run_folder import RunFolder, start_count
from torchtitan_rl_ft.base.storage import output, pause
from torchtitan_rl_ft.config.sections import FaultToleranceSection
from torchtitan_rl_ft.reports.otel import export_events
from torchtitan_rl_ft.supervisor.lease_heartbeats import INTERVAL_S, LeaseWatch, server_timeout_ms

if TYPE_CHECKING:
    from torchtitan_rl_ft.config.resolve import Resolved

_QUORUM_TICK_MS = 50
_REBIND_TIMEOUT_S = 10.0
_POLLS_PER_MARK = 4  # more often than the hang detector looks
_CONNECT_TIMEOUT = timedelta(seconds=10)


@functools.cache
def load_extension() -> Any:
    """Load only torchft's extension module, with its servers and clients.

    `import torchft` would import torch and OpenTelemetry, which delays the first quorum by seconds.
    Raises ModuleNotFoundError if torchft is not installed.
    """
    package = importlib.util.find_spec("torchft")
    if package is None or not package.submodule_search_locations:
        raise ModuleNotFoundError(
            "torchft is not installed: pip install 'torchtitan_rl_ft[torchft]'", name="torchft"
        )
    folder = Path(package.submodule_search_locations[0])
    for suffix in importlib.machinery.EXTENSION_SUFFIXES:
        path = folder / f"_torchft{suffix}"
        if path.exists():
            spec = importlib.util.spec_from_file_location("torchft._torchft", path)
            assert spec is not None and spec.loader is not None
            module = importlib.util.module_from_spec(spec)
            spec.loader.exec_module(module)
            return module
    raise ModuleNotFoundError(f"no _torchft extension module in {folder}", name="torchft")


def start_server(section: FaultToleranceSection, port: int) -> tuple[Any, str]:
    """A running server and its url. `port` 0 takes a free one.

    Raises RuntimeError when the port is in use.
    """
    server = load_extension().LighthouseServer(
        bind=f"{own_address()}:{port}",
        min_replicas=section.lighthouse_min_replicas or section.min_replica_size,
        join_timeout_ms=section.join_timeout_ms,
        quorum_tick_ms=_QUORUM_TICK_MS,
        heartbeat_timeout_ms=section.heartbeat_timeout_ms,
    )
    # The server reports the host name, which need not resolve to loopback.
    return server, f"http://{own_address()}:{urlsplit(server.address()).port}"


def former_port(folder: RunFolder) -> int:
    """Port of this run's previous lighthouse, 0 when there was none. Living trainers keep the
    address they were started with, so a restarted lighthouse has to come back at it."""
    former = folder.role("lighthouse")
    return (urlsplit(former.url).port or 0) if former is not None else 0


def start_at_former_port(section: FaultToleranceSection, port: int) -> tuple[Any, str]:
    """`start_server`, waiting a bounded time for a dead predecessor's port to be free."""
    deadline = time.monotonic() + _REBIND_TIMEOUT_S
    while True:
        try:
            return start_server(section, port)
        except RuntimeError as e:
            if time.monotonic() >= deadline:
                raise RuntimeError(
                    f"lighthouse: cannot bind {own_address()}:{port}, where the trainers look for "
                    f"it: {e}"
                ) from e
        time.sleep(0.2)


def _send_heartbeats(url: str, watch: LeaseWatch, phase: PhaseFile, stop: threading.Event) -> None:
    """Run until `stop`. The hang detector kills a lighthouse whose `phase` stands still."""
    client = load_extension().LighthouseClient(url, _CONNECT_TIMEOUT)
    clock.watch()  # no lease is renewed while this process is stalled
    for polls in itertools.count():
        if polls % _POLLS_PER_MARK == 0:
            phase.enter("running")
        try:
            for member in watch.poll(clock.now()):
                client.heartbeat(member)
        except (OSError, RuntimeError) as e:
            if not pause.cause():
                print(f"torchtitan: warning: lighthouse: heartbeat not sent: {e}", file=sys.stderr)
        if stop.wait(INTERVAL_S):
            return


def main(resolved: Resolved) -> int:
    """Serve until SIGTERM. Returns the exit code."""
    output.relay_native_errors()
    stop = stop_event()
    folder = RunFolder(resolved.sections.job.dump_folder)
    events = EventLog(
        folder.events,
        run=folder.path.name,
        role="lighthouse",
        name="lighthouse",
        attempt=start_count(),
    )
    export_events(events, resolved.sections.otel, folder.secret())
    section = resolved.sections.fault_tolerance
    short = replace(section, heartbeat_timeout_ms=server_timeout_ms(section))
    try:
        server, url = start_at_former_port(short, former_port(folder))
    except (ModuleNotFoundError, RuntimeError) as e:
        print(f"torchtitan: error: {e}", file=sys.stderr)
        return ExitCode.CONFIG if isinstance(e, ModuleNotFoundError) else ExitCode.FAILED
    folder.register("lighthouse", url)
    ev.emit(events, ev.Ready, url=url)
    with contextlib.closing(PhaseFile(folder.phases, "lighthouse")) as phase:
        phase.start_pulse()
        _send_heartbeats(url, LeaseWatch(Leases(folder), section), phase, stop)
    server.shutdown()
    return ExitCode.DONE
