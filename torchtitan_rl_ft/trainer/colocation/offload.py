"""Moves the training state of one rank to host memory and back."""

from __future__ import annotations

import gc
from collections.abc import Callable, Iterable, Iterator

import torch

from torchtitan_rl_ft.platform.heap import trim_heap
from torchtitan_rl_ft.trainer.checkpoint.host_copy import HostCopy
from torchtitan_rl_ft.trainer.replica.shards import local_shard, reshard


class Offload:
    """Empties and refills storages in place.

    Every tensor keeps its identity, so all aliases stay valid: tied weights, FSDP's padded shards,
    the optimizer's references and cached state dicts. Between `offload` and `restore`, reading one
    of them is a memory fault. Addresses change, so a CUDA graph must not capture them. Without
    an accelerator, the CPU counts as the device.
    """

    def __init__(self) -> None:
        accelerator = torch.accelerator.current_accelerator(check_available=True)
        self._device_type = accelerator.type if accelerator is not None else "cpu"
        self._modules: list[torch.nn.Module] = []
        self._sources: list[Callable[[], Iterable[torch.Tensor]]] = []
        self._readers: list[Callable[[], None]] = []
        self.host_copy = HostCopy(dict)
        """Holds the trained state. Only the rest needs room in `_host`."""
        self._emptied: dict[torch.UntypedStorage, torch.Tensor] = {}  # with their bytes
        # Kept between turns, because faulting in new pages takes longer than the copy.
        self._host = torch.empty(0, dtype=torch.uint8, device="cpu")

    def add_modules(self, modules: Iterable[torch.nn.Module]) -> None:
        """Include the parameters, gradients and buffers of `modules`."""
        self._modules += modules

    def add_tensors(self, source: Callable[[], Iterable[torch.Tensor]]) -> None:
        """Include the tensors that `source` returns at the time of each offload."""
        self._sources.append(source)

    def add_reader(self, finish: Callable[[], None]) -> None:
        """Call `finish` before each offload. It waits for a background reader of the state."""
        self._readers.append(finish)

    def offload(self) -> int:
        """Returns the number of bytes that left the device."""
        assert not self._emptied
        for finish in self._readers:
            finish()
        reshard(self._modules)
        self._synchronize()
        storages = self._storages()
        copies = self._copy(storages)
        for storage in storages:
            _reallocate(storage, 0)
            self._emptied[storage] = copies[storage]
        gc.collect()  # TorchTitan turns automatic collection off, and cycles may hold activations
        if self._device_type == "cpu":
            trim_heap()
        else:
            torch.accelerator.empty_cache()
        return sum(map(len, self._emptied.values()))

    def restore(self) -> None:
        """Does nothing unless the state is offloaded. May be repeated after an OutOfMemoryError."""
        if not self._emptied:
            return
        for storage, copy in self._emptied.items():
            if storage.nbytes() == 0:
                _reallocate(storage, len(copy))
                _as_bytes(storage).copy_(copy)
        self._synchronize()  # healing reads the state on another stream
        self._emptied = {}

    def reserved_bytes(self) -> int:
        """What PyTorch's allocator still holds on the accelerator."""
        return 0 if self._device_type == "cpu" else torch.accelerator.memory_reserved()

    def _copy(
        self, storages: list[torch.UntypedStorage]
    ) -> dict[torch.UntypedStorage, torch.Tensor]:
        copies = {}
        # With CPU offload, the trained state is not on the device.
        if any(t.device.type == self._device_type for t in self.host_copy.live().values()):
            copies = {s: _as_bytes(copy) for s, copy in self.host_copy.by_storage().items()}
        rest = [storage for storage in storages if storage not in copies]
        sizes = [storage.nbytes() for storage in rest]
        if len(self._host) < sum(sizes):
            self._host = torch.empty(sum(sizes), dtype=torch.uint8, device="cpu")
        for storage, copy in zip(rest, self._host[: sum(sizes)].split(sizes), strict=True):
            copies[storage] = copy.copy_(_as_bytes(storage))
        return copies

    def _storages(self) -> list[torch.UntypedStorage]:
        """Each storage once. PyTorch has one Python object for each."""
        storages = (local_shard(t.detach()).untyped_storage() for t in self._tensors())
        found = {id(s): s for s in storages if s.device.type == self._device_type and s.nbytes()}
        return list(found.values())

    def _tensors(self) -> Iterator[torch.Tensor]:
        for module in self._modules:
            yield from module.parameters()
            yield from (p.grad for p in module.parameters() if p.grad is not None)
            yield from module.buffers()
        for source in self._sources:
            yield from source()

    def _synchronize(self) -> None:
        if self._device_type != "cpu":
            torch.accelerator.synchronize()


def _as_bytes(storage: torch.UntypedStorage) -> torch.Tensor:
    return torch.empty(0, dtype=torch.uint8, device=storage.device).set_(storage)


def _reallocate(storage: torch.UntypedStorage, nbytes: int) -> None:
    """Like `resize_`, which refuses a storage that NumPy has ever viewed."""
    new = torch.empty(nbytes, dtype=torch.uint8, device=storage.device).untyped_storage()
    storage._swap_data_ptr_(new)  # pyrefly: ignore[missing-attribute]
