"""A second device, "sim", that computes on the CPU and is as strict as a GPU.

It is torch's PrivateUse1 backend, written in Python, so `.to(device)`, factories, autograd and
threads behave as with CUDA. These raise:

* an operation that mixes host and device tensors, except those that CUDA allows;
* `.numpy()` of a device tensor;
* a collective on a host tensor, in any group that would be NCCL's on GPUs.

`install` cannot be undone, so it needs a process of its own. A trainer probe with PROBE_DEVICE in
its environment trains on the device. It has no streams, so FSDP is left out: the ranks of a group
hold whole models and do not sum their gradients.
"""

from __future__ import annotations

import dataclasses
import functools
import sys
from collections.abc import Callable
from typing import Any

import torch
import torch.distributed as dist
from torch.utils import backend_registration
from torch.utils._pytree import tree_leaves, tree_map_only

NAME = "sim"
aten = torch.ops.aten
FACTORIES = ("empty.memory_format", "empty_strided", "arange", "arange.start", "arange.start_step")
COPIES = (aten.copy_, aten._foreach_copy_)
TAKE_HOST_INDICES = (aten.index, aten.index_put, aten.index_put_, aten._index_put_impl_)
COLLECTIVES = ("all_reduce", "all_gather", "all_gather_into_tensor", "all_to_all_single")
COLLECTIVES += ("broadcast", "reduce", "reduce_scatter_tensor")
OBJECT_COLLECTIVES = ("all_gather_object", "broadcast_object_list")
NO_BACKEND = "No backend type associated with device type cpu"

_kernels: list[torch.library.Library] = []


class DeviceTensor(torch.Tensor):
    host: torch.Tensor
    __torch_function__ = torch._C._disabled_torch_function_impl

    def __new__(cls, host: torch.Tensor) -> DeviceTensor:
        made = torch.Tensor._make_wrapper_subclass(
            cls,
            host.shape,
            strides=host.stride(),
            storage_offset=host.storage_offset(),
            dtype=host.dtype,
            device=torch.device(NAME, 0),
        )
        made.host = host
        return made

    def __repr__(self) -> str:
        return f"{NAME}({self.host!r})"

    def numpy(self, **_: Any) -> Any:
        raise TypeError(f"can't convert {NAME}:0 device type tensor to numpy")

    def tolist(self) -> Any:
        return self.host.tolist()

    def untyped_storage(self) -> torch.UntypedStorage:
        return self.host.untyped_storage()

    def data_ptr(self) -> int:
        return self.host.data_ptr()

    @classmethod
    def __torch_dispatch__(cls, op: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = dict(kwargs or {})
        _require_one_device(op, args, kwargs)
        leaves_device = (target := kwargs.get("device")) is not None and target.type != NAME
        if target is not None and not leaves_device:
            kwargs["device"] = torch.device("cpu")
        given = {id(_unwrap(t)): t for t in tree_leaves((args, kwargs)) if torch.is_tensor(t)}
        result = op(*_unwrap(args), **_unwrap(kwargs))
        if leaves_device:
            return result
        if op._schema.is_mutable:
            return tree_map_only(torch.Tensor, lambda t: given.get(id(t), cls(t)), result)
        return tree_map_only(torch.Tensor, cls, result)


def _unwrap(tree: Any) -> Any:
    return tree_map_only(DeviceTensor, lambda t: t.host, tree)


def _on_host(tree: Any) -> list[torch.Tensor]:
    return [t for t in tree_leaves(tree) if torch.is_tensor(t) and t.is_cpu]


def _require_one_device(op: Any, args: Any, kwargs: Any) -> None:
    """CUDA takes host tensors as the other end of a copy, as indices, and as scalar operands."""
    if op.overloadpacket in COPIES:
        return
    if op.overloadpacket in TAKE_HOST_INDICES:
        args = (args[0], *args[2:])
    written = op._schema.is_mutable and _on_host(kwargs.get("out", args[0]))
    scalars_allowed = op.overloadpacket not in (aten.cat, aten.stack)
    if written or any(t.dim() or not scalars_allowed for t in _on_host((args, kwargs))):
        raise RuntimeError(f"Expected all tensors to be on the same device in {op}: {NAME} and cpu")


class _Module(backend_registration._DummyBackendModule):
    """`torch.sim`. It denies being available, so that libraries ask for no streams."""

    def is_available(self) -> bool:
        return False

    def get_rng_state(self, device: Any = None) -> torch.Tensor:
        return torch.get_rng_state()

    def set_rng_state(self, state: torch.Tensor, device: Any = None) -> None:
        torch.set_rng_state(state)

    def get_amp_supported_dtype(self) -> list[torch.dtype]:
        return [torch.bfloat16, torch.float16]


def install() -> torch.device:
    backend_registration._setup_privateuseone_for_python_backend(NAME, _Module())
    library = torch.library.Library("aten", "IMPL")
    for name in FACTORIES:
        packet, _, overload = name.partition(".")
        op = getattr(getattr(aten, packet), overload or "default")
        library.impl(name, functools.partial(_create, op), "PrivateUse1")
    library.impl("_copy_from", _copy_from, "PrivateUse1")
    _kernels.append(library)
    return torch.device(NAME, 0)


def _create(op: Any, *args: Any, **kwargs: Any) -> DeviceTensor:
    return DeviceTensor(op(*args, **kwargs | {"device": torch.device("cpu")}))


def _copy_from(source: torch.Tensor, target: torch.Tensor, non_blocking: bool = False) -> Any:
    """`torch.tensor(..., device=...)` copies without asking the subclass."""
    _unwrap(target).copy_(_unwrap(source))
    return target


def reject_host_collectives() -> None:
    """Make the gloo groups of this process stand for NCCL's, except those that ask for gloo."""
    from torchft.process_group import ProcessGroupWrapper

    asked_for_gloo: list[Any] = []
    new_group = dist.new_group

    def noted_group(*args: Any, **kwargs: Any) -> Any:
        group = new_group(*args, **kwargs)
        if kwargs.get("backend") == "gloo":
            asked_for_gloo.append(group)
        return group

    def strict(call: Callable[..., Any]) -> Callable[..., Any]:
        def checked(*args: Any, **kwargs: Any) -> Any:
            if kwargs.get("group") not in asked_for_gloo and _on_host((args, kwargs)):
                raise RuntimeError(NO_BACKEND)
            return call(*_unwrap(args), **_unwrap(kwargs))

        return checked

    def off_the_device(call: Callable[..., Any]) -> Callable[..., Any]:
        def checked(*args: Any, **kwargs: Any) -> Any:
            own = sys._getframe(1).f_globals["__name__"].startswith("torchtitan_rl_ft.")
            assert not own or kwargs.get("group") in asked_for_gloo, "objects sent over NCCL"
            return call(*args, **kwargs)

        return checked

    dist.new_group = noted_group
    dist.get_backend = lambda group=None: "gloo" if group in asked_for_gloo else "nccl"
    for name in COLLECTIVES:
        setattr(dist, name, strict(getattr(dist, name)))
    for name in OBJECT_COLLECTIVES:
        setattr(dist, name, off_the_device(getattr(dist, name)))
    for name in ("allreduce", "alltoall_base"):
        setattr(ProcessGroupWrapper, name, strict(getattr(ProcessGroupWrapper, name)))


def train_on_device() -> None:
    """Make the trainer of this process build its models on the device."""
    from torchtitan.tools import utils

    from torchtitan_rl_ft.trainer import rl_trainer

    device = install()
    reject_host_collectives()
    to_empty = torch.nn.Module.to_empty
    torch.nn.Module.to_empty = lambda self, **kwargs: to_empty(self, **kwargs | {"device": device})
    utils.get_local_device = lambda: device

    def without_fsdp(config: Any) -> Any:
        whole = functools.partial(config.model_spec.parallelize_fn, skip_dp=True)
        spec = dataclasses.replace(config.model_spec, parallelize_fn=whole)
        return dataclasses.replace(config, model_spec=spec)

    rl_trainer.without_needless_fsdp = without_fsdp
