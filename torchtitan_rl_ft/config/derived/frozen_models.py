"""Where the model of a frozen engine group is read: its own folder, or the run's copy of a hub
model. That copy keeps the commit with which the run began. A model whose layout SGLang cannot load
is converted, as the policy's is."""

from __future__ import annotations

import contextlib
import hashlib
import os
import sys
from collections.abc import Generator
from pathlib import Path
from typing import TYPE_CHECKING

from torchtitan_rl_ft.base.exit_codes import like
from torchtitan_rl_ft.base.run_folder import RunFolder
from torchtitan_rl_ft.config.derived.groups import takes_versions
from torchtitan_rl_ft.config.derived.sglang_arguments import SGLangArguments
from torchtitan_rl_ft.config.errors import ConfigError
from torchtitan_rl_ft.config.sections import EngineGroup, RolloutSection
from torchtitan_rl_ft.models.conversion import Conversion
from torchtitan_rl_ft.models.files import has_weights
from torchtitan_rl_ft.models.hf_config import read_hf_config
from torchtitan_rl_ft.models.hub import HubModel, is_hub_name
from torchtitan_rl_ft.models.served_model import context_length, text_config

if TYPE_CHECKING:
    from torchtitan_rl_ft.config.resolve import Resolved

UNUSED_BY_INPUT = 7
"""SGLang refuses an input that leaves fewer tokens of its context or its cache free."""


def frozen_folder(run: RunFolder, group: EngineGroup) -> Path:
    """Where roles read the group's model, once `provide_frozen_models` has run."""
    converted = _converted_folder(run, group)
    return converted if converted.exists() else _source_folder(run, group)


def _converted_folder(run: RunFolder, group: EngineGroup) -> Path:
    name = hashlib.sha256(os.fsencode(group.model)).hexdigest()[:16]
    return run.path / "frozen_models" / f"converted-{name}"


def _source_folder(run: RunFolder, group: EngineGroup) -> Path:
    if is_hub_name(group.model):
        return run.path / "frozen_models" / group.model.replace("/", "--")
    return Path(group.model)


def frozen_preview(run: RunFolder, group: EngineGroup) -> Path:
    """A folder with the model's config and tokenizer. Downloads no weights, and writes nothing to
    the run folder. Raises ConfigError."""
    folder = frozen_folder(run, group)
    if folder.exists() or not is_hub_name(group.model):
        return folder
    with frozen_errors(group):
        return HubModel(group.model, "main").fetch_metadata()


def provide_frozen_models(resolved: Resolved) -> None:
    """Download and convert what the run folder lacks. Raises ConfigError, OSError."""
    for group in resolved.sections.rollout.groups:
        if takes_versions(group):
            continue
        target = _source_folder(resolved.run_folder, group)
        with frozen_errors(group):
            if is_hub_name(group.model):
                _download(group.model, target)
            converted = _converted_folder(resolved.run_folder, group)
            conversion = Conversion.of(target)
            if not conversion.is_in(converted):
                converted.parent.mkdir(parents=True, exist_ok=True)
                conversion.write(converted)


def _download(name: str, target: Path) -> None:
    installed = HubModel.installed_in(target)
    if installed is None or not has_weights(target):
        model = installed or HubModel(name, "main")
        snapshot = model.fetch_metadata()
        print(f"fetching {model.name} at commit {snapshot.name}", file=sys.stderr)
        target.parent.mkdir(parents=True, exist_ok=True)
        model.install(snapshot, target)


def frozen_context(rollout: RolloutSection, group: EngineGroup, folder: Path) -> int | None:
    """The tokens that the group's engines take, if known. A --context-length in rollout.engine_args
    is meant for the policy, unless those arguments also change the model. Raises ValueError."""
    own = SGLangArguments(group.engine_args).context_length()
    if own:
        return own
    given = SGLangArguments([*rollout.engine_args, *group.engine_args])
    config = text_config(read_hf_config(folder))
    if given.value("--json-model-override-args") or "max_position_embeddings" not in config:
        return given.context_length()
    return context_length(config)


@contextlib.contextmanager
def frozen_errors(group: EngineGroup) -> Generator[None]:
    """Turn an error in a model's files into a ConfigError that names the group."""
    try:
        yield
    except ValueError as e:
        problem = f"rollout.groups: model = {group.model!r} of {group.name}: {e}"
        raise ConfigError(like(e, problem)) from None
