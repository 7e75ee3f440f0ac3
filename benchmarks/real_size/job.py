"""Starts a job whose head is real, and whose nodes are scripted."""

from __future__ import annotations

import contextlib
import sys
from collections.abc import Generator
from pathlib import Path
from unittest.mock import patch

import msgspec
from tokenizers.decoders import ByteLevel

from benchmarks.common.live.driver import SUPERVISOR, Job, TimedJob
from benchmarks.real_size import long_journal
from benchmarks.real_size.load import LOAD_ENV, SAMPLES_PER_PROMPT, VOCABULARY, Load
from benchmarks.real_size.stand_in_ray import SOCKET_ENV
from benchmarks.real_size.trainer import GO

from torchtitan_rl_ft.base.events.log import Kind
from torchtitan_rl_ft.models import tiny

HERE = Path(__file__).parent
ROLES = ("serving", "rollout", SUPERVISOR)
START_LIMIT_S = 300.0


def make_model(folder: Path) -> Path:
    """The tiny model, with the context, the vocabulary size and the decoder of a real one."""
    words = (f"Ġ{i:04x}" for i in range(len(tiny.ALPHABET), VOCABULARY))
    with patch.multiple(tiny, ALPHABET=(*tiny.ALPHABET, *words), Fuse=ByteLevel):
        return tiny.make_tiny_model(folder, 0, tiny.TinySpec(max_positions=65_536))


def job_file(load: Load, folder: Path) -> Path:
    groups = load.samples // SAMPLES_PER_PROMPT
    keys = {
        "job.dump_folder": str(folder / "run"),
        "job.use_gpus": False,
        "cluster.launcher": "ray",
        "model.hf_assets_path": str(make_model(folder / "model")),
        "training.steps": load.finished_steps + load.steps,
        "training.seq_len": 32 + load.length,
        "training.local_batch_size": 1,
        "checkpoint.enable": True,
        "fault_tolerance.enable": True,
        "fault_tolerance.replica_groups": load.replica_groups,
        "fault_tolerance.min_replica_size": load.replica_groups,
        "fault_tolerance.ranks_per_group": load.ranks_per_group,
        "job.layout": "manual",
        "recovery.fork_server": False,  # one machine has no room for torch on every node
        "rl.mode": "sync",
        "rl.data_source": "torchtitan_rl_ft.rollout.tasks.sorting:SortDigits",
        "rl.reward": f"{HERE / 'reward.py'}:parity",
        "rl.groups_per_step": groups,
        "rl.samples_per_prompt": SAMPLES_PER_PROMPT,
        "rl.eval_prompts": 0,
        "rollout.engines": load.engines,
        "rollout.max_concurrent_groups": groups,
        "rollout.max_prompt_tokens": 32,
        "rollout.max_response_tokens": load.length,
        "rollout.weight_transport": "memory",
        "rollout.retain_ttl": 0,
    }
    lines = (f"{key} = {msgspec.json.encode(value).decode()}\n" for key, value in keys.items())
    (path := folder / "job.toml").write_text("".join(lines))
    return path


@contextlib.contextmanager
def started(load: Load, folder: Path) -> Generator[Job]:
    """The job, once all its roles are up. It generates nothing before `release`."""
    config = job_file(load, folder)
    if load.finished_steps:
        long_journal.fill(folder / "run", load.finished_steps)
    with running(load, folder, [str(config)]) as job:
        job.wait_event(Kind.READY, load.engines, START_LIMIT_S, adopted=False)
        job.wait_event(Kind.PHASE, load.replica_groups, START_LIMIT_S)
        yield job


@contextlib.contextmanager
def running(load: Load, folder: Path, arguments: list[str]) -> Generator[Job]:
    """The nodes, and `torchtitan run` with these arguments."""
    with TimedJob(folder / "run") as job:
        # Only the namespace cluster keeps Ray from contacting outside addresses.
        (folder / "ray.py").write_text("raise ImportError('this benchmark must not use Ray')")
        job.import_from(HERE.parents[1])
        job.import_from(folder)
        job.env |= {SOCKET_ENV: str(folder / "nodes"), "TMPDIR": str(folder)}
        job.env[LOAD_ENV] = msgspec.json.encode(load).decode()
        job.spawn("nodes", sys.executable, "-m", f"{__package__}.nodes")
        job.wait_for((folder / "nodes").exists, "the nodes")
        job.spawn(SUPERVISOR, sys.executable, "-m", f"{__package__}.head", "run", *arguments)
        yield job


def release(job: Job) -> None:
    (job.folder.path / GO).touch()
