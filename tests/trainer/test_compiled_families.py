"""Compiled layers and losses give eager's gradients, and compile in the warm-up alone."""

import contextlib

import numpy as np
import pytest
import torch
from bare_trainer import warmed_up
from family_gradients import BATCH, BRANCHES, ROW, wrapped_model
from torch._dynamo.testing import EagerAndRecordGraphs
from torch._dynamo.utils import counters
from torch.nn.attention import flex_attention as flex
from torchtitan.config import CompileConfig
from torchtitan.distributed import compile as titan_compile
from torchtitan.distributed.activation_checkpoint import FullAC, SelectiveAC
from torchtitan.distributed.spmd_types import current_spmd_mesh
from torchtitan.models.common.attention import FlexAttention
from wrapped_models import make_wrapped

from torchtitan_rl_ft.config.derived.lora import job_lora
from torchtitan_rl_ft.config.resolve import resolve
from torchtitan_rl_ft.models.platform import compiling
from torchtitan_rl_ft.trainer.lora import Adapter
from torchtitan_rl_ft.trainer.losses.batching import MicroBatcher
from torchtitan_rl_ft.trainer.losses.packing import pack, plan_micro_batches
from torchtitan_rl_ft.trainer.losses.policy_loss import PolicyLoss
from torchtitan_rl_ft.trainer.losses.reference import ReferencePolicy

pytestmark = [
    pytest.mark.extended,
    pytest.mark.filterwarnings("ignore:torch.distributed is disabled"),
    pytest.mark.timeout(600),
]


def row_of(samples, length):
    return pack(BATCH, plan_micro_batches(BATCH, np.array(samples), length)[0], length)


ROWS = [ROW, pack(BATCH, [], 16), row_of([0], 24), row_of([7, 9], 64), pack(BATCH, BRANCHES, 520)]
KL = {"kl_coef": 0.1, "temperature": 0.7}


@pytest.fixture(autouse=True)
def nothing_compiled():
    torch.compiler.reset()
    current_spmd_mesh()  # creates state that graphs depend on, as a trainer's context does
    counters.clear()


def graphs():
    return counters["stats"]["unique_graphs"]


def trainer_of(folder, compiled, checkpointing=None, lora=False, on_flex=False, **loss_keys):
    loss = PolicyLoss.Config(**loss_keys).build(compile_config=compiled)
    adapter = Adapter(job_lora(resolve(["--lora.rank=4"]), folder)) if lora else None
    ac_config, parts = checkpointing and checkpointing.Config(), {"_lora": adapter}
    model = base = wrapped_model(folder, ac_config, on_flex, compiled, adapter)
    torch.manual_seed(0)
    for factors in adapter.parameters() if lora else ():
        torch.nn.init.normal_(factors, std=0.05)
    if loss.config.kl_coef:
        if not lora:
            base = wrapped_model(folder, None, on_flex, compiled).requires_grad_(False)
            base.norm.weight.add_(0.1)
        parts["_reference"] = ReferencePolicy(base, contextlib.nullcontext, loss.recorder, adapter)
    if on_flex:
        parts["batcher"] = MicroBatcher(full_samples=1, seq_len=512, multiple=128, shortest=256)
    return warmed_up(model, loss, **parts)


def results(trainer, rows=ROWS):
    for row in rows:
        trainer.run_micro_batch(row, trainer.loss_fn)
    named = trainer.model_parts[0].named_parameters()
    return {n: p.grad for n, p in named if p.requires_grad} | {"": trainer.loss_fn.take_stats()}


def assert_same(found, expected):
    assert list(found) == list(expected)
    for name, value in expected.items():
        assert (found[name] - value).norm() < 1e-3 * value.norm(), name


@pytest.mark.parametrize(
    ("variant", "backend", "settings", "count"),
    [
        ("gemma3_text", "aot_eager", {"checkpointing": FullAC, **KL}, 6),
        ("qwen3_5_text", "aot_eager", {"checkpointing": FullAC, "lora": True, **KL}, 10),
        ("mistral", "aot_eager", {"checkpointing": SelectiveAC, "lora": True}, 2),
        ("phi3", "aot_eager", {"kind": "gspo"}, 3),
        ("olmo2", "aot_eager", {"entropy_coef": 0.1, "decoupled": True}, 2),
        *((name, "aot_eager", {}, 2) for name in ("glm4", "ministral3", "seed_oss")),
        ("smollm3", "aot_eager", {}, 3),
        ("qwen3_5_text", "inductor", {"checkpointing": SelectiveAC}, 5),
    ],
)
def test_gradients_and_names_are_those_of_eager(tmp_path, variant, backend, settings, count):
    folder, stages = make_wrapped(tmp_path / "model", variant), compiling.finished_stages()
    compiled = trainer_of(folder, CompileConfig(enable=True, backend=backend), **settings)
    eager = trainer_of(folder, None, **settings)
    with torch.compiler.set_stance("fail_on_recompile"):
        assert_same(results(compiled), results(eager))
    assert list(compiled.model_parts[0].state_dict()) == list(eager.model_parts[0].state_dict())
    assert graphs() == count and compiling.finished_stages() > stages + count


@pytest.mark.parametrize(("components", "count"), [([], 0), (["model"], 1), (["loss"], 2)])
def test_only_the_named_components_are_compiled(tmp_path, components, count):
    config = CompileConfig(enable=True, backend="eager", components=components)
    trainer_of(make_wrapped(tmp_path / "model", "olmo2"), config, kind="gspo")
    assert graphs() == count


OWN_LOSS = """
log = []

def plain(t):
    return -t.ratio.sqrt() * t.advantage

def unruly(t):
    log.append(float(t.ratio.detach().numpy().max()))
    return plain(t) if len(log) else None
"""


@pytest.mark.parametrize("name", ["plain", "unruly"])
def test_an_own_loss_works_even_if_it_cannot_be_compiled(tmp_path, monkeypatch, name):
    monkeypatch.setattr(compiling, "VARIANTS", 2)
    (tmp_path / "own.py").write_text(OWN_LOSS)
    folder, function = make_wrapped(tmp_path / "model", "olmo2"), f"{tmp_path}/own.py:{name}"
    config = CompileConfig(enable=True, backend="aot_eager", components=["loss"])
    with torch._dynamo.config.patch(recompile_limit=2):
        assert_same(*(results(trainer_of(folder, c, function=function)) for c in (config, None)))
    assert (graphs() == 1) == (name == "plain")


@pytest.mark.parametrize("enable", [False, True])
def test_flex_attention_needs_one_variant_for_each_mask_and_pass(tmp_path, monkeypatch, enable):
    """What a GPU traces. A CPU can run it only without Inductor."""
    backend = EagerAndRecordGraphs()
    monkeypatch.setattr(flex, "_validate_device", lambda *_: None)
    monkeypatch.setattr(titan_compile, "_maybe_regional_inductor_backend", lambda *_: backend)
    attention = torch.compile(flex.flex_attention, backend=backend)
    monkeypatch.setattr(FlexAttention, "_compiled_flex_attn", attention)
    folder = make_wrapped(tmp_path / "model", "gemma3_text")
    config = CompileConfig(enable=enable, components=["model"])
    rows = [ROW, pack(BATCH, [], 384), pack(BATCH, BRANCHES, 640)]
    found = results(trainer_of(folder, config, FullAC, on_flex=True, **KL), rows)
    assert_same(found, results(trainer_of(folder, None, FullAC, **KL), rows))
    assert len(backend.graphs) == 4
    for graph in () if enable else backend.graphs:  # kernels know all sizes but the length
        (call,) = (n for n in graph.graph.nodes if n.name == "flex_attention")
        for x_BNSH in (node.meta["example_value"] for node in call.args[:3]):
            assert [str(size).isdigit() for size in x_BNSH.shape] == [True, True, False, True]
            assert all(str(stride).isdigit() for stride in x_BNSH.stride()[2:]), x_BNSH.stride()
