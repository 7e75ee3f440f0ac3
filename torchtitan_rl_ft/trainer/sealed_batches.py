"""A placeholder for the data loader that TorchTitan requires."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any, override

import torch

from torchtitan_rl_ft.trainer.titan import BaseDataLoader


class SealedBatchLoader(BaseDataLoader):
    """Yields nothing and has no state. The loop fetches each batch from the journal, which also
    owns the data position."""

    @dataclass(kw_only=True, slots=True)
    class Config(BaseDataLoader.Config):
        pass

    def __init__(self, config: Config, **kwargs: Any) -> None:
        self.config = config

    @override
    def __iter__(self) -> Iterator[tuple[dict[str, torch.Tensor], torch.Tensor]]:
        return iter(())

    @override
    def state_dict(self) -> dict[str, Any]:
        return {}

    @override
    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        pass
