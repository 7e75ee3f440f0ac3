"""Generates the tables of keys in docs/reference/configuration.md. A test keeps them current.

python -m torchtitan_rl_ft.config.reference docs/reference/configuration.md
"""

from __future__ import annotations

import sys
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path

from torchtitan_rl_ft.config import markers
from torchtitan_rl_ft.config.listing import shown
from torchtitan_rl_ft.config.markers import Computed, Flag, Marker, Supplied
from torchtitan_rl_ft.config.schema.help_texts import help_texts, own_markers
from torchtitan_rl_ft.config.schema.keys import Section, load_schema

BEGIN = "<!-- keys: begin -->"
END = "<!-- keys: end -->"


def tables() -> str:
    """One Markdown table for each section of this package, then the markers of all keys."""
    parts = []
    for section in load_schema().sections.values():
        if section.dataclass is not None:
            parts.append(_section(f"[{section.name}]", section))
            parts += [_section(f"[[{k.path}]]", k.table) for k in section.keys.values() if k.table]
    return "\n\n".join([*parts, _conditional_defaults(), _properties()])


def _table(header: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    first, *lines = (
        "| " + " | ".join(cell.replace("|", "\\|") for cell in row) + " |"
        for row in (header, *rows)
    )
    return "\n".join([first, "|---" * len(header) + "|", *lines])


def _notes(declared: Iterable[Marker]) -> list[str]:
    """Flags and defaults have their own tables."""
    return [marker.note for marker in declared if not isinstance(marker, Flag | Supplied)]


def _section(title: str, section: Section) -> str:
    texts, rows = help_texts(section), []
    for key in section.keys.values():
        default = shown(key.default) if key.default is not None or key.type.optional else ""
        default = f"`{default}`" if default else ""
        if any(isinstance(marker, Supplied) for marker in key.markers):
            default = f"{default} ([varies](#conditional-defaults))".lstrip()
        kind = f"{key.type}, {key.range.notation}" if key.range else str(key.type)
        meaning = " ".join([texts[key.name], *_notes(own_markers(section, key))])
        rows.append((f"`{key.name}`", kind, default, meaning))
    table = _table(("key", "type", "default", "meaning"), rows)
    return "\n\n".join([f"### {title}", *_notes(section.markers), table])


def _conditional_defaults() -> str:
    rows = []
    for key, rule in load_schema().markers(Supplied):
        value = rule.value.text if isinstance(rule.value, Computed) else f"`{shown(rule.value)}`"
        rows.append((f"`{key.path}`", rule.jobs, value))
    order = "Where several rows of a key apply, the last one wins."
    return "\n\n".join(
        ["### Conditional defaults", order, _table(("key", "with", "default"), rows)]
    )


def _properties() -> str:
    sections = load_schema().sections.values()
    flags = [flag for flag in vars(markers).values() if isinstance(flag, Flag)]
    rows = [(f.note, "<br>".join(line for s in sections for line in _marked(s, f))) for f in flags]
    return "### Properties of keys\n\n" + _table(("property", "keys"), (r for r in rows if r[1]))


def _marked(section: Section, flag: Flag) -> Iterator[str]:
    keys = section.keys.values()
    if flag in section.markers:
        yield f"all of `[{section.name}]`"
    elif names := [f"`{key.name}`" for key in keys if flag in key.markers]:
        yield f"`[{section.name}]` {', '.join(names)}"
    for key in keys:
        if key.table:
            yield from _marked(key.table, flag)


def with_tables(page: str) -> str:
    """`page` with the tables between its markers."""
    before, _, rest = page.partition(BEGIN)
    after = rest.partition(END)[2]
    return f"{before}{BEGIN}\n\n{tables()}\n\n{END}{after}"


if __name__ == "__main__":
    target = Path(sys.argv[1])
    target.write_text(with_tables(target.read_text()))
    print(f"wrote {target}")
