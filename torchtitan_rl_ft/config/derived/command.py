"""The program and the arguments in a key that is marked `COMMAND`."""

from __future__ import annotations

import re
import shlex

_QUOTED = re.compile(r"""\\.|'[^']*'|"((?:\\.|[^"\\])*)\"""", re.DOTALL)


def argv_of(command: str | list[str]) -> list[str]:
    """Split a string into words as a shell does. A list is taken as it is.

    Raises ValueError if a quote is open, or if the string needs a shell.
    """
    if "\0" in "".join(command):
        raise ValueError("a command cannot contain a null character")
    if not isinstance(command, str):
        return list(command)
    try:
        words = shlex.split(command)
    except ValueError as e:
        raise ValueError(f"cannot split the command into words ({str(e).lower()})") from None
    syntax = re.search(r"[|&;<>$`\n]", _QUOTED.sub("", command.strip()))
    if not syntax and not any(re.fullmatch(r"-[a-z]*c", word) for word in words):
        syntax = re.search(r"(?<!\\)[$`]", "".join(_QUOTED.findall(command)))  # as in "$URL"
    if syntax:
        raise ValueError(
            f"the command runs without a shell, so {syntax[0]!r} has no effect; "
            'use a script, or ["sh", "-c", "..."]'
        )
    return words
