"""Which bytes of a version's image each rank of a replica group writes.

A rank holds a shard of each tensor (plain or DTensor). A shard that is a run of consecutive
elements is written in place. A replicated shard is split among the ranks that hold it. Any other
tensor (sharded by columns) is gathered, and each of its ranks writes an equal part. So the group
writes every byte exactly once, and the work is balanced. The ranks exchange a `ShardSurvey` once.
"""

from __future__ import annotations

import functools
import hashlib
import itertools
import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any, TypeVar

import torch
from torch.distributed.tensor import DTensor
from torch.distributed.tensor.placement_types import (
    Placement,
    Replicate,
    Shard,
    _StridedShard,
    _StridedShardOffsetMode,
)

from torchtitan_rl_ft.models.architecture import is_stored_buffer
from torchtitan_rl_ft.weights.image import Image, Range, merge
from torchtitan_rl_ft.weights.tensor_files import ITEM_BYTES

DTYPES = {
    torch.float32: "F32",
    torch.float16: "F16",
    torch.bfloat16: "BF16",
    torch.float64: "F64",
}
"""As safetensors names them."""

MIN_PART_BYTES = 1 << 18
"""A replicated shard is split among its ranks only if each part has at least this size."""

T = TypeVar("T")

Run = tuple[int, int]
"""Elements [begin, end) of a tensor in row-major order."""


class ShardsUnclear(Exception):
    """The shards of a group's ranks do not add up to exactly one model."""


def dtype_of(name: str, dtype: torch.dtype) -> torch.dtype:
    """The dtype of a tensor in a version or an export whose weights have `dtype`."""
    return torch.float32 if is_stored_buffer(name) else dtype


# One tensor on one mesh -----------------------------------------------------------------------


@functools.lru_cache(maxsize=4096)
def runs(
    shape: tuple[int, ...], mesh_shape: tuple[int, ...], placements: tuple[Placement, ...]
) -> tuple[Run, ...] | None:
    """The run of elements that each rank of a mesh holds, in mesh order. None on all ranks if
    some shard is not a run or its placement is unknown: the tensor is then gathered."""
    found = []
    for coordinate in itertools.product(*map(range, mesh_shape)):
        run = _run(shape, _box(shape, mesh_shape, coordinate, placements))
        if run is None:
            return None
        found.append(run)
    copies = _replicas(mesh_shape, placements)
    covered = sum(end - begin for begin, end in found)
    return tuple(found) if covered == copies * math.prod(shape) else None


def _box(
    shape: tuple[int, ...],
    mesh_shape: tuple[int, ...],
    coordinate: tuple[int, ...],
    placements: tuple[Placement, ...],
) -> list[Sequence[int]] | None:
    """The indices that one rank holds, by dimension of the tensor."""
    box: list[Sequence[int]] = [range(size) for size in shape]
    for at, ranks, placement in zip(coordinate, mesh_shape, placements, strict=True):
        match placement:
            case _StridedShard():
                size, offsets = placement._local_shard_size_and_offset(
                    len(box[placement.dim]), ranks, at, _StridedShardOffsetMode.ALL
                )
                assert isinstance(offsets, list)
                box[placement.dim] = [box[placement.dim][i] for i in offsets[:size]]
            case Shard():
                size, offset = Shard.local_shard_size_and_offset(len(box[placement.dim]), ranks, at)
                box[placement.dim] = box[placement.dim][offset : offset + size]
            case Replicate():
                pass
            case _:
                return None
    return box


def _run(shape: tuple[int, ...], box: list[Sequence[int]] | None) -> Run | None:
    if box is None:
        return None
    if any(not indices for indices in box):
        return 0, 0
    begin = 0
    stride = 1
    inner_dims_whole = True
    for size, indices in zip(reversed(shape), reversed(box), strict=True):
        first, count = indices[0], len(indices)
        consecutive = indices[-1] - first == count - 1
        if not consecutive or (count > 1 and not inner_dims_whole):
            return None
        begin += first * stride
        stride *= size
        inner_dims_whole = inner_dims_whole and count == size
    return begin, begin + math.prod(len(indices) for indices in box)


def _replicas(mesh_shape: tuple[int, ...], placements: tuple[Placement, ...]) -> int:
    return math.prod(n for n, p in zip(mesh_shape, placements, strict=True) if p.is_replicate())


@dataclass(frozen=True)
class Placed:
    """A tensor as one rank holds it. `run` is the elements of its shard, or None if the tensor
    is gathered. `replicas` ranks of the mesh hold this shard, and this rank is number `replica` of
    them. `ranks` is the mesh; for a plain tensor it is this rank alone."""

    dtype: str
    shape: tuple[int, ...]
    run: Run | None
    replica: int
    replicas: int
    ranks: tuple[int, ...]


def placed(tensor: torch.Tensor, rank: int, cast_to: torch.dtype | None = None) -> Placed:
    """Raises ShardsUnclear."""
    if tensor.dtype not in DTYPES:
        raise ShardsUnclear(f"weights of type {tensor.dtype} cannot be published")
    dtype, shape = DTYPES[cast_to or tensor.dtype], tuple(tensor.shape)
    if not isinstance(tensor, DTensor):
        return Placed(dtype, shape, (0, tensor.numel()), 0, 1, (rank,))
    mesh = tensor.device_mesh
    ranks = tuple(mesh.mesh.flatten().tolist())
    return placed_on(dtype, shape, tuple(mesh.shape), ranks, tensor.placements, rank)


def placed_on(
    dtype: str,
    shape: tuple[int, ...],
    mesh_shape: tuple[int, ...],
    ranks: tuple[int, ...],
    placements: tuple[Placement, ...],
    rank: int,
) -> Placed:
    """`ranks` lists the mesh in mesh order."""
    place = ranks.index(rank)
    found = runs(shape, mesh_shape, placements)
    if found is None:
        return Placed(dtype, shape, None, place, len(ranks), ranks)
    replica = 0
    coordinate = _coordinate(place, mesh_shape)
    for at, size, placement in zip(coordinate, mesh_shape, placements, strict=True):
        if placement.is_replicate():
            replica = replica * size + at
    return Placed(dtype, shape, found[place], replica, _replicas(mesh_shape, placements), ranks)


def _coordinate(place: int, mesh_shape: tuple[int, ...]) -> list[int]:
    coordinate = []
    for size in reversed(mesh_shape):
        place, at = divmod(place, size)
        coordinate.append(at)
    return coordinate[::-1]


# All tensors on all ranks ---------------------------------------------------------------------


@dataclass(frozen=True)
class ShardSurvey:
    """What a rank reports to the others: a `digest` of its names, dtypes and shapes, the `specs`
    themselves if the digests differ, and for each sorted name the index into `meshes`."""

    digest: str
    meshes: tuple[tuple[int, ...], ...]
    on: tuple[int, ...]
    specs: dict[str, tuple[str, tuple[int, ...]]] | None = None

    @classmethod
    def of(cls, tensors: Mapping[str, Placed]) -> ShardSurvey:
        names = sorted(tensors)
        meshes = tuple(sorted({p.ranks for p in tensors.values()}))
        index = {mesh: i for i, mesh in enumerate(meshes)}
        text = "\n".join(f"{n}|{tensors[n].dtype}|{tensors[n].shape}" for n in names)
        digest = hashlib.sha256(text.encode()).hexdigest()
        return cls(digest, meshes, tuple(index[tensors[n].ranks] for n in names))


def specs_of(tensors: Mapping[str, Placed]) -> dict[str, tuple[str, tuple[int, ...]]]:
    return {name: (tensors[name].dtype, tensors[name].shape) for name in sorted(tensors)}


@dataclass(frozen=True)
class Part:
    """The elements `run` of a tensor, which this rank writes at byte `start` of the image. They
    begin at element `local` of its shard, or of the full tensor if that is gathered."""

    name: str
    run: Run
    local: int
    start: int


@dataclass(frozen=True)
class ShardPlan:
    """What one rank writes. `gathered` has a part, which may be empty, for every tensor that has
    to be gathered."""

    image: Image
    own: list[Part]
    gathered: list[Part]
    ranges: list[Range]

    @property
    def nbytes(self) -> int:
        return sum(end - start for start, end in self.ranges)


def make_plan(mine: Mapping[str, Placed], surveys: Sequence[ShardSurvey]) -> ShardPlan:
    """`surveys` has one entry per rank of the group. Raises ShardsUnclear."""
    specs = specs_of(mine)
    for survey in surveys:
        for name, spec in (survey.specs or {}).items():
            if specs.setdefault(name, spec) != spec:
                raise ShardsUnclear(f"ranks disagree on tensor {name}: {specs[name]} and {spec}")
    image = Image(specs)
    order = {name: i for i, name in enumerate(image.tensors)}
    meshes = _meshes_by_name(sorted(mine), surveys)
    own: list[Part] = []
    gathered: list[Part] = []
    for name in sorted(mine):
        part = _part(name, mine[name], sorted(meshes[name]), order[name], image)
        if mine[name].run is None:
            gathered.append(part)
        elif part.run[0] < part.run[1]:
            own.append(part)
    ranges = [_range(part, image) for part in (*own, *gathered) if part.run[0] < part.run[1]]
    return ShardPlan(image, own, gathered, merge(ranges))


def _meshes_by_name(
    mine: Sequence[str], surveys: Sequence[ShardSurvey]
) -> dict[str, set[tuple[int, ...]]]:
    """For each tensor of this rank, the meshes that hold a full copy of it."""
    found: dict[str, set[tuple[int, ...]]] = {name: set() for name in mine}
    for survey in surveys:
        names = mine if survey.specs is None else sorted(survey.specs)
        for name, mesh in zip(names, survey.on, strict=True):
            if name in found:
                found[name].add(survey.meshes[mesh])
    return found


def _part(
    name: str, tensor: Placed, meshes: list[tuple[int, ...]], turn: int, image: Image
) -> Part:
    item = ITEM_BYTES[tensor.dtype]
    held = tensor.run if tensor.run is not None else (0, math.prod(tensor.shape))
    copies = len(meshes) * tensor.replicas
    copy = meshes.index(tensor.ranks) * tensor.replicas + tensor.replica
    begin, end = share(held, copies, copy, turn, min_items=MIN_PART_BYTES // item)
    start = image.tensors[name].start + begin * item
    return Part(name, (begin, end), begin - held[0], start)


def share(run: Run, copies: int, copy: int, turn: int, min_items: int) -> Run:
    """The part of `run` that rank `copy` of `copies` replicas writes. If equal parts would be too
    small, the replica that `turn` selects writes everything."""
    begin, end = run
    length = end - begin
    if length < copies * min_items:
        return run if turn % copies == copy else (begin, begin)
    return begin + length * copy // copies, begin + length * (copy + 1) // copies


def _range(part: Part, image: Image) -> Range:
    item = ITEM_BYTES[image.tensors[part.name].dtype]
    return part.start, part.start + (part.run[1] - part.run[0]) * item


def check_cover(image: Image, written: Sequence[int]) -> None:
    """`written` is the number of bytes per rank. Raises ShardsUnclear."""
    needed = image.nbytes - len(image.header)
    if sum(written) != needed:
        raise ShardsUnclear(
            f"this sharding is not supported: the ranks would write {sum(written)} bytes "
            f"instead of {needed}"
        )


Gather = Callable[[Any], list[Any]]
"""Every rank's value, by rank, on all ranks (GroupLink.gather)."""


def plan_of(
    tensors: Mapping[str, torch.Tensor], rank: int, gather: Gather, dtype: torch.dtype | None = None
) -> ShardPlan:
    """The plan for an image in `dtype`, by default that of the tensors. Collective over the group.
    Raises ShardsUnclear, on all ranks or none."""

    def place() -> dict[str, Placed]:
        return {n: placed(t, rank, dtype_of(n, dtype or t.dtype)) for n, t in tensors.items()}

    mine = _agreed(gather, place)
    survey = ShardSurvey.of(mine)
    surveys = gather(survey)
    if len({s.digest for s in surveys}) > 1:
        surveys = gather(replace(survey, specs=specs_of(mine)))
    plan = _agreed(gather, lambda: make_plan(mine, surveys))
    check_cover(plan.image, gather(plan.nbytes))
    return plan


def _agreed(gather: Gather, work: Callable[[], T]) -> T:
    """Return `work()`. If it raises ShardsUnclear on any rank, raise that on all ranks."""
    found, problem = None, ""
    try:
        found = work()
    except ShardsUnclear as e:
        problem = str(e)
    problems = [p for p in gather(problem) if p]
    if problems:
        raise ShardsUnclear(problems[0])
    assert found is not None
    return found


def local_tensor(tensor: torch.Tensor) -> torch.Tensor:
    """This rank's shard, not a copy."""
    return (tensor._local_tensor if isinstance(tensor, DTensor) else tensor).detach()
