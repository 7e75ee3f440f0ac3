"""The local folder of a job's model: the user's own, or one made inside the run folder."""

from __future__ import annotations

import contextlib
import sys
from collections.abc import Generator
from pathlib import Path
from typing import TYPE_CHECKING

from torchtitan_rl_ft.config.derived.debug_mode import DebugMode, debug_mode
from torchtitan_rl_ft.config.derived.experts import check_experts
from torchtitan_rl_ft.config.errors import ConfigError
from torchtitan_rl_ft.models.architecture import Architecture
from torchtitan_rl_ft.models.families import read_architecture
from torchtitan_rl_ft.models.families.wrapped import WrappedArchitecture
from torchtitan_rl_ft.models.files import check_no_adapter, check_tokenizer, check_weights
from torchtitan_rl_ft.models.hf_config import ModelConfigError
from torchtitan_rl_ft.models.hub import HubModel, has_weights, is_hub_name
from torchtitan_rl_ft.models.served_model import check_unquantized

if TYPE_CHECKING:
    from torchtitan_rl_ft.config.resolve import Resolved

KEY = "model.hf_assets_path"


def model_folder(resolved: Resolved) -> Path:
    """Where every role reads the initial model, once `provide_model` has run."""
    path = resolved.sections.model.hf_assets_path
    return resolved.run_folder.model if not path or is_hub_name(path) else Path(path)


def metadata_folder(resolved: Resolved) -> Path:
    """The run's copy of the config and tokenizer of its model, for exports and resumes."""
    return resolved.run_folder.path / "model_metadata"


def provide_model(resolved: Resolved) -> None:
    """Make the tiny model or download the hub model, unless the run folder has it already.

    Raises ConfigError, OSError.
    """
    model = resolved.sections.model
    if is_hub_name(model.hf_assets_path):
        with model_errors(resolved):
            _install(resolved)
    elif model.flavor == "tiny" and not model.hf_assets_path:
        _make_tiny(resolved.run_folder.model, model.init_seed)


def preview_folder(resolved: Resolved, scratch: Path, *, required: bool = False) -> Path:
    """A folder with the model's config and tokenizer. Downloads no weights and writes nothing to
    the run folder; the tiny model is made in `scratch`. Unless the files are `required`, a
    registry flavor does without a hub model that cannot be fetched. Raises ConfigError."""
    model = resolved.sections.model
    if not model.hf_assets_path:
        return _make_tiny(scratch / "model", model.init_seed)
    if not is_hub_name(model.hf_assets_path):
        return Path(model.hf_assets_path)
    with model_errors(resolved):
        installed = HubModel.installed_in(resolved.run_folder.model)
        if installed is not None and installed.satisfies(_wanted(resolved)):
            return resolved.run_folder.model
        try:
            snapshot = _wanted(resolved).fetch_metadata()
        except ModelConfigError:
            if required or model.flavor in ("tiny", "hf"):
                raise
            return Path(model.hf_assets_path)
        check_model(resolved, snapshot, weights=False)
        return snapshot


def check_model(resolved: Resolved, folder: Path, *, weights: bool = True) -> None:
    """Raises ModelConfigError, OSError."""
    check_no_adapter(folder)
    check_unquantized(folder)
    if has_trainers(resolved):
        model = read_architecture(folder)
        check_experts(resolved, model.experts, model.hidden_dim)
        if isinstance(model, WrappedArchitecture):
            _check_wrapped(resolved, model)
        else:
            _check_room_for_episodes(resolved, model)
        if weights:
            check_weights(folder)
    check_tokenizer(folder)


def _check_wrapped(resolved: Resolved, model: WrappedArchitecture) -> None:
    get, rollout = resolved.get, resolved.sections.rollout
    for key, refused in {
        "parallelism.tensor_parallel_degree": get("parallelism.tensor_parallel_degree") > 1,
        "parallelism.spmd_backend": get("parallelism.spmd_backend") == "full_dtensor",
        "compile.enable": get("compile.enable") and "model" in get("compile.components"),
        "debug.spmd_typechecking": get("debug.spmd_typechecking"),
    }.items():
        if refused:
            raise ModelConfigError(
                f"{model.text['model_type']} models are trained through transformers, with FSDP "
                f"alone and uncompiled: remove {resolved.where(key)}"
            )
    by_evaluation = rollout.longest_sample > rollout.max_prompt_tokens + rollout.max_response_tokens
    response = "eval_max_response_tokens" if by_evaluation else "max_response_tokens"
    keys = ("rollout.max_prompt_tokens", f"rollout.{response}")
    if rollout.longest_sample > model.max_positions:
        raise ModelConfigError(
            f"a sample of this model can have {model.max_positions} tokens ({model.limit}): lower "
            f"{' or '.join(map(resolved.where, keys))}"
        )


def _check_room_for_episodes(resolved: Resolved, model: Architecture) -> None:
    """The default limits of an episode are chosen before a hub model's context is known."""
    fits = resolved.get("training.seq_len") <= model.max_positions
    if resolved.sections.environment.key and model.rope.scaling == "default" and not fits:
        raise ModelConfigError(
            f"the model has a context of {model.max_positions} tokens: lower "
            f"{resolved.where('training.seq_len')} to that"
        )


def has_trainers(resolved: Resolved) -> bool:
    """A job without trainers can use any model that SGLang serves."""
    return debug_mode(resolved.sections.rollout) is not DebugMode.ROLLOUT_ONLY


@contextlib.contextmanager
def model_errors(resolved: Resolved) -> Generator[None]:
    """Turn a ModelConfigError into a ConfigError that says where the model was named."""
    try:
        yield
    except ModelConfigError as e:
        raise ConfigError(f"{resolved.where(KEY)}: {e}") from None


def _wanted(resolved: Resolved) -> HubModel:
    model = resolved.sections.model
    return HubModel(model.hf_assets_path, model.revision or "main")


def _install(resolved: Resolved) -> None:
    target, wanted = resolved.run_folder.model, _wanted(resolved)
    installed = HubModel.installed_in(target)
    if target.exists() and not (installed and installed.satisfies(wanted)):
        holds = f"{installed.name} at {installed.revision}" if installed else "another model"
        raise ModelConfigError(
            f"{target} holds {holds}: restore the earlier [model] values, or set "
            "job.dump_folder to another folder"
        )
    if installed is None or not has_weights(target):
        model = installed or wanted
        snapshot = model.fetch_metadata()
        check_model(resolved, snapshot, weights=False)  # refuse it before the large download
        print(f"fetching {model.name} at commit {snapshot.name}", file=sys.stderr, flush=True)
        model.install(snapshot, target)
    check_model(resolved, target)


def _make_tiny(path: Path, seed: int) -> Path:
    from torchtitan_rl_ft.models.tiny import make_tiny_model  # imports numpy

    try:
        return make_tiny_model(path, seed)
    except FileExistsError as e:
        raise ConfigError(str(e)) from None
