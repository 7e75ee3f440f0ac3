"""The supervisor's status page, with its JSON, /metrics and /health.

It is read-only and listens on loopback. The data needs the token in the console's link. Scrapers
and probes get numbers and states without it. An error never ends the job.
"""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import hmac
import logging
import re
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Any
from urllib.parse import urlsplit

from aiohttp import web

from torchtitan_rl_ft.base.concurrency.repeats import Once
from torchtitan_rl_ft.base.events.follower import RunFollower
from torchtitan_rl_ft.base.events.json_text import text_of
from torchtitan_rl_ft.base.events.log import EventSink, warn
from torchtitan_rl_ft.base.events.model import Measured
from torchtitan_rl_ft.base.rpc import server
from torchtitan_rl_ft.config.resolve import Resolved
from torchtitan_rl_ft.reports.episodes import episode_lines, recent_transcripts
from torchtitan_rl_ft.reports.ettr_metrics import REST
from torchtitan_rl_ft.reports.eval_samples import eval_samples
from torchtitan_rl_ft.reports.health import HealthLimits, JobHealth, health
from torchtitan_rl_ft.reports.liveness import SUPERVISOR
from torchtitan_rl_ft.reports.status_html import page
from torchtitan_rl_ft.reports.status_json import events_json, page_json
from torchtitan_rl_ft.reports.status_link import token_of
from torchtitan_rl_ft.reports.status_responses import responses_near

logger = logging.getLogger(__name__)

LOOPBACK = ("127.0.0.1", "localhost", "::1")

CHEAP_S = 0.05
"""If measuring ETTR takes more CPU time than this, the result is reused for a while."""

GRACE_S = 0.5
"""How long requests in flight may take when the job ends."""

HEADERS = {
    "Cache-Control": "no-store",
    "X-Content-Type-Options": "nosniff",
    "X-Frame-Options": "DENY",
    "Referrer-Policy": "no-referrer",
    "Cross-Origin-Resource-Policy": "same-origin",
}


class StatusPage:
    """Answers each request from the follower's model, after bringing it up to date."""

    def __init__(self, follower: RunFollower, limits: HealthLimits, events: EventSink) -> None:
        """Raises OSError."""
        self._follower, self._model = follower, follower.model
        secret = follower.folder.secret(create=True)
        self._accepted = [f"Bearer {each}".encode() for each in (token_of(secret), secret)]
        self._limits, self._events = limits, events
        self._measured, self._measure_at_s = Measured(), 0.0
        self._measured_state: tuple[int, float | None] | None = None
        self._once = Once()

    def app(self) -> web.Application:
        app = web.Application(middlewares=[self._guard])
        for path, handler in {
            "/": self._page,
            "/api/status": self._status,
            "/api/events": self._recent_events,
            "/api/evaluation": self._evaluation,
            "/api/transcripts": self._transcripts,
            "/api/responses": self._responses,
            "/metrics": self._metrics,
            "/health": self._health,
        }.items():
            app.router.add_get(path, handler, allow_head=False)
        return app

    @web.middleware
    async def _guard(
        self, request: web.Request, handler: Callable[[web.Request], Awaitable[web.StreamResponse]]
    ) -> web.StreamResponse:
        try:
            answer = await (handler if self._may_read(request) else self._locked)(request)
        except web.HTTPException as e:
            answer = _text(e.status, e.reason)
            if "Allow" in e.headers:
                answer.headers["Allow"] = e.headers["Allow"]
        except Exception as e:
            logger.exception("%s failed", request.path)
            if self._once.first():
                warn(self._events, f"status page: {request.path} failed: {type(e).__name__}: {e}")
            answer = _text(500, "internal error; see the supervisor's output")
        answer.headers.update(HEADERS)
        return answer

    def _may_read(self, request: web.Request) -> bool:
        given = request.headers.get("Authorization", "").encode(errors="replace")
        return any(hmac.compare_digest(given, accepted) for accepted in self._accepted)

    async def _locked(self, request: web.Request) -> web.Response:
        """Gives no text of the run, because any error may quote a response. A request that names
        another host has come through a proxy or by DNS rebinding, and gets no numbers either."""
        if request.path == "/":  # it holds no data
            return await self._page(request)
        if _names_loopback(request) and request.path == "/metrics":
            return await self._metrics(request)
        if _names_loopback(request) and request.path == "/health":
            return await self._health(request, with_reason=False)
        return _text(401, "send the token of the console's link as a bearer token")

    async def _page(self, request: web.Request) -> web.Response:
        text, policy = page()
        headers = {
            "Content-Security-Policy": f"{policy}; connect-src 'self'; frame-ancestors 'none'"
        }
        return web.Response(text=text, content_type="text/html", headers=headers)

    async def _status(self, request: web.Request) -> web.Response:
        verdict = self._check()
        return _json(page_json(self._follower, self._measure(), time.monotonic(), verdict))

    async def _recent_events(self, request: web.Request) -> web.Response:
        """The kept events with a number above `?after=n`."""
        after = request.query.get("after", "0")
        if not re.fullmatch(r"[0-9]{1,15}", after):
            return _text(400, "`after` must be the number of an event")
        self._follower.poll()
        return _json(events_json(self._model, int(after)))

    async def _evaluation(self, request: web.Request) -> web.Response:
        return _json(await asyncio.to_thread(eval_samples, self._follower.folder.latest_evaluation))

    async def _transcripts(self, request: web.Request) -> web.Response:
        transcripts = await asyncio.to_thread(recent_transcripts, self._follower.folder)
        self._follower.poll()
        return _json({"summary": episode_lines(self._model.episodes), "transcripts": transcripts})

    async def _responses(self, request: web.Request) -> web.Response:
        text = request.query.get("step", "")
        if not re.fullmatch(r"[0-9]{0,15}", text):
            return _text(400, "`step` must be the number of a step")
        step = int(text) if text else None
        return _json(await asyncio.to_thread(responses_near, self._follower.folder, step))

    async def _metrics(self, request: web.Request) -> web.Response:
        from torchtitan_rl_ft.reports.prometheus import exposition  # few jobs are scraped

        healthy, run = self._check().ok, self._follower.folder.path.name
        body = exposition(
            self._model, self._measure(), run=run, healthy=healthy, now_mono_s=time.monotonic()
        )
        content_type = "text/plain; version=0.0.4; charset=utf-8"
        return web.Response(body=body, headers={"Content-Type": content_type})

    async def _health(self, request: web.Request, with_reason: bool = True) -> web.Response:
        """200 while the job starts or makes progress, else 503. `?strict` needs full strength."""
        verdict = self._check()
        if not with_reason:
            verdict = dataclasses.replace(verdict, reason=verdict.state)
        strict = request.query.get("strict", "0") not in ("0", "false")
        if strict and verdict.state in ("degraded", "paused", "stalled"):
            verdict = dataclasses.replace(verdict, ok=False)
        return _json(dataclasses.asdict(verdict), status=200 if verdict.ok else 503)

    def _check(self) -> JobHealth:
        self._follower.poll()
        return health(self._model, time.monotonic(), self._limits)

    def _measure(self) -> Measured:
        """ETTR ends at the last commit or outage, so the frequent events of a step in progress
        do not call for a new measurement."""
        model = self._model
        in_outage = any(role["open"] for role in model.outages.totals().values())
        state = model.last_number, model.last_mono_s if in_outage else None
        if state != self._measured_state and time.monotonic() >= self._measure_at_s:
            began_s = time.thread_time()
            self._measured, self._measured_state = model.measure(), state
            took_s = time.thread_time() - began_s
            if took_s > CHEAP_S:
                self._measure_at_s = time.monotonic() + REST * took_s
        return self._measured


def _names_loopback(request: web.Request) -> bool:
    return request.remote in LOOPBACK and is_loopback(request.headers.get("Host", ""))


def is_loopback(host: str) -> bool:
    """Whether a Host header names loopback. Any port is fine, because of SSH tunnels."""
    try:
        return urlsplit(f"//{host}").hostname in LOOPBACK
    except ValueError:
        return False


def _json(value: Any, status: int = 200) -> web.Response:
    return web.json_response(value, status=status, dumps=text_of)


def _text(status: int, text: str) -> web.Response:
    return web.Response(status=status, text=text + "\n")


def page_of(resolved: Resolved, follower: RunFollower, events: EventSink) -> StatusPage:
    return StatusPage(follower, HealthLimits.of(resolved), events)


@contextlib.asynccontextmanager
async def served(
    resolved: Resolved, follower: RunFollower, events: EventSink
) -> AsyncIterator[str | None]:
    """Serve the page, and record its URL in `roles/supervisor.json`. Yields the URL, or None if the
    page is disabled or cannot be served."""
    section, folder, url = resolved.sections.observability, resolved.run_folder, None
    async with contextlib.AsyncExitStack() as stack:
        try:
            if section.status_page:
                url, runner = await _start(
                    page_of(resolved, follower, events), section.status_port, events
                )
                stack.push_async_callback(runner.cleanup)
                supervisor = folder.role(SUPERVISOR)
                if supervisor is not None:
                    folder.announce(dataclasses.replace(supervisor, url=url))
        except Exception as e:
            logger.exception("cannot serve the status page")
            warn(events, f"cannot serve the status page: {type(e).__name__}: {e}")
        yield url


async def _start(page: StatusPage, port: int, events: EventSink) -> tuple[str, web.BaseRunner]:
    """Fall back to a free port. Raises OSError."""
    try:
        return await server.start(page.app(), port=port, grace_s=GRACE_S, limited=True)
    except OSError as e:
        if port == 0:
            raise
        url, runner = await server.start(page.app(), grace_s=GRACE_S, limited=True)
        warn(events, f"cannot use status port {port}: {e.strerror or e}; using {url} instead")
        return url, runner
