"""Alternative names of keys, as other frameworks spell them."""

from __future__ import annotations

from collections.abc import Collection

from torchtitan_rl_ft.config.schema.keys import load_schema


def canonical(path: str) -> str:
    """The key that `section.key` names."""
    return load_schema().aliases.get(path, path)


def given_twice(path: str, names: Collection[str]) -> str | None:
    """The error if `names` holds two different names for the key `path`, else None."""
    different = sorted(set(names))
    if path not in load_schema().aliases.values() or len(different) < 2:
        return None
    return f"{path} is given twice, as {' and '.join(different)}: keep one"
