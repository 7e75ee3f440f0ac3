r"""Find LaTeX commands that lost their backslash to a string escape.

"\frac" is valid JSON and Python for a form feed followed by "rac".
"""

from __future__ import annotations

import re
from typing import Any

from torchtitan_rl_ft.task.data.records import BadRow

_LETTERS: dict[str, str] = dict(zip("\a\b\f\n\r\t\v", "abfnrtv", strict=True))
_CERTAIN = re.compile(
    r"(?:\a(?:lpha|pprox|ngle|rc[a-z]+|st)|\x08[a-z]+|\v(?:ec|ar[a-z]+|dots|ert)"
    r"|\f(?:rac|orall|box|lat|loor)|\r(?:ight[a-z]*|ho|angle|floor|ceil|vert|m)"
    r"|\t(?:imes|heta|frac|binom|ilde|riangle|herefore|ext(?:bf|it|rm|tt|style)|ext(?= ?\{))"
    r"|\n(?:abla|otin|ewline|leq|geq|eq(?!\w* *[=:]|[.,(_\[])))(?![A-Za-z])"
)
# These also start ordinary lines and indented code, so they count only within a formula.
_IN_FORMULA = re.compile(r"(?:\t(?:anh?|au|op?)|\n(?:e[gq]?|u|ot|mid))(?![A-Za-z.):])")
_OPEN_FORMULA = re.compile(r"[^$]*(?:\$[^$]+\$[^$]*)*\$(?![\d.,]+(?:\Z|\s[a-z]{2}))[^$]*")
_MID_SENTENCE = re.compile(r"\t(?<=\S \t)(?:anh?|au|o)(?![A-Za-z])")


def check_backslashes(value: Any, column: str) -> None:
    """Raises BadRow if any text in `value` has the remains of a LaTeX command."""
    if isinstance(value, str):
        if not value.isprintable() and (found := _remains(value)):
            command = _LETTERS[found[0]] + found[1:]
            raise BadRow(
                f"'{column}' has \\{command} with a single backslash, which was read as a control "
                f"character followed by '{found[1:]}'; write \\\\{command}"
            )
    elif isinstance(value, list | dict):
        for item in value.values() if isinstance(value, dict) else value:
            check_backslashes(item, column)


def _remains(text: str) -> str | None:
    match = _CERTAIN.search(text) or _MID_SENTENCE.search(text)
    if match:
        return match[0]
    if "$" not in text or "\\" in text:  # intact backslashes: the writer escapes them
        return None
    for match in _IN_FORMULA.finditer(text):
        before = text[max(0, match.start() - 500) : match.start()].rpartition("\n")[2]
        after = text[match.end() : match.end() + 500].partition("\n")[0]
        if after.count("$") % 2 and _OPEN_FORMULA.fullmatch(before):
            return match[0]
    return None
