"""Opens the prompt source and the filter of a job."""

from __future__ import annotations

import json
from typing import Any

from torchtitan_rl_ft.config.derived import debug_mode
from torchtitan_rl_ft.config.errors import ConfigError
from torchtitan_rl_ft.config.sections import Sections
from torchtitan_rl_ft.config.sections.data import paths_of
from torchtitan_rl_ft.journal.stored_run import StoredRun
from torchtitan_rl_ft.plugins.loading import load
from torchtitan_rl_ft.rollout.protocols import DataSource, GroupFilter, PluginContext
from torchtitan_rl_ft.run_folder import RunFolder

_STATE_METHODS = ("state_dict", "load_state_dict")


def open_source(
    sections: Sections, context: PluginContext, *, continues: bool = True
) -> DataSource:
    """The rows of `data.path`, or else the plug-in `rl.data_source`. If the job `continues` a
    journal, which must not be open, hub data sets keep their commits. Raises ConfigError."""
    data, journaling = sections.data, debug_mode.journaling(sections.rollout)
    if not data.path:
        return load_data_source(sections.rl.data_source, context, journaling=journaling)
    from torchtitan_rl_ft.data.locate import is_hub_name
    from torchtitan_rl_ft.data.prompt_source import DatasetSource  # slow to import

    paths = [path for each in (data, *data.sets) for path in paths_of(each.path)]
    pinned = continues and journaling and any(map(is_hub_name, paths))
    cursor = _cursor(sections) if pinned else None
    return DatasetSource(
        data,
        context,
        sections.rl.eval_prompts,
        cursor,
        sections.environment,
        sections.rl.epochs,
        sections.rl,
    )


def _cursor(sections: Sections) -> Any:
    return json.loads(StoredRun(RunFolder(sections.job.dump_folder).journal).cursor() or "null")


def load_data_source(spec: str, context: PluginContext, *, journaling: bool) -> DataSource:
    """Raises ConfigError, also if `journaling` is set and the source cannot save its position."""
    source = load("rl.data_source", spec, context)
    if not callable(getattr(source, "next", None)):
        raise ConfigError(f"rl.data_source = {spec!r} has no method next(n)")
    missing = [m for m in _STATE_METHODS if not callable(getattr(source, m, None))]
    if missing and journaling:
        raise ConfigError(
            f"rl.data_source = {spec!r} has no {' and no '.join(missing)}, so its position "
            "cannot be kept in the journal: add them, or set rollout.journal = false"
        )
    return source


def load_filter(spec: str, context: PluginContext) -> GroupFilter | None:
    """None when no filter is configured. Raises ConfigError."""
    if not spec:
        return None
    group_filter = load("rl.filter", spec, context)
    if not callable(group_filter):
        raise ConfigError(f"rl.filter = {spec!r} cannot be called")
    return group_filter
