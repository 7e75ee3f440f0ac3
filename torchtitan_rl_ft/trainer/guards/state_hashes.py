"""Hashes of tensors' bits, at the speed of the memory that holds them."""

from __future__ import annotations

import functools
import logging
import os
from collections.abc import Iterable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor

import torch
from xxhash import xxh3_64

from torchtitan_rl_ft.base.liveness import progress
from torchtitan_rl_ft.models.platform.copies import to_device, wait_for_copies

logger = logging.getLogger(__name__)

MODULUS = 2**40  # hashes are exact in any reader of JSON
ROW_WORDS = 1024
THREADED_BYTES = 16 << 20
FETCH_BYTES = 1 << 20
"""Folds leave their device in batches of this size."""


def tensor_hash(tensor: torch.Tensor) -> int:
    """A hash of the tensor's bits, below MODULUS. It depends on the kind of device."""
    return hash_each([tensor])[0]


def hash_of_copy(copy: torch.Tensor, device: torch.device) -> int:
    """The hash that a host tensor would have on `device`, computed without that device."""
    data = _bytes_of(copy)
    return _digest(data.numpy().data) if device.type == "cpu" else _hash_of_fold(data)


def hash_each(tensors: Iterable[torch.Tensor]) -> list[int]:
    """Hash tensors of the host and of one device, and wait for that device once. It keeps no large
    tensor, so a generator can make them one at a time."""
    found: list[int] = []
    sizes: dict[int, int] = {}  # of the folds, by their index in `found`
    batch: list[torch.Tensor] = []
    fetched, devices, batch_bytes = [], set(), 0
    for index, data in enumerate(map(_bytes_of, tensors)):
        found.append(_digest(data.numpy().data) if data.is_cpu else 0)
        if data.is_cpu:
            continue
        if batch_bytes >= FETCH_BYTES:
            fetched.append(torch.cat(batch).to("cpu", non_blocking=True))
            batch, batch_bytes = [], 0
        parts = _folded(data)
        sizes[index] = sum(part.nbytes for part in parts)
        batch += parts
        batch_bytes += sizes[index]
        devices.add(data.device)
    if batch:
        fetched.append(torch.cat(batch).to("cpu", non_blocking=True))
        wait_for_copies(devices)
        for index, fold in zip(sizes, torch.cat(fetched).split([*sizes.values()]), strict=True):
            found[index] = _digest(fold.numpy().data)
    return found


def hashes(tensors: Mapping[str, torch.Tensor]) -> list[int]:
    """The hash of each tensor, in the mapping's order. They are on the host and on one device."""
    together = {name: t for name, t in tensors.items() if t.is_cuda and _is_aligned(t)}
    if together and not _kernel_works(next(iter(together.values())).device):
        together = {}
    apart = {name: t for name, t in tensors.items() if name not in together}
    found = dict(zip(apart, _hash_apart(list(apart.values())), strict=True))
    if together:
        found.update(zip(together, _hash_together(list(together.values())), strict=True))
    return [found[name] for name in tensors]


def _is_aligned(tensor: torch.Tensor) -> bool:
    address = tensor.data_ptr()  # 0 if it has no memory
    return tensor.is_contiguous() and address > 0 and address % 4 == 0


def _hash_together(tensors: Sequence[torch.Tensor]) -> list[int]:
    """Hash tensors of one GPU with one kernel."""
    from torchtitan_rl_ft.trainer.guards.fold_kernel import fold_all  # a CPU needs no Triton

    folds, ranges = fold_all(tensors, ROW_WORDS)
    fetched = folds.to("cpu", non_blocking=True)
    wait_for_copies([folds.device])
    data = fetched.numpy().data
    return [_digest(data[start:end]) for start, end in ranges]


@functools.cache
def _kernel_works(device: torch.device) -> bool:
    """Whether the kernel gives the right hashes. A wrong one would convict a healthy state, or
    overlook a corrupt one, and nothing else would show that."""
    if os.environ.get("TORCHDYNAMO_DISABLE") == "1":  # this process is to compile nothing
        return False
    data = torch.arange(1 << 18, device="cpu").mul(0x9E3779B1).int().view(torch.uint8)
    sizes, copy = (len(data) - 2, 4 * ROW_WORDS, 6), to_device(data, device)
    found = _hash_together([copy[:size] for size in sizes])
    works = found == [_hash_of_fold(data[:size]) for size in sizes]
    if not works:
        logger.warning("checksums are slower: their Triton kernel is wrong on %s", device)
    return works


def _hash_apart(values: Sequence[torch.Tensor]) -> list[int]:
    if not all(t.is_cpu for t in values) or sum(t.nbytes for t in values) < THREADED_BYTES:
        return hash_each(values)
    found, remaining = [0] * len(values), enumerate(values)

    def hash_remaining(_: int) -> None:
        for index, tensor in remaining:
            found[index] = tensor_hash(tensor)

    threads = max(2, torch.get_num_threads())  # one core cannot use all of the memory's bandwidth
    with ThreadPoolExecutor(threads, "hash") as pool:
        list(pool.map(hash_remaining, range(threads)))
    return found


def platform_of(device: torch.device) -> str:
    """What decides how an update rounds. Groups with the same platform compute the same bits."""
    kind = device.type
    if kind == "cuda":
        kind = torch.cuda.get_device_name(device)
    elif kind == "cpu":
        kind = f"{torch.backends.cpu.get_cpu_capability()} with {torch.get_num_threads()} thread(s)"
    return f"{kind}, PyTorch {torch.__version__}"


def _bytes_of(tensor: torch.Tensor) -> torch.Tensor:
    if tensor.numel() == 0:
        return torch.empty(0, dtype=torch.uint8, device="cpu")
    return tensor.detach().contiguous().view(-1).view(torch.uint8)


def _hash_of_fold(data: torch.Tensor) -> int:
    return _digest(torch.cat(_folded(data)).numpy().data)


def _folded(data: torch.Tensor) -> list[torch.Tensor]:
    """Shrink bytes on their device to the row and column sums of a matrix of 32-bit words, and the
    bytes that fill no row. Changes cancel only if they do so in every row and every column."""
    size = data.nbytes
    start = min(-int(data.storage_offset()) % 4, size)
    end = size - (size - start) % (4 * ROW_WORDS)
    if start == end:
        return [data]
    words = data[start:end].view(torch.int32).view(-1, ROW_WORDS)
    sums = [words.sum(dim, dtype=torch.int32).view(torch.uint8) for dim in (0, 1)]
    return sums if end - start == size else [data[:start].clone(), *sums, data[end:].clone()]


def _digest(data: memoryview) -> int:
    hasher = xxh3_64()
    hasher.update(data)  # releases the GIL, unlike the functions of xxhash 3
    progress.advance()
    return hasher.intdigest() % MODULUS if data.nbytes else 0
