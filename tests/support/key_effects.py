"""Runs the real trainer or rollout loop in this process, and returns what a key may change.

Each observer takes an empty folder and keys by "section.key". Paths are relative to the working
directory, which `write_inputs` fills. This module also holds the jobs' plug-ins.
"""

import asyncio
import json
import math
import random
from unittest import mock

import msgspec
import numpy as np
import run_host
from built_trainers import KEYS, SPEC, Run
from made_up_choices import with_random_choices
from moe_models import make_moe
from rollout_parts import Host, Running, ScriptedServing
from safetensors.numpy import save_file
from support.tool_models import call_text, reply_ids, save_tool_model
from threaded_groups import Trainer, together
from torchft.coordination import LighthouseServer
from vision_models import make_vision_model, picture
from xxhash import xxh3_64_hexdigest

from torchtitan_rl_ft.base.host.ports import free_port
from torchtitan_rl_ft.config.derived.model_folder import model_folder
from torchtitan_rl_ft.config.derived.token_records import needed_kinds
from torchtitan_rl_ft.config.errors import ConfigError
from torchtitan_rl_ft.config.listing import shown
from torchtitan_rl_ft.config.resolve import resolve
from torchtitan_rl_ft.job.preflight.epochs import with_steps
from torchtitan_rl_ft.job.setup import prepare_model
from torchtitan_rl_ft.journal.samples import Sample
from torchtitan_rl_ft.models.tiny import make_tiny_model
from torchtitan_rl_ft.rollout.judging import open_environment, open_scorer
from torchtitan_rl_ft.rollout.plugins import open_source
from torchtitan_rl_ft.rollout.settings import load_codec
from torchtitan_rl_ft.task.plugins.protocols import PluginContext, Prompt, Response
from torchtitan_rl_ft.task.rewards.weighted import open_rewards
from torchtitan_rl_ft.trainer.losses import batching

PLAIN = {
    "model.hf_assets_path": "./model",
    "data.path": "rows.jsonl",
    "rl.reward": "scores.py:reward",
    "rl.check_reward": False,  # these rewards ignore the answer, and some give no gradient
    "rl.groups_per_step": 3,
    "rl.samples_per_prompt": 4,
    "rollout.max_response_tokens": 12,
}
REWARDS = '''
def reward(prompt, response):
    """The same for all responses to every other prompt."""
    return float(len(str(prompt.answer)) + prompt.index % 2 * len(response.text))

def shaping(prompt, response):
    return len(response.text) / 100

def fragile_reward(prompt, response):
    return 1 / (len(response.text) % 3)

def listed(prompt, response):
    return len(response.text) * isinstance(prompt.answer, list)
'''
GAME = '''
import time

def echo(text: str) -> str:
    """Repeat a text.

    Args:
        text: The text.
    """
    return text * 40

class Game:
    def __init__(self, hint="hint", stall_s=0):
        self._hint, self._stall_s = hint, stall_s

    def reset(self, **row):
        return self._hint

    def echo(self, text: str) -> str:
        time.sleep(self._stall_s * (text == "b"))  # if all calls hung, the job would wait
        return text

    echo.__doc__ = globals()["echo"].__doc__

def agent(base_url, api_key, row):
    import json, urllib.request
    messages = [{"role": "user", "content": "Hi"}]
    headers = {"Authorization": f"Bearer {api_key}", "Content-Type": "application/json"}
    for _ in range(2):
        body = json.dumps({"model": "policy", "messages": messages, "max_tokens": 3})
        request = urllib.request.Request(f"{base_url}/chat/completions", body.encode(), headers)
        answer = urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request)
        reply = json.load(answer)["choices"][0]["message"]
        messages += [reply | {"content": reply["content"] + " "}, messages[0]]
    return 1.0
'''


def write_inputs(folder):
    save_tool_model(folder / "model")
    make_tiny_model(folder / "other", 1, SPEC)
    make_moe(folder / "experts")
    (folder / "game.py").write_text(GAME)
    (folder / "scores.py").write_text(REWARDS)
    splits = [f"sets/{subset}/{split}" for subset in "ab" for split in ("train", "test")]
    for name in ("rows", "more", *splits):
        rows = (
            {
                "prompt": f"{name} é{n}" + "?" * 40 * (n % 2),
                "answer": n,
                "x": f"x{n}",
                "system": "s",
            }
            for n in range(20)
        )
        (path := folder / f"{name}.jsonl").parent.mkdir(parents=True, exist_ok=True)
        lines = (row if name == "more" else row | {"system": None} for row in rows)
        path.write_text("".join(json.dumps(row, ensure_ascii=False) + "\n" for row in lines))
    tasks = ({"system": f"Say {n}.", "prompt": "Go.", "answer": n} for n in range(20))
    (folder / "instructed.jsonl").write_text("".join(json.dumps(row) + "\n" for row in tasks))
    (folder / "bad.jsonl").write_text((folder / "rows.jsonl").read_text() + "{\n")
    limits = make_vision_model(folder / "seeing", "qwen2_5_vl") / "preprocessor_config.json"
    limits.write_text(json.dumps(json.loads(limits.read_text()) | {"max_pixels": 80 * 80}))
    picture(0, 80, 80).save(folder / "a.png")
    (folder / "pictures").mkdir()
    picture(1, 40, 40).save(folder / "pictures/a.png")
    rows = (folder / "rows.jsonl").read_text()
    rated = (json.loads(row) | {"pass_rate": n % 2} for n, row in enumerate(rows.splitlines()))
    (folder / "rated.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rated))
    (folder / "western.jsonl").write_text(rows, "cp1252")
    (folder / "images.jsonl").write_text(rows.replace("{", '{"image": "a.png", '))
    (folder / "adapter").mkdir()
    settings = {"peft_type": "LORA", "r": 1, "lora_alpha": 2, "target_modules": ["q_proj"]}
    (folder / "adapter/adapter_config.json").write_text(json.dumps(settings))
    name = "base_model.model.model.layers.0.self_attn.q_proj.lora_{}.weight".format
    row = np.full((1, SPEC.hidden_size), 0.1, np.float32)
    save_file(
        {name("A"): row, name("B"): row.T.copy()}, folder / "adapter/adapter_model.safetensors"
    )


def job_of(folder, keys):
    keys = PLAIN | {"job.dump_folder": str(folder)} | keys
    return resolve([f"--{key}={shown(value)}" for key, value in keys.items()])


def keep_odd(prompt, rewards):
    return None if prompt.index % 2 else "even"


def own_advantages(rewards):
    return rewards


def own_loss(t):
    return -(t.logprob**2) * t.advantage


# The trainer -----------------------------------------------------------------------------------


def weights(folder, keys):
    """The published weights after three steps on made-up batches."""
    made_up = run_host.made_up_batch

    def with_teacher(*args):
        batch = made_up(*args)
        batch.arrays["teacher_logprobs"] = batch.arrays["logprobs"] / 2
        return batch

    with Run(folder / "run") as run:
        if keys.get("rl.score_centering"):
            run.enter_context(_made_up_choices())
        if keys.get("rl.teacher"):
            run.enter_context(mock.patch.object(run_host, "made_up_batch", with_teacher))
        del run.keys["optimizer.eps"]
        run.keys |= {"training.steps": 3, "rl.mode": "sync"}
        run.set(**{k: v if isinstance(v, int) else shown(v) for k, v in keys.items()})
        if keys.get("fault_tolerance.enable"):
            address = f"127.0.0.1:{free_port()}"
            run.callback(LighthouseServer(bind=address, min_replicas=1).shutdown)
            run.folder.register("lighthouse", f"http://{address}")
        run.serve().build().train()
        tensors = sorted(run.published().items())
        return Weights(np.concatenate([t.float().flatten().numpy() for _, t in tensors]))


def records(folder, keys):
    """What the engines must report for each token."""
    return needed_kinds(job_of(folder, keys))


def _made_up_choices():
    """The trainer finds choices in the batches, which have none in the journal."""
    pack = batching.pack

    def with_choices(batch, branches, length, kind):
        return pack(with_random_choices(batch, kind, 16), branches, length, kind)

    return mock.patch.object(batching, "pack", with_choices)


def window(folder, keys):
    """The weights after one window of two replica groups, which are threads."""
    ft = job_of(folder, keys).sections.fault_tolerance
    options = {"should_quantize": ft.should_quantize, "quantize_bits": ft.quantize_bits}
    groups = [Trainer(ft.semi_sync_method, **options) for _ in range(2)]
    assert all(result.committed for result in together(*groups))
    return [tensor.tolist() for tensor in groups[0].parameters().values()]


class Weights:
    """Equal up to the rounding of a gradient."""

    def __init__(self, values):
        assert np.isfinite(values).all()
        self.values = values

    def __eq__(self, other):
        return np.abs(self.values - other.values).mean() < 2e-5 * KEYS["optimizer.lr"]


# Rollout ---------------------------------------------------------------------------------------


class Engine(ScriptedServing):
    """Calls `echo` twice in its first reply, if there is such a tool. Other replies are of random
    length. After `quick` requests, it waits for new weights after each first token."""

    def __init__(self, codec):
        super().__init__()
        self.codec, self.quick = codec, math.inf

    async def generate(self, request, on_chunks=None):
        self.requests.append(request)
        first = self.served.number
        await (self.policy(first, 0) if len(self.requests) > self.quick else asyncio.sleep(0))
        return [self.reply(request, seed, first) for seed in request.seeds or range(request.n)]

    def reply(self, request, seed, first):
        seen = self.codec.response_text([i for i in request.input_ids if i >= 0])
        calls = "echo" in seen and "<tool_response>" not in seen
        text = (
            call_text("echo", text="ab"[seed % 2]) * 2
            if calls
            else "a" * random.Random(seed).randrange(1, 20)
        )
        whole = reply_ids(self.codec, text)
        ids, new = whole[: request.sampling["max_new_tokens"]], self.served.number
        versions = [first] + [new] * (len(ids) - 1)
        reason = "stop" if ids == whole else "length"
        return Sample(ids, [-0.5] * len(ids), versions, reason, "engine", versions[0], new)

    def asked(self):
        """The requests, without their ids and time limits."""
        rows = map(msgspec.structs.asdict, self.requests)
        skipped = ("id", "request_id", "timeout_s")
        return sorted(repr([v for k, v in row.items() if k not in skipped]) for row in rows)


async def _rollout(folder, keys, drive, steps):
    warn = [].append
    job = job_of(folder, keys)
    if job.get("rl.epochs"):
        steps = with_steps(job, warn).get("training.steps")
    prepare_model(job)
    rl, codec = job.sections.rl, load_codec(job, model_folder(job))
    context = PluginContext(rl.seed, codec.tokenizer, model_folder(job))
    parts = {"source": open_source(job.sections, context), "config": job.sections, "codec": codec}
    async with (
        open_environment(job, context, codec, warn) as environment,
        open_scorer(job, context, warn, lambda: 0, environment) as judge,
    ):
        parts |= {"judge": judge, "eval_interval": rl.eval_prompts and rl.eval_interval}
        host = Host(folder, Engine(codec), steps=steps, durable=False, **parts)
        async with Running(host) as ended, asyncio.timeout(50):
            driving = asyncio.create_task(drive(host, ended, steps))
            await asyncio.wait([driving, ended], return_when=asyncio.FIRST_COMPLETED)
            if ended.done():
                ended.result()
            return await driving


def samples(folder, keys, steps=2):
    """All requests of a job and its evaluations, and what its trainers get."""

    async def drive(host, ended, steps):
        host.publish()
        batches = []
        for _ in range(steps):
            await host.batch(50)
            arrays = (await host.train()).arrays
            names = ("tokens", "weights", "rewards", "advantages")
            batches.append([xxh3_64_hexdigest(arrays[name].tobytes()) for name in names])
        await ended
        return host.serving.asked(), batches

    return asyncio.run(_rollout(folder, keys, drive, steps))


def episode(folder, keys):
    """As `samples`, for a single episode."""
    one = {"rl.groups_per_step": 1, "rl.samples_per_prompt": 1, "rl.eval_prompts": 0}
    one |= {"rollout.max_response_tokens": 400, "rl.reward": "exact_match"}
    return samples(folder, one | keys, steps=1)


def lead(folder, keys):
    """The prompts that are generated before the first update."""

    async def drive(host, ended, steps):
        host.publish()
        await host.batch(50)
        while host.journal.pending():
            await asyncio.sleep(0.005)
        return host.serving.asked()

    return asyncio.run(_rollout(folder, {"rl.eval_prompts": 0} | keys, drive, 5))


def overtaken(folder, keys):
    """The versions whose tokens are trained, in samples during which new weights arrived."""

    async def drive(host, ended, steps):
        host.serving.quick = PLAIN["rl.groups_per_step"]
        host.publish()
        await host.batch(50)
        await host.train()
        arrays = (await host.batch(50)).arrays
        return set(arrays["versions"][arrays["loss_mask"] > 0])

    return asyncio.run(_rollout(folder, {"rl.eval_prompts": 0} | keys, drive, 2))


def starts(folder, keys):
    """Whether the job accepts its data."""
    try:
        return bool(samples(folder, keys))
    except ConfigError:
        return False


def programs(folder, keys):
    """The rewards of a slow, a large and a half right program."""
    prepare_model(job := job_of(folder, keys))
    context = PluginContext(0, load_codec(job, model_folder(job)).tokenizer, model_folder(job))
    sources = "import time; time.sleep(3)", "large = bytes(400 << 20)", "f = abs"
    responses = [Response(f"```python\nf = lambda x: 1\n{s}\n```", [1], "stop") for s in sources]
    prompt = Prompt("Write f.", columns={"test_list": ["assert f(1) == 1", "assert f(2) == 1"]})

    async def judge():
        rewards = await open_rewards(job, context, [].append)
        try:
            return (await rewards.judge(prompt, responses)).rewards
        finally:
            await rewards.close()

    found = asyncio.run(judge())
    assert set(found) <= {0, 0.5, 1}
    return found
