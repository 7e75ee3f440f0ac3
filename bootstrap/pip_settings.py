"""Translates pip's configuration for uv, which reads neither pip's files nor its variables."""

from __future__ import annotations

import ast
import math
import os
import re
import ssl
import subprocess
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from urllib.parse import unquote, urlsplit

_SECTIONS = ("global", "install", ":env:")
"""Those that `pip install` reads. A later one wins."""

_ALIASES = {"default-timeout": "timeout", "pypi-url": "index-url"}

_IRRELEVANT = re.compile(
    "break-system-packages|disable-pip-version-check|config-file|no-color|no-input|no-warn-.*"
    "|progress-bar|quiet|require-v.*env|root-user-action|verbose"
)


@dataclass
class UvSettings:
    """How to call uv. URLs can hold passwords, so they are in `env`, where `ps` shows none."""

    env: dict[str, str]
    arguments: list[str] = field(default_factory=list)
    ignored: list[str] = field(default_factory=list)


def read(python: Path) -> dict[str, str]:
    """The options that `python -m pip install` gets from its files and variables."""
    listing = subprocess.check_output(
        [python, "-m", "pip", "config", "list"],
        env={**os.environ, "PIP_QUIET": "0"},  # a quiet pip lists nothing
        text=True,
    )
    settings = {}
    for section in _SECTIONS:
        for name, literal in re.findall(rf"^{section}\.([\w-]+)=(.+)", listing, re.MULTILINE):
            if value := ast.literal_eval(literal).strip():
                settings[_ALIASES.get(name, name)] = value
    return settings


def for_uv(settings: Mapping[str, str], env: Mapping[str, str]) -> UvSettings:
    """Make uv find the packages that pip finds with `settings`. UV_* variables in `env` win."""
    uv = UvSettings(dict(env))
    default = uv.env.setdefault
    # Like pip, look in all indexes, instead of only the first that knows a package.
    default("UV_INDEX_STRATEGY", "unsafe-best-match")
    system = ssl.get_default_verify_paths()
    if system.cafile or system.capath:
        default("UV_SYSTEM_CERTS", "1")
    if bundle := env.get("REQUESTS_CA_BUNDLE") or env.get("CURL_CA_BUNDLE"):
        settings = {"cert": bundle, **settings}

    for name, value in settings.items():
        path = os.path.expanduser(value)
        if name == "index-url":
            default("UV_INDEX_URL", _url(value))
        elif name == "extra-index-url":
            if urls := _sources(value, uv.ignored):
                default("UV_EXTRA_INDEX_URL", " ".join(urls))
        elif name == "find-links":
            if urls := _sources(value, uv.ignored):
                default("UV_FIND_LINKS", ",".join(url.replace(",", "%2C") for url in urls))
        elif name == "no-index":
            if value.lower() in ("1", "on", "t", "true", "y", "yes"):
                uv.arguments.append("--no-index")
        elif name in ("no-binary", "only-binary"):
            uv.arguments += [f"--{name}={package.strip()}" for package in value.split(",")]
        elif name == "constraint":
            default("UV_CONSTRAINT", " ".join(value.split()))
        elif name == "cert":
            uv.env["SSL_CERT_DIR" if os.path.isdir(path) else "SSL_CERT_FILE"] = path
        elif name == "client-cert":
            uv.env["SSL_CLIENT_CERT"] = path
        elif name == "trusted-host":
            default("UV_INSECURE_HOST", " ".join(value.split()))
        elif name == "keyring-provider" and value in ("disabled", "subprocess"):
            default("UV_KEYRING_PROVIDER", value)
        elif name == "proxy":
            uv.env.update(HTTP_PROXY=value, HTTPS_PROXY=value, http_proxy=value, https_proxy=value)
        elif name == "timeout":
            default("UV_HTTP_TIMEOUT", str(math.ceil(float(value))))
        elif name == "retries":
            default("UV_HTTP_RETRIES", value)
        elif name == "cache-dir":
            default("UV_CACHE_DIR", os.path.join(path, "uv"))
        elif name == "no-cache-dir":  # any value turns pip's cache off
            if "UV_CACHE_DIR" not in env:
                default("UV_NO_CACHE", "1")
        elif not _IRRELEVANT.fullmatch(name):
            uv.ignored.append(name)
    return uv


def _url(location: str) -> str:
    return location if urlsplit(location).scheme else Path(location).expanduser().resolve().as_uri()


def _sources(locations: str, ignored: list[str]) -> list[str]:
    """The locations as URLs. pip skips a missing folder, whereas uv would fail."""
    urls = []
    for location in locations.split():
        url = _url(location)
        if url.startswith("file:") and not os.path.exists(unquote(urlsplit(url).path)):
            ignored.append(f"{location} (does not exist)")
        else:
            urls.append(url)
    return urls
