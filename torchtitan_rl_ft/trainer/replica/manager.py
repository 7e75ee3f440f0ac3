"""torchft's manager, with a quorum wait that can be abandoned."""

from __future__ import annotations

import concurrent.futures
import threading
from collections.abc import Callable
from typing import Any, override

import torchft

CHECK_INTERVAL_S = 0.5


class Manager(torchft.Manager):
    def __init__(
        self,
        *,
        while_waiting: Callable[[], None],
        check_donor: Callable[[], None] = lambda: None,
        **kwargs: Any,
    ) -> None:
        """Both functions are called periodically, and raise to give up: `while_waiting` until a
        heal writes to the state, and `check_donor` until the end."""
        super().__init__(**kwargs)
        self._while_waiting, self._check_donor = while_waiting, check_donor
        self._lock = threading.Lock()
        self._overwriting = self._abandoned = False

    def begin_overwrite(self) -> None:
        """Called on the quorum's thread before a heal writes to the state. A group that gives up
        saves its state, so only one of the two may happen. Raises RuntimeError."""
        with self._lock:
            if self._abandoned:
                raise RuntimeError("this group has stopped waiting for the quorum")
            self._overwriting = True

    @override
    def wait_quorum(self) -> None:
        assert self._quorum_future is not None
        while concurrent.futures.wait([self._quorum_future], CHECK_INTERVAL_S).not_done:
            self._check_donor()
            with self._lock:
                if not self._overwriting:
                    self._abandoned = True  # stays set if the call raises
                    self._while_waiting()
                    self._abandoned = False
        self._overwriting = False
        super().wait_quorum()
