"""The experts that an engine has chosen for each token, which the trainer replays.

The *routes* of a position are the experts that it passed. They form one row of integers: layer
after layer, and in ascending order within a layer. A token's record has the routes of the position
that predicted it. platform/sglang_routes.py makes the engines send them in this form.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, ClassVar, override

import numpy as np

from torchtitan_rl_ft.models.architecture import Experts
from torchtitan_rl_ft.models.platform.sglang_routes import BYTE_EXPERTS, FIELD
from torchtitan_rl_ft.models.token_records.kind import RecordKind
from torchtitan_rl_ft.models.token_records.rows import Records

ROUTES = "routes"

_FROM_LAST_INPUT = -1
"""As `routed_experts_start_len`, it asks only for the positions that predict new tokens."""

_REMEDY = 'if its kernels cannot record routes, set rl.routes_from = "trainer"'


class EngineRoutes(RecordKind, frozen=True):
    """Asks an engine for its routes, and checks that a router could have chosen them.

    Attributes:
        layers: The number of layers with experts.
        dense_layers: The number of layers without experts, which come first.
        active: The number of experts that a layer chooses for a token. It is at least 2, so the
            zeros of a layer that has recorded nothing are never valid.
        count: The number of experts in a layer.
    """

    name: ClassVar[str] = ROUTES
    covers_input: ClassVar[bool] = True

    layers: int
    dense_layers: int
    active: int
    count: int

    @classmethod
    def of(cls, all_layers: int, experts: Experts) -> EngineRoutes:
        dense = experts.dense_layers
        return cls(all_layers - dense, dense, experts.active, experts.count)

    @property
    @override
    def dtype(self) -> np.dtype:
        return np.dtype(np.uint8 if self.count <= BYTE_EXPERTS else np.int16)

    @property
    @override
    def bytes_per_token(self) -> int:
        return self.layers * self.active * self.dtype.itemsize

    @override
    def request_fields(self, first_input: int | None) -> dict[str, Any]:
        start = _FROM_LAST_INPUT if first_input is None else first_input - 1
        return {"return_routed_experts": True, "routed_experts_start_len": start}

    @override
    def parse(self, meta: Mapping[str, Any], ids: Sequence[int]) -> Records:
        if not meta.get(FIELD):
            raise ValueError(f"its tokens come without their experts; {_REMEDY}")
        values = np.frombuffer(meta[FIELD], self.dtype)
        # SGLang also sends zeros for the dense layers.
        rows = values.reshape(-1, (self.dense_layers + self.layers) * self.active)
        records = Records.fixed(rows[:, self.dense_layers * self.active :])
        self._check(records.values)
        return records

    def _check(self, experts: np.ndarray) -> None:
        """Raise ValueError unless each layer in the flat array has distinct, existing experts."""
        ascending = experts[1:] > experts[:-1]
        ascending[self.active - 1 :: self.active] = True  # the next layer begins
        if ascending.all() and experts.min() >= 0 and experts.max() <= self.count - 1:
            return
        valid = (experts >= 0) & (experts <= self.count - 1)
        valid[1:] &= ascending
        choice = int(valid.argmin()) // self.active
        found = experts.reshape(-1, self.active)[choice].tolist()
        raise ValueError(
            f"layer {self.dense_layers + choice % self.layers} reports the experts {found}, not "
            f"{self.active} distinct ones out of {self.count}; {_REMEDY}"
        )
