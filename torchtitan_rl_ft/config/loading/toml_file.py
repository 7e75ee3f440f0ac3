"""Reads a TOML file. It uses tomli, because Python 3.12's copy of it, tomllib, lacks TOML 1.1 and
gives an error's line only as text."""

from __future__ import annotations

import re
import unicodedata
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import tomli

from torchtitan_rl_ft.base.limits import MAX_DEPTH, MAX_TOML_BYTES, TOO_DEEP, is_too_deep
from torchtitan_rl_ft.config.errors import ConfigError, near_miss

SHIPPED = Path(__file__).parents[2] / "configs"


@dataclass(frozen=True)
class TomlFile:
    name: str
    """The file as the user named it, for messages."""

    data: dict[str, Any]


def shipped() -> list[str]:
    """Names of the config files that come with the package."""
    return sorted(file.name for file in SHIPPED.glob("*.toml"))


def read_toml(name: str) -> TomlFile:
    """Read the file `name`, or else the shipped file of that name. Raises ConfigError if it is
    missing, unreadable or not TOML."""
    path = Path(name)
    try:
        is_shipped = name in shipped() and not path.exists()
        with open(SHIPPED / name if is_shipped else path, "rb") as file:
            content = file.read(MAX_TOML_BYTES + 1)
    except FileNotFoundError:
        known = shipped()
        raise ConfigError(
            f"config file {name} does not exist{near_miss(path.name, known)} "
            f"(shipped with the package: {', '.join(known)})"
        ) from None
    except OSError as e:
        raise ConfigError(f"config file {name} cannot be read: {e.strerror}") from None
    if len(content) > MAX_TOML_BYTES:
        raise ConfigError(
            f"config file {name} is larger than the limit of {MAX_TOML_BYTES >> 20} MiB; name the "
            "job's TOML file, and its data in data.path"
        )
    return parse_toml(name, content)


def decoded(name: str, content: bytes) -> str:
    """UTF-8 text, with or without a byte order mark. Raises ConfigError."""
    try:
        return re.sub(r"\r\n?", "\n", content.decode("utf-8-sig"))
    except UnicodeDecodeError as e:
        line = e.object.count(b"\n", 0, e.start) + 1
        raise ConfigError(f"{name}:{line}: not UTF-8 text; save the file as UTF-8") from None


def parse_toml(name: str, content: bytes) -> TomlFile:
    """Raises ConfigError with the line of a syntax error."""
    text = decoded(name, content)
    try:
        data = tomli.loads(text)
    except tomli.TOMLDecodeError as e:
        message = f"{e.msg[:1].lower()}{e.msg[1:]}"
        hint = _syntax_hint(text.split("\n")[e.lineno - 1], e)
        raise ConfigError(f"{name}:{e.lineno}: {message} (column {e.colno}){hint}") from None
    except RecursionError:
        raise ConfigError(f"{name}: a value is {TOO_DEEP}") from None
    except ValueError as e:  # an integer with thousands of digits
        raise ConfigError(f"{name}: {str(e).partition(';')[0]}") from None
    if is_too_deep(data, MAX_DEPTH + 2):  # the file and its sections
        raise ConfigError(f"{name}: a value is {TOO_DEEP}")
    return TomlFile(name, data)


_MISTAKES = (
    (r"\s*```", "remove the Markdown fence"),
    (r"\s*(//|;)", "comments start with #"),
    (r"\s*[\w.]+\s*:", "write key = value"),
    (r"[^=]*=\s*(True|False|TRUE|FALSE)\b", "write true or false in lower case"),
    (r"[^=]*=\s*\d+,\d", "write numbers without commas, as in 0.5 or 1200"),
    (r"[^=]*=\s*(?!true|false)([A-Za-z/~]|\.+/)", "put text in quotes"),
    (r'[^=]*=\s*"[^"]*\\', "put text with backslashes in 'single quotes'"),
    (r'[^=]*=\s*"[^"]*\u201d$', "close the text with a straight quote"),
)


def _syntax_hint(line: str, error: tomli.TOMLDecodeError) -> str:
    """The likely cause of a syntax error, where tomli's message does not show it."""
    char = line[error.colno - 1 : error.colno]
    if not char.isascii() and not char.isalpha():
        name = unicodedata.name(char, "character").lower()
        return f"; found a {name} (U+{ord(char):04X}), retype it in plain ASCII"
    if error.msg.startswith("Cannot"):  # a key or table given twice
        return ""
    return next((f"; {hint}" for pattern, hint in _MISTAKES if re.match(pattern, line)), "")
