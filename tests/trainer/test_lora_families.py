"""In every family, an adapter computes what PEFT computes, and both of its exports load."""

import functools
import json

import pytest
import torch
import transformers
from family_gradients import ROW, SAMPLES, gradients
from hf_models import make_model
from moe_models import make_moe
from peft_models import load, make_adapter
from weight_distance import load_weights
from wrapped_models import GEMMA4_EXPERTS, make_wrapped

from torchtitan_rl_ft.config.derived.lora import job_lora
from torchtitan_rl_ft.config.resolve import resolve
from torchtitan_rl_ft.job.model_identity import record_model
from torchtitan_rl_ft.models.peft import peft_key
from torchtitan_rl_ft.trainer.lora import Adapter
from torchtitan_rl_ft.trainer.losses.logprobs import packed_logprobs
from torchtitan_rl_ft.trainer.losses.policy_loss import PolicyLoss
from torchtitan_rl_ft.trainer.losses.recorder import Recorder
from torchtitan_rl_ft.trainer.losses.reference import load_hf_weights
from torchtitan_rl_ft.trainer.model_spec import build_model_spec
from torchtitan_rl_ft.weights.export.adapters import write_adapter
from torchtitan_rl_ft.weights.export.merging import unstack
from torchtitan_rl_ft.weights.export.writer import write_export

pytestmark = [
    pytest.mark.extended,
    pytest.mark.filterwarnings("ignore:torch.distributed is disabled"),
    pytest.mark.timeout(300),
]

TEXT = {"target_modules": r".*language_model.*proj\w*"}
# PEFT reads a pattern for "up_proj" as one for the routed experts too, so these are full names.
MLPS = ["0.mlp", "1.mlp.shared_experts", "2.mlp.shared_experts"]
GLM = [f"model.layers.{mlp}.{x}_proj" for mlp in MLPS for x in ("gate", "up", "down")]
CASES = {
    "smollm2": (make_model, {}),
    "qwen2": (make_model, {"use_rslora": True}),
    "qwen3": (make_model, {"target_modules": ["q_proj", "down_proj"], "layers_to_transform": [1]}),
    "qwen3_moe": (lambda f, _: make_moe(f), {"target_modules": [f"{x}_proj" for x in "qkvo"]}),
    "qwen3_5": (make_wrapped, TEXT),
    "gemma3": (make_wrapped, TEXT),
    "mistral": (make_wrapped, {}),
    "glm4": (make_wrapped, {}),
    "smollm3": (make_wrapped, {}),
    "phi3": (make_wrapped, {}),
    "glm4_moe_lite": (make_wrapped, {"target_modules": [*GLM, "q_b_proj", "kv_a_proj_with_mqa"]}),
    "qwen3_5_moe": (
        make_wrapped,
        {"target_modules": r".*layers.*(attn|shared_expert)\.\w*proj\w*"},
    ),
    "gemma4-moe": (make_wrapped, {"target_modules": r".*language_model.*(attn|mlp)\.\w+_proj"}),
    "gemma4_text": (
        functools.partial(make_wrapped, **GEMMA4_EXPERTS),
        {"target_modules": r".*(attn|mlp)\.\w+_proj"},
    ),
}


def adapted_model(base, lora, initial):
    spec, adapter = build_model_spec("qwen3", "hf", str(base)), Adapter(lora)
    names = spec.state_dict_adapter(spec.model, str(base))
    with torch.device("meta"):
        model = spec.model.build()
    adapter.adapt_targets(model, names)
    adapter.attach(model)
    model.to_empty(device="cpu").init_states()
    load_hf_weights([model], names, str(base))
    adapter.reset(0, str(initial))
    return model, adapter


def logits_of(model):
    samples = [SAMPLES[i][:2] for i in ROW.samples]
    return torch.cat([model(torch.tensor([p + a])).logits[0, len(p) - 1 : -1] for p, a in samples])


@torch.no_grad()
def assert_equal_logprobs(ours, theirs):
    targets = [token for i in ROW.samples for token in SAMPLES[i][1]]
    expected = logits_of(theirs).log_softmax(-1)[range(len(targets)), targets]
    found = packed_logprobs(ours, ROW, ROW.labels_BAC, Recorder())
    torch.testing.assert_close(found, expected, rtol=0, atol=1e-4)
    return found


def job_of(folder, base, initial):
    keys = {"job.dump_folder": folder, "model.hf_assets_path": base, "lora.adapter_path": initial}
    return resolve([f"--{key}={value}" for key, value in keys.items()])


@pytest.mark.parametrize("family", CASES)
def test_an_adapter_equals_peft(tmp_path, family):
    make, options = CASES[family]
    base = make(tmp_path / "base", family)
    auto = getattr(transformers, json.loads((base / "config.json").read_text())["architectures"][0])
    initial = make_adapter(base, tmp_path / "initial", auto, **options)
    job, theirs = job_of(tmp_path, base, initial), load(base, initial, auto)
    model, adapter = adapted_model(base, job_lora(job, base), initial)
    with adapter.switched_off():
        bare = assert_equal_logprobs(model, load(base, auto=auto))
    assert (assert_equal_logprobs(model, theirs) - bare).abs().max() > 1e-2

    PolicyLoss(PolicyLoss.Config())(logits_of(theirs)[None], ROW.labels_BAC, None)[0].backward()
    wanted = {n.replace(".default", ""): p.grad for n, p in theirs.named_parameters()}
    assert sum(g.numel() for g in gradients(model) if g is not None) == adapter.lora.parameters
    assert theirs.get_nb_trainable_parameters()[0] == adapter.lora.parameters
    ours = unstack(adapter.lora, {name: p.grad for name, p in adapter.named_parameters()})
    for name, gradient in ours.tensors.items():
        assert (gradient - wanted[peft_key(name)]).norm() < 1e-3 * gradient.norm(), name

    record_model(job, fresh=True)
    write_adapter(job, tmp_path / "adapter", adapter.factors().in_peft_format(), {})
    again = load(base, tmp_path / "adapter", auto)
    assert_equal_logprobs(model, again)
    assert again.get_nb_trainable_parameters()[0] == adapter.lora.parameters
    merged = adapter.factors().merge_folder(base, "float32")
    write_export(tmp_path / "merged", merged, metadata=base, dtype=None, record={})
    assert_equal_logprobs(model, load(tmp_path / "merged", auto=auto))
    assert load_weights(tmp_path / "merged").keys() == load_weights(base).keys()


def test_the_adapter_of_a_text_model_fits_its_multimodal_folder(tmp_path):
    base = make_wrapped(tmp_path / "base", "qwen3_5")
    initial = make_adapter(base, tmp_path / "initial")
    model, _ = adapted_model(base, job_lora(job_of(tmp_path, base, initial), base), initial)
    assert_equal_logprobs(model, load(base, initial))
