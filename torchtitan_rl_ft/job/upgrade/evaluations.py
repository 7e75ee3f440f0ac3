"""Lets a run's series of evaluations continue, although its digest was computed in another way.

That takes the held-out prompts, which only rollout has. So the upgrade leaves a note in
`eval_series.json`, and rollout asks `continued_series` if it finds its own digest missing.
"""

from __future__ import annotations

import hashlib
import json
from collections.abc import Sequence
from typing import Any

from torchtitan_rl_ft.config.derived.plugin_spec import PluginSpec, reward_specs
from torchtitan_rl_ft.config.resolve import Resolved
from torchtitan_rl_ft.config.stored import as_stored
from torchtitan_rl_ft.job.upgrade.configuration import later_keys
from torchtitan_rl_ft.job.upgrade.names import translated
from torchtitan_rl_ft.rollout.evaluation import series
from torchtitan_rl_ft.task.plugins import loading
from torchtitan_rl_ft.task.plugins.protocols import Prompt
from torchtitan_rl_ft.task.plugins.typed_json import plain


def leave_note(job: Resolved) -> None:
    """Note what the run's digests were computed from, while its configuration still says so. Raises
    OSError."""
    run = job.run_folder
    listed, exists = series.read_object(run.path / series.FILE), (run.path / series.FILE).exists()
    is_damaged = exists and "digests" not in listed
    if series.NOTE in listed or is_damaged or not (exists or run.latest_evaluation.exists()):
        return
    rl = as_stored(run.resolved_config)["values"]["rl"]
    note: dict[str, Any] = {
        "rewards": reward_specs(rl["reward"]),
        "frozen_models": series.frozen_models(job),
    }
    if not exists:  # 0.1.0 kept no list, and its evaluations belong to series 0
        note["unlisted"] = {
            "settings": _digest(series.settings_of(job, {})),
            "filter": rl["filter"],
            "code": series.read_object(run.plugin_history).get("fingerprint"),
        }
    series.write(run, {"digests": [series.UNKNOWN]} | listed | {series.NOTE: note})


def continued_series(
    listed: dict[str, Any], job: Resolved, prompts: Sequence[Prompt]
) -> int | None:
    """The number of the series in `listed` that this job continues, if any."""
    note, digests = listed[series.NOTE], listed["digests"]
    if "unlisted" in note and digests[0] == series.UNKNOWN and _is_unchanged(note, job, prompts):
        return 0
    names = {translated(spec): spec for spec in note["rewards"]}
    specs = [names.get(spec, spec) for spec in series.plugins_of(job)]
    rows = series.rows_of(prompts)
    # Up to 0.5.0, a digest held the frozen models only if the reward imported the judge's module.
    # One without them stands for those of the last job before the upgrade.
    forms: list[series.Models | None] = [series.frozen_models(job)]
    if series.judges_of(job) in (None, note.get("frozen_models")):
        forms.append(None)
    found: list[str] = []
    for judges in forms:
        up_to_0_3 = _digest([rows, series.scoring_of(job, specs, later_keys(), judges)])
        found += [series.digest_of(job, prompts, specs, later_keys(), judges), up_to_0_3]
    return next((digests.index(digest) for digest in found if digest in digests), None)


def _is_unchanged(note: dict[str, Any], job: Resolved, prompts: Sequence[Prompt]) -> bool:
    """Whether a job evaluates as the run of 0.1.0 did, which stored no digest: with its code,
    settings and prompts."""
    old, rewards = note["unlisted"], note["rewards"]
    is_users = not all(loading.is_built_in(PluginSpec.parse(spec)) for spec in rewards)
    if is_users and old["code"] not in (None, loading.fingerprint([*rewards, old["filter"]])):
        return False
    scoring = series.scoring_of(job, list(map(translated, rewards)), {}, None)
    if old["settings"] != _digest(series.settings_of(job, {})):
        return False
    if scoring != series.scoring_of(job, series.plugins_of(job), {}, None):
        return False
    answers = series.read_object(job.run_folder.latest_evaluation).get("answers", ())
    stored = [(each["prompt"], each["answer"]) for each in answers]
    now = [(prompt.text, plain(prompt.answer)) for prompt in prompts]
    return not stored or json.dumps(stored) == json.dumps(now)


def _digest(value: Any) -> str:
    return hashlib.sha256(json.dumps(value, default=str, skipkeys=True).encode()).hexdigest()
