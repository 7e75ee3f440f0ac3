"""Alternative names of keys, as other frameworks spell them."""

from __future__ import annotations

from collections.abc import Collection

from torchtitan_rl_ft.config.schema.keys import load_schema


def canonical(path: str) -> str:
    """The key that `section.key` names."""
    return load_schema().aliases.get(path, path)


def spelled(section: str, key: str, table: Collection[str]) -> str:
    """How the key `section.key` is written in a file's table."""
    names = [
        a.partition(".")[2]
        for a, path in load_schema().aliases.items()
        if path == f"{section}.{key}"
    ]
    return next((name for name in names if name in table), key)


def given_twice(path: str, names: Collection[str]) -> str | None:
    """The error if `names` holds two different names for the key `path`, else None."""
    different = sorted(set(names))
    if path not in load_schema().aliases.values() or len(different) < 2:
        return None
    return f"{path} is given twice, as {' and '.join(different)}: keep one"
