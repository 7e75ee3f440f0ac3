"""The routes of Qwen3-235B as scripted engines report them. They follow from a token's id."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from torchtitan_rl_ft.models.token_records.routes import EngineRoutes

KIND = EngineRoutes(layers=94, dense_layers=0, active=8, count=128)
WIDTH = KIND.layers * KIND.active


def first_experts(tokens: Sequence[int] | np.ndarray) -> np.ndarray:
    return (np.asarray(tokens) % (KIND.count - KIND.active)).astype(np.uint8)


def rows(tokens: Sequence[int]) -> bytes:
    steps = np.tile(np.arange(KIND.active, dtype=np.uint8), KIND.layers)
    return (first_experts(tokens)[:, None] + steps).tobytes()
