"""The gateway's entry point: `python -m ...serving.gateway.process PORT METRICS_PORT`.

It calls smg's constructor, because smg's command line cannot change the 5 s for which a removed
worker is kept. An engine leaves the list only for the milliseconds of an install, and must be able
to return at once.
"""

from __future__ import annotations

import os
import sys

from torchtitan_rl_ft.storage import output

HOST = "127.0.0.1"
KEY_ENV = "TORCHTITAN_RL_FT_GATEWAY_KEY"
"""The secret that all routes except /health require."""

LONGEST_REQUEST_S = 24 * 3600
"""Callers enforce their own timeouts. When one disconnects, the gateway aborts its request."""


def serve(port: int, metrics_port: int, key: str) -> None:
    """Serve until SIGTERM. Raises RuntimeError if a port is taken."""
    from smg.smg_rs import PolicyType, Router

    Router(
        worker_urls=[],
        host=HOST,
        port=port,
        prometheus_host=HOST,
        prometheus_port=metrics_port,
        api_key=key,
        log_level="warn",
        # Requests with the same key go to one engine, a new key to the one with fewest requests.
        # This policy looks at headers alone: bodies pass unread and unchanged. The others drop
        # sampling parameters that they do not know, and refuse per-sample seeds.
        policy=PolicyType.Manual,
        assignment_mode="min_load",
        max_idle_secs=600,
        # Serving does the health checks, retries and timeouts.
        disable_health_check=True,
        remove_unhealthy_workers=False,
        disable_retries=True,
        disable_circuit_breaker=True,
        disable_load_monitoring=True,
        worker_overload_protection=False,
        worker_stall_secs=0,
        worker_wedge_secs=0,
        worker_stale_secs=0,
        max_concurrent_requests=0,
        request_timeout_secs=LONGEST_REQUEST_S,
        header_read_timeout_secs=0,
        idle_connection_timeout_secs=0,
        stream_body_stall_timeout_secs=0,
        sse_keepalive_secs=0,
        drain_settle_secs=0,
        shutdown_grace_period_secs=1,
        worker_startup_timeout_secs=10,
        worker_startup_check_interval=1,
        disable_tokenizer_autoload=True,
    ).start()


if __name__ == "__main__":
    output.relay_native_errors()
    serve(int(sys.argv[1]), int(sys.argv[2]), os.environ.pop(KEY_ENV))
