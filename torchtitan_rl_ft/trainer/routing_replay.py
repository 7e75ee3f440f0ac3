"""Routing replay: the trainer uses the experts that each token passed when it was sampled.

Normally the engine has recorded them, and they come with the batch:

    the batch's records -- packing.pack --> MicroBatch -- Replay.applied --> every pass

If the engines cannot record them, the trainer records its own choice before the batch's first
update, and replays that in the later ones. These `Routes` last for one attempt, so no checkpoint or
heal carries them:

    pass for the old log-probs -- Routers.take ---> Routes.record      on the host, by sample
    training pass <------------- Replay.applied --- Routes.added_to

Dimension key: S positions of a micro-batch, T those that this rank routes, N routers, K experts of
a token.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Callable
from contextlib import AbstractContextManager
from pathlib import Path
from typing import Any

import numpy as np
import torch

from torchtitan_rl_ft.models.platform.copies import to_device
from torchtitan_rl_ft.models.routing import FREE, Routers
from torchtitan_rl_ft.models.size import read_dimensions
from torchtitan_rl_ft.trainer.context_parallel.part import ContextPart, part_of
from torchtitan_rl_ft.trainer.losses.micro_batch import MicroBatch
from torchtitan_rl_ft.trainer.titan import ParallelDims

ELSEWHERE = -1
"""The slot of a position that another rank routes."""


@dataclasses.dataclass(frozen=True)
class Replay:
    """The trained model's routers, and the positions of a micro-batch that they see on this
    rank."""

    routers: Routers
    part: ContextPart = ContextPart()
    piece: int = 0
    pieces: int = 1
    """With expert parallelism, each tensor-parallel rank routes one piece of `part`."""

    def positions(self, micro_batch: MicroBatch) -> range:
        own = range(self.part.rank, len(micro_batch.ends_S), self.part.degree)
        size = len(own) // self.pieces
        return own[self.piece * size : (self.piece + 1) * size]

    def applied(
        self, micro_batch: MicroBatch, device: torch.device
    ) -> AbstractContextManager[None]:
        """Return the context in which the routers use the routes of `micro_batch`. They choose
        freely at the positions that have none."""
        if micro_batch.engine_routes_SW is not None:
            own = self.positions(micro_batch)
            rows = micro_batch.engine_routes_SW[own.start : own.stop : own.step].copy()
            routes_TNK = self.routers.from_engine(to_device(torch.from_numpy(rows), device))
            return self.routers.replaying(routes_TNK)
        if micro_batch.routes_TNK is not None:
            return self.routers.replaying(to_device(micro_batch.routes_TNK, device))
        return self.free(micro_batch, device)

    def free(self, micro_batch: MicroBatch, device: torch.device) -> AbstractContextManager[None]:
        """Return the context in which the routers choose all experts of `micro_batch`."""
        return self.routers.replaying(self.routers.free(len(self.positions(micro_batch)), device))


def build_replay(config: Any, model: torch.nn.Module, layout: ParallelDims) -> Replay | None:
    """None if the trainer's `config` leaves nothing to replay. Raises ModelConfigError."""
    rl = config.rl
    if not rl.routing_replay or (rl.routes_from == "trainer" and rl.updates_per_batch == 1):
        return None
    dimensions = read_dimensions(Path(config.hf_assets_path))
    if dimensions is None or dimensions.experts is None:
        return None
    routers, part = Routers(model, dimensions.experts), part_of(model)
    if layout.ep_enabled and layout.tp_enabled:
        return Replay(routers, part, layout.get_mesh("tp").get_local_rank(), layout.tp)
    return Replay(routers, part)


class Routes:
    """The experts that this rank has chosen for the tokens of one update.

    They are kept by sample, because a lack of memory can divide the samples into other
    micro-batches before they are trained. Samples with a common prefix point to the same entries.
    """

    def __init__(self, positions: Callable[[MicroBatch], range]) -> None:
        self._positions = positions
        self._samples: dict[int, tuple[np.ndarray, np.ndarray]] = {}
        """The routes [T, N, K] of the sample's micro-batch, and its inputs' slots in them."""

    def record(self, micro_batch: MicroBatch, chosen_TNK: torch.Tensor) -> None:
        routes_TNK = chosen_TNK.numpy().copy()  # not in pinned memory
        slots_S = self._slots(micro_batch)
        for sample, path in zip(micro_batch.samples.tolist(), micro_batch.paths, strict=True):
            self._samples[sample] = routes_TNK, slots_S[path]

    def added_to(self, micro_batch: MicroBatch) -> MicroBatch:
        """`micro_batch` with the routes of its samples. Padding is routed freely."""
        if not len(micro_batch.samples):
            return micro_batch
        recorded = [self._samples[sample] for sample in micro_batch.samples.tolist()]
        shape = len(self._positions(micro_batch)), *recorded[0][0].shape[1:]
        routes_TNK, open_S = np.full(shape, FREE, np.int16), self._slots(micro_batch)
        for path, (source_TNK, slots) in zip(micro_batch.paths, recorded, strict=True):
            wanted = open_S[path] != ELSEWHERE
            # Only a group of one rank changes its micro-batches within an attempt
            # (memory/savings.py).
            assert (slots[wanted] != ELSEWHERE).all(), "another rank has recorded these routes"
            routes_TNK[open_S[path[wanted]]] = source_TNK[slots[wanted]]
            open_S[path] = ELSEWHERE  # a shared prefix is copied once
        return dataclasses.replace(micro_batch, routes_TNK=torch.from_numpy(routes_TNK))

    def _slots(self, micro_batch: MicroBatch) -> np.ndarray:
        """For each position, its index among those that this rank routes."""
        own, slots_S = (
            self._positions(micro_batch),
            np.full(len(micro_batch.ends_S), ELSEWHERE, np.int32),
        )
        slots_S[own.start : own.stop : own.step] = np.arange(len(own))
        return slots_S
