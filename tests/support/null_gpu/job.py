"""Whole jobs on null GPUs that compute. The package is not patched; the engines are fakes."""

from __future__ import annotations

import json
import shlex
import sys
from pathlib import Path

import reference_jobs
import token_rewards
from job_run import COMMAND, FAKES, SUPERVISOR, Job
from reference_trainer import Reference
from weight_distance import load_weights, share_of_update

from null_gpu import computing
from torchtitan_rl_ft.base.events.log import Kind
from torchtitan_rl_ft.base.exit_codes import ExitCode

KEYS = reference_jobs.JOB | {
    "job.use_gpus": True,
    "training.steps": 6,
    "training.seq_len": 128,
    "training.mixed_precision_param": "float32",
    "optimizer.eps": 1e-5,  # a smaller one amplifies the rounding of gradients near zero
    "rl.reward": "token_rewards:graded_reward",
    "rollout.engine_args": ["--enable-deterministic-inference"],  # or a fake repeats its answer
    "recovery.logprob_tolerance": 1000,  # the engines make up their log-probs
}


class NullGpuJob(Job):
    def __init__(self, folder: Path, keys: dict, gpus: int, mib: int = computing.MIB) -> None:
        super().__init__(folder / "run")
        self.env |= computing.environment(gpus, mib)
        self.import_from(FAKES)
        python, fake = folder / "python", [sys.executable, str(FAKES / "fake_gpu_engine.py")]
        python.write_text(f'#!/bin/sh\nexec {shlex.join(fake)} "$@"\n')
        python.chmod(0o755)
        paths = {"job.dump_folder": str(self.folder.path), "rollout.engine_python": str(python)}
        self.keys = KEYS | paths | keys
        if keys.get("rollout.placement") == "colocated":
            self.keys["rollout.engines"] = gpus

    def write_keys(self, *faults: str) -> Path:
        keys = self.keys | {"chaos.enable": bool(faults), "chaos.faults": faults}
        file = self.folder.path.with_name("job.toml")
        file.write_text("".join(f"{key} = {json.dumps(value)}\n" for key, value in keys.items()))
        return file

    def launch(self, *faults: str) -> None:
        """Start or resume the run."""
        self.spawn(SUPERVISOR, *COMMAND, "run", str(self.write_keys(*faults)))

    def run(self, *faults: str, ends: ExitCode = ExitCode.DONE) -> None:
        """Like `launch`, and wait for the job's end."""
        self.launch(*faults)
        assert self.end(timeout_s=240) == ends, self.story()
        assert all(row["grad_norm"] > 0 for row in self.metrics())

    def failures(self) -> list[str]:
        return [e.data["subject"] for e in self.events(Kind.EXIT) if e.phase == "fault"]

    def distance_from_reference(self) -> float:
        """Between the export and an independent trainer's weights, as a share of the update."""
        run = self.folder.path
        expected = Reference(run, self.keys, token_rewards.graded).train()
        initial = load_weights(self.keys.get("model.hf_assets_path", run / "model"))
        return share_of_update(initial, expected, load_weights(run / "export"))
