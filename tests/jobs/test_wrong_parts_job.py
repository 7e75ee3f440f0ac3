"""Wrong parts and failing storage in one job with episodes, LoRA and several updates."""

import json

import pytest
from calling_model import save_tokenizer
from gated_job import GatedJob

from torchtitan_rl_ft.events.log import Kind
from torchtitan_rl_ft.events.model import fold
from torchtitan_rl_ft.models.tiny import make_tiny_model

pytestmark = pytest.mark.extended

KEYS = """--model.flavor hf --lora.rank 4 --rl.updates_per_batch 2 --rl.eval_prompts 2
    --environment.factory gated_task:Sums --environment.workers 4 --rl.samples_per_prompt 4
    --rollout.max_response_tokens 20 --rollout.stop_token_ids [4,5,6,7] --training.seq_len 64
    --rollout.retain_ttl 0"""
FAULTS = {
    "corrupt trainer-0 gradient with nan until replaced in step 2": ("wrong_share", "trainer-0"),
    "corrupt engine-1 logits with shift 1 until replaced in step 4": ("wrong_logprobs", "engine-1"),
    "corrupt trainer-1 weights with bit 30 in step 5": ("wrong_state", "trainer-1"),
    "break disk of supervisor for 5 s at step 7": ("storage", "storage"),
}


def train(job, *keys):
    """Returns the export, and the symptom and the parts of each fault."""
    job.allow_half_of(1)
    job.start(*job.keys, *keys)
    job.wait_for_both_engines()
    for step in range(1, 10):
        job.wait_until_ready()
        job.allow_half_of(step + 1)
        job.wait_step(step)
    job.allow_half_of(99)
    assert job.end() == 0 and job.audit().ok and not job.audit().dropped, job.story()
    job.assert_whole()
    faults = [(fault.symptom, *fault.parts) for fault in fold(job.events()).faults.records]
    assert not job.events(Kind.PARK)
    return (job.folder.export / "model.safetensors").read_bytes(), faults


@pytest.mark.timeout(600)
def test_each_is_one_fault_and_leaves_no_trace(tmp_path):
    make_tiny_model(tmp_path / "model", 0)
    save_tokenizer(tmp_path / "model")  # with a chat template
    model = f"--model.hf_assets_path={tmp_path / 'model'}"
    with GatedJob(tmp_path / "wrong", KEYS) as job:
        export, faults = train(
            job, model, "--chaos.enable", "--chaos.faults", json.dumps([*FAULTS])
        )
    assert faults == list(FAULTS.values())
    with GatedJob(tmp_path / "healthy", KEYS) as job:
        assert train(job, model) == (export, [])
