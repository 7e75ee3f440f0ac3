"""A numbered version, and the interface through which an engine gets it."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path
from typing import Protocol

from torchtitan_rl_ft.version import Version
from torchtitan_rl_ft.weights.manifest import WeightsInvalid


@dataclass(frozen=True)
class Release:
    """Published `weights` and the number that serving gave them, `version`.

    `path` is their folder on disk. It is empty if they are in the memory of the weight servers;
    `layout_digest` and `nbytes` then describe their image.
    """

    version: int
    weights: Version
    path: str
    manifest_digest: str
    layout_digest: str = ""
    nbytes: int = 0

    @property
    def transport(self) -> str:
        """The value of `rollout.weight_transport` that it was published with."""
        return "disk" if self.path else "nixl"


class TransportFailed(Exception):
    """The release did not reach this node in time. Another attempt may succeed."""


class ReleaseSuperseded(TransportFailed):
    """A newer release exists, so this one is no longer transferred."""


class WeightsLost(WeightsInvalid):
    """No weight server holds the release. It has to be published again."""


class WeightTransport(Protocol):
    """Provides a release as a folder that the engines of one node can load."""

    async def fetch(self, release: Release, deadline_s: float) -> Path:
        """The complete folder. Cheap to call again. Raises TransportFailed, WeightsInvalid."""
        ...

    async def verify(self, release: Release, deadline_s: float) -> None:
        """Compare every byte of the folder with its manifest. Raises as `fetch`."""
        ...
