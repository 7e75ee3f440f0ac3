"""How a healing group fetches the state of a living one.

torchft's HTTP transport listens on all interfaces, asks for no credentials and unpickles what it
receives. This one binds one host, requires the run's secret, and loads only tensors and plain
values. The donor copies its state before serving it, so a joiner that freezes during a transfer
never blocks the donor. It sends the structure and then one tensor at a time, and frees each tensor
once every joiner has it.
"""

from __future__ import annotations

import hmac
import io
import logging
import threading
import time
import urllib.request
from collections import deque
from dataclasses import dataclass
from datetime import timedelta
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

import torch
from torch.distributed._serialization import _streaming_load, _streaming_save
from torch.utils._pytree import tree_leaves, tree_map_only
from torchft.checkpointing.transport import CheckpointTransport

from torchtitan_rl_ft.platform.heap import trim_heap

logger = logging.getLogger(__name__)

BUFFER_BYTES = 1024 * 1024
TRIM_INTERVAL = 64  # tensors sent


@dataclass(frozen=True)
class Transfer:
    """One fetched state. Times are of the monotonic clock."""

    source: str
    n_bytes: int
    started_s: float
    seconds: float


class StateTransport(CheckpointTransport[Any]):
    """Serves the state of one step at `http://host:port/state/<step>`.

    `advertised` is the host or host:port at which other groups reach this server, if that differs
    from where it listens. `port_offset` is added to fixed ports, so that each rank has its own.
    `timeout` limits a whole transfer.
    """

    def __init__(
        self,
        host: str,
        secret: str,
        timeout: timedelta,
        *,
        advertised: str = "",
        port: int = 0,
        port_offset: int = 0,
    ) -> None:
        """Raises OSError when the port is taken."""
        self.transfer: Transfer | None = None  # the last state that was fetched
        self._secret = secret
        self._staged: tuple[int, list[Any]] | None = None
        self._unserved = 0  # joiners that have not asked for the staged state yet
        self._attempts = 0  # the donor's finished attempts
        self._changed = threading.Condition()
        self._timeout_s = timeout.total_seconds()
        transport = self
        limit_s = max(1, int(timeout.total_seconds()))

        class Handler(BaseHTTPRequestHandler):
            timeout = limit_s

            def do_GET(self) -> None:
                parts = transport._accept(self)
                while parts:
                    _streaming_save(parts.popleft(), self.wfile)
                    if len(parts) % TRIM_INTERVAL == 0:
                        trim_heap()

            def log_message(self, format: str, *args: Any) -> None:
                logger.debug(format, *args)

        self._server = ThreadingHTTPServer((host, port and port + port_offset), Handler)
        self._server.daemon_threads = True
        listening = self._server.server_address[1]
        name, _, first = advertised.partition(":")
        reached = int(first) + port_offset if first else listening
        self._address = f"http://{name or host}:{reached}/state/"
        logger.info(
            "other groups fetch this group's state at %s (listening on %s:%d)",
            self._address,
            host,
            listening,
        )
        self._thread = threading.Thread(
            target=self._server.serve_forever, kwargs={"poll_interval": 0.1}, daemon=True
        )
        self._thread.start()

    def metadata(self) -> str:
        return self._address

    def send_checkpoint(
        self, dst_ranks: list[int], step: int, state_dict: Any, timeout: timedelta
    ) -> None:
        structure = tree_map_only(torch.Tensor, lambda _: torch.empty(0), state_dict)
        tensors = [t for t in tree_leaves(state_dict) if isinstance(t, torch.Tensor)]
        copy = [structure, *(t.detach().to("cpu", copy=True) for t in tensors)]
        trim_heap()
        with self._changed:
            self._staged, self._unserved = (step, copy), len(dst_ranks)
            self._changed.notify_all()

    def disallow_checkpoint(self) -> None:
        """End the attempt. A transfer in progress keeps its copy. A joiner that is still waiting
        gets an error, because no new quorum can form while it waits."""
        with self._changed:
            self._staged = None
            self._attempts += 1
            self._changed.notify_all()

    def recv_checkpoint(self, src_rank: int, metadata: str, step: int, timeout: timedelta) -> Any:
        """Raises OSError (unreachable, refused, too slow) or torch's unpickling error."""
        started_s, limit_s = time.monotonic(), timeout.total_seconds()
        request = urllib.request.Request(
            f"{metadata}{step}", headers={"Authorization": f"Bearer {self._secret}"}
        )
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        with opener.open(request, timeout=limit_s) as body:
            reader = BoundedReader(body, started_s + limit_s)
            stream = io.BufferedReader(reader, BUFFER_BYTES)
            structure = _streaming_load(stream, weights_only=True)
            state = tree_map_only(
                torch.Tensor, lambda _: _streaming_load(stream, weights_only=True), structure
            )
        seconds = time.monotonic() - started_s
        self.transfer = Transfer(metadata, reader.n_bytes, started_s, seconds)
        return state

    def shutdown(self, wait: bool = True) -> None:
        self._server.shutdown()
        self._server.server_close()
        if wait:
            self._thread.join()

    def _accept(self, request: BaseHTTPRequestHandler) -> deque[Any] | None:
        """Send the response's headers. Returns the parts of its body, or None after an error."""
        given = request.headers.get("Authorization", "")
        if not hmac.compare_digest(given.encode(), f"Bearer {self._secret}".encode()):
            request.send_error(401, "missing or wrong token")
            return None
        step = request.path.removeprefix("/state/")
        with self._changed:
            # The joiner may know of the quorum before this donor has copied its state.
            now = self._attempts
            self._changed.wait_for(
                lambda: self._staged is not None or self._attempts != now, self._timeout_s
            )
            staged = self._staged
            if staged is not None and step == str(staged[0]):
                self._unserved -= 1
                if not self._unserved:
                    self._staged = None
        if staged is None or step != str(staged[0]):
            have = "nothing" if staged is None else f"step {staged[0]}"
            request.send_error(409, f"asked for step {step}, offering {have}")
            return None
        request.send_response(200)
        request.send_header("Content-Type", "application/octet-stream")
        request.end_headers()
        return deque(staged[1])


class BoundedReader(io.RawIOBase):
    """Reads `body` until a monotonic deadline, so that a slow sender times out too."""

    def __init__(self, body: Any, end_s: float) -> None:
        self._body, self._end_s = body, end_s
        self.n_bytes = 0

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        """Raises TimeoutError after the end."""
        if time.monotonic() > self._end_s:
            raise TimeoutError(f"the state transfer timed out after {self.n_bytes} bytes")
        # read1 returns what has arrived, so the deadline is checked within a large tensor too.
        data = self._body.read1(len(buffer))
        buffer[: len(data)] = data
        self.n_bytes += len(data)
        return len(data)
