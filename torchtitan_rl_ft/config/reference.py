"""Generates the tables of keys in docs/reference/keys.md. A test keeps them current.

python -m torchtitan_rl_ft.config.reference docs/reference/keys.md
"""

from __future__ import annotations

import sys
from collections.abc import Iterable, Iterator
from pathlib import Path

from torchtitan_rl_ft.config import markers
from torchtitan_rl_ft.config.listing import shown
from torchtitan_rl_ft.config.markdown import from_help, table
from torchtitan_rl_ft.config.markers import Computed, Flag, Marker, Supplied
from torchtitan_rl_ft.config.registry import base_default
from torchtitan_rl_ft.config.schema.help_texts import help_texts, own_markers
from torchtitan_rl_ft.config.schema.keys import Section, load_schema
from torchtitan_rl_ft.config.schema.retired import RETIRED

BEGIN = "<!-- keys: begin -->"
END = "<!-- keys: end -->"


def tables() -> str:
    """One Markdown table for each section, then the markers of all keys, and the retired keys."""
    ours, titans = ["## Sections of this package"], ["## TorchTitan's sections"]
    for section in load_schema().sections.values():
        parts = titans if section.dataclass is None else ours
        parts.append(_section(f"[{section.name}]", section))
        parts += [_section(f"[[{k.path}]]", k.table) for k in section.keys.values() if k.table]
    return "\n\n".join([*ours, *titans, _conditional_defaults(), _properties(), _retired()])


def _notes(declared: Iterable[Marker]) -> list[str]:
    """Flags and defaults have their own tables."""
    return [marker.note for marker in declared if not isinstance(marker, Flag | Supplied)]


def _section(title: str, section: Section) -> str:
    texts, rows = help_texts(section), []
    for key in section.listed.values():
        value = base_default(key)
        default = shown(value) if value is not None or key.type.optional else ""
        default = f"`{default}`" if default else ""
        if any(isinstance(marker, Supplied) for marker in key.markers):
            default = f"{default} ([varies](#conditional-defaults))".lstrip()
        kind = f"{key.type}, {key.range.notation}" if key.range else str(key.type)
        meaning = " ".join([texts.get(key.name, ""), *_notes(own_markers(section, key))])
        rows.append((f"`{key.name}`<br>{kind}", default, from_help(meaning)))
    notes = [f"All keys: {from_help(note)}" for note in _notes(section.markers)]
    return "\n\n".join(
        [f"### {title}", *notes, table(("key and type", "default", "meaning"), rows)]
    )


def _conditional_defaults() -> str:
    rows = []
    for key, rule in load_schema().markers(Supplied):
        value = rule.value.text if isinstance(rule.value, Computed) else f"`{shown(rule.value)}`"
        if key.is_listed:
            rows.append((f"`{key.path}`", rule.jobs, value))
    order = (
        "These defaults depend on the job. Where several rows of a key apply, the last one wins."
    )
    return "\n\n".join(["## Conditional defaults", order, table(("key", "with", "default"), rows)])


def _properties() -> str:
    sections = load_schema().sections.values()
    flags = [flag for flag in vars(markers).values() if isinstance(flag, Flag)]
    rows = [(f.note, "<br>".join(line for s in sections for line in _marked(s, f))) for f in flags]
    rule = (
        "Unless a row says otherwise, a resume applies a changed key, and a "
        "[kept session](operations.md#serving-sessions) refuses it."
    )
    listed = table(("property", "keys"), (row for row in rows if row[1]))
    return "\n\n".join(["## Properties of keys", rule, listed])


def _retired() -> str:
    names: dict[str, list[str]] = {}
    for path, remedy in RETIRED.items():
        names.setdefault(remedy, []).append(f"`{path}`" if "." in path else f"`[{path}]`")
    rows = [("<br>".join(paths), from_help(remedy)) for remedy, paths in names.items()]
    rule = (
        "A job refuses these sections and keys of TorchTitan. Most are from its version 0.2. Its "
        "other keys that this page does not list must keep their defaults."
    )
    return "\n\n".join(["## Unsupported keys", rule, table(("section or key", "remedy"), rows)])


def _marked(section: Section, flag: Flag) -> Iterator[str]:
    keys = section.listed.values()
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
