"""Finds the data files and plug-in files that a job names, so that it runs from any folder."""

from __future__ import annotations

import glob
import os
from pathlib import Path

from torchtitan_rl_ft.config.derived.plugin_spec import PluginSpec, reward_specs, split_library
from torchtitan_rl_ft.config.loading.file_values import Values
from torchtitan_rl_ft.config.loading.toml_file import SHIPPED

MODEL_KEYS = (
    "model.hf_assets_path",
    "rl.kl_reference",
    "checkpoint.initial_load_path",
    "lora.adapter_path",
)
_PLUGIN_KEYS = {"data_source", "filter", "loss_function", "advantage_function", "factory", "agent"}


def folder_of(config_file: str) -> Path:
    """The folder of a config file that has been read."""
    return Path(config_file).absolute().parent if os.path.exists(config_file) else SHIPPED


def anchor_paths(values: Values, folder: Path) -> None:
    """Make those relative paths absolute that exist in `folder`."""
    data, rl, environment = (values.get(name, {}) for name in ("data", "rl", "environment"))
    for key in data.keys() & {"path", "eval_path"}:
        data[key] = _all_anchored(data[key], folder)
    for table in data.get("eval_sets", ()):
        if "path" in table:
            table["path"] = _all_anchored(table["path"], folder)
    for section in (rl, environment):
        for key in section.keys() & _PLUGIN_KEYS:
            section[key] = _anchored_plugin(section[key], folder)
        for key in section.keys() & {"reward", "tools"}:
            specs = [_anchored_plugin(spec, folder) for spec in reward_specs(section[key])]
            section[key] = specs[0] if len(specs) == 1 else specs
    if os.sep in environment.get("python", ""):  # not resolved: a venv's interpreter is a symlink
        environment["python"] = _anchored(environment["python"], folder)


def anchor_models(values: Values, folder: Path) -> None:
    """The same for what trainers and engines read. On other nodes they work in another folder."""
    for section, _, key in (path.partition(".") for path in MODEL_KEYS):
        values[section][key] = _anchored(values[section][key], folder)
    rollout = values["rollout"]
    for group in rollout["groups"]:
        if "model" in group:
            group["model"] = _anchored(group["model"], folder)
    if os.sep in rollout["engine_python"]:
        rollout["engine_python"] = _anchored(rollout["engine_python"], folder)


def _all_anchored(paths: str | list[str], folder: Path) -> str | list[str]:
    if isinstance(paths, str):
        return _anchored(paths, folder)
    return [_anchored(path, folder) for path in paths]


def _anchored(path: str, folder: Path) -> str:
    if not path:
        return path
    path = os.path.expanduser(path)
    found = os.path.exists(folder / path) or any(glob.iglob(path, root_dir=folder, recursive=True))
    return str(folder / path) if found else path


def _anchored_plugin(text: str, folder: Path) -> str:
    _, name = split_library(text)
    spec = PluginSpec.parse(name)
    if not spec.is_file:
        return text
    return text.replace(spec.location, _anchored(spec.location, folder), 1)
