"""The local folder of a job's model: the user's own, or one made inside the run folder."""

from __future__ import annotations

import contextlib
import sys
from collections.abc import Generator
from pathlib import Path
from typing import TYPE_CHECKING

from torchtitan_rl_ft.base.exit_codes import like
from torchtitan_rl_ft.config.derived.debug_mode import debug_mode
from torchtitan_rl_ft.config.derived.experts import check_experts, check_routes
from torchtitan_rl_ft.config.derived.start_state import holds_run
from torchtitan_rl_ft.config.errors import ConfigError
from torchtitan_rl_ft.models.architecture import Architecture
from torchtitan_rl_ft.models.families import family_of, read_architecture
from torchtitan_rl_ft.models.families.wrapped import WrappedArchitecture
from torchtitan_rl_ft.models.files import (
    accompanying_adapters,
    check_no_adapter,
    check_tokenizer,
    check_weights,
    has_weights,
)
from torchtitan_rl_ft.models.hf_config import ModelConfigError, read_hf_config
from torchtitan_rl_ft.models.hub import HubModel, is_hub_name
from torchtitan_rl_ft.models.queries import METADATA_FOLDER
from torchtitan_rl_ft.models.served_model import check_unquantized

if TYPE_CHECKING:
    from torchtitan_rl_ft.config.resolve import Resolved

KEY = "model.hf_assets_path"


def model_folder(resolved: Resolved) -> Path:
    """Where every role reads the initial model, once the job has prepared it."""
    converted = converted_folder(resolved)
    return converted if converted.exists() else source_folder(resolved)


def converted_folder(resolved: Resolved) -> Path:
    """Exists only if roles cannot read the source folder as it is (`converted_model.py`)."""
    return resolved.run_folder.path / "model_converted"


def source_folder(resolved: Resolved) -> Path:
    """The model that the job names, once `provide_model` has run."""
    path = resolved.sections.model.hf_assets_path
    return resolved.run_folder.model if not path or is_hub_name(path) else Path(path)


def metadata_folder(resolved: Resolved) -> Path:
    """The run's copy of the config and tokenizer of its model, for exports and resumes."""
    return resolved.run_folder.path / METADATA_FOLDER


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


def require_own_model(resolved: Resolved) -> None:
    """Raise what `provide_model` would for a model that the run folder already holds."""
    model, target = resolved.sections.model, resolved.run_folder.model
    if is_hub_name(model.hf_assets_path):
        with model_errors(resolved):
            if _installed(target, _wanted(resolved)) and has_weights(target):
                check_model(resolved, target)
    elif target.exists():
        provide_model(resolved)  # only compares the tiny model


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
        _check_snapshot(resolved, snapshot)
        return snapshot


def check_model(resolved: Resolved, folder: Path, *, weights: bool = True) -> None:
    """Raises ModelConfigError, OSError."""
    check_no_adapter(folder)
    if has_trainers(resolved):
        family_of(read_hf_config(folder))  # first, or the remedy below would not help
    check_unquantized(folder)
    if has_trainers(resolved):
        model = read_architecture(folder)
        check_experts(resolved, model.experts, model.hidden_dim)
        check_routes(resolved, model.experts)
        if isinstance(model, WrappedArchitecture):
            _check_wrapped(resolved, model)
        _check_even_split(resolved, model)
        if weights:
            check_weights(folder)
    check_tokenizer(folder)


def _check_wrapped(resolved: Resolved, model: WrappedArchitecture) -> None:
    get = resolved.get
    for key, refused in {
        "parallelism.tensor_parallel_degree": get("parallelism.tensor_parallel_degree") > 1,
        "parallelism.spmd_backend": get("parallelism.spmd_backend") == "full_dtensor",
    }.items():
        if refused:
            raise ModelConfigError(
                f"{model.text['model_type']} models are trained through transformers, which rules "
                f"this out: remove {resolved.where(key)}"
            )
    if get(key := "parallelism.context_parallel_degree") > 1 and (
        model.attention_layers < model.layers
    ):
        raise ModelConfigError(
            f"context parallelism cannot split the recurrent layers of {model.text['model_type']} "
            f"models: remove {resolved.where(key)}, and save memory with activation_checkpoint.mode"
        )
    if model.text.get("enable_moe_block") and get(key := "rollout.external_urls"):
        raise ModelConfigError(  # models/platform/sglang_gemma4.py corrects the job's own engines
            "after an update, a stock SGLang keeps the first router scale of a Gemma 4 with "
            f"experts: remove {resolved.where(key)}, so that the job starts all engines itself"
        )


def _check_even_split(resolved: Resolved, model: Architecture) -> None:
    key, backend = "parallelism.tensor_parallel_degree", "parallelism.spmd_backend"
    degree = max(1, resolved.get(key))
    if model.kv_heads % degree:
        raise ModelConfigError(
            f"{resolved.where(key)} must divide the model's num_key_value_heads of {model.kv_heads}"
        )
    if resolved.get(backend) != "spmd_types":
        return  # the other back ends can load tensor-parallel shards of different sizes
    sizes = {"vocab_size": model.vocab_size}
    if model.experts is None:
        sizes["intermediate_size"] = model.hidden_dim
    for name, size in sizes.items():
        if size % degree:
            raise ModelConfigError(
                f"{resolved.where(key)} does not divide the model's {name} of {size}: lower it "
                f'or, without LoRA, set {backend} = "partial_dtensor"'
            )


def check_context(resolved: Resolved, model: Architecture, *, rows: bool = True) -> None:
    """Refuse samples or `rows` that exceed the model's context. Raises ModelConfigError."""
    if not has_trainers(resolved):
        return
    rollout, (tokens, limit) = resolved.sections.rollout, model.context()
    wrapped = isinstance(model, WrappedArchitecture)
    long_rows = rows and not wrapped and resolved.get("training.seq_len") > tokens
    # The limits of an episode follow seq_len, unless they are set.
    if not (long_rows and resolved.sections.environments):
        # In other families, --context-length may let an evaluation exceed the trainer's limit.
        for response in ("max_response_tokens", *["eval_max_response_tokens"] * wrapped):
            keys = ("rollout.max_prompt_tokens", f"rollout.{response}")
            if rollout.max_prompt_tokens + getattr(rollout, response) > tokens:
                raise ModelConfigError(
                    f"a sample of this model can have {tokens} tokens ({limit}): lower "
                    f"{' or '.join(map(resolved.where, keys))}"
                )
    if long_rows:
        raise ModelConfigError(
            f"the model has a context of {tokens} tokens: lower "
            f"{resolved.where('training.seq_len')} to that"
        )


def unused_adapter(resolved: Resolved, folder: Path) -> str | None:
    """The problem of a model that comes with an adapter, until the user says which one to use."""
    key = "lora.adapter_path"
    if resolved.get(key) or resolved.given(key) or not (found := accompanying_adapters(folder)):
        return None
    remote = is_hub_name(resolved.get(KEY))
    return (
        f"the LoRA adapter in {found[-1].name if remote else found[-1]} would not be applied: "
        f'{"download it and " * remote}name it in {key}, or set {key} = "" to use the weights '
        "as they are"
    )


def _check_snapshot(resolved: Resolved, snapshot: Path) -> None:
    """Check a hub model without its weights. Raises ModelConfigError, OSError."""
    check_model(resolved, snapshot, weights=False)
    problem = unused_adapter(resolved, snapshot)
    if problem and not holds_run(resolved):
        raise ModelConfigError(problem)


def has_trainers(resolved: Resolved) -> bool:
    """A job without trainers can use any model that SGLang serves."""
    return debug_mode(resolved.sections.rollout).trains


@contextlib.contextmanager
def model_errors(resolved: Resolved) -> Generator[None]:
    """Turn a ModelConfigError into a ConfigError that says where the model was named."""
    try:
        yield
    except ModelConfigError as e:
        raise ConfigError(like(e, f"{resolved.where(KEY)}: {e}")) from None


def _wanted(resolved: Resolved) -> HubModel:
    model = resolved.sections.model
    return HubModel(model.hf_assets_path, model.revision or "main")


def _installed(target: Path, wanted: HubModel) -> HubModel | None:
    """The hub model in `target`, if any. Raises ModelConfigError if it is not the `wanted` one."""
    installed = HubModel.installed_in(target)
    if target.exists() and not (installed and installed.satisfies(wanted)):
        holds = f"{installed.name} at {installed.revision}" if installed else "another model"
        raise ModelConfigError(
            f"{target} holds {holds}: restore the earlier [model] values, or set "
            "job.dump_folder to another folder"
        )
    return installed


def _install(resolved: Resolved) -> None:
    target, wanted = resolved.run_folder.model, _wanted(resolved)
    installed = _installed(target, wanted)
    if installed is None or not has_weights(target):
        model = installed or wanted
        snapshot = model.fetch_metadata()
        _check_snapshot(resolved, snapshot)  # refuse it before the large download
        if has_trainers(resolved):
            rows = resolved.is_set("training.seq_len")
            check_context(resolved, read_architecture(snapshot), rows=rows)
        print(f"fetching {model.name} at commit {snapshot.name}", file=sys.stderr, flush=True)
        model.install(snapshot, target)
    check_model(resolved, target)


def _make_tiny(path: Path, seed: int) -> Path:
    from torchtitan_rl_ft.models.tiny import make_tiny_model  # imports numpy

    try:
        return make_tiny_model(path, seed)
    except FileExistsError as e:
        raise ConfigError(str(e)) from None
