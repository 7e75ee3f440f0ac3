"""Numbers the series of a run's evaluations. Only evaluations of one series are comparable.

`eval_series.json` lists a digest of the reward, its judges, the environment and the prompts of each
series. An evaluation without a number belongs to series 0.
"""

from __future__ import annotations

import hashlib
import json
import logging
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

from torchtitan_rl_ft.base.events import evaluation_file
from torchtitan_rl_ft.base.files import write_atomic
from torchtitan_rl_ft.base.run_folder import RunFolder
from torchtitan_rl_ft.base.run_format import from_upgrade
from torchtitan_rl_ft.base.storage.listing import glob
from torchtitan_rl_ft.base.storage.pause import patiently
from torchtitan_rl_ft.config.derived.evaluation import GREEDY, samples_of, sampling_of
from torchtitan_rl_ft.config.derived.groups import takes_versions
from torchtitan_rl_ft.config.derived.plugin_spec import PluginSpec
from torchtitan_rl_ft.config.derived.set_rewards import job_reward_specs, set_rewards
from torchtitan_rl_ft.config.markers import SHAPES_SCORES
from torchtitan_rl_ft.config.schema.keys import load_schema
from torchtitan_rl_ft.config.sections.data import CODE_KEYS
from torchtitan_rl_ft.task.plugins import kept_code, loading
from torchtitan_rl_ft.task.plugins.protocols import Prompt
from torchtitan_rl_ft.task.plugins.typed_json import UnsupportedValue, plain

if TYPE_CHECKING:
    from torchtitan_rl_ft.config.resolve import Resolved

logger = logging.getLogger(__name__)

FILE = evaluation_file.SERIES_FILE
UNKNOWN = "unknown"
NOTE = "upgrade"
"""The file has this key if some of its digests were computed in another way."""

Models = list[list[str]]
"""Pairs of the names of an engine group and of its model."""

KEYS = (
    "data.apply_chat_template",
    "data.chat_template_kwargs",
    "data.ignore_columns",
    "data.system_prompt",
    "rl.reward_weights",
)
ENVIRONMENT_KEYS = (
    "environment.max_calls",
    "environment.max_observation_tokens",
    "environment.max_reply_tokens",
    "environment.max_turns",
    "environment.timeout_reward",
)
"""Stored digests hold these values in this order, so both lists are final. Any other key that is
marked `SHAPES_SCORES` counts once it leaves its default."""

SET_KEYS_THAT_SCORE = (
    *("options", "max_calls", "max_observation_tokens", "max_reply_tokens", "max_turns"),
    "max_response_tokens",
)


def series_of(resolved: Resolved, prompts: Sequence[Prompt]) -> int:
    """The number of this job's series, which is added if it is new. Raises OSError."""
    run = resolved.run_folder
    digest = digest_of(resolved, prompts, plugins_of(resolved), {}, judges_of(resolved))
    listed = read_object(run.path / FILE)
    if "digests" not in listed:
        stored = [run.latest_evaluation, *glob(run.evaluation(0).parent, "*.json")]
        numbers = [stored_figures(path).get("series", 0) for path in stored if path.exists()]
        if numbers or (run.path / FILE).exists():
            logger.warning("%s is damaged or missing; starting a new series", run.path / FILE)
        listed = {"digests": [UNKNOWN] * (1 + max(numbers, default=-1))}
    if digest not in (digests := listed["digests"]):
        continued = from_upgrade("evaluations:continued_series") if NOTE in listed else None
        if continued and (number := continued(listed, resolved, prompts)) is not None:
            digests[number] = digest
        else:
            digests.append(digest)
        write(run, listed)
    return digests.index(digest)


def digest_of(
    resolved: Resolved,
    prompts: Sequence[Prompt],
    plugins: list[str],
    defaults: Mapping[str, Any],
    judges: Models | None,
) -> str:
    rows, scoring = rows_of(prompts), scoring_of(resolved, plugins, defaults, judges)
    try:
        text = json.dumps([plain(rows), scoring], default=str)
    except UnsupportedValue:
        text = json.dumps([rows, scoring], default=str, skipkeys=True)
    text += kept_code.sources().digest_of_rest(map(PluginSpec.parse, plugins))
    return hashlib.sha256(text.encode()).hexdigest()


def rows_of(prompts: Sequence[Prompt]) -> list[Any]:
    """Before the chat template, which a resume cannot change but which may insert today's date."""
    return [(p.raw or p.text, p.answer, p.columns) for p in prompts]


def stored_figures(path: Path) -> dict[str, Any]:
    """An evaluation without its answers. Empty if the file is missing or damaged."""

    def read() -> dict[str, Any]:
        with open(path, "rb") as file:
            return evaluation_file.figures(file)

    try:
        return patiently(path, read)
    except (OSError, ValueError):
        return {}


def settings_of(resolved: Resolved, defaults: Mapping[str, Any]) -> list[Any]:
    """The values of the keys that shape scores. `defaults` replace those of the schema."""
    config, environment = resolved.sections, resolved.sections.environment
    values = list(map(resolved.get, KEYS))
    values += [config.rollout.response_limit(held_out=True), config.rollout.stop_token_ids]
    sets = [
        (t.name, samples_of(config, t), sampling_of(config, t)) for t in config.data.evaluation_sets
    ]
    if sets != [("", 1, GREEDY)]:  # the digests of other jobs are stored
        values += [sets, config.export.best_set]
    every = config.environment_plugins
    for table, reward in zip(config.data.sets, set_rewards(config).values(), strict=False):
        values.append((table.name, table.system_prompt, table.ignore_columns, reward.weights))
        own = table.own(SET_KEYS_THAT_SCORE)
        if own or table.factory:
            is_id = not environment.of_set(table).plugins  # or a URL
            values.append(json.dumps([own, is_id and table.factory], sort_keys=True))
        if table.own(CODE_KEYS):  # `scoring_of` has the code, but not which set runs it
            values.append([every.index(each) for each in environment.of_set(table).plugins])
    values += config.rl.judges
    if config.environments:
        values += map(resolved.get, ENVIRONMENT_KEYS)
        values.append(json.dumps(environment.options, sort_keys=True))
        if not environment.plugins:  # an id or a URL
            values.append(environment.factory)
    for path in sorted(set(load_schema().marked(SHAPES_SCORES)) - {*KEYS, *ENVIRONMENT_KEYS}):
        if resolved.get(path) != defaults.get(path, load_schema().find(path).default):
            values.append((path, resolved.get(path)))
    return values


def scoring_of(
    resolved: Resolved, plugins: list[str], defaults: Mapping[str, Any], judges: Models | None
) -> list[Any]:
    values, kept = settings_of(resolved, defaults), kept_code.sources()
    specs = list(map(PluginSpec.parse, plugins))
    functions = [(s.name, s.options, loading.code_of(s, kept)) for s in specs]
    if judges is not None:
        values.append(judges)
    return [*values, *functions]


def judges_of(resolved: Resolved) -> Models | None:
    """The `frozen_models` that scores may depend on, if any. The user's rewards and any
    environment can ask each of them, even a teacher. Built-in rewards ask none."""
    specs = map(PluginSpec.parse, plugins_of(resolved))
    can_ask = resolved.sections.environments or not all(map(loading.is_built_in, specs))
    return (frozen_models(resolved) or None) if can_ask else None


def frozen_models(resolved: Resolved) -> Models:
    """The models of the frozen groups, without their paths, because folders may move."""
    frozen = (g for g in resolved.sections.rollout.groups if not takes_versions(g))
    return sorted([g.name, Path(g.model).name] for g in frozen)


def plugins_of(resolved: Resolved) -> list[str]:
    plugins = [spec for _, spec in resolved.sections.environment_plugins]
    return [*job_reward_specs(resolved.sections), *plugins]


def read_object(path: Path) -> dict[str, Any]:
    """Empty if the file is missing or damaged."""
    try:
        return dict(json.loads(path.read_bytes()))
    except (FileNotFoundError, ValueError, TypeError):
        return {}


def write(run: RunFolder, listed: dict[str, Any]) -> None:
    write_atomic(run.path / FILE, json.dumps(listed, indent=1).encode())
