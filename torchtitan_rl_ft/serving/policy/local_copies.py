"""Which nodes get a version from a replica group of their own instead of a transfer.

All groups hold the same weights after a commit. While one publishes them, the others write them
into their own nodes' weight servers. Copies are identified by their manifest's digest, so such a
copy is used only if all its checksums equal the publisher's.
"""

from __future__ import annotations

import math
from collections.abc import Collection
from dataclasses import dataclass
from weakref import WeakKeyDictionary

from torchtitan_rl_ft.base.liveness import clock
from torchtitan_rl_ft.serving.policy.weight_server import WeightServer

SKEW_S = 2.0
"""How far apart the groups may report a commit. One lost packet can delay a request by 1 s."""


@dataclass
class Writing:
    """`upload` is the buffer's id. It is empty while the server opens or commits that buffer."""

    step: int
    upload: str = ""


class LocalCopies:
    def __init__(self) -> None:
        self.step = -1
        """Of the latest publish."""

        self.writing = WeakKeyDictionary[WeightServer, Writing]()
        self.offered = WeakKeyDictionary[WeightServer, int]()
        """The last step that a group on each node was ready to write."""

        self.transfer_s = WeakKeyDictionary[WeightServer, float]()
        """How long each node's last transfer took."""

        self._publishers: Collection[WeightServer] = ()
        self._began_s, self._written_s = 0.0, math.inf

    def publish_begins(self, step: int, servers: Collection[WeightServer]) -> None:
        self.step, self._publishers = step, servers
        self._began_s, self._written_s = clock.now(), math.inf
        if len(servers) == 1:
            self.offered.update(dict.fromkeys(servers, step))

    def publish_written(self, step: int) -> None:
        if step == self.step:
            self._written_s = min(self._written_s, clock.now())

    def lacks_writer(self, server: WeightServer, step: int) -> bool:
        if step != self.step or server in self._publishers:
            return False
        writing = self.writing.get(server)
        if writing and (writing.step == step or not writing.upload):
            return False
        return all(copy.version.step != step for copy in server.copies.values())

    def is_expected(self, server: WeightServer, step: int) -> bool:
        """Whether a transfer should wait. A group that was there a step ago gets as long again as
        the publisher took. One that is writing gets at least as long as a transfer would take."""
        if step != self.step or self._written_s == math.inf:
            return False
        late_s = clock.now() - self._written_s
        limit_s = SKEW_S + self._written_s - self._began_s
        writing = self.writing.get(server)
        if writing and writing.step == step:
            return late_s < max(limit_s, self.transfer_s.get(server, 0.0))
        return self.offered.get(server) == step - 1 and late_s < limit_s

    def abandon(self, server: WeightServer, through_step: float = math.inf) -> list[str]:
        """Give up an unfinished copy. Its id goes into the request that needs the memory."""
        writing = self.writing.get(server)
        if writing is None or not writing.upload or writing.step > through_step:
            return []
        return [self.writing.pop(server).upload]
