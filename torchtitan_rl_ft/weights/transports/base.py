"""A numbered version, and the interface through which an engine gets it."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path
from typing import Protocol

from torchtitan_rl_ft.base.version import Version
from torchtitan_rl_ft.weights.manifest import WeightsInvalid


@dataclass(frozen=True)
class NumberedVersion:
    """A published version and the number that serving gave it.

    `path` is its folder on disk. It is empty if the version is in the memory of the weight servers.
    """

    number: int
    version: Version
    path: str
    manifest_digest: str

    @property
    def transport(self) -> str:
        """The value of `rollout.weight_transport` that it was published with."""
        return "disk" if self.path else "memory"


class TransportFailed(Exception):
    """The version did not reach this node in time. Another attempt may succeed."""


class VersionSuperseded(TransportFailed):
    """A newer version exists, so this one is no longer transferred."""


class WeightsLost(WeightsInvalid):
    """No weight server holds the version. It has to be published again."""


class WeightTransport(Protocol):
    """Provides a version as a folder that the engines of one node can load."""

    async def fetch(self, numbered: NumberedVersion, deadline_s: float) -> Path:
        """The complete folder. Cheap to call again. Raises TransportFailed, WeightsInvalid."""
        ...

    async def verify(self, numbered: NumberedVersion, deadline_s: float) -> None:
        """Compare every byte of the folder with its manifest. Raises as `fetch`."""
        ...
