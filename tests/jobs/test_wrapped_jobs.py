"""Wrapped families complete a job with a kill, a heal and an export: one for each kind of proof,
for LoRA and for compiling. tests/models/test_family_engines.py has the engine of every family."""

import pytest
import torch
from compile_logs import LOGGED, assert_compiled_in_the_warm_up_alone
from family_job import assert_exported, assert_healed, assert_served, train_with_a_kill
from fine_tunes import logits, save_again, tuned_adapter
from job_run import FAKES, WAIT_S, Job
from lost_groups import lost_groups
from peft_models import load, peft
from transformers import AutoTokenizer
from wrapped_models import PROCESSORS, make_wrapped, released_class

from torchtitan_rl_ft.base.events.log import Kind
from torchtitan_rl_ft.job.chaos import faults
from torchtitan_rl_ft.weights.carried import carried_tensors
from torchtitan_rl_ft.weights.export.adapters import beside
from torchtitan_rl_ft.weights.export.checkpoint import export_checkpoint

pytestmark = [pytest.mark.extended, pytest.mark.timeout(600)]


# Released models ------------------------------------------------------------------------

COMPILED = "--compile.enable --compile.backend=aot_eager"


@pytest.mark.parametrize(
    ("variant", "proof", "keys"),
    [
        ("gemma3", "witness", "--rollout.weight_transport=disk"),
        ("mistral", "exact", "--rl.kl_coef=0.01"),
        ("qwen3_5", "witness", "--lora.rank=4 --rl.kl_coef=0.1 --activation_checkpoint.mode=full"),
        ("qwen3_5_text", "witness", f"{COMPILED} --activation_checkpoint.mode=full"),
    ],
)
def test_a_job_survives_a_kill(tmp_path, monkeypatch, variant, proof, keys):
    if COMPILED in keys:
        monkeypatch.setenv("TORCH_LOGS", LOGGED["TORCH_LOGS"])
    model = make_wrapped(tmp_path / "model", variant)
    job = train_with_a_kill(tmp_path, model, *keys.split())
    assert_healed(job)
    assert_served(job, proof)
    unchanged = assert_exported(job, model, released_class)
    for name in released_class(model).state_dict():
        in_tower = name.startswith(("model.vis", "model.multi_modal"))
        assert (name in unchanged) == (in_tower or ("lora" in keys and "_proj" not in name)), name
    before, after = carried_tensors(model), carried_tensors(job.folder.export)
    assert bool(before) == (variant in PROCESSORS)
    torch.testing.assert_close(after, before, rtol=0, atol=0, check_dtype=False)
    assert all((job.folder.export / name).exists() for name in PROCESSORS.get(variant, ()))
    if COMPILED in keys:
        assert not unchanged
        assert_compiled_in_the_warm_up_alone(job.folder.path.rglob("*.log"))
    if "lora" in keys:
        assert all(row["grad_norm"] > 1e-4 for row in job.metrics())
        merged = released_class(job.folder.export)
        expected = load(model, beside(job.folder.export), type(merged)).merge_and_unload()
        torch.testing.assert_close(merged.state_dict(), expected.state_dict(), rtol=0, atol=1e-6)


def test_two_engines_are_witnesses_for_each_other(tmp_path):
    model = make_wrapped(tmp_path / "model", "qwen3_5")
    keys = "--training.steps=3 --rollout.engines=2 --rollout.min_engines=2 --rl.eval_prompts=0"
    with Job(tmp_path / "run") as job:
        job.start(f"--model.hf_assets_path={model}", "--rollout.placement=colocated", *keys.split())
        assert job.end() == 0 and not job.events(Kind.FAULT), job.story()
    assert len({event.data["subject"] for event in job.events(Kind.INSTALL)}) == 2
    assert all(row["logprob_diff/mean"] < 1e-4 for row in job.metrics())


# What supervised training has left ------------------------------------------------------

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
from torchtitan_rl_ft.task.chat.chat_template import ChatTemplate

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
