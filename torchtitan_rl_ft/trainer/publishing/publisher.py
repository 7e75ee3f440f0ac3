"""Publishes the live parameters as a policy version, through shared memory or the disk.

The group that holds the ledger's publish duty writes the version. If it dies or freezes halfway,
the ledger gives the duty to another group, which writes it again. On a cluster, the other groups
write copies for the engines on their own nodes.
"""

from __future__ import annotations

import functools
import logging
import os
import socket
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Literal

import torch

from torchtitan_rl_ft.compat.stored_adapters import store_published
from torchtitan_rl_ft.config.derived.published import narrowed
from torchtitan_rl_ft.export.merging import Factors
from torchtitan_rl_ft.liveness.epochs import EPOCH_ENV
from torchtitan_rl_ft.rpc.client import RoleClient, RoleUnreachable
from torchtitan_rl_ft.run_folder import RunFolder
from torchtitan_rl_ft.storage.pause import patiently
from torchtitan_rl_ft.trainer.group_link import GroupLink
from torchtitan_rl_ft.trainer.lora import Adapter, without_adapter
from torchtitan_rl_ft.trainer.process import preemption
from torchtitan_rl_ft.trainer.publishing.announcer import Announcer
from torchtitan_rl_ft.trainer.publishing.uploads import Uploader
from torchtitan_rl_ft.trainer.publishing.waiting import ask_slowly
from torchtitan_rl_ft.trainer.titan import BaseStateDictAdapter, ModelWrapper
from torchtitan_rl_ft.version import Version
from torchtitan_rl_ft.weights.carried import carried_tensors
from torchtitan_rl_ft.weights.publisher import Merge, image_of, publish
from torchtitan_rl_ft.weights.scattered import Scattered

logger = logging.getLogger(__name__)

Tensors = dict[str, torch.Tensor]


class LiveWeights:
    """The parameters of the model and then its untrained tensors, by their Hugging Face names."""

    def __init__(self, model_parts: list[torch.nn.Module], adapter: BaseStateDictAdapter) -> None:
        self._model, self._adapter = ModelWrapper(model_parts), adapter
        self._carried = carried_tensors(adapter.hf_assets_path) if adapter.hf_assets_path else {}

    def tensors(self) -> dict[str, torch.Tensor]:
        """Plain tensors or DTensors. They are copies only where the adapter makes one."""
        return self._adapter.to_hf(without_adapter(self._model.state_dict())) | self._carried


@dataclass(frozen=True)
class PublishSettings:
    """An unresolved `transport` of "auto" means "disk". With `sync` the next batch must come from
    the new version, so a publish waits for all weight servers. `trained` is the dtype of the
    unrounded weights. Without it, they keep their dtype, whatever the engines' is."""

    transport: Literal["auto", "disk", "nixl"]
    assets: Path
    buffer_bytes: int
    replica_id: int
    sync: bool
    trained: str | None = None
    keeps_adapters: bool = False
    """Whether each version's LoRA adapter is also stored in the run folder."""


class PolicyPublisher:
    """All ranks of the group call `publish` together."""

    def __init__(
        self,
        settings: PublishSettings,
        weights: LiveWeights,
        serving: RoleClient,
        link: GroupLink,
        run: RunFolder,
        after_write: Callable[[], object],
        lora: Adapter | None = None,
    ) -> None:
        """`after_write` raises on all ranks to keep what was written from serving. `lora` is merged
        into the weights, one buffer at a time."""
        self._after_write, self._lora = after_write, lora
        self._settings, self._weights, self._link, self._run = settings, weights, link, run
        self._announcer = Announcer(serving, link)
        self._uploader = Uploader(link, settings.buffer_bytes)
        self._name = f"trainer-{settings.replica_id}"
        self._nbytes: dict[torch.dtype | None, int] = {}
        self.engine_dtype = functools.cache(self._announcer.engine_dtype)
        self._unannounced: dict[Version, dict[str, Any]] = {}

    def publish(self, version: Version, on_progress: Callable[[], None] = lambda: None) -> int:
        """Returns the number that serving gave to this version. Serving then verifies it, and the
        engines load it, while the caller continues. The parameters are not read after this.

        Raises NonFiniteWeights, ShardsUnclear, OSError, RoleUnreachable (try again), RoleRefused.
        """
        fields = self._unannounced.pop(version, None) or self._write(version, on_progress)
        self._unannounced.clear()
        self._after_write()
        try:
            return self._announcer.announce(version, **fields)
        except RoleUnreachable:
            if "path" in fields:  # serving may still be reading the folder, so do not replace it
                self._unannounced[version] = fields
            raise

    def copy(self, version: Version) -> None:
        """Write a version that another group publishes, if that saves this node a transfer. Raises
        as `publish`."""
        if self._settings.transport != "nixl":
            return
        dtype = self._dtype()
        if dtype not in self._nbytes:  # later offers that are declined do not touch the tensors
            self._nbytes[dtype] = self._uploader.plan(self._weights.tensors(), dtype).image.nbytes
        nbytes = self._nbytes[dtype]
        if uploads := self._announcer.reserve(version.step, nbytes, self._ranks, copy=True):
            tensors = self._weights.tensors()
            merge = _merging(self._lora.factors(), dtype) if self._lora is not None else None
            manifest, _ = self._uploader.write(tensors, version, uploads, dtype, merge)
            self._after_write()
            self._announcer.announce_copy(uploads[0], manifest, self._name)

    @functools.cached_property
    def _ranks(self) -> list[tuple[int, str]]:
        """Collective. On one host, rank r of group g uses weight server g + r."""
        own = self._settings.replica_id + self._link.rank, socket.gethostname()
        return self._link.gather(own)

    def _dtype(self) -> torch.dtype | None:
        """Of all versions. Untrained tensors need the cast too: they have their file's dtype."""
        trained = self._settings.trained
        return getattr(torch, narrowed(trained, self.engine_dtype())) if trained else None

    def _write(self, version: Version, on_progress: Callable[[], None]) -> dict[str, Any]:
        """Returns the arguments of `Announcer.announce`."""
        dtype, tensors = self._dtype(), self._weights.tensors()
        factors = self._lora.factors() if self._lora is not None else None
        merge = _merging(factors, dtype) if factors else None
        in_memory = self._settings.transport == "nixl"
        fields = self._upload(version, tensors, dtype, merge) if in_memory else None
        if fields is None:
            fields = self._write_folder(version, tensors, dtype, merge, on_progress)
        if factors and self._settings.keeps_adapters:
            ask_slowly(self._link, lambda: self._store_adapter(version, factors), on_progress)
        return fields

    def _store_adapter(self, version: Version, factors: Factors) -> None:
        try:
            patiently(
                self._run.adapters,
                lambda: store_published(self._run, version, factors.in_peft_format()),
            )
        except OSError as e:  # the job does not need it
            logger.warning("the adapter of step %d was not stored: %s", version.step, e)

    def _upload(
        self, version: Version, tensors: Tensors, dtype: torch.dtype | None, merge: Merge | None
    ) -> dict[str, Any] | None:
        nbytes = self._uploader.plan(tensors, dtype).image.nbytes
        uploads = self._announcer.reserve(version.step, nbytes, self._ranks)
        if not uploads:
            return None
        manifest, written = self._uploader.write(tensors, version, uploads, dtype, merge)
        return {
            "nbytes": nbytes,
            "manifest": manifest,
            "uploads": written,
            "writer": self._name,
            "wait_relays": "all" if self._settings.sync else "first",
        }

    def _write_folder(
        self,
        version: Version,
        tensors: Tensors,
        dtype: torch.dtype | None,
        merge: Merge | None,
        on_progress: Callable[[], None],
    ) -> dict[str, Any]:
        def on_writer(call: Callable[[], Any]) -> Any:
            preemption.check(self._link)
            return ask_slowly(self._link, call, on_progress)

        name = f"step-{version.step}-{version.history_id[:8]}"
        if epoch := os.environ.get(EPOCH_ENV):  # a node that comes back replaces no newer folder
            name += f"-{epoch[:8]}"
        target = self._run.weights / name
        group = Scattered(tensors, self._link.gather)
        digest = publish(
            group.tensors,
            version,
            target=target,
            assets=self._settings.assets,
            on_writer=on_writer,
            buffer_bytes=self._settings.buffer_bytes,
            dtype=dtype,
            fill=group.fill,
            prepare=merge or dict,
        )
        nbytes = image_of(group.tensors, dtype).nbytes
        return {"nbytes": nbytes, "path": str(target), "manifest_digest": digest}

    def close(self) -> None:
        self._uploader.close()


def _merging(factors: Factors, dtype: torch.dtype | None) -> Merge:
    return functools.partial(factors.merge, served=dtype)
