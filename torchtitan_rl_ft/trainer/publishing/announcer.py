"""Sends a replica group's publishing requests to serving.

`PolicyPublisher` (publisher.py) uses this to reserve memory for a version, and to announce the
version once it is written. Rank 0 sends each request, and every rank gets the answer.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from http import HTTPStatus
from typing import Any

from torchtitan_rl_ft.base.rpc.client import (
    Request,
    RoleClient,
    RoleRefused,
    RoleUnreachable,
    call,
)
from torchtitan_rl_ft.base.rpc.serving import STATUS_ROUTE
from torchtitan_rl_ft.base.session_folder import Owner
from torchtitan_rl_ft.base.version import Version
from torchtitan_rl_ft.trainer.group_link import GroupLink
from torchtitan_rl_ft.trainer.process import heartbeat, preemption
from torchtitan_rl_ft.trainer.publishing.waiting import ask_slowly
from torchtitan_rl_ft.weights.limits import scaled_s
from torchtitan_rl_ft.weights.manifest import Manifest
from torchtitan_rl_ft.weights.messages import (
    CopyRequest,
    PublishRequest,
    ReserveCopy,
    ReserveRequest,
    Upload,
)

SERVING_DEADLINE_S = 55.0
"""The time that serving gets for a request. `scaled_s` adds time for the version's size."""

ANSWER_S = 5.0
"""The trainer waits this much longer than serving's deadline, so that serving can still answer with
the reason for a delay."""


class Announcer:
    """A replica group's client for publishing to serving. All ranks call each method together.

    Every method raises RoleUnreachable on all ranks if serving does not answer or asks for a retry,
    and Preempted on all ranks if the job is being preempted. Any other refusal raises RoleRefused
    on rank 0. Where a method takes `nbytes`, that is the size of the version, which lengthens the
    deadline.
    """

    def __init__(self, serving: RoleClient, link: GroupLink) -> None:
        self._serving, self._link = serving, link
        owner = Owner.from_environment()
        self._job_id = owner.attempt if owner is not None else None

    def engine_dtype(self) -> str | None:
        """Ask serving for the dtype of its engines, so that the trainer can cast the weights to it.

        Return None if the engines have no common dtype.
        """
        deadline_s = SERVING_DEADLINE_S + ANSWER_S
        status = self._ask(lambda: self._serving.get(STATUS_ROUTE, deadline_s=deadline_s))
        return status.get("dtype")

    def reserve(
        self, step: int, nbytes: int, ranks: Sequence[tuple[int, str]], *, copy: bool = False
    ) -> list[Upload]:
        """Ask serving for shared memory for the weights of `step`, and return one upload per rank.

        Args:
            ranks: For each rank, its weight server's index and its host name (`nodes` and `hosts`
                in `ReserveRequest`).
            copy: Whether this group only offers to write a copy for its own node, while another
                group publishes the version.

        Returns:
            The uploads. The list is empty if serving declines a copy.
        """
        nodes, hosts = map(list, zip(*ranks, strict=True))
        deadline_s = scaled_s(SERVING_DEADLINE_S, nbytes)
        kind = ReserveCopy if copy else ReserveRequest
        request = kind(step, nbytes, nodes, deadline_s, self._job_id, hosts)
        return self._call(request, deadline_s)

    def announce_copy(self, upload: Upload, manifest: Manifest, writer: str) -> None:
        """Tell serving that `upload` holds a copy of a version that another group publishes."""
        deadline_s = scaled_s(SERVING_DEADLINE_S, manifest.nbytes)
        self._call(CopyRequest(upload, manifest, writer, deadline_s, self._job_id), deadline_s)

    def announce(self, version: Version, nbytes: int, **weights: Any) -> int:
        """Tell serving that `version` is written, and return the version number that serving
        assigns to it.

        `weights` are the fields of `PublishRequest` that say where the weights are.
        """
        request = PublishRequest(
            step=version.step,
            token=version.history_id,
            deadline_s=scaled_s(SERVING_DEADLINE_S, nbytes),
            attempt=self._job_id,
            verify_later=True,
            **weights,
        )
        return self._call(request, request.deadline_s).version

    def _call[Answer](self, request: Request[Answer], deadline_s: float) -> Answer:
        return self._ask(lambda: call(self._serving, request, deadline_s + ANSWER_S))

    def _ask(self, send: Callable[[], Any]) -> Any:
        """Run `send` on rank 0, and return its answer on all ranks."""

        def send_once() -> tuple[Any, str | None]:
            try:
                return send(), None
            except RoleUnreachable as e:
                return None, str(e)
            except RoleRefused as e:
                if e.status == HTTPStatus.SERVICE_UNAVAILABLE:
                    return None, str(e)
                raise

        def after_poll() -> None:
            # The request has its own deadline, so waiting for it must not count as a hang.
            heartbeat.report_progress()
            preemption.check(self._link)

        answer, problem = ask_slowly(self._link, send_once, after_poll, time.monotonic)
        if problem is not None:
            raise RoleUnreachable(problem)
        return answer
