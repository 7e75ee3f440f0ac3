"""torchft's manager, with a quorum wait that can be abandoned until a heal begins."""

from __future__ import annotations

import concurrent.futures
import threading
from collections.abc import Callable
from typing import Any

import torchft

CHECK_INTERVAL_S = 2.0


class Manager(torchft.Manager):
    def __init__(self, *, while_waiting: Callable[[], None], **kwargs: Any) -> None:
        """`while_waiting` is called periodically until a quorum forms; it raises to give up."""
        super().__init__(**kwargs)
        self._while_waiting = while_waiting
        self._lock = threading.Lock()
        self._overwriting = self._abandoned = False

    def begin_overwrite(self) -> None:
        """Called on the quorum's thread before a heal writes to the state. A group that gives up
        saves its state, so only one of the two may happen. Raises RuntimeError."""
        with self._lock:
            if self._abandoned:
                raise RuntimeError("this group has stopped waiting for the quorum")
            self._overwriting = True

    def wait_quorum(self) -> None:
        assert self._quorum_future is not None
        while concurrent.futures.wait([self._quorum_future], CHECK_INTERVAL_S).not_done:
            with self._lock:
                if not self._overwriting:
                    self._abandoned = True  # stays set if the call raises
                    self._while_waiting()
                    self._abandoned = False
        self._overwriting = False
        super().wait_quorum()
