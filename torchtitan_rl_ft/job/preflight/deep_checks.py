"""Checks that need TorchTitan: they build its trainer config, and the model on the meta device.

Imports torch; `torchtitan check` calls it after the rules on the keys have passed.
"""

from __future__ import annotations

import contextlib
import dataclasses
import logging
import tempfile
from collections.abc import Generator
from pathlib import Path
from typing import Any

from torchtitan_rl_ft.base.exit_codes import like
from torchtitan_rl_ft.config import overlay, registry
from torchtitan_rl_ft.config.derived.experts import check_experts
from torchtitan_rl_ft.config.derived.lora import job_lora
from torchtitan_rl_ft.config.derived.model_folder import check_context, model_errors, preview_folder
from torchtitan_rl_ft.config.errors import ConfigError
from torchtitan_rl_ft.config.resolve import Resolved
from torchtitan_rl_ft.models.architecture import Architecture, Experts
from torchtitan_rl_ft.models.families import read_architecture
from torchtitan_rl_ft.models.files import carried_parameters
from torchtitan_rl_ft.models.lora import Lora
from torchtitan_rl_ft.models.rope import Rope
from torchtitan_rl_ft.models.size import ModelSize
from torchtitan_rl_ft.models.tower_size import read_tower


def run(resolved: Resolved) -> tuple[str, ModelSize]:
    """Build the job's trainer config and model without weights, and return the model's name and
    size. Raises ConfigError."""
    with _configured(resolved) as (config, folder):
        with model_errors(resolved):
            size, lora = _size(resolved, config.model_spec.model, folder)
        return _check_model(resolved, config, lora), size


def flavor_architecture(resolved: Resolved) -> Architecture:
    """The dimensions of the job's flavor in TorchTitan's registry. Raises ConfigError."""
    with _configured(resolved) as (config, _):
        return _registry_architecture(config.model_spec.model)


@contextlib.contextmanager
def _configured(resolved: Resolved) -> Generator[tuple[Any, Path]]:
    """Yield `_trainer_config`, with a scratch folder and without TorchTitan's warnings."""
    logging.disable(logging.WARNING)  # TorchTitan warns about configs that are not yet overlaid
    try:
        with tempfile.TemporaryDirectory(prefix="torchtitan-check-") as scratch:
            yield _trainer_config(resolved, Path(scratch))
    finally:
        logging.disable(logging.NOTSET)


def _trainer_config(resolved: Resolved, scratch: Path) -> tuple[Any, Path]:
    """Build TorchTitan's config as a trainer does, and also return the model's folder.

    The tiny model is created in `scratch`, not in the run folder. Raises ConfigError.
    """
    job = resolved.sections.job
    config = registry.call(job.module, job.config)
    from torchtitan_rl_ft.trainer.model_spec import ModelConfigError, build_model_spec

    config = overlay.apply(config, resolved)
    model = resolved.sections.model
    assets = str(preview_folder(resolved, scratch))
    try:
        spec = build_model_spec(model.name, model.flavor, assets, custom=config.model_spec)
    except ModelConfigError as e:
        raise ConfigError(like(e, f"[model]: {e}")) from None
    return overlay.refusing(lambda: dataclasses.replace(config, model_spec=spec)), Path(assets)


def _check_model(resolved: Resolved, config: Any, lora: Lora | None) -> str:
    """Build the model on the meta device; check the optimizer and loss. Raises ConfigError."""
    import torch

    from torchtitan_rl_ft.trainer.lora import Adapter
    from torchtitan_rl_ft.trainer.losses.own_loss import load_loss
    from torchtitan_rl_ft.trainer.optimizers import RLOptimizers

    spec = resolved.sections.rl.loss_function
    if spec:
        load_loss(spec)
    model_config = config.model_spec.model
    try:
        model_config.update_from_config(config=config)
        with torch.device("meta"):
            model = model_config.build()
        model.verify_module_protocol()
    except (ValueError, TypeError, NotImplementedError, RuntimeError, AssertionError) as e:
        raise ConfigError(
            f"the model cannot be built: {' '.join(str(e).split())} "
            f"({resolved.where('model.name')}, {resolved.where('model.flavor')})"
        ) from e
    if lora is not None:
        Adapter(lora).attach(model)
    try:
        RLOptimizers._build_param_groups(model, config.optimizer.param_groups, {})
        for group in config.optimizer.param_groups:
            RLOptimizers._resolve_optimizer_factory(group.optimizer_name)
    except (ValueError, NotImplementedError) as e:
        raise ConfigError(f"[optimizer] is invalid: {e}") from None
    section = resolved.sections.model
    from_folder = section.hf_assets_path and section.flavor in ("tiny", "hf")
    name = section.hf_assets_path if from_folder else section.flavor
    return f"{config.model_spec.name} {name}"


def _size(resolved: Resolved, model_config: Any, folder: Path) -> tuple[ModelSize, Lora | None]:
    """Return the model's size and the job's adapter, and check that the samples fit its context.
    Raises ConfigError, ModelConfigError."""
    if (folder / "config.json").exists():
        arch, carried = read_architecture(folder), carried_parameters(folder)
        tower = read_tower(folder)
    else:
        arch, carried, tower = _registry_architecture(model_config), 0, None
        check_experts(resolved, arch.experts, arch.hidden_dim)
    check_context(resolved, arch)
    lora = job_lora(resolved, arch.tensor_shapes())
    return ModelSize.of(arch, tower, carried=carried, adapter=lora.parameters if lora else 0), lora


def _registry_architecture(model_config: Any) -> Architecture:
    """Read the dimensions from TorchTitan's own config, so that a flavor of its Qwen3 can be
    checked before its config.json is downloaded."""
    layer = model_config.layers[0]
    attention = layer.attention
    if layer.moe is None:
        hidden_dim, experts = layer.feed_forward.w1.out_features, None
    else:
        hidden_dim, router = layer.moe.routed_experts.inner_experts.hidden_dim, layer.moe.router
        experts = Experts(
            count=router.num_experts, active=router.top_k, normalized=router.route_norm
        )
    return Architecture(
        vocab_size=model_config.vocab_size,
        dim=model_config.dim,
        hidden_dim=hidden_dim,
        layers=len(model_config.layers),
        heads=attention.n_heads,
        kv_heads=attention.n_kv_heads,
        head_dim=attention.head_dim,
        norm_eps=model_config.norm.eps,
        max_positions=attention.rope.max_seq_len,
        rope=Rope(attention.rope.theta, "default", {}),
        tied_embeddings=model_config.enable_weight_tying,
        qk_norm=True,
        experts=experts,
    )
