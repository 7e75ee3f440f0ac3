"""The part of NIXL over UCX that weight servers use.

Only this module imports the library, after setting its environment, and only in a weight server:
the library can crash the process. Agents have no progress thread, which would keep a core busy, so
whoever waits for a transfer polls.
"""

from __future__ import annotations

import contextlib
import ctypes
import importlib
import itertools
import logging
import os
import secrets
import time
from collections.abc import Iterable
from importlib import metadata
from pathlib import Path
from typing import Any

from torchtitan_rl_ft.base.host.ports import free_of
from torchtitan_rl_ft.base.liveness import clock
from torchtitan_rl_ft.config.sections.weights import WeightsSection
from torchtitan_rl_ft.weights.image import Range
from torchtitan_rl_ft.weights.server.ucx import ucx_environment

logger = logging.getLogger(__name__)

PACKAGES = {"nixl-cu13": "nixl_cu13", "nixl-cu12": "nixl_cu12"}
"""Distribution -> module. The package `nixl` only chooses between them, and imports torch."""

BACKEND = "UCX"
MEMORY = "DRAM"
DONE, UNDER_WAY = "DONE", "PROC"

DRAIN_S = 0.05
"""Ten times what UCX needs to close its connections to a dead process."""

PORTS_LEFT = 4
"""Spare ports for agents that other processes create at the same moment."""

MAKING = "making a NIXL agent"

_serial = itertools.count()


class NixlUnavailable(Exception):
    """The library is not installed, or cannot be imported."""


class NixlError(Exception):
    """The library reported an error."""


def nixl_version() -> str:
    """For example "nixl-cu13 1.5.1". Raises NixlUnavailable."""
    return f"{_distribution()[0]} {_distribution()[1]}"


def _distribution() -> tuple[str, str]:
    """Raises NixlUnavailable."""
    for name in PACKAGES:
        with contextlib.suppress(metadata.PackageNotFoundError):
            return name, metadata.version(name)
    raise NixlUnavailable(
        "weights.ucx_devices needs NIXL, which is not installed: "
        "pip install 'torchtitan_rl_ft[ucx]', or remove that key to send weights by TCP"
    )


def load(weights: WeightsSection, folder: Path | None = None) -> Any:
    """Import the library. UCX creates its shared-memory segments in `folder` and unlinks them at
    once; a process that is killed in between leaves one behind. Raises NixlUnavailable."""
    name, version = _distribution()
    os.environ.update(ucx_environment(weights))
    if folder is not None:
        os.environ["UCX_POSIX_DIR"] = str(folder)
    try:
        return importlib.import_module(f"{PACKAGES[name]}._api")
    except Exception as e:  # a broken shared library can raise anything
        raise NixlUnavailable(
            f"{name} {version} is installed but does not work: {type(e).__name__}: {e}"
        ) from e


def ucx_version() -> str:
    """The version of the UCX library in this process, or "" if it is not loaded."""
    try:
        maps = Path("/proc/self/maps").read_text()
        path = next(w for w in maps.split() if w.startswith("/") and "/libucp" in w)
        version = ctypes.CDLL(path).ucp_get_version_string
    except (OSError, StopIteration, AttributeError):
        return ""
    version.restype = ctypes.c_char_p
    return version().decode()


class _AsNixlError:
    """The library's exceptions have no common base class.

    This is a class because, on Python 3.12, `contextmanager` leaves the error in a reference cycle.
    Its traceback would keep a closed agent and its connections alive.
    """

    def __init__(self, doing: str) -> None:
        self._doing = doing

    def __enter__(self) -> None:
        pass

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        if isinstance(error, Exception):
            raise NixlError(f"{self._doing}: {type(error).__name__}: {error}") from error


def make(nixl: Any, owner: str, weights: WeightsSection) -> Agent:
    """Create an agent. Raises NixlError.

    Ports are checked here because UCX searches an exhausted range forever, and only logs "Device
    is busy" if its single port is taken.
    """
    ports = weights.ucx_ports
    needed = min(PORTS_LEFT, len(ports) // 2)
    free = free_of(ports, enough=needed)
    if free < needed:
        raise NixlError(f"{MAKING}: {_taken(weights, free)}")
    try:
        return Agent(nixl, owner)
    except NixlError as e:
        if not ports or free_of(ports, enough=1):
            raise
        raise NixlError(f"{e}: {_taken(weights, 0)}") from e


def _taken(weights: WeightsSection, free: int) -> str:
    ports = f"all ports but {free}" if free else "all ports"
    return f"{ports} of weights.ucx_port_range = {weights.ucx_port_range!r} are taken"


class Agent:
    """A thread-safe NIXL agent with a globally unique name. All methods raise NixlError."""

    def __init__(self, nixl: Any, owner: str) -> None:
        self.name = f"{owner}-{os.getpid()}-{next(_serial)}-{secrets.token_hex(4)}"
        self._registered: list[Any] = []
        config = nixl.nixl_agent_config(
            enable_prog_thread=False,
            backends=[BACKEND],
            sync_mode=nixl.nixl_thread_sync_t.NIXL_THREAD_SYNC_STRICT,
        )
        with _AsNixlError(MAKING):
            self._agent = nixl.nixl_agent(self.name, config)
        if BACKEND not in self._agent.backends:
            raise NixlError(f"NIXL has no {BACKEND} plugin")

    def register(self, address: int, ranges: Iterable[Range]) -> Any:
        """Allow transfers from and into `ranges`, which are relative to `address`. For RDMA this
        pins their pages, at 5 to 13 GB/s. Other threads run meanwhile."""
        with _AsNixlError("registering memory"):
            registered = self._agent.register_memory(
                [(address + start, end - start, 0, "") for start, end in ranges], MEMORY
            )
        self._registered.append(registered)
        return registered

    def deregister(self, registered: Any) -> None:
        self._registered = [other for other in self._registered if other is not registered]
        with _AsNixlError("deregistering memory"):
            self._agent.deregister_memory(registered)

    def metadata(self) -> bytes:
        """What a peer needs in order to write into the registered memory."""
        with _AsNixlError("metadata"):
            return self._agent.get_agent_metadata()

    def add_peer(self, peer_metadata: bytes) -> str:
        with _AsNixlError("reading the receiver's metadata"):
            name = self._agent.add_remote_agent(peer_metadata)
        return name.decode() if isinstance(name, bytes) else name

    def remove_peer(self, name: str) -> None:
        with _AsNixlError("disconnecting from the receiver"):
            self._agent.remove_remote_agent(name)

    def write(self, local: int, remote: int, nbytes: int, peer: str, note: bytes) -> Any:
        """Start a write. The peer gets `note` when it is complete. Release the handle."""
        with _AsNixlError("preparing a transfer"):
            handle = self._agent.initialize_xfer(
                "WRITE",
                self._agent.get_xfer_descs([(local, nbytes, 0)], MEMORY),
                self._agent.get_xfer_descs([(remote, nbytes, 0)], MEMORY),
                peer,
                note,
            )
        try:
            with _AsNixlError("beginning a transfer"):
                self._agent.transfer(handle)
        except NixlError:
            self.release(handle)
            raise
        return handle

    def is_done(self, handle: Any) -> bool:
        """Also drives the transfer."""
        with _AsNixlError("transfer"):
            state = self._agent.check_xfer_state(handle)
        if state not in (DONE, UNDER_WAY):
            raise NixlError(f"transfer: {state}")
        return state == DONE

    def release(self, handle: Any) -> None:
        """If this fails the transfer continues until the agent is closed."""
        try:
            self._agent.release_xfer_handle(handle)
        except Exception as e:
            logger.warning("a transfer cannot be released: %s", e)

    def notes(self) -> list[bytes]:
        """The notes that arrived since the last call. Also drives incoming transfers."""
        with _AsNixlError("notifications"):
            return [note for notes in self._agent.get_new_notifs().values() for note in notes]

    def close(self) -> None:
        """End the agent, and with it all transfers into its memory.

        UCX first needs some calls to close its connections. Without them it aborts the process
        (assertion ucs_arbiter_group_is_empty) if a peer died between two writes.
        """
        end_s = clock.real() + DRAIN_S
        while clock.real() < end_s:
            with contextlib.suppress(NixlError):
                self.notes()
            time.sleep(DRAIN_S / 50)
        for registered in self._registered:  # the destructor would unpin them with the GIL held
            with contextlib.suppress(NixlError):
                self.deregister(registered)
        del self._agent
