"""Finds the data files and plug-in files that a job names, so that it runs from any folder."""

from __future__ import annotations

import glob
import itertools
import os
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

from torchtitan_rl_ft.config.derived.command import argv_of
from torchtitan_rl_ft.config.derived.plugin_spec import PluginSpec, reward_specs, split_library
from torchtitan_rl_ft.config.loading.file_values import Values
from torchtitan_rl_ft.config.loading.toml_file import SHIPPED
from torchtitan_rl_ft.config.markers import (
    COMMAND,
    DATA_PATH,
    NODE_FOLDER,
    NODE_PROGRAM,
    PLUGIN,
    PROGRAM,
    Flag,
)
from torchtitan_rl_ft.config.schema.keys import Key, load_schema


def folder_of(config_file: str) -> Path:
    """The folder of a config file that has been read."""
    return Path(config_file).absolute().parent if os.path.exists(config_file) else SHIPPED


def anchor_paths(values: Values, folder: Path) -> None:
    """Make those relative paths absolute that exist in `folder`."""
    anchors = {DATA_PATH: _anchored, PLUGIN: _anchored_plugin, PROGRAM: _anchored_program}
    for flag, anchor in anchors.items():
        for _, key, table in marked_values(values, flag):
            value = table[key.name]
            if flag is PLUGIN and key.type.base == "str" and key.type.item:  # commas make a list
                specs = reward_specs(value)
                value = specs[0] if len(specs) == 1 else specs
            table[key.name] = _each(anchor, value, folder)
    for _, key, table in marked_values(values, COMMAND):
        table[key.name] = _anchored_command(table[key.name], folder)


def anchor_models(values: Values, folder: Path) -> None:
    """The same for what trainers and engines read. On other nodes they work in another folder."""
    for flag, anchor in ((NODE_FOLDER, _anchored), (NODE_PROGRAM, _anchored_program)):
        for _, key, table in marked_values(values, flag):
            table[key.name] = _each(anchor, table[key.name], folder)


def marked_values(values: Values, flag: Flag) -> Iterator[tuple[str, Key, dict[str, Any]]]:
    """Each key with `flag` that has a value, also inside a list of tables. Yields the "section.key"
    that a user sets, the marked key, and the section or table that holds its value."""
    for outer in load_schema().all_keys():
        section = values.get(outer.section, {})
        places = [(outer, section)]
        if outer.table:
            places += itertools.product(outer.table.keys.values(), section.get(outer.name, ()))
        for key, table in places:
            if flag in key.markers and table.get(key.name) is not None:
                yield outer.path, key, table


def _each(
    anchor: Callable[[str, Path], str], value: str | list[str], folder: Path
) -> str | list[str]:
    return anchor(value, folder) if isinstance(value, str) else [anchor(v, folder) for v in value]


def _anchored_command(command: str | list[str], folder: Path) -> str | list[str]:
    """Anchor the program, and each argument that names a file, such as a script."""
    try:
        program, *arguments = words = argv_of(command)
    except ValueError:  # it is empty, or a rule reports it
        return command
    anchored = [_anchored_program(program, folder)]
    for word in map(os.path.expanduser, arguments):
        anchored.append(str(folder / word) if os.path.isfile(folder / word) else word)
    return command if anchored == words else anchored


def _anchored_program(name: str, folder: Path) -> str:
    """Symlinks stay, because a virtual environment's interpreter is one."""
    return _anchored(name, folder) if os.sep in name else name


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
