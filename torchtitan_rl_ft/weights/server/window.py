"""A receive window: a mapping that a peer writes into and that can be revoked at any moment."""

from __future__ import annotations

import ctypes
import mmap
import os
from collections.abc import Callable

from torchtitan_rl_ft.weights.server.agent import Agent, NixlError
from torchtitan_rl_ft.weights.server.memory import MappedFile

# Python's mmap has no MAP_FIXED.
_libc = ctypes.CDLL(None, use_errno=True)
_libc.mmap.restype = ctypes.c_ssize_t
_libc.mmap.argtypes = [ctypes.c_void_p, ctypes.c_size_t, *[ctypes.c_int] * 3, ctypes.c_long]

_MAP_FIXED, _MAP_NORESERVE = 0x10, 0x4000
_REPLACE = mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS | _MAP_FIXED | _MAP_NORESERVE
_READ_WRITE, _NO_ACCESS = mmap.PROT_READ | mmap.PROT_WRITE, 0


class Window:
    """A second mapping of a file, registered with an agent of its own. Both are kept for as long as
    transfers succeed, so the next version finds its page tables and connections in place.

    Raises NixlError, OSError.
    """

    def __init__(self, memory: MappedFile, make_agent: Callable[[], Agent]) -> None:
        self._nbytes = memory.nbytes
        self.agent = make_agent()
        self.address = self._map(None, _READ_WRITE, mmap.MAP_SHARED, memory.file.fileno())
        try:
            self.agent.register(self.address, [(0, memory.nbytes)])
            self.metadata = self.agent.metadata()
        except NixlError:
            self.revoke()
            raise

    def revoke(self) -> None:
        """Make sure that no later write reaches the file. NIXL cannot cancel a transfer, and a
        frozen sender continues when it resumes.

        The order matters. UCX itself copies small TCP writes, and would crash on inaccessible
        pages, so the file is first replaced by anonymous pages. The addresses then stay blocked
        for the life of the process, because a sender on this host can still write to them.
        """
        self._map(self.address, _READ_WRITE, _REPLACE)
        self.agent.close()
        self._map(self.address, _NO_ACCESS, _REPLACE)

    def _map(self, address: int | None, protection: int, flags: int, fd: int = -1) -> int:
        mapped = _libc.mmap(address, self._nbytes, protection, flags, fd, 0)
        if mapped == -1:
            code = ctypes.get_errno()
            raise OSError(code, f"mmap of {self._nbytes} bytes: {os.strerror(code)}")
        return mapped
