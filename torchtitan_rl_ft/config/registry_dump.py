"""Prints the values of a registry function as JSON. This imports torch.

    python -m torchtitan_rl_ft.config.registry_dump MODULE FUNCTION

Without arguments, it regenerates `registry_values.json`.
"""

from __future__ import annotations

import json
import os
import sys
from operator import attrgetter
from typing import Any

from torchtitan_rl_ft.base.exit_codes import ExitCode
from torchtitan_rl_ft.config.errors import ConfigError
from torchtitan_rl_ft.config.loading.file_values import Values
from torchtitan_rl_ft.config.overlay import read_values
from torchtitan_rl_ft.config.registry import BASE, OWN_MODULE, SNAPSHOT, call
from torchtitan_rl_ft.config.schema.keys import load_schema
from torchtitan_rl_ft.config.schema.value_types import WrongValue

_SET_FROM_KEYS = {
    "dump_folder": "job.dump_folder",
    "hf_assets_path": "model.hf_assets_path",
    "loss.kind": "rl.loss",
    "loss.function": "rl.loss_function",
    "loss.entropy_coef": "rl.entropy_coef",
    "loss.clip_ratio_low": "rl.clip_ratio_low",
    "loss.clip_ratio_high": "rl.clip_ratio_high",
    "loss.ratio_cap": "rl.ratio_cap",
    "loss.trust_region": "rl.trust_region",
    "loss.max_sample_ratio": "rl.max_sample_ratio",
    "loss.score_centering": "rl.score_centering",
    "loss.kl_coef": "rl.kl_coef",
}
"""Fields that the trainer takes from a key. Setting the field therefore sets the key."""

_REFUSED = {
    "loss.temperature": "set rollout.temperature, which the loss must follow",
    "loss.truncated": "it follows from rollout.top_p and rollout.top_k",
    "loss.on_policy": "it follows from rl.mode",
    "loss.decoupled": "it follows from rl.clip_against",
    "loss.teacher_coef": "set rl.teacher and rl.teacher_coef",
    "loss.teacher_only": "set rl.teacher_only",
    "loss.record": "set rollout.save_debug_train_data",
    "dataloader": "batches come from the journal; set data.path or rl.data_source",
    "tokenizer": "the model's own tokenizer.json is used",
    "override": "TorchTitan's fault-tolerant trainer ignores it; set model_spec",
}


def values_of(config: Any) -> Values:
    """The values in a trainer config that differ from the schema's defaults."""
    changed: Values = {}
    for section, keys in read_values(config).items():
        for name, value in keys.items():
            if value != load_schema().sections[section].keys[name].default:
                changed.setdefault(section, {})[name] = value
    return changed


def own_function_values(config: Any, base: Any) -> Values:
    """`values_of` a user's function, with the fields that stand for a key. Raises ConfigError for
    a field that would have no effect."""
    for mine, expected in ((config, base), (getattr(config, "loss", None), base.loss)):
        if not isinstance(mine, type(expected)):
            raise ConfigError(
                f"the registry function must use {type(expected).__qualname__}, "
                f"not {type(mine).__qualname__}"
            )
    values = values_of(config)
    for field in (*_REFUSED, *_SET_FROM_KEYS):
        value = attrgetter(field)(config)
        if value == attrgetter(field)(base):
            continue
        if field in _REFUSED:
            raise ConfigError(f"a registry function cannot set {field}: {_REFUSED[field]}")
        key = load_schema().find(_SET_FROM_KEYS[field])
        try:
            value = key.type.accept(os.fspath(value) if isinstance(value, os.PathLike) else value)
        except WrongValue as e:
            raise ConfigError(f"the registry function's {field} is invalid: {e}") from None
        if values.setdefault(key.section, {}).setdefault(key.name, value) != value:
            raise ConfigError(
                f"the registry function gives {field} and {key.path} different values: set one"
            )
    return values


def main(argv: list[str]) -> int:
    if argv:
        try:
            values = own_function_values(call(*argv), call(OWN_MODULE, BASE))
        except ConfigError as e:
            print(e, file=sys.stderr)
            return ExitCode.CONFIG
        print(json.dumps(values))
        return ExitCode.DONE
    values = values_of(call(OWN_MODULE, BASE))
    SNAPSHOT.write_text(json.dumps(values, indent=1, allow_nan=False) + "\n")
    print(f"wrote {SNAPSHOT}")
    return ExitCode.DONE


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
