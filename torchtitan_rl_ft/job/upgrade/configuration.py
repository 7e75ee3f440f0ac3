"""Converts the content of `config.resolved.json`.

A key that the user has never set keeps the run's value. If a new job would get another one, the
key's origin becomes `KEPT`, and every later job of the run takes it from there.
"""

from __future__ import annotations

import json
import os
import re
from functools import cache
from pathlib import Path
from typing import Any

from torchtitan_rl_ft.base.run_format import FORMAT
from torchtitan_rl_ft.config.derived.plugin_spec import reward_specs
from torchtitan_rl_ft.config.errors import ConfigError
from torchtitan_rl_ft.config.loading.command_line import Override
from torchtitan_rl_ft.config.loading.file_paths import marked_values
from torchtitan_rl_ft.config.loading.file_values import Values
from torchtitan_rl_ft.config.loading.toml_file import SHIPPED, shipped
from torchtitan_rl_ft.config.markers import DATA_PATH, NODE_FOLDER, PER_START, PLUGIN, OnlyDefault
from torchtitan_rl_ft.config.origins import DEFAULT, Origin, Source
from torchtitan_rl_ft.config.registry import BASE, OWN_MODULE, base_default, registry_values
from torchtitan_rl_ft.config.resolve import Resolved, is_left_unset, names_recipe, new_job
from torchtitan_rl_ft.config.schema.keys import TITAN_SNAPSHOT, load_schema
from torchtitan_rl_ft.config.sections import Sections
from torchtitan_rl_ft.job.upgrade import allowed_stall, tables
from torchtitan_rl_ft.job.upgrade.data_keys import explicit_keys
from torchtitan_rl_ft.job.upgrade.events import todays_transport
from torchtitan_rl_ft.job.upgrade.homes import homes_of
from torchtitan_rl_ft.job.upgrade.names import translated

KEPT = Origin(Source.KEPT)
_SOURCE = "rl.data_source"
_TRANSPORT = "rollout.weight_transport"

_KEPT_BY_A_RELEASE = re.compile(
    r"chosen at the start: the (run began in a release|run keeps the loss|recipe's \[data\] is)"
    r"|.* of version 0\.2\.0$"
)
"""The origins with which releases up to 0.5.0 marked what they kept for a run."""


def upgraded(data: dict[str, Any], path: Path) -> dict[str, Any]:
    """Return a stored configuration as this release would have written it.

    `data` is the content of the file `path`. Raises ValueError if it is damaged.
    """
    try:
        stored = {f"{s}.{k}": v for s, keys in data["values"].items() for k, v in keys.items()}
        texts = data["origins"].items()
        origins = {k: KEPT if _KEPT_BY_A_RELEASE.match(t) else Origin.parse(t) for k, t in texts}
        values = _with_todays_keys(stored, origins)
        _translate_plugins(values, origins)
    except KeyError as e:
        raise ValueError(f"it lacks {e}") from None
    except (TypeError, AttributeError):
        raise ValueError("it is not a job's configuration") from None
    job = Resolved.of_stored(values, origins)
    known = stored.keys() | later_keys().keys() | tables.ADDED.keys()
    changes = _never_set(job, known, "")
    file = job.sections.job.config_file
    if names_recipe(file):  # the next job may use either file
        changes = {key: change for key, change in changes.items() if change[1] == KEPT}
        changes |= _never_set(job, known, str(SHIPPED / os.path.basename(file)))
    changes |= {key: (v, KEPT) for key, v in explicit_keys(job, stored, path.parent).items()}
    for key, (value, origin) in changes.items():
        section, _, name = key.partition(".")
        values[section][name], origins[key] = value, origin
    return {
        "format": FORMAT,
        "values": values,
        "origins": {key: origins.get(key, DEFAULT) for key in job.origins},
        "homes": homes_of(data, job, path.parent),
    }


@cache
def later_keys() -> dict[str, Any]:
    """The keys that came after 0.1.0, with the defaults that they had in 0.5.0."""
    return json.loads(Path(__file__).with_name("later_keys.json").read_text())


class _Stored(dict[str, Any]):
    """A run's stored values, which falls back on `later_keys` for a key that its release lacked."""

    def __missing__(self, key: str) -> Any:
        return later_keys()[key]


def _with_todays_keys(stored: dict[str, Any], origins: dict[str, Origin]) -> Values:
    """Return the run's values under today's keys, with added, merged and removed keys applied.

    This also updates `origins`. Nothing is known about the history of another package's keys.
    """
    had = _Stored(stored)
    found = later_keys() | {k: value(had) for k, value in tables.ADDED.items() if k not in had}
    found |= stored
    if _TRANSPORT in found:
        found[_TRANSPORT] = todays_transport(found[_TRANSPORT])
    is_recipe = names_recipe(had["job.config_file"])
    users = {k for k, o in origins.items() if o.is_users and not is_left_unset(o, is_recipe)}
    allowed_s = 0.0 if allowed_stall.KEY in stored else allowed_stall.allowed_s(had, users)
    if allowed_s:
        found[allowed_stall.KEY], origins[allowed_stall.KEY] = allowed_s, KEPT
    for old, (key, merge) in tables.MERGED.items():
        if old in users and key not in users:
            found[key], origins[key] = merge(found[key], stored[old]), KEPT
    without_effect = [key for key, _ in load_schema().markers(OnlyDefault)]
    path, source = (origins.get(key, DEFAULT).source for key in ("data.path", _SOURCE))
    if found["data.path"] and source is Source.COMMAND_LINE and path is not source:
        without_effect.append(load_schema().find(_SOURCE))
    for key in without_effect:  # other values are refused now
        if found.get(key.path) != base_default(key):
            found[key.path], origins[key.path] = base_default(key), DEFAULT
    ours = {*Sections.__dataclass_fields__, *json.loads(TITAN_SNAPSHOT.read_text())["sections"]}
    values: Values = {name: {} for name in load_schema().sections}
    for key in load_schema().all_keys():
        if key.path in found or key.section in ours:
            values[key.section][key.name] = found.get(key.path, key.default)
    return values


def _translate_plugins(values: Values, origins: dict[str, Origin]) -> None:
    """Rename the plug-ins that have moved. The user cannot write the stored name any more, so the
    run keeps the new one."""
    for path, key, table in marked_values(values, PLUGIN):
        specs = reward_specs(table[key.name])
        new = list(map(translated, specs))
        if new != specs:
            table[key.name] = new[0] if isinstance(table[key.name], str) and not new[1:] else new
            if origins.get(path, DEFAULT).is_users:
                origins[path] = KEPT


def _never_set(job: Resolved, known: set[str], recipe: str) -> dict[str, tuple[Any, Origin]]:
    """The value and origin of each key that the user has left to a default or a recipe, if a new
    job gets another value. The run had a value for the keys that are `known`. Unless it is empty,
    `recipe` replaces the job's file."""
    unset = {key for key, origin in job.origins.items() if is_left_unset(origin, bool(recipe))}
    # In another working folder, a user's copy of a recipe looks like the recipe.
    unset -= {key for key in tables.NEW_DEFAULTS if job.given(key)}
    given = [
        Override(key, origin.lowered_from or job.get(key), origin)
        for key, origin in job.origins.items()
        if key not in unset and origin.source is not Source.AUTOMATIC and key != "job.config_file"
    ]
    unset -= {*job.missing, *set(load_schema().marked(PER_START)).difference(tables.NEW_DEFAULTS)}
    to_keep, kept = (unset & known).difference(tables.NEW_DEFAULTS), set()
    while True:  # a kept value can change the defaults of other keys
        old = [Override(key, job.get(key), KEPT) for key in kept]
        try:
            new = new_job([Override("job.config_file", recipe), *given, *old], _own_registry)
        except ConfigError:  # the job's own checks report it
            return {}
        differing = {key for key in unset - kept if not _same(key, job, new)}
        if not differing & to_keep:
            todays = {key: (new.get(key), new.origins[key]) for key in differing}
            return todays | {key: (job.get(key), KEPT) for key in kept}
        kept |= differing & to_keep


def _own_registry(module: str, function: str) -> Values:
    """The values of the user's own function are stored, and calling it would import torch."""
    if module != OWN_MODULE:
        return {}
    return registry_values(module, function if f"{function}.toml" in shipped() else BASE)


def _same(path: str, job: Resolved, new: Resolved) -> bool:
    """Files are found again at each start, because the run may be on another machine by then."""
    old, now = (each.origins[path].lowered_from or each.get(path) for each in (job, new))
    is_file = {DATA_PATH, NODE_FOLDER, PLUGIN} & set(load_schema().find(path).markers)
    if is_file and isinstance(old, str) and isinstance(now, str):
        return os.path.basename(old) == os.path.basename(now)
    return old == now
