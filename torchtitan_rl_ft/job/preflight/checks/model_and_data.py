"""Checks that open the model, the data or the dumps of a job."""

from __future__ import annotations

import tempfile
from collections.abc import Iterator
from functools import partial
from pathlib import Path

from torchtitan_rl_ft.base.exit_codes import like
from torchtitan_rl_ft.config.derived.converted_model import converted_preview
from torchtitan_rl_ft.config.derived.model_folder import (
    model_folder,
    preview_folder,
    require_own_model,
    source_folder,
)
from torchtitan_rl_ft.config.errors import ConfigError
from torchtitan_rl_ft.config.planning.model_sizes import PIXELS, image_tokens
from torchtitan_rl_ft.config.resolve import Resolved
from torchtitan_rl_ft.job import setup
from torchtitan_rl_ft.job.preflight.findings import (
    REFUSAL,
    WARNING,
    Finding,
    fact,
    refusal,
    warning,
    warnings_of,
)
from torchtitan_rl_ft.job.preflight.rules.job import CheckedJob, Machine
from torchtitan_rl_ft.job.preflight.rules.model import model_directory
from torchtitan_rl_ft.job.preflight.start import Start
from torchtitan_rl_ft.job.preflight.table import Command
from torchtitan_rl_ft.models.families import read_architecture
from torchtitan_rl_ft.models.hf_config import ModelConfigError

MISSING_DATA = "missing data"
"""The name of a refusal for the data of a job that is not set up on this host yet."""


def build(start: Start) -> Iterator[Finding]:
    """Build TorchTitan's config and the model without weights, as a trainer would."""
    from torchtitan_rl_ft.job.preflight import deep_checks  # imports torch

    name, size = deep_checks.run(start.job)
    size = start.size = start.with_images(size)
    yield fact(f"model {name}: {size}")
    if size.tower:
        use = "engines only, because the data has no images"
        tokens = image_tokens(start.job, size)
        if tokens:
            use = f"engines and each trainer rank, for images of up to {tokens:,} tokens"
        elif size.image_bytes is None:
            use = f"engines; set {PIXELS} to plan for images in data that cannot be read here"
        yield fact(f"vision tower: {size.tower.parameters:,} frozen parameters in {use}")


def files(start: Start) -> Iterator[Finding]:
    """What `run` refuses as it provides the model."""
    if start.has_model:
        require_own_model(start.job)
        if not start.quick:
            setup.require_tied_head(start.job)
    elif start.this_host:
        yield from model_directory(CheckedJob(start.job, Machine(), starting=True))


def reference(start: Start) -> Iterator[Finding]:
    """Refuse a KL reference that is another model than the trained one, before any role starts.

    Trainers repeat this check when they load it, because only their nodes may have the folder.
    """
    job, folder = start.job, Path(start.job.sections.rl.kl_reference)
    named = job.sections.rl.kl_coef and job.sections.rl.kl_reference
    if not (named and start.plan.trains and start.has_model and folder.is_dir()):
        return
    from torchtitan_rl_ft.weights.initial import reference_names  # imports numpy

    with tempfile.TemporaryDirectory() as scratch:
        if start.is_real or start.quick:  # `check --quick` fetches nothing
            source = source_folder(job)
        else:
            source = preview_folder(job, Path(scratch))
        try:
            policy = read_architecture(source)
        except ModelConfigError:  # the model is not on this host yet
            return
    try:
        reference_names(folder, policy)
    except (ModelConfigError, OSError) as e:
        where = job.where("rl.kl_reference")
        yield refusal(like(e, f"{where} must name a model like the trained one: {e}"))


def dumps(start: Start) -> None:
    """Refuse a job that trains on dumps if they are missing, or belong to another model."""
    job = start.job
    if start.is_real:
        setup.require_dumps(job, model_folder(job))
    elif start.has_model and not start.plan.generates:
        with tempfile.TemporaryDirectory() as scratch:
            setup.require_dumps(job, converted_preview(job, Path(scratch), required=True))


def data(start: Start) -> Iterator[Finding]:
    """Open the data. `check` also calls the user's code, which `run` leaves to the rollout role."""
    job = start.job
    if not start.plan.generates or (start.is_real and not job.sections.data.has_rows):
        return
    if start.downloads and start.command is Command.RUN:
        return  # it is checked again after the download, with the keys that the run keeps
    from torchtitan_rl_ft.job.preflight import inputs  # slow to import
    from torchtitan_rl_ft.task.data.records import DataNotFound

    if start.is_real:
        yield from warnings_of(partial(inputs.check_data, job))
        return
    try:
        summary = yield from warnings_of(partial(inputs.check_inputs, job))
    except ConfigError as e:
        if start.downloads and not isinstance(e.__context__, DataNotFound) and _bad_data(job):
            yield warning(
                f"{e}. The mirror's run may keep keys that allow this: to know, check again after "
                "`torchtitan download`"
            )
            return
        if (start.this_host and start.has_model) or not isinstance(e.__context__, DataNotFound):
            raise
        text = f"the data and the reward were not checked: {e.__context__}"
        yield Finding(MISSING_DATA, REFUSAL if start.this_host else WARNING, text)
    else:
        yield fact(summary)


def _bad_data(job: Resolved) -> bool:
    """Whether the rows are refused, as opposed to the user's code."""
    from torchtitan_rl_ft.job.preflight import inputs

    try:
        if job.sections.data.has_rows:
            inputs.check_data(job, lambda text: None)
    except ConfigError:
        return True
    return False
