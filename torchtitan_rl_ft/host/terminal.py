"""Keeps text from a model, a tool or a data file from controlling the terminal."""

from __future__ import annotations


def printable(line: str, keep: str = "") -> str:
    """With Python's escapes for line breaks, control and direction marks, and lone surrogates."""
    if line.isprintable():
        return line
    return "".join(c if c.isprintable() or c in keep else repr(c)[1:-1] for c in line)
