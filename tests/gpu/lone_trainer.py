"""A real trainer with the settings that the planner chooses for a GPU, in a process of its own.

`compute` gives it a batch, and returns its gradient and its memory.
"""

import json
import os
import pickle
import shutil
import subprocess
import sys
import time
from dataclasses import dataclass
from pathlib import Path

import card_parts
import numpy as np
import torch
from gpu_job import LIMIT_S
from safetensors.torch import save_file

from torchtitan_rl_ft.base.host.gpus import ON_GPUS_ENV, assume_gpus, visible_gpus
from torchtitan_rl_ft.base.host.log_tail import last_lines
from torchtitan_rl_ft.config.derived.model_folder import provide_model
from torchtitan_rl_ft.config.planning import memory
from torchtitan_rl_ft.config.planning.job_plan import Host
from torchtitan_rl_ft.config.planning.model_sizes import policy_size
from torchtitan_rl_ft.config.resolve import resolve
from torchtitan_rl_ft.job.preflight.auto_layout import Planner
from torchtitan_rl_ft.journal.views import prefix_views
from torchtitan_rl_ft.supervisor.library_env import with_defaults

KEYS = {
    "job.layout": "auto",
    "checkpoint.enable": False,
    "fault_tolerance.enable": False,
    "fault_tolerance.replica_groups": 1,
    "rollout.placement": "separate",  # there is no engine to take turns with
    "rollout.weight_transport": "disk",
    "recovery.exit_signal_handler": False,
}


@dataclass
class Computed:
    gradients: Path
    """A safetensors file with the names of the model's files, or those of LoRA's factors."""

    micro_batches: list[int]
    full_micro_batch: int
    peak_bytes: int
    estimated_bytes: int
    """This and the peak are those of torch's allocator."""


def compute(folder, keys, batch, part_bytes=card_parts.SMALL_PART, updates=0):
    """Images are read from images/ in `folder`. With `updates`, the trainer first makes so many
    with the batch, and no gradient is kept."""
    (folder / "task.pickle").write_bytes(pickle.dumps((keys, batch, updates)))
    part = card_parts.environment(folder, part_bytes, imports=("support", "fakes"))
    env = with_defaults(os.environ | part | {ON_GPUS_ENV: "1"})
    log, started_s = folder / "trainer.log", time.monotonic()
    try:
        with log.open("w") as out:
            command = [sys.executable, "-u", __file__, folder]
            subprocess.run(command, env=env, stdout=out, stderr=out, timeout=LIMIT_S, check=True)
    except subprocess.SubprocessError as e:
        raise AssertionError("\n".join([str(e), *last_lines(log, 80)])) from None
    found = json.loads((folder / "computed.json").read_text())
    print(f"{found.pop('layout')}; {time.monotonic() - started_s:.0f} s; log in {log}")
    print(f"micro-batches of {found['micro_batches']} tokens")
    return Computed(folder / "gradients.safetensors", **found)


def planned(keys):
    """The job on a host with two parts, of which the engine would get one."""
    words = {k: v if isinstance(v, str) else json.dumps(v) for k, v in keys.items()}
    with assume_gpus(gpus := visible_gpus() * 2):
        job = resolve([f"--{key}={word}" for key, word in words.items()])
        provide_model(job)
        chosen = Planner.of(job).on_host(job, Host("host", len(gpus), True, gpus), None)
    assert chosen.fits, chosen.text
    return chosen


def gradients_of(trainer):
    """This overwrites the weights, so that the trainer's own code renames the gradients."""
    from torchtitan_rl_ft.trainer.model import trained_parameters
    from torchtitan_rl_ft.trainer.publishing.publisher import LiveWeights
    from torchtitan_rl_ft.weights.shards import local_tensor

    with torch.no_grad():
        for parameter in trained_parameters(trainer):
            parameter.copy_(parameter.grad)
    if trainer._lora is not None:
        tensors = trainer._lora.factors().tensors
    else:
        tensors = LiveWeights(trainer.model_parts, trainer._adapter).tensors()
    return {name: local_tensor(t).to("cpu", copy=True).contiguous() for name, t in tensors.items()}


def main(folder):
    from built_trainers import Run

    keys, batch, updates = pickle.loads((folder / "task.pickle").read_bytes())
    with Run(folder / "run") as run:
        found = train(run, folder, keys, batch, updates)
    (folder / "computed.json").write_text(json.dumps(found))


def train(run, folder, keys, batch, updates):
    chosen = planned(KEYS | {"job.dump_folder": str(run.folder.path)} | keys)
    print(chosen.text)
    (job := chosen.job).write()
    if (folder / "images").exists():
        shutil.copytree(folder / "images", run.folder.images)
    trainer = run.serve(at_step=1).build()
    trainer.load_initial()
    views = prefix_views(batch, np.arange(batch.n_samples), 1)
    for update in range(updates + 1):
        if update:
            trainer.clip_grad_norm()
            trainer.optimizers.step()
            trainer.discard()
        lengths = []
        for row in trainer.batcher.split(batch, views, 0):
            trainer.forward_backward(row).item()
            lengths.append(row.input_BS.shape[1])
    needs = memory.trainer_rank(job, policy_size(job), on_gpu=True)
    found = {
        "layout": f"{chosen.text}; compile.enable = {trainer.config.compile.enable}",
        "micro_batches": lengths,
        "full_micro_batch": job.get("training.local_batch_size") * job.get("training.seq_len"),
        "peak_bytes": torch.cuda.max_memory_reserved(),
        "estimated_bytes": needs.device_bytes - needs.device["runtime"],
    }
    if not updates:
        save_file(gradients_of(trainer), folder / "gradients.safetensors", {"format": "pt"})
    return found


if __name__ == "__main__":
    main(Path(sys.argv[1]))
