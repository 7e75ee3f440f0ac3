"""Opens the prompt source and the filter of a job."""

from __future__ import annotations

import json
from pathlib import Path
from typing import TYPE_CHECKING, Any

from torchtitan_rl_ft.base.exit_codes import like
from torchtitan_rl_ft.base.run_folder import RunFolder, job_inputs
from torchtitan_rl_ft.base.run_format import from_upgrade
from torchtitan_rl_ft.base.stored_run import StoredRun
from torchtitan_rl_ft.config.derived import debug_mode
from torchtitan_rl_ft.config.derived.windows import groups_per_batch
from torchtitan_rl_ft.config.errors import ConfigError
from torchtitan_rl_ft.config.sections import Sections
from torchtitan_rl_ft.config.sections.data import paths_of
from torchtitan_rl_ft.models.vision import is_text_model
from torchtitan_rl_ft.rollout.stages import folder_of
from torchtitan_rl_ft.task.data.stages import Border
from torchtitan_rl_ft.task.plugins.loading import load
from torchtitan_rl_ft.task.plugins.protocols import DataSource, GroupFilter, PluginContext

if TYPE_CHECKING:
    from torchtitan_rl_ft.task.data.dataset import Dataset

_STATE_METHODS = ("state_dict", "load_state_dict")


def open_source(
    sections: Sections,
    context: PluginContext,
    *,
    continues: bool = True,
    border: Border | None = None,
) -> DataSource:
    """The rows of `data.path` or `data.sets`, or else the plug-in `rl.data_source`. If the job
    `continues` a journal, which must not be open, the data is read as that run has read it. Other
    data begins a new stage at `border`. Raises ConfigError, OSError."""
    data, journaling = sections.data, debug_mode.journaling(sections.rollout)
    if not data.has_rows:
        source = load_data_source(sections.rl.data_source, context, journaling=journaling)
        as_json = sections.rl.data_source_as_json
        return from_upgrade("json_source:JsonSource")(source) if as_json else source
    from torchtitan_rl_ft.task.data.prompt_source import DatasetSource  # slow to import

    rl, cursor = sections.rl, _cursor(sections) if continues else None
    stages = folder_of(RunFolder(sections.job.dump_folder))
    return DatasetSource(
        data,
        context,
        rl.eval_prompts,
        cursor,
        sections.environment,
        rl.epochs,
        rl,
        _kept(sections),
        stages,
        border,
    )


def keep_data(sections: Sections, model: Path, inputs: Path, earlier: Path | None) -> None:
    """Copy the data of a starting job to its `inputs`. Raises ConfigError, OSError."""
    from torchtitan_rl_ft.task.data import snapshot

    for each in _datasets(sections, model):
        snapshot.save(each, inputs, earlier)
        snapshot.save_images(each, RunFolder(sections.job.dump_folder))


def has_kept_data(sections: Sections, model: Path, inputs: Path) -> bool:
    """Whether `inputs` hold the data as it is now. Raises ConfigError, OSError, ValueError."""
    from torchtitan_rl_ft.task.data import snapshot

    return all(snapshot.holds(inputs, each) for each in _datasets(sections, model))


def _datasets(sections: Sections, model: Path) -> list[Dataset]:
    from torchtitan_rl_ft.task.data.opening import open_datasets
    from torchtitan_rl_ft.task.data.records import DataError, DataNotFound

    data, environment = sections.data, sections.environment
    evaluates = bool(sections.rl.eval_prompts)
    try:
        stored, is_text = (_cursor(sections), _kept(sections)), is_text_model(model)
        opened = open_datasets(data, sections.rl, evaluates, environment, *stored, is_text)
    except DataNotFound:  # of the roles that are started by hand, only rollout needs the files
        return []
    except DataError as e:
        raise ConfigError(like(e, line) for line in str(e).split("\n")) from e
    return list({d.request: d for each in opened for d in each.datasets}.values())


def epochs_per_step(source: DataSource, sections: Sections) -> float:
    """The part of the data that one step trains on. 0 for a plug-in, whose size is unknown."""
    rows = getattr(source, "training_rows", 0) if sections.data.has_rows else 0
    return groups_per_batch(sections.rl, sections.fault_tolerance) / rows if rows else 0.0


def _paths(sections: Sections) -> list[str]:
    tables = (*sections.data.training_sets, *sections.data.evaluation_sets)
    return [path for each in tables for path in paths_of(each.path)]


def _kept(sections: Sections) -> Path | None:
    """The inputs whose data this process reads. A script's objects are named by their content, so
    a command can use the last job's copy, which outlasts the cache."""
    from torchtitan_rl_ft.task.data.objects import PREFIX

    if job_inputs() or not all(path.startswith(PREFIX) for path in _paths(sections)):
        return job_inputs()
    return RunFolder(sections.job.dump_folder).latest_inputs()


def _cursor(sections: Sections) -> Any:
    """The journal's position, which has the commits of the run's hub data sets."""
    if not debug_mode.journaling(sections.rollout):
        return None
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
