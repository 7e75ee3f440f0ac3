"""Scripts around `check` and `report`, which read their exit codes and results."""

import json
import re

from ..harness import unpack, unpack_mirror
from ..releases import FOURTH, SECOND
from .program import V0_1, V0_3, V0_4, Follow, program

QWEN3_ON_GPUS = {
    "model.flavor": "0.6B",
    "model.hf_assets_path": "./absent",
    "job.layout": "auto",
    "training.seq_len": None,
    "training.local_batch_size": None,
    "rollout.engines": None,
    "fault_tolerance.replica_groups": None,
}


@program(
    V0_3,
    Follow(V0_3, ("exit code",), "An estimate near the limit is no reason to refuse."),
    extended=True,
)
def small_cards(user):
    """`check` plans Qwen3-0.6B on six cards of 8 GB, with the job file of `init`."""
    user.torchtitan("init", "mine")
    model = "--model.name qwen3 --model.flavor 0.6B --model.hf_assets_path ./absent"
    sizes = "--rollout.max_response_tokens 2048 --gpus 6 --gpu-memory-gb 8"
    done = user.torchtitan("check", "mine/job.toml", *model.split(), *sizes.split())
    return {"exit code": done.returncode}


@program(
    V0_3,
    Follow(V0_4, ("checkpoint.async_mode",), "It stores the same checkpoints, faster."),
    extended=True,
)
def lora_on_one_gpu(user):
    """`check` plans a colocated LoRA job, with the defaults and with the earlier values."""
    user.write_job(QWEN3_ON_GPUS | {"lora.rank": 16, "checkpoint.enable": True})

    def planned(*words):
        done = user.torchtitan("check", "job.toml", "--quick", "--gpus", "1", *words)
        values = dict(re.findall(r"^([\w.]+)\t([^\t]*)\t", done.stdout, re.M))
        keys = "rollout.placement", "training.dtype", "checkpoint.async_mode"
        return {"exit code": done.returncode} | {key: values.get(key) for key in keys}

    earlier = "--training.dtype float32 --checkpoint.async_mode disabled"
    return planned("--gpu-memory-gb", "24") | {
        "with the earlier values": planned("--gpu-memory-gb", "24", *earlier.split())
    }


@program(V0_1)
def time_between_two_jobs(user):
    """A killed job is followed by another an hour later. `time_lost.delay_s` includes that hour."""
    log = unpack(user.path, SECOND) / "events.jsonl"
    events = user.lines("run/events.jsonl")
    later = [e | {"wall_s": e["wall_s"] + 3600, "mono_s": e["mono_s"] + 3600} for e in events]
    log.write_text("".join(json.dumps(event) + "\n" for event in events + later))
    lost = json.loads(user.torchtitan("report", "run", "--json").stdout)["time_lost"]
    return {"minutes of delay": round(lost["delay_s"] / 60)}


@program(V0_3, extended=True)
def mirror_of_0_3_with_an_edited_reward(user):
    """A new machine has a mirror that 0.3.0 wrote, and the job's files in another folder. The user
    has edited the reward."""
    unpack_mirror(user.path, FOURTH)
    reward = user.path / "reward.py"
    reward.write_text(reward.read_text().replace("/ 3", "/ 30"))
    done = user.torchtitan("check", "job.toml", "--job.dump_folder", "run")
    return {"exit code": done.returncode, "continues": "continues from" in done.stderr}
