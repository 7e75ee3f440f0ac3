"""Which ranks of a replica group share a micro-batch, and the model that splits it among them."""

from __future__ import annotations

import dataclasses
from typing import Any, override

from torch.distributed.device_mesh import DeviceMesh, init_device_mesh

from torchtitan_rl_ft.trainer.context_parallel.attention import exchange_heads
from torchtitan_rl_ft.trainer.context_parallel.part import ContextPart
from torchtitan_rl_ft.trainer.replica.shards import DataParallel
from torchtitan_rl_ft.trainer.titan import ParallelDims, Trainer


class GroupLayout(ParallelDims):
    """TorchTitan's degrees with `cp` folded into `dp_shard`. `asked` has the job's own."""

    def __init__(self, asked: ParallelDims) -> None:
        """Collective over the group. `asked` has not built its meshes."""
        super().__init__(**vars(asked) | {"dp_shard": asked.dp_shard * asked.cp, "cp": 1})
        self.asked = asked
        self._own_meshes: dict[str, DeviceMesh] = {}
        if asked.cp_enabled:
            mesh = init_device_mesh(
                self.world_mesh.device_type,
                (asked.dp_replicate * asked.dp_shard, asked.cp, asked.tp),
                mesh_dim_names=("data", "context", "tensor"),
            )
            self._own_meshes = {name: mesh[name] for name in ("data", "context")}

    def data_parallel(self) -> DataParallel:
        """This rank among those that compute other micro-batches."""
        if not self.asked.dp_enabled:
            return DataParallel()
        mesh = self._own_meshes["data"] if self.asked.cp_enabled else self.get_mesh("batch")
        return DataParallel(mesh.get_local_rank(), mesh.size(), mesh.get_group())

    def split_context(self, model: Any) -> None:
        """Call this before tensor parallelism, which wraps each layer's forward method."""
        mesh = self._own_meshes["context"]
        model.context_part = ContextPart(mesh.get_local_rank(), mesh.size(), mesh.get_group())
        for name, module in model.named_modules():
            if name.endswith("inner_attention"):
                exchange_heads(module, mesh.get_group())

    @override
    def get_all_one_dimensional_meshes(self) -> dict[str, DeviceMesh]:
        """TorchTitan applies comm.train_timeout_seconds to these."""
        return super().get_all_one_dimensional_meshes() | self._own_meshes

    @property
    @override
    def non_data_parallel_size(self) -> int:
        """The ranks that count the same tokens."""
        return self.asked.non_data_parallel_size


def with_split_context(config: Trainer.Config) -> Any:
    """Return a trainer's config whose models honour the context-parallel degree."""
    spec = config.model_spec
    if spec is None or config.parallelism.context_parallel_degree == 1:
        return config

    def parallelize(model: Any, *, parallel_dims: GroupLayout, **settings: Any) -> Any:
        parallel_dims.split_context(model)
        return spec.parallelize_fn(model, parallel_dims=parallel_dims, **settings)

    splitting = dataclasses.replace(spec, parallelize_fn=parallelize)
    return dataclasses.replace(config, model_spec=splitting)
