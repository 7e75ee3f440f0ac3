"""Rules of the `[model]` section. They read local files only."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterator
from pathlib import Path

from torchtitan_rl_ft.base.exit_codes import like
from torchtitan_rl_ft.config.derived.model_folder import (
    KEY,
    check_context,
    check_model,
    source_folder,
    unused_adapter,
)
from torchtitan_rl_ft.config.errors import near_miss
from torchtitan_rl_ft.job.preflight.findings import Finding, mistake, refusal
from torchtitan_rl_ft.job.preflight.rules.job import CheckedJob
from torchtitan_rl_ft.models.families import read_architecture
from torchtitan_rl_ft.models.files import (
    ADAPTER_FILE,
    CONVERT_HINT,
    INDEX_FILE,
    MERGE_HINT,
    WEIGHTS_FILE,
)
from torchtitan_rl_ft.models.hf_config import ModelConfigError
from torchtitan_rl_ft.models.hub import is_hub_name

TOKENIZER_FILES = ("tokenizer.json", "tokenizer.model", "vocab.json")
WEIGHT_FILES = (WEIGHTS_FILE, INDEX_FILE)


def model_directory(job: CheckedJob) -> Iterator[Finding]:
    """Check that the job names a model which it can use.

    A missing directory is only a warning (`suspicious.py`) until the job starts. A hub model is
    checked when it is fetched.
    """
    model = job.resolved.sections.model
    path = model.hf_assets_path
    own_flavors = ("tiny", "hf")
    hint = "" if model.flavor in own_flavors else near_miss(model.flavor.lower(), own_flavors)
    if hint:
        yield job.broken("there is no such flavor", "model.flavor", hint=hint)
        return
    if is_hub_name(path):
        return
    if model.revision:
        yield job.broken("only a hub model has a revision", "model.revision", KEY)
    if not path:
        if model.flavor != "tiny":
            rule = "this flavor needs a model directory or a hub name"
            yield job.broken(rule, KEY, "model.flavor")
    elif not job.machine.exists(path):
        if job.starting:
            yield job.broken("the model directory does not exist", KEY, hint=_hint(Path(path)))
    elif os.path.isfile(path):
        yield job.broken("this is a file; name the model's directory", KEY)
    else:
        yield from _contents(job, path)


def _contents(job: CheckedJob, path: str) -> Iterator[Finding]:
    """Check that an existing folder holds a whole model, of a kind that the job can use."""
    missing = list(_missing_files(job, path))
    for what in missing:
        yield job.broken(f"the model directory holds no {what}", KEY)
    if not missing and os.path.isdir(path):
        try:
            check_model(job.resolved, Path(path))
        except (ModelConfigError, OSError) as e:
            yield refusal(like(e, f"{job.resolved.where(KEY)}: {e}"))


def context(job: CheckedJob) -> Iterator[Finding]:
    """The job's samples must fit the model's context."""
    if not job.resolved.get(KEY):
        return
    try:
        model = read_architecture(source_folder(job.resolved))
    except ModelConfigError:  # it is not here yet, or `model_directory` reports it
        return
    try:
        check_context(job.resolved, model, rows=job.resolved.is_set("training.seq_len"))
    except ModelConfigError as e:
        yield refusal(like(e, f"{job.resolved.where(KEY)}: {e}"))


def unapplied_adapter(job: CheckedJob) -> Iterator[Finding]:
    """Find an adapter beside the model's weights, which the job would ignore."""
    with contextlib.suppress(OSError):  # a problem
        text = unused_adapter(job.resolved, source_folder(job.resolved))
        if text:
            yield mistake(f"{job.resolved.where(KEY)}: {text}", ())  # a resume compares the model


def _missing_files(job: CheckedJob, path: str) -> Iterator[str]:
    """Name what the folder lacks: its config, its tokenizer or its weights."""

    def has(*names: str) -> bool:
        return any(job.machine.exists(f"{path}/{name}") for name in names)

    if not has("config.json"):
        yield f"config.json{_instead_of_config(Path(path))}"
        return
    if not has(*TOKENIZER_FILES):
        yield f"tokenizer (none of {', '.join(TOKENIZER_FILES)})"
    if not has(*WEIGHT_FILES) and not Path(path, ADAPTER_FILE).exists():  # see check_no_adapter
        yield f"weights (none of {', '.join(WEIGHT_FILES)}; {CONVERT_HINT})"


def _instead_of_config(folder: Path) -> str:
    """Say what a folder without a config.json holds instead, which shows what the user meant."""
    if (folder / "config.json").is_symlink():
        return " (it is a broken link; copy a folder out of the hub cache with `cp -rL`)"
    if (folder / ADAPTER_FILE).exists():
        return f" (it holds a LoRA adapter; {MERGE_HINT})"
    below = sorted([*folder.glob("*/config.json"), *folder.glob("snapshots/*/config.json")])
    return f" ({below[0].parent} does)" if below else ""


def _hint(path: Path) -> str:
    """Suggest a folder with a similar name, or else the form of a hub name."""
    with contextlib.suppress(OSError):
        similar = near_miss(path.name, os.listdir(path.parent))
        if similar:
            return similar
    return "; a hub model is named OWNER/NAME"
