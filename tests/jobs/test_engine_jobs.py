"""Real engines that schedule as on a GPU, are overloaded, or divide prefill and decode."""

from __future__ import annotations

import json
import os
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
import stretching
import torch
from deadly_prompt import TEXT
from job_run import CONFIG, FAKES, Job
from rollout_parts import TOKENIZER
from safetensors.numpy import load_file
from serving_role import serving_role
from transformers import AutoModelForCausalLM
from twin_jobs import UnhurriedJob

from torchtitan_rl_ft.base.events.log import Kind
from torchtitan_rl_ft.base.exit_codes import ExitCode
from torchtitan_rl_ft.models.platform import sglang_cpu

pytestmark = [pytest.mark.extended, pytest.mark.timeout(480)]


# As on a GPU: no seeds, SGLang's warm-up, and its overlap schedule ------------------------

CPU_ONLY = ["--enable-deterministic-inference", "--skip-server-warmup"]
CPU_ONLY += ["--disable-overlap-schedule"]


@pytest.fixture
def as_on_a_gpu(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A `sitecustomize` of its own would make the engines start cold."""
    kept = [word for word in sglang_cpu.ARGUMENTS if word not in CPU_ONLY]
    env = stretching.environment(tmp_path / "run", os.environ.get("PYTHONPATH"))
    env[stretching.CONSTANTS_ENV] = json.dumps({"models.platform.sglang_cpu.ARGUMENTS": kept})
    for name, value in env.items():
        monkeypatch.setenv(name, value)


@pytest.mark.usefixtures("as_on_a_gpu")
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
@pytest.mark.usefixtures("as_on_a_gpu")
def test_each_token_of_a_full_context_records_the_version_that_drew_it(tmp_path, mode) -> None:
    """The versions differ only in the final norm, so a kept KV cache is valid for all of them."""
    prompt, length, norm = [3, 4, 5, 6], 508, "model.norm.weight"  # the model has 512 positions
    limits = {"max_prompt_tokens": len(prompt), "max_response_tokens": length}
    with serving_role(tmp_path / "run", engines=1, pause_mode=mode, **limits) as role:
        role.until_started()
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


# A full queue, and a prompt that crashes its engine ---------------------------------------


@pytest.fixture
def job(tmp_path):
    with Job(tmp_path / "run") as job:
        job.import_from(FAKES)
        yield job


def test_a_full_queue_only_slows_the_job(job):
    job.start(
        *("--rl.groups_per_step", "32", "--rollout.max_response_tokens", "12"),
        *("--training.steps", "4"),
        "--rollout.engine_args="
        + json.dumps(["--max-running-requests=4", "--max-queued-requests=4"]),
    )
    assert job.end(timeout_s=360) == ExitCode.DONE, job.story()
    assert job.step() == 4 and not job.audit().problems
    assert not job.events(Kind.DROP) and not job.events(Kind.FAULT)
    assert {move.phase for move in job.events(Kind.MOVE)} == {"overload"}
    assert json.loads(job.folder.latest_evaluation.read_text())["failed"] == 0
    assert "engines refused" in job.out()


def test_a_deadly_prompt_is_named_and_dropped_alone_in_every_epoch(job):
    hook = {
        "target_modules": ["model.embed_tokens"],
        "hook_factory": "deadly_prompt:crash_on",
        "config": {"ids": TOKENIZER.encode(TEXT, add_special_tokens=False).ids},
    }
    job.start_with_both_engines(
        *("--rl.data_source", "deadly_prompt:Source"),
        "--rollout.engine_args=" + json.dumps([f"--forward-hooks={json.dumps([hook])}"]),
    )
    assert job.end(timeout_s=360) == ExitCode.DONE, job.story()
    assert job.step() == 6 and not job.audit().problems
    drops = [event.cause for event in job.events(Kind.DROP)]
    assert len(drops) == 3 and all(TEXT in why and "crashes or hangs" in why for why in drops)
    # The verdict takes three engines. It expires after two epochs, and its new trial takes one.
    deaths_s = [event.mono_s for event in job.events(Kind.EXIT) if event.phase == "fault"]
    assert len(deaths_s) == 4
    assert deaths_s[2] < job.events(Kind.DROP)[1].mono_s < deaths_s[3]
    assert not job.events(Kind.PARK)
    assert TEXT in job.out() + job.err()
    assert "generation_failed" in job.out()


# A prefill and a decode engine, each killed in the middle of an answer --------------------

PREFILL, DECODE = "engine-0", "engine-1"
STEPS = 6
KEYS = """
    --fault_tolerance.replica_groups 1 --rl.samples_per_prompt 2 --rl.eval_prompts 0
    --rollout.engine_args=--disaggregation-transfer-backend=nixl --rollout.top_p 0.95
"""


def write_config(path: Path) -> str:
    text = (Path(__file__).parents[2] / "configs" / CONFIG).read_text().replace("engines = 2\n", "")
    tables = (f'[[rollout.groups]]\nname = "{r}"\nrole = "{r}"\n' for r in ("prefill", "decode"))
    path.write_text(text + "".join(tables))
    return str(path)


def test_both_engines_are_killed_and_the_log_probs_match_the_trainers(tmp_path: Path) -> None:
    pytest.importorskip("nixl_cu13", reason="the KV transfer needs the extra ucx")
    with UnhurriedJob(tmp_path / "job", KEYS, STEPS) as job:
        job.config = write_config(tmp_path / "job.toml")
        job.allow_half_of(2)
        job.start(*job.keys)
        for step, victim in ((3, PREFILL), (5, DECODE)):
            job.run_into_answers_of(step, DECODE)
            earlier = len(job.events(Kind.MOVE))
            job.strike(victim)
            job.run_to_half_of(step)
            assert any(move.data["tokens"] for move in job.events(Kind.MOVE)[earlier:])
        job.finish()
        assert job.attempts(PREFILL) == job.attempts(DECODE) == 3
        assert job.left(within_s=10) == []
        rows = job.metrics()
    # A decode engine never reads the prompt, so this needs the KV cache of the current weights.
    assert len(rows) == STEPS and all(row["grad_norm"] > 0 for row in rows)
    assert max(row["logprob_diff/mean"] for row in rows) < 1e-5
