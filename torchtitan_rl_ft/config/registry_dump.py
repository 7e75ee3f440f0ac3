"""Prints the values of a registry function as JSON. This imports torch.

    python -m torchtitan_rl_ft.config.registry_dump MODULE FUNCTION

Without arguments, it regenerates `registry_values.json`.
"""

from __future__ import annotations

import json
import sys
from typing import Any

from torchtitan_rl_ft.config.errors import ConfigError
from torchtitan_rl_ft.config.loading.file_values import Values
from torchtitan_rl_ft.config.overlay import read_values
from torchtitan_rl_ft.config.registry import BASE, OWN_MODULE, SNAPSHOT, call
from torchtitan_rl_ft.config.schema.keys import load_schema
from torchtitan_rl_ft.exit_codes import ExitCode


def values_of(config: Any) -> Values:
    """The values in a trainer config that differ from the schema's defaults."""
    changed: Values = {}
    for section, keys in read_values(config).items():
        for name, value in keys.items():
            if value != load_schema().sections[section].keys[name].default:
                changed.setdefault(section, {})[name] = value
    return changed


def main(argv: list[str]) -> int:
    if argv:
        try:
            config = call(*argv)
        except ConfigError as e:
            print(e, file=sys.stderr)
            return ExitCode.CONFIG
        print(json.dumps(values_of(config)))
        return ExitCode.DONE
    values = values_of(call(OWN_MODULE, BASE))
    SNAPSHOT.write_text(json.dumps(values, indent=1, allow_nan=False) + "\n")
    print(f"wrote {SNAPSHOT}")
    return ExitCode.DONE


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
