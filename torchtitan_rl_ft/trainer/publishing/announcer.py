"""A replica group's requests to serving. Rank 0 sends them, and every rank gets the answer."""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from http import HTTPStatus
from typing import Any

from torchtitan_rl_ft.rpc.client import (
    Answer,
    Request,
    RoleClient,
    RoleRefused,
    RoleUnreachable,
    call,
)
from torchtitan_rl_ft.rpc.serving import STATUS_ROUTE
from torchtitan_rl_ft.session_folder import Owner
from torchtitan_rl_ft.trainer.group_link import GroupLink
from torchtitan_rl_ft.trainer.process import heartbeat, preemption
from torchtitan_rl_ft.trainer.publishing.waiting import ask_slowly
from torchtitan_rl_ft.version import Version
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
ANSWER_S = 5.0
"""Serving gives up so much earlier than the trainer, so that its answer can say why."""


class Announcer:
    """All methods raise RoleUnreachable and Preempted on all ranks, and RoleRefused. `nbytes` is
    the size of the version, with which the deadlines grow."""

    def __init__(self, serving: RoleClient, link: GroupLink) -> None:
        self._serving, self._link = serving, link
        owner = Owner.from_environment()
        self._job_id = owner.attempt if owner is not None else None

    def engine_dtype(self) -> str | None:
        """The dtype of all engines. None if they have no common one, or if serving is a kept
        session of an earlier release, which takes only the dtype of its first version."""
        deadline_s = SERVING_DEADLINE_S + ANSWER_S
        status = self._ask(
            lambda: self._serving.get(STATUS_ROUTE, deadline_s=deadline_s), optional=True
        )
        return (status or {}).get("dtype")

    def reserve(
        self, step: int, nbytes: int, ranks: Sequence[tuple[int, str]], *, copy: bool = False
    ) -> list[Upload] | None:
        """`ranks` has each rank's entries of `ReserveRequest.nodes` and `hosts`. None if serving
        does not have the route: it is a kept session of an earlier release."""
        nodes, hosts = map(list, zip(*ranks, strict=True))
        deadline_s = scaled_s(SERVING_DEADLINE_S, nbytes)
        kind = ReserveCopy if copy else ReserveRequest
        request = kind(step, nbytes, nodes, deadline_s, self._job_id, hosts)
        return self._call(request, deadline_s, optional=True)

    def announce_copy(self, upload: Upload, manifest: Manifest, writer: str) -> None:
        deadline_s = scaled_s(SERVING_DEADLINE_S, manifest.nbytes)
        self._call(CopyRequest(upload, manifest, writer, deadline_s, self._job_id), deadline_s)

    def announce(self, version: Version, nbytes: int, **weights: Any) -> int:
        """`weights` are fields of `PublishRequest`. Returns the version's number."""
        request = PublishRequest(
            step=version.step,
            token=version.history_id,
            deadline_s=scaled_s(SERVING_DEADLINE_S, nbytes),
            attempt=self._job_id,
            verify_later=True,
            **weights,
        )
        return self._call(request, request.deadline_s).version

    def _call(self, request: Request[Answer], deadline_s: float, optional: bool = False) -> Answer:
        return self._ask(lambda: call(self._serving, request, deadline_s + ANSWER_S), optional)

    def _ask(self, send: Callable[[], Any], optional: bool) -> Any:
        def send_once() -> tuple[Any, str | None]:
            try:
                return send(), None
            except RoleUnreachable as e:
                return None, str(e)
            except RoleRefused as e:
                if e.status == HTTPStatus.SERVICE_UNAVAILABLE:
                    return None, str(e)
                if optional and e.status == HTTPStatus.NOT_FOUND:
                    return None, None
                raise

        def after_poll() -> None:
            heartbeat.report_progress()  # the request has its own deadline
            preemption.check(self._link)

        answer, problem = ask_slowly(self._link, send_once, after_poll, time.monotonic)
        if problem is not None:
            raise RoleUnreachable(problem)
        return answer
