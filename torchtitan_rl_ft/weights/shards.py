"""Plans which bytes of a version's safetensors file (its *image*) each trainer rank writes.

Each rank holds a shard of each tensor (plain or DTensor). There are three cases:

* A shard that is a *run* of consecutive elements is written directly, without communication.
* If several ranks hold the same run, they divide it among themselves.
* Any other tensor, such as one sharded by columns, is gathered. Each of its ranks then writes an
  equal part.

The group thus writes every byte exactly once, and the work is balanced. `plan_of` makes the plan
from one exchange of `ShardSurvey`s, and shard_writer.py carries it out.
"""

from __future__ import annotations

import functools
import hashlib
import itertools
import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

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
"""The dtypes that can be published, each with its name in the safetensors format."""

MIN_PART_BYTES = 1 << 18
"""Ranks that hold the same shard divide it only if each of them gets at least this many bytes."""


Run = tuple[int, int]
"""The consecutive elements [begin, end) of a tensor, counted in row-major order."""


class ShardsUnclear(Exception):
    """The ranks' shards cannot be written as one model: they disagree, overlap, leave a gap, or
    have an unsupported dtype."""


def dtype_of(name: str, dtype: torch.dtype) -> torch.dtype:
    """Return the dtype of the tensor `name` in a version or export whose weights use `dtype`.

    Stored buffers, such as a router's bias, always stay in float32 to keep their values exact.
    """
    return torch.float32 if is_stored_buffer(name) else dtype


# One tensor on one mesh -----------------------------------------------------------------------


@functools.lru_cache(maxsize=4096)
def runs(
    shape: tuple[int, ...], mesh_shape: tuple[int, ...], placements: tuple[Placement, ...]
) -> tuple[Run, ...] | None:
    """Return the run of a tensor's elements that each rank of a device mesh holds, in mesh order.

    Return None if some rank's shard is not one run, or if a placement is not supported. The tensor
    must then be gathered. All ranks get the same result.
    """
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
    """Return the indices that the rank at `coordinate` holds along each dimension of the tensor.

    Return None if a placement is neither a shard nor a replica.
    """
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
    """Return the row-major range of the elements that `box` selects, or None if they are not
    consecutive. `box` has the selected indices along each dimension."""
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
    """Return how many ranks of the mesh hold each shard."""
    return math.prod(n for n, p in zip(mesh_shape, placements, strict=True) if p.is_replicate())


@dataclass(frozen=True)
class Placed:
    """Describes which part of one tensor a rank holds."""

    dtype: str
    shape: tuple[int, ...]
    run: Run | None
    """The elements in this rank's shard, or None if the tensor has to be gathered."""

    replica: int
    """This rank's index among the ranks that hold the same elements."""

    replicas: int
    """The number of ranks in the mesh that hold the same elements. For a tensor that is gathered,
    that is all of them."""

    ranks: tuple[int, ...]
    """The ranks of the tensor's device mesh, or only this rank for a plain tensor."""


def placed(tensor: torch.Tensor, rank: int, cast_to: torch.dtype | None = None) -> Placed:
    """Describe the part of `tensor` that `rank` holds, in the dtype `cast_to` if one is given.

    Raises ShardsUnclear if the tensor's dtype cannot be published.
    """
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
    """Describe the part of a DTensor that `rank` holds, given its mesh and its placements.

    `ranks` lists the ranks of the mesh in row-major order.
    """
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
    """Convert a row-major position in the mesh into one index for each mesh dimension."""
    coordinate = []
    for size in reversed(mesh_shape):
        place, at = divmod(place, size)
        coordinate.append(at)
    return coordinate[::-1]


# All tensors on all ranks ---------------------------------------------------------------------


@dataclass(frozen=True)
class ShardSurvey:
    """What a rank tells the others about its tensors, so that they can divide the writing."""

    digest: str
    """A hash of the names, dtypes and shapes of this rank's tensors."""

    meshes: tuple[tuple[int, ...], ...]
    """The distinct device meshes of this rank's tensors, each as a tuple of ranks."""

    on: tuple[int, ...]
    """For each tensor, in the order of the sorted names, the index of its mesh in `meshes`."""

    specs: dict[str, tuple[str, tuple[int, ...]]] | None = None
    """Each tensor's dtype and shape, by name. They are sent only if the ranks' digests differ."""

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
    """The piece of one tensor that this rank writes."""

    name: str
    run: Run
    """The elements to write, counted within the full tensor."""

    local: int
    """Where `run` begins in this rank's shard, or in the full tensor if that is gathered."""

    start: int
    """The byte offset in the safetensors file at which the first element is written."""


@dataclass(frozen=True)
class ShardPlan:
    """Everything that one rank writes into a version's safetensors file, whose layout is
    `image`."""

    image: Image
    own: list[Part]
    """The parts that this rank writes directly from its own shards."""

    gathered: list[Part]
    """One part for each tensor that has to be gathered. A part may be empty, because this rank must
    join the all-gather even if it writes nothing."""

    ranges: list[Range]
    """The byte ranges of the safetensors file that all these parts cover."""

    @property
    def nbytes(self) -> int:
        return sum(end - start for start, end in self.ranges)


def make_plan(mine: Mapping[str, Placed], surveys: Sequence[ShardSurvey]) -> ShardPlan:
    """Return this rank's plan, from its own tensors (`mine`) and the survey of every rank.

    Raises ShardsUnclear if the ranks disagree on the dtype or the shape of a tensor.
    """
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
    """Return, for each of this rank's tensors, all device meshes that hold a full copy of it."""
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
    """Return the part of a tensor that this rank writes.

    The rank divides its elements with all ranks that hold the same ones, in any of the `meshes`.
    A small tensor is written whole by one of those ranks. `turn`, the tensor's position in the
    file, chooses that rank, so that the ranks take turns.
    """
    item = ITEM_BYTES[tensor.dtype]
    held = tensor.run if tensor.run is not None else (0, math.prod(tensor.shape))
    copies = len(meshes) * tensor.replicas
    copy = meshes.index(tensor.ranks) * tensor.replicas + tensor.replica
    begin, end = share(held, copies, copy, turn, min_items=MIN_PART_BYTES // item)
    start = image.tensors[name].start + begin * item
    return Part(name, (begin, end), begin - held[0], start)


def share(run: Run, copies: int, copy: int, turn: int, min_items: int) -> Run:
    """Divide `run` equally among `copies` ranks, and return the part of rank number `copy`.

    If the parts would have fewer than `min_items` elements, rank `turn % copies` gets the whole
    run, and the others get an empty one.
    """
    begin, end = run
    length = end - begin
    if length < copies * min_items:
        return run if turn % copies == copy else (begin, begin)
    return begin + length * copy // copies, begin + length * (copy + 1) // copies


def _range(part: Part, image: Image) -> Range:
    item = ITEM_BYTES[image.tensors[part.name].dtype]
    return part.start, part.start + (part.run[1] - part.run[0]) * item


def check_cover(image: Image, written: Sequence[int]) -> None:
    """Raise ShardsUnclear unless the ranks' bytes add up to exactly the size of all tensors.

    `written` has the number of bytes that each rank would write.
    """
    needed = image.nbytes - len(image.header)
    if sum(written) != needed:
        raise ShardsUnclear(
            f"this sharding is not supported: the ranks would write {sum(written)} bytes "
            f"instead of {needed}"
        )


Gather = Callable[[Any], list[Any]]
"""A collective that returns the list of all ranks' values on each rank (`GroupLink.gather`)."""


def plan_of(
    tensors: Mapping[str, torch.Tensor], rank: int, gather: Gather, dtype: torch.dtype | None = None
) -> ShardPlan:
    """Agree with the other ranks on who writes which bytes, and return the plan of `rank`.

    All ranks of the group must call this together. The file has the given `dtype`, or by default
    that of the tensors. Raises ShardsUnclear, either on all ranks or on none.
    """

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


def _agreed[T](gather: Gather, work: Callable[[], T]) -> T:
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
    """Return this rank's shard of a DTensor, or a whole plain tensor, without copying it."""
    return (tensor._local_tensor if isinstance(tensor, DTensor) else tensor).detach()
