"""The worker's end of the channel.

An environment's interpreter imports this module, so it must work on Python 3.10 without libraries.
"""

from __future__ import annotations

import contextlib
import json
import os
from collections.abc import Callable
from typing import Any

from torchtitan_rl_ft.base.limits import MAX_ANSWER_BYTES

_READ_BYTES = 1 << 16

Json = dict[str, Any]


class ParentChannel:
    """Reads requests from one blocking descriptor and writes answers to another, or the same.
    `idle` is called before each read, and may do other work until there is data. `decode` must
    give the values of `json.loads`."""

    def __init__(
        self,
        requests: int,
        answers: int,
        idle: Callable[[], None] = lambda: None,
        decode: Callable[[bytearray], Json] = json.loads,
    ) -> None:
        self._requests, self._answers, self._idle = requests, answers, idle
        self._decode, self._unread = decode, bytearray()

    def serve(
        self,
        greeting: Json | None,
        call: Callable[[Json], Json],
        during: Callable[[Json], contextlib.AbstractContextManager[Any]] = contextlib.nullcontext,
        until: Callable[[], bool] = lambda: False,
    ) -> None:
        """Send `greeting`, then answer requests until the parent hangs up or `until` holds. Each
        `call` runs inside `during(request)`."""
        pid = os.getpid()
        with contextlib.suppress(ConnectionError):
            if greeting is not None:
                self.send(greeting)
            while not until() and (request := self.receive()) is not None:
                with during(request):
                    answer = call(request)
                    if os.getpid() != pid:  # the user's code has forked, and both have returned
                        os._exit(0)
                self.send(answer)

    @property
    def has_unread(self) -> bool:
        """Whether `receive` has read beyond its request."""
        return bool(self._unread)

    def receive(self) -> Json | None:
        """The next request, or None if the parent has hung up."""
        searched = 0
        while (end := self._unread.find(b"\n", searched)) < 0:
            searched = len(self._unread)
            self._idle()
            data = os.read(self._requests, _READ_BYTES)
            if not data:
                return None
            self._unread += data
        line, self._unread = self._unread[:end], self._unread[end + 1 :]
        return self._decode(line)

    def send(self, answer: Json, **header: Any) -> None:
        """Write one answer. A lone surrogate, which no tokenizer accepts, becomes "?"."""
        text = json.dumps(answer | header, ensure_ascii=False)
        line = memoryview(text.encode(errors="replace") + b"\n")
        if len(line) > MAX_ANSWER_BYTES:
            error = f"its result or snapshot exceeds {MAX_ANSWER_BYTES >> 20} MiB"
            self.send({"error": error}, **header)
            return
        self._write(line)

    def _write(self, line: memoryview) -> None:
        while line:
            line = line[os.write(self._answers, line) :]
