"""Real jobs with a teacher or a judge: their weights, and the loss of frozen engines."""

import json
import subprocess
from pathlib import Path

import httpx
import pytest
import token_rewards
import torch
from fine_tunes import save_again
from gated_job import GROUPS, scheduler_of
from job_run import COMMAND, FAKES, SUPERVISOR, Job
from reference_jobs import JOB, LIMIT
from reference_trainer import UpdatesReference
from safetensors.torch import load_file
from sample_digests import DUMPS
from support.tool_models import save_tool_model
from transformers import AutoModelForCausalLM, AutoTokenizer
from twin_jobs import SizedJob
from weight_distance import load_weights, share_of_update
from wrapped_models import CONFIGS, make_wrapped

from torchtitan_rl_ft.base.events.log import Kind
from torchtitan_rl_ft.job.chaos import faults
from torchtitan_rl_ft.models.tiny import TinySpec, make_tiny_model
from torchtitan_rl_ft.rollout.dumps import load_dump
from torchtitan_rl_ft.task.chat.codec import Codec

pytestmark = [pytest.mark.extended, pytest.mark.timeout(900)]

STEPS = 5


# A teacher ------------------------------------------------------------------------------

DEBUG_JOB = (Path(__file__).parents[2] / "torchtitan_rl_ft/configs" / Job.config).read_text()
ASKS_JUDGE = """
import zlib
from torchtitan_rl_ft.task.rewards.judge import Judge

async def verdict(prompt, response):
    reply = await Judge("judge").ask_async(prompt.text + response.text, max_tokens=4)
    return zlib.crc32(reply.encode()) % 5
"""


def run(folder, *words):
    with Job(folder) as job:
        job.import_from(FAKES)
        job.spawn(SUPERVISOR, *COMMAND, "run", *words, f"--job.dump_folder={folder}")
        assert job.end(timeout_s=600) == 0, job.story()
    return job


def with_teacher(*arguments, **models):
    frozen = {"role": "frozen", "engine_args": arguments}
    groups = [frozen | {"name": name, "model": str(model)} for name, model in models.items()]
    return ["--rl.teacher=teacher", f"--rollout.groups={json.dumps([{'name': 's'}, *groups])}"]


class TaughtReference(UpdatesReference):
    """It runs the teacher itself, and does not read the scores in the dumps."""

    def __init__(self, run, keys, teacher):
        super().__init__(run, keys, token_rewards.graded)
        self.teacher = AutoModelForCausalLM.from_pretrained(teacher, dtype=torch.float32)

    def token_losses(self, logprobs, batch):
        with torch.no_grad():
            student, teacher = (
                torch.distributions.Categorical(
                    logits=model(batch.tokens[:, :-1], use_cache=False).logits
                ).log_prob(batch.tokens[:, 1:])
                for model in (self.model, self.teacher)
            )
        scale = self.keys["rl.teacher_coef"] / self.keys["rollout.temperature"]
        advantage = batch.advantages[:, None] + scale * (teacher - student)
        ratio = self.ratio(logprobs, batch)
        return -torch.minimum(ratio.clamp(max=2) * advantage, ratio.clamp(0.8, 1.2) * advantage)


def test_a_job_and_the_replay_of_its_dumps_equal_the_reference(tmp_path, monkeypatch):
    """The teacher is of another family, has more embeddings, and needs a conversion."""
    monkeypatch.setenv("SGLANG_LOGPROB_CHUNK_SIZE", "3")
    text = CONFIGS["qwen3_5"]["text_config"] | {"vocab_size": 24}
    released = make_wrapped(tmp_path / "released", "qwen3_5", text_config=text)
    teacher = save_again(released, tmp_path / "teacher")
    keys = JOB | {
        "training.steps": 4,
        "fault_tolerance.replica_groups": 1,
        "rl.reward": "token_rewards:graded_reward",
        "rl.teacher_coef": 0.5,
        "rl.updates_per_batch": 2,
        "rollout.temperature": 0.7,
    }
    lines = (f"{k} = {json.dumps(v)}\n" for k, v in keys.items() if k != "rollout.engines")
    (tmp_path / "job.toml").write_text("".join(lines))
    words = "job.toml", *with_teacher(teacher=teacher)
    live = run(tmp_path / "run", *words).folder.path
    assert list(live.glob("frozen_models/converted-*"))
    initial, expected = load_weights(live / "model"), TaughtReference(live, keys, teacher).train()
    untaught = TaughtReference(live, keys | {"rl.teacher_coef": 0.4}, teacher).train()
    assert share_of_update(initial, expected, untaught) > 10 * LIMIT
    print(share := share_of_update(initial, expected, load_weights(live / "export")))
    assert share < 5 * LIMIT  # an engine's rounding enters this gradient

    replay = run(
        tmp_path / "replay",
        *words,
        f"--rollout.load_debug_rollout_data={live / keys['rollout.save_debug_rollout_data']}",
        "--rollout.save_debug_rollout_data=",
        "--fault_tolerance.ranks_per_group=2",
        "--parallelism.tensor_parallel_degree=2",
    )
    for ours, theirs in zip(replay.metrics(), Job(live).metrics(), strict=True):
        for name in ("loss", "kl/mean", "grad_norm"):
            assert ours[name] == pytest.approx(theirs[name], rel=1e-3)


def kill_at_work(job, slot, step):
    """Freeze a frozen group's engine, and kill it once it holds requests for `step`."""
    name = f"engine-{slot}"

    def holds_requests():
        url, secret = job.session_record().serving.url, job.session.secret()
        headers = {"Authorization": f"Bearer {secret}"}
        status = httpx.get(f"{url}/v1/status", headers=headers, timeout=60, trust_env=False)
        return status.json()["engines"][slot]["in_flight"]

    job.run_to_half_of(step - 1)
    faults.stop(scheduler_of(job, name), whole_tree=False)
    job.allow_half_of(step)
    job.wait_for(holds_requests, f"requests to {name}")
    job.strike(name)
    job.wait_event(Kind.MOVE, subject=name)


def test_killing_the_teacher_and_the_judge_changes_no_bit(tmp_path):
    """The longest samples fill the teacher's context, and it reads them in several chunks."""
    teacher = make_tiny_model(tmp_path / "teacher", 1, TinySpec(hidden_size=128, max_positions=19))
    judge = make_tiny_model(tmp_path / "judge", 2)
    (judge / "chat_template.jinja").write_text("{{ messages[-1].content }}")
    (tmp_path / "asks.py").write_text(ASKS_JUDGE)
    (tmp_path / "job.toml").write_text(DEBUG_JOB.replace("engines = 2", ""))
    keys = f"""
        --rl.reward gated_task:reward,{tmp_path}/asks.py:verdict --rl.eval_prompts 0
        --rollout.max_prompt_tokens 7 --rollout.max_response_tokens 12 --rollout.temperature 0.8
        --lora.rank 4 --rl.updates_per_batch 2
        --rollout.health_check_timeout 120 --rollout.request_timeout_s 120
        --recovery.allowed_stall_s 120
    """
    groups = with_teacher("--chunked-prefill-size=8", teacher=teacher, judge=judge)
    for name in ("calm", "killed"):
        with SizedJob(tmp_path / name, keys, STEPS) as job:
            job.config = str(tmp_path / "job.toml")
            job.allow_half_of(2)
            job.start(*job.keys, *groups)
            if name == "killed":
                kill_at_work(job, slot=1, step=3)
                kill_at_work(job, slot=2, step=5)
            job.finish()
    runs = tmp_path / "calm/run", tmp_path / "killed/run"
    for step in range(1, STEPS + 1):
        calm, killed = (load_file(run / DUMPS[1].format(rollout_id=step)) for run in runs)
        assert calm["sample_offsets"].diff().max() == 19 and calm["rewards"].isfinite().all()
        for array in ("tokens", "rewards", "teacher_logprobs"):
            assert torch.equal(calm[array], killed[array]), f"{array} of step {step}"
    assert len({row["rewards/verdict/mean"] for row in job.metrics()}) > 1
    weights = map(load_weights, (runs[0] / "model", runs[0] / "export", runs[1] / "export"))
    assert share_of_update(*weights) == 0

    model = AutoModelForCausalLM.from_pretrained(teacher)
    for sample in load_dump(runs[1] / DUMPS[1].format(rollout_id=3)).samples():
        ids = torch.tensor([sample.prompt_ids + sample.output_ids])
        scores = model(ids[:, :-1]).logits.log_softmax(-1).gather(-1, ids[:, 1:, None]).flatten()
        expected = scores[-len(sample.output_ids) :].tolist()
        assert sample.teacher_logprobs == pytest.approx(expected, abs=1e-4)


# A judge with another tokenizer ---------------------------------------------------------

RECORDS_REPLIES = """
import asyncio, json, pathlib, zlib
from torchtitan_rl_ft.task.rewards.judge import Judge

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


def start_judged(job, folder, *engine_args):
    """The run has its copy of the judge already, so nothing asks the hub."""
    model = save_tool_model(job.folder.path / "frozen_models/acme--judge")
    (model / "hub.json").write_text('{"name": "acme/judge", "revision": "main", "commit": "a"}')
    (folder / "asks.py").write_text(RECORDS_REPLIES)
    (folder / "job.toml").write_text(DEBUG_JOB.replace("engines = 2", ""))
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
    with SizedJob(tmp_path / "job", "--rollout.placement=colocated", STEPS) as job:
        folder = start_judged(job, tmp_path)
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
    assert len(replies) >= STEPS * GROUPS * 2 + 4 and len({reply for _, reply in replies}) > 1
    for messages, reply in replies:
        ids = tokenizer.apply_chat_template(
            messages, continue_final_message=True, return_tensors="pt"
        )["input_ids"]
        (whole,) = model.generate(ids, max_new_tokens=3, eos_token_id=list(codec.end_ids)).tolist()
        assert ids.shape[1] > 48 and reply == codec.response_text(whole[ids.shape[1] :])


def test_a_judge_that_cannot_start_ends_the_job(tmp_path):
    with SizedJob(tmp_path / "job", "") as job:
        start_judged(job, tmp_path, "--no-such-option")
        assert job.end() != 0
    assert "no engine of group judge is left" in job.err(), job.story()
    assert not job.events(Kind.ACCEPT)
