"""Removes secrets from text that leaves the job."""

from __future__ import annotations

import os

_SECRET_NAMES = (
    *("TOKEN", "SECRET", "PASSWORD", "CREDENTIALS", "HEADERS"),
    *("API_KEY", "ACCESS_KEY", "ADMIN_KEY", "WEBHOOK_URL"),
)
_MIN_SECRET_CHARS = 8


class Redactor:
    """Hides the run's secret, and the values of environment variables that are named like one."""

    def __init__(self, secret: str = "") -> None:
        named = (v for k, v in os.environ.items() if k.upper().endswith(_SECRET_NAMES))
        secrets = (s for s in {secret, *named} if len(s) >= _MIN_SECRET_CHARS)
        self._secrets = sorted(secrets, key=len, reverse=True)

    def __call__(self, text: str) -> str:
        for secret in self._secrets:
            text = text.replace(secret, "(hidden)")
        return text.encode(errors="replace").decode()  # file names need not be UTF-8
