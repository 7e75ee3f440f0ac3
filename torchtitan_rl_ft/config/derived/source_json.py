"""Which runs of earlier releases resume with `rl.data_source_as_json`."""

from __future__ import annotations

from torchtitan_rl_ft.config.derived.plugin_spec import PluginSpec, reward_specs
from torchtitan_rl_ft.config.sections import Sections

AS_JSON = "rl.data_source_as_json"
KEPT_JSON = "the run began in a release that gave workers JSON values"


def sends_own_prompts_to_workers(config: Sections) -> bool:
    """A reward that ran inside the rollout role has always got a source's own types."""
    rl = config.rl
    is_own = not (config.data.path or rl.data_source.startswith("torchtitan_rl_ft."))
    in_file = any(PluginSpec.parse(spec).is_file for spec in reward_specs(rl.reward))
    return is_own and (in_file or rl.isolate_rewards or bool(config.environment.key))
