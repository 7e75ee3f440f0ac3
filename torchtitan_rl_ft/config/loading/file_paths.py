"""Finds the data files and plug-in files that a job names, so that it runs from any folder."""

from __future__ import annotations

import glob
import os
from pathlib import Path

from torchtitan_rl_ft.config.derived.plugin_spec import PluginSpec, reward_specs
from torchtitan_rl_ft.config.loading.file_values import Values
from torchtitan_rl_ft.config.loading.toml_file import SHIPPED


def folder_of(config_file: str) -> Path:
    """The folder of a config file that has been read."""
    return Path(config_file).absolute().parent if os.path.exists(config_file) else SHIPPED


def anchor_paths(values: Values, folder: Path) -> None:
    """Make those relative paths absolute that exist in `folder`."""
    data, rl = values.get("data", {}), values.get("rl", {})
    for key in data.keys() & {"path", "eval_path"}:
        data[key] = _anchored(data[key], folder)
    for key in rl.keys() & {"data_source", "filter"}:
        rl[key] = _anchored_plugin(rl[key], folder)
    if "reward" in rl:
        specs = [_anchored_plugin(spec, folder) for spec in reward_specs(rl["reward"])]
        rl["reward"] = specs[0] if len(specs) == 1 else specs


def _anchored(path: str, folder: Path) -> str:
    if not path:
        return path
    path = os.path.expanduser(path)
    found = os.path.exists(folder / path) or any(glob.iglob(path, root_dir=folder, recursive=True))
    return str(folder / path) if found else path


def _anchored_plugin(text: str, folder: Path) -> str:
    spec = PluginSpec.parse(text)
    if not spec.is_file:
        return text
    return _anchored(spec.location, folder) + text.removeprefix(spec.location)
