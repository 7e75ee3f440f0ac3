"""torchft's manager, with a quorum wait that can be abandoned."""

from __future__ import annotations

import concurrent.futures
from collections.abc import Callable
from typing import Any

import torchft

CHECK_INTERVAL_S = 2.0


class Manager(torchft.Manager):
    def __init__(self, *, while_waiting: Callable[[], None], **kwargs: Any) -> None:
        """`while_waiting` is called periodically until a quorum forms; it raises to give up."""
        super().__init__(**kwargs)
        self._while_waiting = while_waiting

    def wait_quorum(self) -> None:
        assert self._quorum_future is not None
        while concurrent.futures.wait([self._quorum_future], CHECK_INTERVAL_S).not_done:
            self._while_waiting()
        super().wait_quorum()
