"""Numbers the series of a run's evaluations. Only evaluations of one series are comparable.

`eval_series.json` lists a digest of the reward, the environment and the prompts of each series. An
evaluation without a number is older than that file, and belongs to series 0.
"""

from __future__ import annotations

import contextlib
import hashlib
import json
import logging
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

from torchtitan_rl_ft.config.derived.evaluation import GREEDY, samples_of, sampling_of
from torchtitan_rl_ft.config.derived.groups import takes_versions
from torchtitan_rl_ft.config.derived.plugin_spec import PluginSpec, reward_specs
from torchtitan_rl_ft.config.markers import SHAPES_SCORES
from torchtitan_rl_ft.config.schema.keys import load_schema
from torchtitan_rl_ft.events import evaluation_file
from torchtitan_rl_ft.files import write_atomic
from torchtitan_rl_ft.plugins import kept_code, loading, sources
from torchtitan_rl_ft.plugins.protocols import Prompt
from torchtitan_rl_ft.plugins.typed_json import UnsupportedValue, plain
from torchtitan_rl_ft.rewards import judge
from torchtitan_rl_ft.run_folder import RunFolder
from torchtitan_rl_ft.storage.listing import glob
from torchtitan_rl_ft.storage.pause import patiently

if TYPE_CHECKING:
    from torchtitan_rl_ft.config.resolve import Resolved

logger = logging.getLogger(__name__)

FILE = "eval_series.json"
UNKNOWN = "unknown"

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


def series_of(resolved: Resolved, prompts: Sequence[Prompt]) -> int:
    """The number of this job's series, which is added if it is new. Raises OSError."""
    run = resolved.run_folder
    # Before the chat template, which a resume cannot change but which may insert today's date.
    rows = [(p.raw or p.text, p.answer, p.columns) for p in prompts]
    scoring = _scoring(resolved)
    text = released = json.dumps([rows, scoring], default=str, skipkeys=True)
    with contextlib.suppress(UnsupportedValue):
        text = json.dumps([plain(rows), scoring], default=str)
    text += kept_code.sources().digest_of_rest(_specs(resolved))
    older, digest = (hashlib.sha256(each.encode()).hexdigest() for each in (released, text))
    digests = _read(run.path / FILE).get("digests")
    if digests is None and (run.path / FILE).exists():
        logger.warning("%s is damaged; starting a new series", run.path / FILE)
        stored = [run.latest_evaluation, *glob(run.evaluation(0).parent, "*.json")]
        digests = [UNKNOWN] * (1 + max(stored_figures(path).get("series", 0) for path in stored))
    elif digests is None:
        digests = [] if _same_prompts(_read(run.latest_evaluation), prompts) else [UNKNOWN]
    if digest not in digests:
        if older in digests:  # as earlier releases computed it
            digests[digests.index(older)] = digest
        else:
            digests.append(digest)
        _write(run, digests)
    return digests.index(digest)


def close_unlisted_series(earlier: Resolved, resolved: Resolved) -> None:
    """In a run without the list, end series 0 if this job scores differently from the `earlier`
    one. Call this before the earlier job's configuration is replaced. Raises OSError."""
    run, rl = resolved.run_folder, earlier.sections.rl
    if (run.path / FILE).exists() or not run.latest_evaluation.exists():
        return
    specs = reward_specs(rl.reward)
    code = _read(run.plugin_history).get("fingerprint")
    edited = code not in (None, loading.fingerprint([*specs, rl.filter]))
    users_own = any(not loading.is_built_in(PluginSpec.parse(spec)) for spec in specs)
    if (edited and users_own) or _scoring(earlier) != _scoring(resolved):
        _write(run, [UNKNOWN])


def stored_figures(path: Path) -> dict[str, Any]:
    """An evaluation without its answers. Empty if the file is missing or damaged."""

    def read() -> dict[str, Any]:
        with open(path, "rb") as file:
            return evaluation_file.figures(file)

    try:
        return patiently(path, read)
    except (OSError, ValueError):
        return {}


def _same_prompts(record: dict[str, Any], prompts: Sequence[Prompt]) -> bool:
    stored = [(a["prompt"], a["answer"]) for a in record.get("answers", ())]
    return not stored or json.dumps(stored) == json.dumps(
        [(p.text, plain(p.answer)) for p in prompts]
    )


def _scoring(resolved: Resolved) -> list[Any]:
    config, environment = resolved.sections, resolved.sections.environment
    values = list(map(resolved.get, KEYS))
    values += [config.rollout.response_limit(held_out=True), config.rollout.stop_token_ids]
    sets = [(t.name, samples_of(config, t), sampling_of(config, t)) for t in config.data.sets]
    if sets != [("", 1, GREEDY)]:  # the digests of other jobs are stored
        values += [sets, config.export.best_set]
    if environment.key:
        values += map(resolved.get, ENVIRONMENT_KEYS)
        values.append(json.dumps(environment.options, sort_keys=True))
        if not environment.plugins:  # an id or a URL
            values.append(environment.factory)
    for path in sorted(set(load_schema().marked(SHAPES_SCORES)) - {*KEYS, *ENVIRONMENT_KEYS}):
        if resolved.get(path) != load_schema().find(path).default:
            values.append((path, resolved.get(path)))
    kept = kept_code.sources()
    functions = [(s.name, s.options, loading.code_of(s, kept)) for s in _specs(resolved)]
    if any(judge.__name__ in sources.imports(text) for *_, code in functions for text in code):
        frozen = (g for g in config.rollout.groups if not takes_versions(g))
        values.append(sorted((g.name, Path(g.model).name) for g in frozen))  # folders may move
    return [*values, *functions]


def _specs(resolved: Resolved) -> list[PluginSpec]:
    plugins = [spec for _, spec in resolved.sections.environment.plugins]
    return list(map(PluginSpec.parse, [*reward_specs(resolved.sections.rl.reward), *plugins]))


def _read(path: Path) -> dict[str, Any]:
    """Empty if the file is missing or damaged."""
    try:
        return dict(json.loads(path.read_bytes()))
    except (FileNotFoundError, ValueError, TypeError):
        return {}


def _write(run: RunFolder, digests: list[str]) -> None:
    write_atomic(run.path / FILE, json.dumps({"digests": digests}, indent=1).encode())
