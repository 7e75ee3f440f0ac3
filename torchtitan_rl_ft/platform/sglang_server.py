"""Run an SGLang 0.5.23 server with guarded admin routes and its torch store on loopback.

    python -m torchtitan_rl_ft.platform.sglang_server <arguments of sglang.launch_server>

SGLang logs the value of `--admin-api-key` and returns it from `/server_info`, which needs no key.
So the key comes from the environment and goes directly to SGLang's middleware.

`rollout.engine_python` runs this file by path, so it imports nothing from this package.
"""

from __future__ import annotations

import importlib
import os
import socket
import sys
from collections.abc import Sequence
from typing import Any

if __package__:
    from torchtitan_rl_ft.platform import sglang_stages
else:  # run by path, by an interpreter that may lack this package
    import sglang_stages  # type: ignore[import-not-found]

ADMIN_KEY_ENV = "TORCHTITAN_RL_FT_ENGINE_ADMIN_KEY"
LOOPBACK = "127.0.0.1"


def serve(argv: Sequence[str]) -> None:
    """Run one server until it is stopped."""
    key = os.environ.pop(ADMIN_KEY_ENV, "")
    from sglang.launch_server import run_server
    from sglang.srt.plugins import load_plugins
    from sglang.srt.server_args import prepare_server_args
    from sglang.srt.utils import kill_process_tree

    load_plugins()
    bind_stores_to_loopback()
    try:
        args = prepare_server_args(list(argv))
        args.resolve_once()  # sets environment variables, so it precedes the server's imports
        if key:
            _require_admin_key(key)
        sglang_stages.collect_from_stages(args.pp_size)  # type: ignore[attr-defined]
        run_server(args)
    finally:
        kill_process_tree(os.getpid(), include_parent=False)


def _require_admin_key(key: str) -> None:
    from sglang.srt.entrypoints import http_server
    from sglang.srt.utils.auth import AuthLevel, add_api_key_middleware, auth_level

    # The server calls this harmless route itself after its warm-up, and does not know the key.
    auth_level(AuthLevel.NORMAL)(http_server.freeze_gc_async)
    add_api_key_middleware(http_server.app, api_key=None, admin_api_key=key)


def bind_stores_to_loopback() -> None:
    """Make a rendezvous at tcp://127.0.0.1 listen only there. Unless it is given a socket, a
    TCPStore listens on every interface, whatever its host name."""
    rendezvous: Any = importlib.import_module("torch.distributed.rendezvous")
    tcp_store = rendezvous.TCPStore

    def bound_store(**options: Any) -> Any:
        if options["is_master"] and options["host_name"] == LOOPBACK:
            listener = socket.create_server((LOOPBACK, options["port"]))
            options["master_listen_fd"] = listener.detach()
        return tcp_store(**options)

    rendezvous.TCPStore = bound_store


if __name__ == "__main__":
    serve(sys.argv[1:])
elif __name__ == "__mp_main__":  # a scheduler that SGLang spawned
    importlib.import_module("sglang.launch_server")  # what it would import first without this file
    bind_stores_to_loopback()
    sglang_stages.report_from_stages()
