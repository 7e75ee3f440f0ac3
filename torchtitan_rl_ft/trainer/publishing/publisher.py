"""Publishes the live parameters as a policy version, through shared memory or the disk.

Only the group that holds the ledger's publish duty writes. If it dies or freezes halfway, the
ledger gives the duty to another group, which writes the version again.
"""

from __future__ import annotations

from dataclasses import dataclass
from http import HTTPStatus
from pathlib import Path
from typing import Any, Literal

import msgspec
import torch
from torchtitan.components.checkpoint import ModelWrapper
from torchtitan.protocols.state_dict_adapter import BaseStateDictAdapter

from torchtitan_rl_ft.rpc.client import RoleClient, RoleRefused, RoleUnreachable
from torchtitan_rl_ft.run_folder import RunFolder
from torchtitan_rl_ft.session_folder import Owner
from torchtitan_rl_ft.trainer.group_link import GroupLink
from torchtitan_rl_ft.trainer.publishing.uploads import Uploader
from torchtitan_rl_ft.version import Version
from torchtitan_rl_ft.weights.messages import Published, PublishRequest, ReserveRequest, Upload
from torchtitan_rl_ft.weights.publisher import NonFiniteWeights, publish

REQUEST_DEADLINE_S = 60.0
SERVING_DEADLINE_S = 55.0
"""Serving gives up first, so that its answer can say why."""


class LiveWeights:
    """The parameters of the model, by their Hugging Face names."""

    def __init__(self, model_parts: list[torch.nn.Module], adapter: BaseStateDictAdapter) -> None:
        self._model, self._adapter = ModelWrapper(model_parts), adapter

    def tensors(self) -> dict[str, torch.Tensor]:
        """Plain tensors or DTensors. They are copies only where the adapter makes one."""
        return self._adapter.to_hf(self._model.state_dict())


class Announcer:
    """Sends a group's requests to serving from rank 0, and shares the answers with all ranks.

    Both methods raise RoleUnreachable on all ranks, and RoleRefused.
    """

    def __init__(self, serving: RoleClient, link: GroupLink) -> None:
        self._serving, self._link = serving, link
        owner = Owner.from_environment()
        self._attempt = owner.attempt if owner is not None else None

    def reserve(self, step: int, nbytes: int, nodes: list[int]) -> list[Upload] | None:
        """None if serving does not have the route: it is a kept session of an earlier release."""
        request = ReserveRequest(step, nbytes, nodes, SERVING_DEADLINE_S, self._attempt)
        return msgspec.convert(self._post("/v1/reserve", request, True), list[Upload] | None)

    def announce(self, version: Version, **weights: Any) -> int:
        """`weights` are fields of `PublishRequest`. Returns the version's number."""
        request = PublishRequest(
            step=version.step,
            token=version.history_id,
            deadline_s=SERVING_DEADLINE_S,
            attempt=self._attempt,
            **weights,
        )
        return msgspec.convert(self._post("/v1/publish", request), Published).version

    def _post(self, route: str, request: msgspec.Struct, optional: bool = False) -> Any:
        def post() -> tuple[Any, str | None]:
            body = msgspec.to_builtins(request)
            try:
                return self._serving.post(route, body, deadline_s=REQUEST_DEADLINE_S), None
            except RoleUnreachable as e:
                return None, str(e)
            except RoleRefused as e:
                if e.status == HTTPStatus.SERVICE_UNAVAILABLE:
                    return None, str(e)
                if optional and e.status == HTTPStatus.NOT_FOUND:
                    return None, None
                raise

        answer, problem = self._link.ask(post)
        if problem is not None:
            raise RoleUnreachable(problem)
        return answer


@dataclass(frozen=True)
class PublishSettings:
    """An unresolved `transport` of "auto" means "disk". With `sync` the next batch must come from
    the new version, so a publish waits for all weight servers."""

    transport: Literal["auto", "disk", "nixl"]
    assets: Path
    buffer_bytes: int
    replica_id: int
    sync: bool


class PolicyPublisher:
    """All ranks of the group call `publish` together."""

    def __init__(
        self,
        settings: PublishSettings,
        weights: LiveWeights,
        serving: RoleClient,
        link: GroupLink,
        run: RunFolder,
    ) -> None:
        self._settings, self._weights, self._link, self._run = settings, weights, link, run
        self._announcer = Announcer(serving, link)
        self._uploader = Uploader(link, settings.buffer_bytes)
        self._nodes: list[int] = []

    def publish(self, version: Version) -> int:
        """Returns the number that serving gave to this version. Does not wait for engines.

        Raises NonFiniteWeights, ShardsUnclear, OSError, RoleUnreachable (try again), RoleRefused.
        """
        tensors, settings = self._weights.tensors(), self._settings
        if settings.transport != "nixl" or not (uploads := self._reserve(version, tensors)):
            return self._publish_folder(version, tensors)
        manifest, written = self._uploader.write(tensors, version, uploads)
        return self._announcer.announce(
            version,
            manifest=manifest,
            uploads=written,
            writer=f"trainer-{settings.replica_id}",
            wait_relays="all" if settings.sync else "first",
        )

    def _reserve(self, version: Version, tensors: dict[str, torch.Tensor]) -> list[Upload] | None:
        """On one host, rank r of group g counts as being on node g + r."""
        self._nodes = self._nodes or self._link.gather(self._settings.replica_id + self._link.rank)
        nbytes = self._uploader.plan(tensors).image.nbytes
        return self._announcer.reserve(version.step, nbytes, self._nodes)

    def _publish_folder(self, version: Version, tensors: dict[str, torch.Tensor]) -> int:
        target = self._run.weights / f"step-{version.step}-{version.history_id[:8]}"
        manifest, non_finite = None, None
        try:
            manifest = publish(
                tensors,
                version,
                target=target,
                assets=self._settings.assets,
                writer=self._link.is_leader,
                buffer_bytes=self._settings.buffer_bytes,
            )
        except NonFiniteWeights as e:  # only rank 0 checks
            non_finite = str(e)
        if found := [why for why in self._link.gather(non_finite) if why is not None]:
            raise NonFiniteWeights(found[0])
        digest = manifest.digest if manifest is not None else ""  # only rank 0 sends it
        return self._announcer.announce(version, path=str(target), manifest_digest=digest)

    def close(self) -> None:
        self._uploader.close()
