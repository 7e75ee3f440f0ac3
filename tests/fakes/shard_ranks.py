"""Four ranks that write the image of one model, sharded in several ways, over gloo.

    python tests/fakes/shard_ranks.py FOLDER

FOLDER/<layout>/ has the uploads, the body of the publish, and in `whole` the tensors' bytes.
Steps 3 and 4 are the same weights in bfloat16, in memory and on disk.
FOLDER/<layout>/export has them in two files.
FOLDER/told.<rank> is JSON: by layout, the version and the error for a NaN on the last rank.
"""

from __future__ import annotations

import json
import math
import os
import sys
import time
from datetime import timedelta
from pathlib import Path
from unittest import mock

import msgspec
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import DeviceMesh, init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor.parallel import (
    ColwiseParallel,
    RowwiseParallel,
    parallelize_module,
)

from torchtitan_rl_ft.base.run_folder import RunFolder
from torchtitan_rl_ft.base.version import Version
from torchtitan_rl_ft.config.resolve import resolve
from torchtitan_rl_ft.journal.messages import ExportOrder
from torchtitan_rl_ft.models.tiny import make_tiny_model
from torchtitan_rl_ft.trainer.group_link import GroupLink
from torchtitan_rl_ft.trainer.publishing.export_writer import ExportWriter
from torchtitan_rl_ft.trainer.publishing.publisher import PolicyPublisher, PublishSettings
from torchtitan_rl_ft.weights.shard_writer import NonFiniteWeights
from torchtitan_rl_ft.weights.shards import local_tensor

RANKS = 4
TIMEOUT_S = 4
STYLES = {"up": ColwiseParallel(), "down": RowwiseParallel()}


class Block(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.up = nn.Linear(768, 515, bias=False)  # rows that four ranks cannot share evenly
        self.down = nn.Linear(516, 768, bias=False)
        self.norm = nn.Parameter(torch.randn(6))
        self.plain = nn.Parameter(torch.randn(3, 3))


def fsdp(model: nn.Module, mesh: DeviceMesh) -> None:
    fully_shard(model, mesh=mesh)


def layouts() -> dict[str, nn.Module]:
    square = {"mesh_shape": (2, 2)}
    hsdp = init_device_mesh("cpu", **square, mesh_dim_names=("replicate", "shard"))
    mixed = init_device_mesh("cpu", **square, mesh_dim_names=("dp", "tp"))
    found = {name: Block() for name in ("alone", "fsdp", "hsdp", "tp", "fsdp_tp", "beside_tp")}
    fsdp(found["fsdp"], init_device_mesh("cpu", (RANKS,)))
    fsdp(found["hsdp"], hsdp)
    parallelize_module(found["tp"], init_device_mesh("cpu", (RANKS,)), STYLES)
    parallelize_module(found["fsdp_tp"], mixed["tp"], {"down": RowwiseParallel()})
    fsdp(found["fsdp_tp"], mixed["dp"])
    fsdp(found["beside_tp"], mixed["dp"])  # one mesh for each column of ranks
    return found


class Live:
    def __init__(self, model: nn.Module) -> None:
        self._model = model

    def tensors(self) -> dict[str, torch.Tensor]:
        return {f"model.{n}": p for n, p in self._model.named_parameters()}


class Serving:
    """Gives the ranks uploads on two nodes, and keeps each publish in a file."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder

    def get(self, route: str, deadline_s: float) -> object:
        return {"dtype": "bfloat16"}

    def post(self, route: str, request: object, deadline_s: float) -> object:
        body = msgspec.to_builtins(request)
        if route == "/v1/publish":
            (self._folder / f"publish-{body['step']}.json").write_text(json.dumps(body))
            return {"version": 7, "installed": []}
        uploads = []
        for node in body["nodes"]:
            file = self._folder / f"node-{node % 2}" / f"image-{body['step']}"
            file.parent.mkdir(parents=True, exist_ok=True)
            file.touch()
            os.truncate(file, body["nbytes"])
            uploads.append({"server": file.parent.name, "id": file.name, "file": str(file)})
        return uploads


def on_a_slow_disk(folder: Path) -> int:
    """One write of rank 0 takes longer than a collective may."""
    model, run = Block(), RunFolder(folder / "slow")
    fsdp(model, init_device_mesh("cpu", (RANKS,)))
    settings = PublishSettings("disk", folder, 1 << 20, 0, True)
    publisher = PolicyPublisher(
        settings, Live(model), Serving(run.path), GroupLink(), run, lambda: None
    )  # type: ignore[arg-type]
    delays_s, fsync = [TIMEOUT_S + 1], os.fsync

    def slow_fsync(fd: int) -> None:
        time.sleep(delays_s.pop() if delays_s else 0)
        fsync(fd)

    dist.barrier()
    dist.distributed_c10d._set_pg_timeout(timedelta(seconds=TIMEOUT_S))
    with mock.patch.object(os, "fsync", slow_fsync):
        return publisher.publish(Version(1, "ab" * 16))


def export(run: RunFolder, live: Live, model: Path) -> None:
    keys = "--export.max_shard_size_gb=0.002", "--rollout.publish_buffer_mb=1"
    job = resolve([f"--job.dump_folder={run.path}", f"--model.hf_assets_path={model}", *keys])
    run.export.mkdir(parents=True, exist_ok=True)
    ExportWriter(job, live, None, GroupLink()).write(ExportOrder(str(run.export)))


def rank_main(folder: Path, rank: int) -> None:
    torch.manual_seed(0)
    store = dist.FileStore(str(folder / "store"), RANKS)
    dist.init_process_group("gloo", store=store, rank=rank, world_size=RANKS)
    told: dict[str, object] = {}
    for name, model in layouts().items():
        live, run = Live(model), RunFolder(folder / name)
        publishers = {
            transport: PolicyPublisher(
                PublishSettings(transport, folder, 1 << 20, 0, True),
                live,  # type: ignore[arg-type]
                Serving(run.path),  # type: ignore[arg-type]
                GroupLink(),
                run,
                lambda: None,
            )
            for transport in ("memory", "disk")
        }
        told[f"version {name}"] = publishers["memory"].publish(Version(1, "ab" * 16))
        wholes = {n: getattr(t, "full_tensor", lambda t=t: t)() for n, t in live.tensors().items()}
        if rank == 0:
            body = [wholes[n].detach().contiguous().numpy().tobytes() for n in sorted(wholes)]
            (run.path / "whole").write_bytes(b"".join(body))
        for step, transport in ((3, "memory"), (4, "disk")):
            settings = PublishSettings(transport, folder, 1 << 20, 0, True, "float32")
            casting = PolicyPublisher(
                settings, live, Serving(run.path), GroupLink(), run, lambda: None
            )  # type: ignore[arg-type]
            casting.publish(Version(step, "ab" * 16))
        export(run, live, folder / "model")
        if rank == RANKS - 1:
            shard = local_tensor(live.tensors()["model.up.weight"])
            shard.reshape(-1)[-1:] = math.nan
        for transport, publisher in publishers.items():
            try:
                publisher.publish(Version(2, "cd" * 16))
            except NonFiniteWeights as e:
                told[f"NaN {name} {transport}"] = str(e)
    told["slow disk"] = on_a_slow_disk(folder)
    (folder / f"told.{rank}").write_text(json.dumps(told))
    dist.destroy_process_group()


def main() -> int:
    folder = Path(sys.argv[1])
    make_tiny_model(folder / "model", 0)
    children = []
    for rank in range(RANKS):  # forked: libraries are imported once
        if (pid := os.fork()) == 0:
            try:
                rank_main(folder, rank)
            except BaseException:
                sys.excepthook(*sys.exc_info())
                os._exit(1)
            os._exit(0)
        children.append(pid)
    codes = [os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]) for pid in children]
    return max(map(abs, codes))


if __name__ == "__main__":
    sys.exit(main())
