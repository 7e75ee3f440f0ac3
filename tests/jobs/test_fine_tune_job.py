"""A job starts from what supervised training has left, loses its engine, and exports."""

import pytest
import torch
from fine_tunes import logits, save_again, tuned_adapter
from job_run import FAKES, WAIT_S, Job
from lost_groups import lost_groups
from peft_models import load, peft
from transformers import AutoTokenizer
from wrapped_models import make_wrapped, released_class

from torchtitan_rl_ft.chaos import faults
from torchtitan_rl_ft.events.log import Kind
from torchtitan_rl_ft.export.adapters import beside
from torchtitan_rl_ft.export.checkpoint import export_checkpoint

pytestmark = [pytest.mark.extended, pytest.mark.timeout(600)]
STEPS, GROUPS = 4, 4
TEMPLATE = "++{{ messages[0].content }}>"
KEYS = f"""
    --fault_tolerance.replica_groups 1 --rollout.engines 1 --rollout.health_check_timeout 30
    --training.steps {STEPS} --rl.groups_per_step {GROUPS} --rollout.max_response_tokens 12
    --rl.data_source templated:Chats --rl.reward templated:reward --rollout.max_prompt_tokens 12
    --rl.reward_timeout_s {2 * WAIT_S} --rl.eval_prompts 0 --rollout.retain_ttl 0
    --training.seq_len 64 --rl.reward_concurrency 256
"""
TASK = """
import gated_task
from torchtitan_rl_ft.data.chat_template import ChatTemplate

class Chats(gated_task.Numbers):
    def __init__(self, context):
        super().__init__(context)
        self.chat = ChatTemplate.of(context.model_path)

    def prompt(self, index):
        return gated_task.Prompt(self.chat.user_turn(str(7919 * index)), index=index)

async def reward(prompt, response):
    assert prompt.text.startswith("++"), "not the adapter's template"
    return await gated_task.reward(prompt, response)
"""


def test_a_saved_qwen3_5_with_an_adapter_survives_an_engine_kill(tmp_path):
    model = save_again(make_wrapped(tmp_path / "released", "qwen3_5"), tmp_path / "model")
    initial = tuned_adapter(model, tmp_path / "adapter", chat_template=TEMPLATE)
    (tmp_path / "templated.py").write_text(TASK)
    (gate := tmp_path / "gate").write_bytes(bytes(2 * GROUPS + 1))
    with Job(tmp_path / "run") as job:
        job.env["GATE"] = str(gate)
        job.import_from(FAKES)
        job.import_from(tmp_path)
        job.start(
            *KEYS.split(), f"--model.hf_assets_path={model}", f"--lora.adapter_path={initial}"
        )
        job.wait_event(Kind.ACCEPT, 2 * GROUPS + 1, 2 * WAIT_S)
        assert faults.kill(job.process_of("engine-0"), whole_tree=True)
        gate.write_bytes(bytes((STEPS + 1) * GROUPS))
        assert job.end() == 0, job.story()
    assert (job.attempts("engine-0"), job.attempts("trainer-0")) == (2, 1)
    assert job.audit().problems == [] and lost_groups(job.folder) == {}
    assert len(job.metrics()) == STEPS
    assert all(row["grad_norm"] > 0 and row["logprob_diff/mean"] < 1e-4 for row in job.metrics())

    adapted = peft().AutoPeftModelForCausalLM.from_pretrained(
        beside(job.folder.export), dtype=torch.float32
    )
    assert (logits(adapted) - logits(load(model, initial))).abs().max() > 1e-3
    export_checkpoint(job.folder.path, saved := tmp_path / "from_checkpoint", model=model)
    for merged in (job.folder.export, saved):
        torch.testing.assert_close(
            logits(released_class(merged)), logits(adapted), rtol=0, atol=1e-4
        )
    for folder in (job.folder.export, beside(job.folder.export), saved):
        assert AutoTokenizer.from_pretrained(folder).chat_template == TEMPLATE
