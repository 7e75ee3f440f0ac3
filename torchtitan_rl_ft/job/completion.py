"""Decides whether a job would only repeat the end of a complete run.

A scheduler or a script may start a finished job again. Such a job should return its result in
seconds, without asking for nodes or starting engines. In doubt, its roles start, and find out for
themselves that nothing is left to do.
"""

from __future__ import annotations

import contextlib

from torchtitan_rl_ft.base.events import types as ev
from torchtitan_rl_ft.base.events.jsonl import JsonlTail
from torchtitan_rl_ft.base.stored_run import StoredRun
from torchtitan_rl_ft.config.derived.model_folder import model_folder
from torchtitan_rl_ft.config.derived.plugin_spec import PluginSpec
from torchtitan_rl_ft.config.derived.start_state import JobStart
from torchtitan_rl_ft.config.origins import Source
from torchtitan_rl_ft.config.resolve import Resolved
from torchtitan_rl_ft.job import resuming, setup, user_code
from torchtitan_rl_ft.job.mirror.identity import Identity
from torchtitan_rl_ft.job.mirror.manifest import Manifest
from torchtitan_rl_ft.rollout.evaluation.series import stored_figures
from torchtitan_rl_ft.rollout.plugins import has_kept_data
from torchtitan_rl_ft.task.plugins.sources import Sources
from torchtitan_rl_ft.weights.export.adapters import beside
from torchtitan_rl_ft.weights.export.writer import read_record


def nothing_left(job: Resolved, mirrored: Manifest | None) -> bool:
    """Whether the run is complete, and already has all that this job would produce.

    Args:
        mirrored: What the job's mirror holds. A run with a mirror is complete only once its last
            step is uploaded.

    Raises ConfigError, OSError.
    """
    uploaded = mirrored and mirrored.is_complete and mirrored.tip == job.get("training.steps")
    needs_upload = job.get("checkpoint.mirror") and not uploaded
    match JsonlTail(job.run_folder.events, parse=ev.decode_line).last(1):
        case [ev.Run(phase="end", exit_code=0) as end] if not needs_upload:
            with contextlib.suppress(ValueError, TypeError):  # a damaged record
                same = _has_results(job) and _is_unchanged(job, mirrored, end.wall_s)
                return same and setup.decide_start(job) is JobStart.RESUME
    return False


def _has_results(job: Resolved) -> bool:
    """Whether the last step has the checkpoint, the exports and the evaluation that the job asks
    for."""
    run, step, wanted = job.run_folder, job.get("training.steps"), job.sections.export
    journal, saved = StoredRun(run.journal), resuming.Resume(job).saved_step
    token = journal.history_id(step)
    if saved != step and (job.get("checkpoint.enable") or not token):
        return False
    for merged, is_wanted in ((run.export, wanted.final), (run.export_best, wanted.best)):
        if not is_wanted:
            continue
        folders = [merged, beside(merged)] if job.sections.lora.enabled else [merged]
        for folder in folders:
            record = read_record(folder) or {}
            if "files" not in record or not all((folder / f).exists() for f in record["files"]):
                return False
            is_last = record.get("step") == step and token in (None, record.get("token"))
            if merged == run.export and not is_last:
                return False
    scores = map(stored_figures, (run.evaluation(step), run.latest_evaluation))
    return not job.sections.rl.eval_prompts or all(s.get("reward/mean") is not None for s in scores)


def _is_unchanged(job: Resolved, mirrored: Manifest | None, end_wall_s: float) -> bool:
    """Whether the job has the keys, the code and the data of the one that ended at `end_wall_s`.

    Any change may call for another evaluation or export.
    """
    earlier, inputs = resuming.earlier_job(job), job.run_folder.latest_inputs()
    for key in resuming.changed_keys(earlier, job):
        chosen = earlier.origins[key].source in (Source.CHOSEN, Source.PLANNED)  # by later checks
        if not chosen or (job.given(key) and job.get(key) != "auto"):
            return False
    if job.sections.rl.eval_prompts and not job.sections.data.has_rows and _may_read_files(job):
        return False
    if inputs is None:  # as after a download
        return bool(
            mirrored
            and not (job.sections.data.has_rows or Identity(job).differences(mirrored.experiment))
        )
    if Sources.load(inputs).read_at > end_wall_s or user_code.changes(inputs, user_code.read(job)):
        return False
    return not job.sections.data.has_rows or has_kept_data(job.sections, model_folder(job), inputs)


def _may_read_files(job: Resolved) -> bool:
    """Whether the prompts of `rl.data_source` may have changed without its code."""
    source = PluginSpec.parse(job.sections.rl.data_source)
    return "path" in source.options or not source.location.startswith("torchtitan_rl_ft.")
