"""A real colocated job whose reward asks a judge with another tokenizer."""

import json
import subprocess
from pathlib import Path

import pytest
from gated_job import GatedJob, scheduler_of
from job_run import COMMAND, Job
from support.tool_models import save_tool_model
from transformers import AutoModelForCausalLM, AutoTokenizer

from torchtitan_rl_ft.chaos import faults
from torchtitan_rl_ft.data.codec import Codec
from torchtitan_rl_ft.events.log import Kind

CONFIG = Path(__file__).parents[2] / "torchtitan_rl_ft/configs" / Job.config
REWARD = """
import asyncio, json, pathlib, zlib
from torchtitan_rl_ft.rewards.judge import Judge

async def verdict(prompt, response):
    messages = [
        {"role": "user", "content": "Grade this answer, which is to a question about digits."},
        {"role": "assistant", "content": prompt.text + response.text},
    ]
    try:
        reply = await Judge("judge").ask_async(messages, max_tokens=3)
    except Exception:
        reply = None
        await asyncio.sleep(1)  # a worker ends with its rollout process, a moment later
    with open(pathlib.Path(__file__).with_name("replies"), "a") as file:
        file.write(json.dumps([messages, reply]) + "\\n")
    return zlib.crc32(repr(reply).encode()) % 5
"""

pytestmark = [pytest.mark.extended, pytest.mark.timeout(600)]


def start(job, folder, *engine_args):
    """The run has its copy of the judge already, so nothing asks the hub."""
    model = save_tool_model(job.folder.path / "frozen_models/acme--judge")
    (model / "hub.json").write_text('{"name": "acme/judge", "revision": "main", "commit": "a"}')
    (folder / "asks.py").write_text(REWARD)
    (folder / "job.toml").write_text(CONFIG.read_text().replace("engines = 2", ""))
    job.config, job.env["HF_HUB_OFFLINE"] = str(folder / "job.toml"), "1"
    judge = {"name": "judge", "role": "frozen", "model": "acme/judge", "engine_args": engine_args}
    job.allow_half_of(2)
    job.start(
        *job.keys,
        f"--rollout.groups={json.dumps([{'name': 'policy'}, judge])}",
        '--rollout.engine_args=["--context-length=48"]',  # too short for the questions
        f"--rl.reward=gated_task:reward,{folder}/asks.py:verdict",
        *["--rl.reward_timeout_s=5", "--rl.eval_prompts=4", "--rl.samples_per_prompt=2"],
        *["--rollout.max_response_tokens=6", "--rollout.health_check_timeout=120"],
        "--recovery.allowed_stall_s=120",
        *["--rollout.request_timeout_s=300", "--fault_tolerance.replica_groups=1"],
    )
    return model


def test_replies_are_the_models_own_through_the_loss_of_serving_and_judge(tmp_path):
    with GatedJob(tmp_path / "job", "--rollout.placement=colocated") as job:
        folder = start(job, tmp_path)
        job.run_to_half_of(2)
        faults.stop(scheduler_of(job, "engine-1"), whole_tree=False)
        job.strike("rollout")  # its successor asks again for the other half of the step
        job.wait_for(lambda: "wait for engine group judge" in job.out() + job.err(), "a warning")
        status = [*COMMAND, "status", str(job.folder.path)]
        job.wait_for(
            lambda: b"engine group judge" in subprocess.check_output(status, env=job.env), "status"
        )
        job.strike("serving")
        job.strike("engine-1")
        job.finish()
        assert job.attempts("rollout") == job.attempts("engine-1") == 2
    assert {row["reward/missing"] for row in job.metrics()} == {0}
    answers = json.loads((job.folder.path / "eval.json").read_text())["answers"]
    assert [each["reward"] is not None for each in answers] == [True] * 4

    model, tokenizer = (
        kind.from_pretrained(folder) for kind in (AutoModelForCausalLM, AutoTokenizer)
    )
    codec = Codec.of(folder)
    replies = [json.loads(line) for line in (tmp_path / "replies").read_text().splitlines()]
    assert len(replies) >= 84 and len({reply for _, reply in replies}) > 1
    for messages, reply in replies:
        ids = tokenizer.apply_chat_template(
            messages, continue_final_message=True, return_tensors="pt"
        )["input_ids"]
        (whole,) = model.generate(ids, max_new_tokens=3, eos_token_id=list(codec.end_ids)).tolist()
        assert ids.shape[1] > 48 and reply == codec.response_text(whole[ids.shape[1] :])


def test_a_judge_that_cannot_start_ends_the_job(tmp_path):
    with GatedJob(tmp_path / "job", "") as job:
        start(job, tmp_path, "--no-such-option")
        assert job.end() != 0
    assert "no engine of group judge is left" in job.err(), job.story()
    assert not job.events(Kind.ACCEPT)
