"""Hashes of tensors' bits, at the speed of the memory that holds them."""

from __future__ import annotations

from collections.abc import Mapping
from concurrent.futures import ThreadPoolExecutor

import torch
from xxhash import xxh3_64

from torchtitan_rl_ft.liveness import progress

MODULUS = 2**40  # hashes are exact in any reader of JSON
ROW_WORDS = 1024
THREADED_BYTES = 16 << 20


def tensor_hash(tensor: torch.Tensor) -> int:
    """A hash of the tensor's bits, below MODULUS."""
    if tensor.numel() == 0:
        return 0
    data = tensor.detach().contiguous().view(-1).view(torch.uint8)
    if data.device.type != "cpu":
        data = folded(data).cpu()
    hasher = xxh3_64()
    hasher.update(data.numpy().data)  # releases the GIL
    progress.advance()
    return hasher.intdigest() % MODULUS


def folded(data: torch.Tensor) -> torch.Tensor:
    """Shrink bytes on their device to the row and column sums of a matrix of 32-bit words, and the
    bytes that fill no row. Changes cancel only if they do so in every row and every column."""
    start = min(-int(data.storage_offset()) % 4, len(data))
    end = len(data) - (len(data) - start) % (4 * ROW_WORDS)
    if start == end:
        return data
    words = data[start:end].view(torch.int32).view(-1, ROW_WORDS)
    sums = [words.sum(dim, dtype=torch.int32).view(torch.uint8) for dim in (0, 1)]
    return torch.cat([data[:start], *sums, data[end:]])


def hashes(tensors: Mapping[str, torch.Tensor]) -> list[int]:
    """The hash of each tensor, in the mapping's order."""
    values = list(tensors.values())
    on_host = all(t.device.type == "cpu" for t in values)
    if not on_host or sum(t.nbytes for t in values) < THREADED_BYTES:
        return list(map(tensor_hash, values))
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
