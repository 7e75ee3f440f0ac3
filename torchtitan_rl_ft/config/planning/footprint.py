"""The memory that one role takes, as the estimates of trainers and engines report it."""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from typing import Self

from torchtitan_rl_ft.config.planning.engine_options import GIB

GPU_PROCESS = 3 * GIB
"""The host memory of a process that has loaded CUDA's libraries."""


@dataclass(frozen=True)
class Memory:
    """Bytes by what they hold. On the CPU everything is host memory."""

    device: dict[str, int] = field(default_factory=dict)
    """On each GPU."""

    host: dict[str, int] = field(default_factory=dict)

    beside: int = 0
    """What an engine that stays on a trainer's GPU holds of it."""

    @property
    def device_bytes(self) -> int:
        return sum(self.device.values())

    @property
    def host_bytes(self) -> int:
        return sum(self.host.values())

    def part(self, nodes: int) -> Self:
        """What one of a role's `nodes` holds."""
        return replace(self, host={name: size // nodes for name, size in self.host.items()})
