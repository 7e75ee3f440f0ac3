"""An HTTP client for the worker list of an SGLang gateway (smg 1.13)."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

import aiohttp

MODEL = "policy"
"""All engines are listed under one name, whatever their model path is."""


CONFLICT = 409


class GatewayError(Exception):
    """A call to the gateway failed."""


@dataclass(frozen=True)
class GatewayWorker:
    """An engine on the gateway's list. Only a `ready` one is given requests."""

    id: str
    url: str
    ready: bool


class GatewayClient:
    """Every call has a timeout and is not retried. Raises GatewayError."""

    def __init__(self, http: aiohttp.ClientSession, url: str, key: str) -> None:
        self._http, self.url, self._key = http, url, key
        self.headers = {"Authorization": f"Bearer {key}"}

    async def workers(self, timeout_s: float) -> list[GatewayWorker]:
        answer = await self._ask("GET", "/workers", timeout_s)
        try:
            return [
                GatewayWorker(w["id"], w["url"].rstrip("/"), w["status"] == "ready")
                for w in answer["workers"]
            ]
        except (KeyError, TypeError, AttributeError) as e:
            raise GatewayError(f"GET /workers: answer not understood: {answer!r:.200}") from e

    async def add(self, url: str, timeout_s: float) -> bool:
        """Ask the gateway to list `url`, which takes it a few milliseconds. Returns False if `url`
        is still listed, perhaps while it is being removed."""
        worker = {
            "url": url,
            "runtime": "sglang",  # saves the gateway from detecting it
            "worker_type": "regular",
            "connection_mode": "http",
            "models": [{"id": MODEL}],
            # Without a key each addition is a warning. The gateway never gets an admin key.
            "api_key": self._key,
            # SGLang closes a connection two seconds after a bad request on it, even if another
            # request is running. So use each connection once.
            "http_pool": {"pool_max_idle_per_host": 0},
        }
        answer = await self._ask(
            "POST", "/workers", timeout_s, worker, accepted=(200, 201, 202, CONFLICT)
        )
        return "code" not in answer

    async def remove(self, worker_id: str, timeout_s: float) -> None:
        """Unlist a worker. Its running requests continue."""
        path = f"/workers/{worker_id}"
        await self._ask("DELETE", path, timeout_s, accepted=(200, 202, 204, 404))

    async def _ask(
        self,
        method: str,
        path: str,
        timeout_s: float,
        body: dict[str, Any] | None = None,
        accepted: tuple[int, ...] = (200,),
    ) -> Any:
        limit = aiohttp.ClientTimeout(total=timeout_s)
        try:
            async with self._http.request(
                method, self.url + path, json=body, headers=self.headers, timeout=limit
            ) as r:
                if r.status not in accepted:
                    text = (await r.text())[:200]
                    raise GatewayError(f"{method} {path}: status {r.status}: {text}")
                return await r.json(content_type=None)
        except TimeoutError:
            raise GatewayError(f"{method} {path}: no answer in {timeout_s:.3g} s") from None
        except (aiohttp.ClientError, OSError, ValueError) as e:
            raise GatewayError(f"{method} {path}: {type(e).__name__}: {e}") from e
