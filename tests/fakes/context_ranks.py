"""Ranks and models for context parallelism, without a job."""

from __future__ import annotations

import tempfile
from collections.abc import Callable
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
import torch.multiprocessing as mp
from torch.distributed.tensor.debug import _clear_sharding_prop_cache

from torchtitan_rl_ft.config_registry import base
from torchtitan_rl_ft.models.platform import torchtitan_cpu
from torchtitan_rl_ft.trainer.context_parallel.layout import GroupLayout, with_split_context
from torchtitan_rl_ft.trainer.model_spec import build_model_spec
from torchtitan_rl_ft.trainer.titan import ParallelDims, dist_utils


def on_ranks(count: int, function: Callable[[], Any]) -> list[Any]:
    """What `function` returns in `count` forks that form a process group."""
    with tempfile.TemporaryDirectory() as folder:

        def run(rank: int) -> None:
            torch.set_num_threads(1)
            dist.init_process_group("gloo", f"file://{folder}/store", rank=rank, world_size=count)
            torch.save(function(), Path(folder, str(rank)))
            dist.barrier()

        mp.start_processes(run, nprocs=count, start_method="fork")
        return [torch.load(Path(folder, str(rank))) for rank in range(count)]


def config_of(model: Path, seq_len: int, **parallelism: Any) -> Any:
    config = base()
    config.model_spec = build_model_spec("qwen3", "hf", str(model))
    config.hf_assets_path = str(model)
    config.training.seq_len, config.training.mixed_precision_param = seq_len, "float32"
    for name, value in parallelism.items():
        setattr(config.parallelism, name, value)
    return with_split_context(config)


def build(config: Any, **options: Any) -> tuple[Any, GroupLayout]:
    """The model of `config`, as a trainer builds it. Collective."""
    _clear_sharding_prop_cache()  # it would return the meshes of an earlier model
    layout = GroupLayout(ParallelDims.from_config(config.parallelism, dist.get_world_size()))
    dist_utils.set_spmd_backend(config.parallelism.spmd_backend)
    spec = config.model_spec
    spec.model.update_from_config(config=config)
    with torch.device("meta"):
        model = spec.model.build()
    model = spec.parallelize_fn(
        model,
        parallel_dims=layout,
        training=config.training,
        parallelism=config.parallelism,
        compile_config=config.compile,
        ac_config=config.activation_checkpoint,
        dump_folder="",
        **options,
    )
    with torch.no_grad():
        model.to_empty(device="cpu").init_states()
    torchtitan_cpu.prepare_model([model])
    return model, layout
