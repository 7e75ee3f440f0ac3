"""The directory of the holder API (docs/reference/routes.md): users' holders, and the leases they
take.

A lease only coordinates those holders. The job's own transfers do not wait for its return.
"""

from __future__ import annotations

import asyncio
import logging
import secrets
import time
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

from msgspec.structs import asdict

from torchtitan_rl_ft.compat.holders.messages import Held, LeaseRequest, Report, Returned
from torchtitan_rl_ft.rpc.server import RequestError
from torchtitan_rl_ft.serving.policy.transfers import Failure
from torchtitan_rl_ft.serving.policy.weight_servers import WeightServers
from torchtitan_rl_ft.version import Version
from torchtitan_rl_ft.weights.image import Range, clip, merge, subtract, total
from torchtitan_rl_ft.weights.manifest import Manifest

logger = logging.getLogger(__name__)

SILENT_S = 5.0
POLL_S, MAX_POLL_S = 0.05, 30.0


@dataclass(frozen=True)
class HolderLease:
    id: str
    request: LeaseRequest
    ranges: list[Range]
    end_s: float


class HolderDirectory:
    """Lives in one event loop. The methods that take a message answer it or raise RequestError."""

    def __init__(self, servers: WeightServers) -> None:
        self.servers = servers
        self._reports: dict[str, Report] = {}
        self._seen_s: dict[str, float] = {}
        self._leases: dict[str, HolderLease] = {}  # by sender
        self._failures: dict[tuple[str, str], Failure] = {}  # by sender and receiver
        self._used = Counter[str]()
        self._polls: list[LeaseRequest] = []

    async def report(self, report: Report) -> dict[str, Any]:
        old = self._reports.get(report.name, report)
        replaced = old.host == report.host and old.start_time > report.start_time
        if replaced or any(server.name == report.name for server in self.servers.all):
            raise RequestError(409, f"another process has the name {report.name}")
        if (old.host, old.pid, old.start_time) == (report.host, report.pid, report.start_time):
            before = {(held.version, held.layout_digest): held.pieces for held in old.held}
            for held in report.held:
                if held.pieces is None:
                    held.pieces = before.get((held.version, held.layout_digest))
        self._reports[report.name], self._seen_s[report.name] = report, time.monotonic()
        return {
            "keep": sorted({(m.version.step, m.version.token) for m in self.servers.wanted()}),
            "known": [(x.step, x.token) for x in report.held if x.whole or x.pieces is not None],
        }

    def holding(self, version: Version, layout_digest: str) -> list[tuple[Report, Held]]:
        """The users' live holders that have some of a version."""
        return [
            (report, held)
            for name, report in self._reports.items()
            for held in report.held
            if self._is_alive(name)
            and (held.version, held.layout_digest) == (version, layout_digest)
        ]

    def _is_alive(self, name: str) -> bool:
        return time.monotonic() - self._seen_s[name] <= SILENT_S

    async def lease(self, request: LeaseRequest) -> dict[str, Any]:
        if not all(0 <= start < end for start, end in request.missing):
            raise RequestError(400, "each range of `missing` needs 0 <= start < end")

        def stays(old: LeaseRequest, ranges: list[Range]) -> bool:
            apart = old.version == request.version and not clip(ranges, request.missing)
            return old.name != request.name or apart

        self._leases = {s: x for s, x in self._leases.items() if stays(x.request, x.ranges)}
        self._polls = [*(poll for poll in self._polls if stays(poll, poll.missing)), request]
        end_s, leases = time.monotonic() + min(MAX_POLL_S, request.timeout_s), []
        try:
            while any(poll is request for poll in self._polls):
                if (leases := self._grant(request)) or time.monotonic() >= end_s:
                    break
                await asyncio.sleep(POLL_S)
        finally:
            self._polls = [poll for poll in self._polls if poll is not request]
        return {"leases": leases}

    def _grant(self, request: LeaseRequest) -> list[dict[str, Any]]:
        version, missing, granted = request.version, request.missing, []
        manifest = next((m for m in self.servers.wanted() if m.version == version), None)
        if manifest is None and version in self.servers.recent:
            raise RequestError(410, f"{version} is superseded")
        if manifest is None:
            raise RequestError(404, f"{version} was not published here")
        end_s = time.monotonic() + self.servers.setup.weights.fetch_timeout_s
        for _, _, name, url, held in sorted(self._senders(manifest)):
            failing = self._failing(name)
            if request.name in (name, *failing) or len(failing) > 1 or self._leased_to(name):
                continue
            if ranges := clip(held, missing):
                lease = self._leases[name] = HolderLease(
                    secrets.token_hex(6), request, ranges, end_s
                )
                self._used[name] += 1
                granted.append({"id": lease.id, "url": url, "name": name, "ranges": ranges})
                missing = subtract(missing, ranges)
        return granted

    def _senders(self, manifest: Manifest) -> Iterator[tuple[bool, int, str, str, list[Range]]]:
        """For each sender: whether it is a source, its lease count, name, URL and bytes."""
        whole = [(0, manifest.image.nbytes)]
        for server in self.servers.all:
            if server.client and server.responsive and server.holds(manifest.digest):
                yield False, self._used[server.name], server.name, server.client.url, whole
        for report, held in self.holding(manifest.version, manifest.image.layout_digest):
            ranges = whole if held.whole else _ranges(held)
            yield report.kind == "source", self._used[report.name], report.name, report.url, ranges

    def _leased_to(self, sender: str) -> str | None:
        """A lease ends with its time limit, or when its receiver stops reporting."""
        if (lease := self._leases.get(sender)) is None or time.monotonic() > lease.end_s:
            return None
        receiver = lease.request.name
        return receiver if receiver in self._reports and self._is_alive(receiver) else None

    def _failing(self, sender: str) -> list[str]:
        return [r for (s, r), failure in self._failures.items() if s == sender and failure.active]

    async def returned(self, returned: Returned) -> dict[str, Any]:
        for sender in [s for s, lease in self._leases.items() if lease.id == returned.lease]:
            pair = sender, self._leases.pop(sender).request.name
            previous = self._failures.pop(pair, Failure())
            if not returned.ok:
                self._failures[pair] = previous.repeated()
                logger.warning("%s failed to send to %s: %s", *pair, returned.cause)
        return {}

    def to_json(self) -> dict[str, Any]:
        """The answer of `GET /v1/holders`."""
        listed = self.servers.directory()
        for wanted in listed["wanted"]:
            found = self.holding(Version(wanted["step"], wanted["token"]), wanted["layout_digest"])
            wanted["relays"] += [r.name for r, held in found if r.kind == "relay" and held.whole]
        for name, report in self._reports.items():
            held = [
                x.version.to_json()
                | {"whole": x.whole, "nbytes": total(_ranges(x)) or None, "conflict": None}
                for x in report.held
            ]
            silent_s = round(time.monotonic() - self._seen_s[name], 3)
            listed["holders"].append(asdict(report) | {"held": held, "silent_s": silent_s})
        for holder in listed["holders"]:
            name = holder["name"]
            holder["used"] = holder.get("used", 0) + self._used[name]
            holder["gives_to"] = holder.get("gives_to") or self._leased_to(name)
            holder["failing"] = sorted(holder.get("failing", []) + self._failing(name))
        return listed


def _ranges(held: Held) -> list[Range]:
    return merge(piece[:2] for piece in held.pieces or ())
