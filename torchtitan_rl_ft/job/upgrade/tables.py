"""What has changed about the keys and the module names that runs have stored.

* A new key needs nothing if its default suits a stored run. Else add it to `ADDED`.
* A changed default or recipe needs nothing, because a stored run keeps its value. If that value is
  unsafe, add the key to `NEW_DEFAULTS`.
* List a removed key in `DELETED` of `config/schema/retired.py`. Its stored value is dropped.
* If another key has taken over its job, also add it to `MERGED`.
* Add a plug-in or a module that has moved to `MOVED`.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

from torchtitan_rl_ft.config.derived.plugin_spec import PluginSpec, reward_specs

Stored = Mapping[str, Any]
"""A run's values by "section.key". Only the stored ones are `in` it, but it also gives those of
`later_keys.json`."""


class Merge(NamedTuple):
    into: str
    value: Callable[[Any, Any], Any]
    """Gets the values of `into` and of the removed key."""


def _clip_against(stored: Stored) -> str:
    """Up to 0.2.0, these jobs clipped against the engine's log-probs."""
    is_engine = stored["rl.updates_per_batch"] == 1 and not (
        stored["lora.rank"] or stored["lora.adapter_path"]
    )
    return "engine" if is_engine else "trainer"


def _workers_got_json(stored: Stored) -> bool:
    """Up to 0.3.0, a source's prompts reached workers as JSON. A reward that ran inside the rollout
    role has always got the source's own types."""
    if "data.chat_template" in stored:  # that key came with 0.4.0
        return False
    is_own = not (stored["data.path"] or stored["rl.data_source"].startswith("torchtitan_rl_ft."))
    in_file = any(PluginSpec.parse(spec).is_file for spec in reward_specs(stored["rl.reward"]))
    has_environment = any(stored[f"environment.{key}"] for key in ("factory", "agent", "tools"))
    return is_own and bool(in_file or stored["rl.isolate_rewards"] or has_environment)


def _has_agent(stored: Stored) -> bool:
    factory = stored["environment.factory"]
    return bool(stored["environment.agent"]) or factory.startswith("verifiers:")


ADDED: dict[str, Callable[[Stored], Any]] = {
    "data.guess_text": lambda stored: bool(stored["data.path"]),
    "data.lenient": lambda stored: bool(stored["data.path"]),
    "data.hold_out_by_row": lambda stored: bool(
        (stored["environment.factory"] or stored["environment.agent"])
        and (stored["data.path"] or ("data.sets" in stored and stored["data.sets"]))
    ),
    "environment.lenient": _has_agent,
    "rollout.drop_long_prompts": lambda stored: True,
    "rl.clip_against": _clip_against,
    "rl.routes_from": lambda stored: "trainer",
    "rl.judge_by": lambda stored: "sum" if stored["rl.dynamic_sampling"] else "",
    "rl.data_source_as_json": _workers_got_json,
}
"""A key -> the value that a run which lacks it had in effect."""

NEW_DEFAULTS = (
    # These follow the host.
    "fault_tolerance.process_group",
    "training.disable_cuda_graphs",
    # These follow other keys.
    "fault_tolerance.manager_timeout_s",
    "observability.ettr_sample_s",
    "weights.fetch_timeout_s",
    # Safe defaults: failed calls, and calls that overlap.
    "environment.error_reward",
    "environment.timeout_reward",
    "rl.reward_concurrency",
    "rl.reward_workers",
    # Prompts stay private.
    "observability.wandb_responses",
    # Safe defaults: a job saves, and resumes.
    "recovery.auto_continue_train",
    "recovery.checkpoint_interval_in_mins",
    "recovery.exit_signal_handler",
)
"""A stored run gets today's default for these keys, unless the user has set them."""

MERGED = {
    # No part is given up sooner than the user allowed. An engine's first start used to count.
    "rollout.engine_max_restarts": Merge(
        "recovery.role_max_restarts", lambda restarts, starts: max(restarts, starts - 1)
    ),
    "recovery.inprocess_max_restarts": Merge("recovery.role_max_restarts", max),
    "rollout.engine_restart_window_s": Merge("recovery.role_restart_window_s", min),
}
"""A removed key -> where a value that the user gave it goes, unless the user has set that key."""

_ABSORBED = {
    "cli": "api commands",
    "job": "chaos preflight roles upgrade",
    "serving": "engines",
    "weights": "export",
    "task": "data environments plugins rewards",
    "journal": "samples",
    "config": "planning",
    "models": "images platform",
    "base": "concurrency events exit_codes files home host limits liveness rpc run_folder "
    "run_format session_folder storage version",
}
"""A part -> the modules that stood at the top of the package up to format 1."""

MOVED = {
    **{
        f"torchtitan_rl_ft.{name}": f"torchtitan_rl_ft.{part}.{name}"
        for part, names in _ABSORBED.items()
        for name in names.split()
    },
    "torchtitan_rl_ft.journal.stored_run": "torchtitan_rl_ft.base.stored_run",
    "torchtitan_rl_ft.rollout.protocols": "torchtitan_rl_ft.task.plugins.protocols",
    "torchtitan_rl_ft.rollout.tasks.math:MathProblems": (
        "torchtitan_rl_ft.job.upgrade.math_problems:MathProblems"
    ),
    "torchtitan_rl_ft.rollout.tasks.math:MathReward": "math",
}
"""A "module:name", module or package in a stored configuration or pickle -> today's. A built-in
reward takes no options."""
