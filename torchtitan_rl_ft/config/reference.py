"""Generates the tables of keys in docs/configuration.md. A test keeps them current.

python -m torchtitan_rl_ft.config.reference docs/configuration.md
"""

from __future__ import annotations

import sys
from collections.abc import Mapping
from pathlib import Path

from torchtitan_rl_ft.config.listing import shown
from torchtitan_rl_ft.config.loading.data_defaults import (
    DATA_DEFAULTS,
    EPISODE_LIMITS,
    REAL_SIZE_DEFAULTS,
    ROW_MULTIPLE,
    TASK_DEFAULTS,
)
from torchtitan_rl_ft.config.schema.help_texts import help_texts
from torchtitan_rl_ft.config.schema.keys import Section, load_schema, section_of
from torchtitan_rl_ft.config.sections import EngineGroup
from torchtitan_rl_ft.config.sections.data import EvalSet

BEGIN = "<!-- keys: begin -->"
END = "<!-- keys: end -->"


def tables() -> str:
    """One Markdown table for each section of this package, then the conditional defaults."""
    own = [s for s in load_schema().sections.values() if s.dataclass is not None]
    for section, key, table in (("rollout", "groups", EngineGroup), ("data", "eval_sets", EvalSet)):
        own.insert(
            [s.name for s in own].index(section) + 1, section_of(f"[{section}.{key}]", table)
        )
    defaults = [_data_defaults(), _real_size_defaults(), _environment_defaults()]
    return "\n\n".join([*map(_table, own), *defaults])


def _rows(defaults: Mapping[str, object]) -> list[str]:
    rows = [f"| `{path}` | `{shown(value)}` |" for path, value in defaults.items()]
    return ["", "| key | default |", "|---|---|", *rows]


def _real_size_defaults() -> str:
    title = "### Defaults with data.path or a pretrained model"
    return "\n".join([title, *_rows(REAL_SIZE_DEFAULTS)])


def _environment_defaults() -> str:
    lines = ["### Defaults with an environment", *_rows(EPISODE_LIMITS)]
    return "\n".join([*lines, "", "With `environment.factory` or `agent`:", *_rows(TASK_DEFAULTS)])


def _data_defaults() -> str:
    rows = ["### Defaults with data.path", *_rows(DATA_DEFAULTS)]
    seq_len = f"the sum of both token limits, rounded up to a multiple of {ROW_MULTIPLE}"
    return "\n".join([*rows, f"| `training.seq_len` | {seq_len} |"])


def _table(section: Section) -> str:
    texts = help_texts(section)
    rows = [f"### [{section.name}]", "", "| key | type | default | meaning |", "|---|---|---|---|"]
    for key in section.keys.values():
        default = shown(key.default) if key.default is not None or key.type.optional else ""
        kind = f"{key.type}, {key.range.notation}" if key.range else str(key.type)
        cells = (f"`{key.name}`", kind, f"`{default}`" if default else "", texts[key.name])
        rows.append("| " + " | ".join(cell.replace("|", "\\|") for cell in cells) + " |")
    return "\n".join(rows)


def with_tables(page: str) -> str:
    """`page` with the tables between its markers."""
    before, _, rest = page.partition(BEGIN)
    after = rest.partition(END)[2]
    return f"{before}{BEGIN}\n\n{tables()}\n\n{END}{after}"


if __name__ == "__main__":
    target = Path(sys.argv[1])
    target.write_text(with_tables(target.read_text()))
    print(f"wrote {target}")
