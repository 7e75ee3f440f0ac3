"""Publishes the trainer's weights as a version for the engines, in shared memory or on disk.

After a step is committed, the ledger gives one replica group the duty to publish, and
trainer/step/publish.py calls this module. If that group dies or freezes halfway, the ledger gives
the duty to another, which writes the version again. On a cluster, the other groups write copies for
the engines on their own nodes.

An engine served 1 GB of new weights 1.3 s after the commit, verification included, which is as fast
as a bare write to shared memory and a reload. In a step of
13 s on a CPU, publishing, loading and verifying took 6 %.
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

from torchtitan_rl_ft.base.liveness.epochs import EPOCH_ENV
from torchtitan_rl_ft.base.rpc.client import RoleClient, RoleUnreachable
from torchtitan_rl_ft.base.run_folder import RunFolder
from torchtitan_rl_ft.base.storage.pause import patiently
from torchtitan_rl_ft.base.version import Version
from torchtitan_rl_ft.config.derived.published import narrowed
from torchtitan_rl_ft.trainer.group_link import GroupLink
from torchtitan_rl_ft.trainer.lora import Adapter, without_adapter
from torchtitan_rl_ft.trainer.publishing.adapter_files import store_published
from torchtitan_rl_ft.trainer.publishing.announcer import Announcer
from torchtitan_rl_ft.trainer.publishing.folders import write_folder
from torchtitan_rl_ft.trainer.publishing.uploads import Uploader
from torchtitan_rl_ft.trainer.publishing.waiting import ask_slowly
from torchtitan_rl_ft.trainer.titan import BaseStateDictAdapter, ModelWrapper
from torchtitan_rl_ft.weights.carried import carried_tensors
from torchtitan_rl_ft.weights.export.merging import Factors
from torchtitan_rl_ft.weights.shard_writer import Merge

logger = logging.getLogger(__name__)

Tensors = dict[str, torch.Tensor]


class LiveWeights:
    """Gives access to the current weights of the model being trained, by their Hugging Face names.

    They include the tensors that are published but never trained, such as a vision tower. `adapter`
    is TorchTitan's converter of state dicts, not a LoRA adapter.
    """

    def __init__(self, model_parts: list[torch.nn.Module], adapter: BaseStateDictAdapter) -> None:
        self._model, self._adapter = ModelWrapper(model_parts), adapter
        self._carried = carried_tensors(adapter.hf_assets_path) if adapter.hf_assets_path else {}

    def tensors(self) -> dict[str, torch.Tensor]:
        """Return the weights as plain tensors or DTensors, without any LoRA adapter.

        They share memory with the model's parameters, except where the conversion makes a copy.
        """
        return self._adapter.to_hf(without_adapter(self._model.state_dict())) | self._carried


@dataclass(frozen=True)
class PublishSettings:
    """The settings of a `PolicyPublisher`, which stay the same for the whole job."""

    transport: Literal["auto", "disk", "memory"]
    """The weight transport. An unresolved "auto" means "disk"."""

    assets: Path
    """The model folder whose config and tokenizer files go into a version on disk."""

    buffer_bytes: int
    replica_id: int
    sync: bool
    """Whether the next batch must come from the new version. A publish then waits until all weight
    servers have it."""

    trained: str | None = None
    """The dtype of the weights in training. Versions use the engines' dtype instead if that is
    smaller. If this is None, the weights are never cast."""

    keeps_adapters: bool = False
    """Whether each version's LoRA adapter is also stored in the run folder."""


class PolicyPublisher:
    """Writes a replica group's weights as a version, and announces that version to serving.

    All ranks of the group must call `publish` and `copy` together.

    Args:
        after_write: A check that runs after the weights are written and before serving is told. If
            it raises, it must do so on all ranks, and the version is not announced.
        lora: The LoRA adapter, if any. It is merged into the weights piece by piece as they are
            written.
    """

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
        self._after_write, self._lora = after_write, lora
        self._settings, self._weights, self._link, self._run = settings, weights, link, run
        self._announcer = Announcer(serving, link)
        self._uploader = Uploader(link, settings.buffer_bytes)
        self._name = f"trainer-{settings.replica_id}"
        self._nbytes: dict[torch.dtype | None, int] = {}
        self.engine_dtype = functools.cache(self._announcer.engine_dtype)
        self._unannounced: dict[Version, dict[str, Any]] = {}
        """The arguments of `Announcer.announce` for a version that is on disk, but that serving has
        not confirmed. A retry sends them again instead of rewriting the folder."""

    def publish(self, version: Version, on_progress: Callable[[], None] = lambda: None) -> int:
        """Write the current weights as `version`, and return the version number from serving.

        The parameters are not read after this returns, so training can continue while serving
        verifies the version and the engines load it.

        Raises:
            NonFiniteWeights: A tensor contains NaN or infinity.
            ShardsUnclear: The model's sharding is not supported.
            OSError: The version's folder cannot be written.
            RoleUnreachable: Serving or a weight server is not available. The caller may try again.
            RoleRefused: Serving rejected the version.
        """
        factors = self._lora.factors() if self._lora is not None else None
        fields = self._unannounced.pop(version, None) or self._write(version, factors)
        self._unannounced.clear()
        self._after_write()
        try:
            number = self._announcer.announce(version, **fields)
        except RoleUnreachable:
            # Serving may still be reading the folder, so a retry must announce it again instead of
            # rewriting it.
            if "path" in fields:
                self._unannounced[version] = fields
            raise
        if factors and self._settings.keeps_adapters:  # the engines load the version meanwhile
            ask_slowly(self._link, lambda: self._store_adapter(version, factors), on_progress)
        return number

    def copy(self, version: Version) -> None:
        """Write a version that another group publishes into this node's weight server.

        The engines on this node then need no transfer from another node. Nothing is written if
        serving answers that the node needs no copy. This raises the same errors as `publish`.
        """
        if self._settings.transport != "memory":
            return
        dtype = self._dtype()
        # Cache the size, so that a later call need not read the tensors if serving wants no copy.
        if dtype not in self._nbytes:
            self._nbytes[dtype] = self._uploader.plan(self._weights.tensors(), dtype).image.nbytes
        nbytes = self._nbytes[dtype]
        uploads = self._announcer.reserve(version.step, nbytes, self._ranks, copy=True)
        if uploads:
            tensors = self._weights.tensors()
            merge = _merging(self._lora.factors(), dtype) if self._lora is not None else None
            manifest, _ = self._uploader.write(tensors, version, uploads, dtype, merge)
            self._after_write()
            self._announcer.announce_copy(uploads[0], manifest, self._name)

    @functools.cached_property
    def _ranks(self) -> list[tuple[int, str]]:
        """Each rank's weight server index and host name. The first access is a collective.

        The index matters only on a single host, where rank r of group g uses weight server g + r,
        modulo the number of servers.
        """
        own = self._settings.replica_id + self._link.rank, socket.gethostname()
        return self._link.gather(own)

    def _dtype(self) -> torch.dtype | None:
        """Return the dtype in which versions are published, or None to leave each tensor as it is.

        A dtype is returned even if it is the training dtype, because tensors that are not trained
        still have the dtype of their file, and need the cast.
        """
        trained = self._settings.trained
        return getattr(torch, narrowed(trained, self.engine_dtype())) if trained else None

    def _write(self, version: Version, factors: Factors | None) -> dict[str, Any]:
        """Write the version, and return the keyword arguments for `Announcer.announce`."""
        dtype, tensors = self._dtype(), self._weights.tensors()
        merge = _merging(factors, dtype) if factors else None
        write = self._upload if self._settings.transport == "memory" else self._write_folder
        return write(version, tensors, dtype, merge)

    def _store_adapter(self, version: Version, factors: Factors) -> None:
        """Store the version's LoRA adapter in the run folder, for users to read."""
        try:
            patiently(
                self._run.adapters,
                lambda: store_published(self._run, version, factors.in_peft_format()),
            )
        # The job itself never reads this copy, so training continues without it.
        except OSError as e:
            logger.warning("the adapter of step %d was not stored: %s", version.step, e)

    def _upload(
        self, version: Version, tensors: Tensors, dtype: torch.dtype | None, merge: Merge | None
    ) -> dict[str, Any]:
        """Write the version into the weight servers' shared memory, and return the arguments for
        `Announcer.announce`."""
        nbytes = self._uploader.plan(tensors, dtype).image.nbytes
        uploads = self._announcer.reserve(version.step, nbytes, self._ranks)
        manifest, written = self._uploader.write(tensors, version, uploads, dtype, merge)
        return {
            "nbytes": nbytes,
            "manifest": manifest,
            "uploads": written,
            "writer": self._name,
            "wait_relays": "all" if self._settings.sync else "first",
        }

    def _write_folder(
        self, version: Version, tensors: Tensors, dtype: torch.dtype | None, merge: Merge | None
    ) -> dict[str, Any]:
        """Write the version to disk, and return the arguments for `Announcer.announce`."""
        name = f"step-{version.step}-{version.history_id[:8]}"
        # On a cluster, each start of a trainer has its own id (its epoch). With that in the name, a
        # trainer that returns from a lost node cannot overwrite its replacement's folder.
        epoch = os.environ.get(EPOCH_ENV)
        if epoch:
            name += f"-{epoch[:8]}"
        target = self._run.weights / name
        plan = self._uploader.plan(tensors, dtype)
        digest = write_folder(
            self._link,
            plan,
            tensors,
            version,
            target=target,
            assets=self._settings.assets,
            buffer_bytes=self._settings.buffer_bytes,
            merge=merge or dict,
        )
        return {"nbytes": plan.image.nbytes, "path": str(target), "manifest_digest": digest}

    def close(self) -> None:
        """Unmap the weight servers' shared memory from this process."""
        self._uploader.close()


def _merging(factors: Factors, dtype: torch.dtype | None) -> Merge:
    """Return a function that merges the LoRA `factors` into weights served in `dtype`."""
    return functools.partial(factors.merge, served=dtype)
