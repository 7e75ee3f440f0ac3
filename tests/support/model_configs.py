"""Edit a model's config.json, and list the problems found in it."""

import json

from torchtitan_rl_ft.config.resolve import resolve
from torchtitan_rl_ft.job.preflight.checks.model_and_data import reference
from torchtitan_rl_ft.job.preflight.rules.job import CheckedJob, Machine
from torchtitan_rl_ft.job.preflight.rules.model import context, model_directory
from torchtitan_rl_ft.job.preflight.start import Command, Start
from torchtitan_rl_ft.models.hf_config import read_hf_config


def problems(folder, *more):
    resolved = resolve([f"--model.hf_assets_path={folder}", *more])
    job = CheckedJob(resolved, Machine(), starting=True)
    found = [*model_directory(job), *context(job), *reference(Start(resolved, Command.CHECK))]
    return [finding.text for finding in found]


def edit_config(folder, fields):
    (folder / "config.json").write_text(json.dumps(read_hf_config(folder) | fields))
