"""Real engines that schedule as on a GPU: no seeds, SGLang's warm-up, and its overlap schedule."""

from __future__ import annotations

import os
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
import torch
from job_run import Job
from safetensors.numpy import load_file
from serving_role import serving_role
from transformers import AutoModelForCausalLM

pytestmark = [pytest.mark.extended, pytest.mark.timeout(240)]

AS_ON_A_GPU = """
from torchtitan_rl_ft.platform import sglang_cpu

CPU_ONLY = ["--enable-deterministic-inference", "--skip-server-warmup"]
CPU_ONLY += ["--disable-overlap-schedule"]
sglang_cpu.ARGUMENTS = tuple(word for word in sglang_cpu.ARGUMENTS if word not in CPU_ONLY)
"""


@pytest.fixture(autouse=True)
def as_on_a_gpu(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "sitecustomize.py").write_text(AS_ON_A_GPU)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=os.pathsep)


def test_a_job_trains_on_policy(tmp_path: Path) -> None:
    with Job(tmp_path / "run") as job:
        job.start(
            *("--rollout.engines=1", "--fault_tolerance.replica_groups=1", "--training.steps=3"),
            *("--rollout.max_response_tokens=24", "--rollout.stream_interval_tokens=4"),
            "--training.seq_len=64",
        )
        assert job.end(timeout_s=200) == 0, job.story()
        steps, faults = job.metrics(), job.events("fault")
    assert len(steps) == 3 and not faults
    assert all(m["logprob_diff/mean"] < 1e-5 and m["ratio/clipped"] == 0 for m in steps)
    log = job.folder.log_file("engine-0", 1).read_text()
    for name in (
        "deterministic_inference",
        "skip_server_warmup",
        "disable_overlap_schedule",
    ):
        assert f"{name}=False" in log.replace("': ", "=")
    assert log.index("Prefill batch") < log.index("Start update_weights")  # the warm-up request


@pytest.mark.parametrize("mode", ["retract", "in_place"])
def test_each_token_of_a_full_context_records_the_version_that_drew_it(tmp_path, mode) -> None:
    """The versions differ only in the final norm, so a kept KV cache is valid for all of them."""
    prompt, length, norm = [3, 4, 5, 6], 508, "model.norm.weight"  # the model has 512 positions
    limits = {"max_prompt_tokens": len(prompt), "max_response_tokens": length}
    with serving_role(tmp_path / "run", engines=1, pause_mode=mode, **limits) as role:
        role.until(lambda: "starting" not in role.states())
        weight = load_file(role.model / "model.safetensors")[norm]

        def publish(step: int) -> None:
            scale = 1 + step % 2
            scales[role.publish(step, change={norm: weight * scale})["version"]] = scale

        scales: dict[int, int] = {}
        publish(0)
        sampling = {"max_new_tokens": length, "ignore_eos": True}
        with ThreadPoolExecutor(1) as thread:
            asked = thread.submit(role.generate, "long", input_ids=prompt, sampling=sampling)
            while not asked.done():
                drawn = role.status()["drawn_tokens"]
                role.until(lambda n=drawn: asked.done() or role.status()["drawn_tokens"] > n)
                publish(len(scales))
        model = AutoModelForCausalLM.from_pretrained(role.model)
    for sample in asked.result():
        answer = sample["output_ids"]
        assert len(answer) == length and len(set(sample["versions"])) > 1
        logits = model(torch.tensor([prompt + answer])).logits[0, len(prompt) - 1 : -1]
        logits = logits * torch.tensor([scales[v] for v in sample["versions"]])[:, None]
        expected = logits.log_softmax(-1)[range(length), answer].tolist()
        assert sample["logprobs"] == pytest.approx(expected, abs=1e-3)
