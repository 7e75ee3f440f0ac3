"""Makes the HTTP routes of SGLang require a key.

SGLang guards its admin routes itself, with `--admin-api-key`. But with `--api-key`, its own check
would leave health, metrics and OPTIONS requests open.

Like sglang_server.py, this file imports nothing from this package.
"""

from __future__ import annotations

import secrets
import threading
from collections.abc import Sequence
from typing import Any

if __package__:
    from torchtitan_rl_ft.models.platform.patching import patch
else:  # run by path, by an interpreter that may lack this package
    from patching import patch  # type: ignore[import-not-found]


def require_key(api_key: str, admin_key: str) -> None:
    """Make every request carry one of the two keys."""
    from sglang.srt.entrypoints import http_server

    keys = [key for key in (api_key, admin_key) if key]
    http_server.app.add_middleware(KeyCheck, keys=keys)
    _give_key_to_warm_up(http_server, api_key)


def unguarded_server(args: Any) -> str | None:
    """The setting, if any, with which SGLang answers requests outside the guarded app."""
    from sglang.srt.environ import envs

    settings = {
        "--tokenizer-worker-num": args.tokenizer_worker_num > 1,
        "--grpc-mode": args.grpc_mode,
        "--grpc-port": args.grpc_port is not None,
        "--encoder-only": args.encoder_only,
        "--use-ray": args.use_ray,
        "--metrics-server-port": args.metrics_server_port is not None,
        "SGLANG_GRPC_PORT": envs.SGLANG_GRPC_PORT.get() is not None,
        "SGLANG_RUST_SERVER": envs.SGLANG_RUST_SERVER.get(),
    }
    return next((name for name, given in settings.items() if given), None)


class KeyCheck:
    """ASGI middleware that refuses every request and WebSocket without one of `keys`."""

    def __init__(self, app: Any, keys: Sequence[str]) -> None:
        self._app, self._accepted = app, [f"Bearer {key}".encode() for key in keys]

    async def __call__(self, scope: dict[str, Any], receive: Any, send: Any) -> None:
        from starlette.responses import JSONResponse

        given = dict(scope.get("headers", ())).get(b"authorization", b"")
        has_key = any(secrets.compare_digest(given, accepted) for accepted in self._accepted)
        if has_key or scope["type"] == "lifespan":
            await self._app(scope, receive, send)
        elif scope["type"] == "websocket":
            await send({"type": "websocket.close"})  # the handshake gets status 403
        else:
            await JSONResponse({"error": "Unauthorized"}, 401)(scope, receive, send)


class _WithKey:
    """SGLang's serving settings, with an API key."""

    def __init__(self, settings: Any, api_key: str) -> None:
        self._settings, self.api_key = settings, api_key

    def __getattr__(self, name: str) -> Any:
        return getattr(self._settings, name)


def _give_key_to_warm_up(http_server: Any, key: str) -> None:
    """SGLang sends requests to itself from one thread, with the key that it finds in its settings.
    Only that thread gets to see one."""
    settings, warm_up, thread = http_server.get_serving, http_server._wait_and_warmup, None

    def warm_up_with_key(*args: Any, **kwargs: Any) -> None:
        nonlocal thread
        thread = threading.current_thread()
        warm_up(*args, **kwargs)

    def settings_of_thread() -> Any:
        return _WithKey(settings(), key) if threading.current_thread() is thread else settings()

    patch(http_server, "_wait_and_warmup", warm_up_with_key)
    patch(http_server, "get_serving", settings_of_thread)
