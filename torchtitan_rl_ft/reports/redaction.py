"""Masks the known secrets in text that has to leave the job. See outline.py for all other text."""

from __future__ import annotations

import json
import os
import re

_SECRET_NAMES = (
    *("TOKEN", "SECRET", "PASSWORD", "CREDENTIALS", "HEADERS"),
    *("KEY", "KEY_ID", "WEBHOOK_URL", "CONNECTION_STRING", "TICKET"),
)
_MIN_SECRET_CHARS = 8

_IN_URLS = (
    re.compile(rb'(://[^/\s"\\:@]*:)([^/\s"\\]+)(?=@)'),
    re.compile(rb'([?&](?i:[\w-]*(?:token|key|password|signature|credential)|sig)=)([^&\s"\\]+)'),
)
_JSON_STRING = re.compile(rb'"(?:[^"\\\n]|\\.)*+":?')


class Redactor:
    """Hides the run's secret, and the values of environment variables that are named like one.
    It also hides passwords and tokens in URLs."""

    def __init__(self, secret: str = "") -> None:
        named = (v for k, v in os.environ.items() if k.upper().endswith(_SECRET_NAMES))
        secrets = (s for s in {secret, *named} if len(s) >= _MIN_SECRET_CHARS)
        self._secrets = sorted(secrets, key=len, reverse=True)
        spellings = (
            json.dumps(s, ensure_ascii=a)[1:-1] for s in self._secrets for a in (True, False)
        )
        self._encoded = list(dict.fromkeys(map(os.fsencode, [*spellings, *self._secrets])))

    def __call__(self, text: str, mask: str = "(hidden)") -> str:
        for secret in self._secrets:
            text = text.replace(secret, mask)
        for pattern in _IN_URLS:
            text = re.sub(pattern.pattern.decode(), lambda found: found[1] + mask, text)
        return text.encode(errors="replace").decode()  # names may not be UTF-8

    def finds(self, data: bytes) -> bool:
        return any(s in data for s in self._encoded) or any(p.search(data) for p in _IN_URLS)

    def in_json(self, data: bytes) -> bytes:
        """Overwrite the secrets in the string values of JSON lines. Every offset stays valid."""

        def hidden(string: re.Match[bytes]) -> bytes:
            text = string[0]
            if text.endswith(b":"):  # a key
                return text
            for secret in self._encoded:
                text = text.replace(secret, b"*" * len(secret))
            return _without_url_secrets(text)

        return _JSON_STRING.sub(hidden, data) if self.finds(data) else data


def _without_url_secrets(data: bytes) -> bytes:
    for pattern in _IN_URLS:
        data = pattern.sub(lambda found: found[1] + b"*" * len(found[2]), data)
    return data
