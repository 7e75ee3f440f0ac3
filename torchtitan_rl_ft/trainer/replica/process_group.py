"""A gloo process group between replica groups that does not wait for a member that has ended."""

from __future__ import annotations

from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor, wait
from datetime import timedelta
from typing import Any

from torchft.process_group import ProcessGroupGloo, ProcessGroupWrapper

POLL_S = 0.05


class MemberEnded(RuntimeError):
    """A member of the quorum has died or left."""


class InterruptibleGloo(ProcessGroupWrapper):
    """gloo notices a dead peer by its closed connection. During the rendezvous there is no
    connection yet, so gloo waits for its whole timeout, and the call cannot be cancelled. Each
    rendezvous therefore builds a new group in a thread, which is left to time out if need be."""

    def __init__(self, timeout: timedelta, ended: Callable[[], list[str]]) -> None:
        """`ended` names the members of the current quorum that have ended."""
        super().__init__(timeout)
        self._ended = ended

    def configure(self, *args: Any, **kwargs: Any) -> None:
        """Raises MemberEnded, or what the rendezvous raises."""
        self.shutdown()
        self._require_members()
        group = ProcessGroupGloo(self._timeout)
        executor = ThreadPoolExecutor(1, thread_name_prefix="rendezvous")
        rendezvous = executor.submit(group.configure, *args, **kwargs)
        executor.shutdown(wait=False)
        while not wait([rendezvous], POLL_S).done:
            self._require_members()
        rendezvous.result()
        self._pg = group

    def abort(self, errored: bool = True) -> None:
        group, self._pg = self._pg, None
        if isinstance(group, ProcessGroupGloo):
            group.abort(errored)

    def shutdown(self) -> None:
        self.abort(errored=False)

    def getBackendName(self) -> str:
        return "torchft-gloo"

    def _require_members(self) -> None:
        if ended := self._ended():
            raise MemberEnded(f"{', '.join(ended)} ended before the process group was formed")
