"""Reads a TOML file. tomli gives the values, and a small scanner finds the line of each key."""

from __future__ import annotations

import codecs
import re
import unicodedata
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import tomli

from torchtitan_rl_ft.config.errors import ConfigError, near_miss

SHIPPED = Path(__file__).parents[2] / "configs"

KeyPath = tuple[str, ...]


@dataclass(frozen=True)
class TomlFile:
    name: str
    """The file as the user named it, for messages."""

    data: dict[str, Any]
    lines: dict[KeyPath, int]

    def place(self, *path: str) -> str:
        """`file:line` of a key, or of the nearest parent that has a line."""
        for end in range(len(path), 0, -1):
            if (line := self.lines.get(path[:end])) is not None:
                return f"{self.name}:{line}"
        return self.name


def shipped() -> list[str]:
    """Names of the config files that come with the package."""
    return sorted(file.name for file in SHIPPED.glob("*.toml"))


def read_toml(name: str) -> TomlFile:
    """Read the file `name`, or else the shipped file of that name. Raises ConfigError if it is
    missing, unreadable or not TOML."""
    path = Path(name)
    try:
        is_shipped = name in shipped() and not path.exists()
        content = (SHIPPED / name if is_shipped else path).read_bytes()
    except FileNotFoundError:
        known = shipped()
        raise ConfigError(
            f"config file {name} does not exist{near_miss(path.name, known)} "
            f"(shipped with the package: {', '.join(known)})"
        ) from None
    except OSError as e:
        raise ConfigError(f"config file {name} cannot be read: {e.strerror}") from None
    return parse_toml(name, content)


def decoded(name: str, content: bytes) -> str:
    """The text of a file, whichever editor saved it. Raises ConfigError."""
    is_utf16 = content.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE))  # from PowerShell
    try:
        return re.sub(r"\r\n?", "\n", content.decode("utf-16" if is_utf16 else "utf-8-sig"))
    except UnicodeDecodeError as e:
        line = content.count(b"\n", 0, e.start) + 1
        raise ConfigError(f"{name}:{line}: not UTF-8 text") from None


def parse_toml(name: str, content: bytes) -> TomlFile:
    """Raises ConfigError with the line of a syntax error."""
    text = decoded(name, content)
    try:
        data = tomli.loads(text)
    except tomli.TOMLDecodeError as e:
        message = f"{e.msg[:1].lower()}{e.msg[1:]}"
        hint = _syntax_hint(text.split("\n")[e.lineno - 1], e)
        raise ConfigError(f"{name}:{e.lineno}: {message} (column {e.colno}){hint}") from None
    return TomlFile(name, data, key_lines(text))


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


# Lines of keys ------------------------------------------------------------------------------

_TOKEN = re.compile(
    r'(?P<string>"""(?:\\.|[^\\])*?"{3,5}|\'\'\'.*?\'{3,5}|"(?:\\.|[^"\\\n])*"|\'[^\'\n]*\')'
    r"|(?P<comment>\#[^\n]*)|(?P<newline>\n)|(?P<open>[\[{])|(?P<close>[\]}])"
    r"|(?P<equals>=)|(?P<other>[^\"'\#\n\[\]{}=]+)",
    re.DOTALL,
)
_KEY_PART = re.compile(r'"((?:\\.|[^"\\])*)"|\'([^\']*)\'|([A-Za-z0-9_-]+)')


def key_lines(text: str) -> dict[KeyPath, int]:
    """The line (from 1) on which each table header and key of valid TOML first appears."""
    lines: dict[KeyPath, int] = {}
    table: KeyPath = ()
    for line, head, is_key in _statements(text):
        if not is_key:
            table = _parts(head)
        lines.setdefault(table + _parts(head) if is_key else table, line)
    return lines


def _statements(text: str) -> Iterator[tuple[int, str, bool]]:
    """(line, text up to `=` or the whole header, whether it is a key) of each statement."""
    line, depth, head, started, in_value = 1, 0, "", 1, False
    for token in _TOKEN.finditer(text):
        kind, part = token.lastgroup, token.group()
        if kind == "newline" and depth == 0:
            if head.strip() and not in_value:
                yield started, head.strip(), False
            head, in_value = "", False
        elif kind == "equals" and depth == 0 and not in_value:
            yield started, head.strip(), True
            in_value = True
        elif kind != "comment":
            if kind in ("open", "close"):
                depth += 1 if kind == "open" else -1
            if not in_value:
                if not head.strip():
                    started = line
                head += part
        line += part.count("\n")
    if head.strip() and not in_value:
        yield started, head.strip(), False


def _parts(head: str) -> KeyPath:
    """`[a."b.c"]` or `a.b` as its parts."""
    return tuple(a or b or c for a, b, c in _KEY_PART.findall(head))
