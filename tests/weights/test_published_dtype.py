"""Versions travel in the engines' dtype, unless that would change an engine's weights;
their size decides the shared memory and the time limits."""

from types import SimpleNamespace

import pytest
import safetensors.torch
import torch
from publishing_rank import Rank

from torchtitan_rl_ft.base.version import Version
from torchtitan_rl_ft.config.loading.command_line import Override
from torchtitan_rl_ft.config.planning.shared_memory import published_dtype, shared_memory_bytes
from torchtitan_rl_ft.config.resolve import resolve_overrides
from torchtitan_rl_ft.job.roles import serving
from torchtitan_rl_ft.serving.engines.launch import SGLangCommands
from torchtitan_rl_ft.serving.policy.published import PublishedVersions
from torchtitan_rl_ft.weights.manifest import read_and_verify
from torchtitan_rl_ft.weights.shard_writer import NonFiniteWeights


def job(**values):
    return resolve_overrides([Override(k.replace("__", "."), v) for k, v in values.items()])


def groups(*dtypes, role="regular"):
    return [
        {"name": f"{role}-{dtype}", "role": role, "engine_args": [f"--dtype={dtype}"]}
        for dtype in dtypes
    ]


@pytest.mark.parametrize(
    "values, on_cpu, dtype",
    [
        ({}, True, "float32"),
        ({}, False, "bfloat16"),
        ({"rollout__engine_args": ["--dtype", "half"]}, False, "float16"),
        ({"rollout__engine_args": ["--dtype=auto"]}, False, "float32"),
        ({"rollout__groups": groups("half", "float16")}, False, "float16"),
        ({"rollout__groups": groups("bfloat16", "float16")}, False, "float32"),
        ({"rollout__groups": groups("bfloat16") + groups("half", role="frozen")}, True, "bfloat16"),
        ({"rollout__external_urls": ["http://127.0.0.1:1"]}, False, "float32"),
    ],
)
def test_the_plan_and_serving_agree_on_the_dtype(tmp_path, values, on_cpu, dtype):
    resolved = job(job__dump_folder=str(tmp_path), **values)
    assert published_dtype(resolved, on_cpu) == dtype
    assert shared_memory_bytes(resolved, 1000, on_cpu) == 2000 * getattr(torch, dtype).itemsize
    rollout, folder = resolved.sections.rollout, resolved.run_folder
    commands = SGLangCommands(rollout, tmp_path, folder, on_cpu=on_cpu)
    shared = SimpleNamespace(rollout=rollout, folder=folder, commands=commands, events=None)
    assert (PublishedVersions(shared, None, None).dtype or "float32") == dtype


def test_weights_are_never_widened():
    assert published_dtype(job(training__dtype="bfloat16"), on_cpu=True) == "bfloat16"


def published(rank, step):
    """The tensors that serving gets, and whether they went through the disk."""
    rank.publish(Version(step, "ab" * 16))
    if path := rank.asked[-1][1].get("path"):
        read_and_verify(rank.run.weights / path)
        return safetensors.torch.load_file(f"{path}/model.safetensors"), True
    return safetensors.torch.load(rank.image), False


@pytest.mark.parametrize("transport", ["memory", "disk"])
@pytest.mark.parametrize("dtype", ["bfloat16", "float16", "float32", None])
def test_the_bytes_are_those_that_the_engine_would_cast(tmp_path, transport, dtype):
    """None stands for engines that differ."""
    rank = Rank(tmp_path, transport=transport, trained="float32")
    rank.weights["large"] = torch.randn(2100, 1000)  # two chunks also in 16 bits
    rank.status = {"dtype": dtype}
    expected = {n: t.to(getattr(torch, dtype or "float32")) for n, t in rank.weights.items()}
    found, on_disk = published(rank, 1)
    torch.testing.assert_close(found, expected, rtol=0, atol=0)
    assert on_disk == (transport == "disk")


@pytest.mark.parametrize("transport", ["memory", "disk"])
def test_a_weight_that_overflows_in_the_cast_is_refused(tmp_path, transport):
    rank = Rank(tmp_path, transport=transport, trained="float32")
    rank.status, rank.weights["layer.1"][0] = {"dtype": "float16"}, 1e5
    with pytest.raises(NonFiniteWeights, match=r"layer\.1"):
        rank.publish(Version(1, "t"))


@pytest.mark.parametrize("launcher", ["local", "ray"])
def test_exports_need_no_shared_memory(launcher):
    best = {"export__best": True, "rl__eval_prompts": 4, "rl__eval_interval": 1}
    for values in ({"export__final": False}, {}, best):
        assert shared_memory_bytes(job(cluster__launcher=launcher, **values), 1, False) == 2 + 2


def test_default_limits_grow_with_the_model_and_given_ones_do_not(monkeypatch):
    def scaled(parameters, **values):
        monkeypatch.setattr(serving, "stored_parameters", lambda folder: parameters)
        sections = serving.with_scaled_limits(job(**values)).sections
        return sections.rollout.install_timeout_s, sections.weights.fetch_timeout_s

    assert scaled(10**6) == (120, 60)
    assert scaled(8 * 10**9) == (120 + 320, 60 + 320)
    assert scaled(8 * 10**9, rollout__install_timeout_s=120.0) == (120, 60 + 320)
    assert scaled(8 * 10**9, weights__fetch_timeout_s=7.0) == (120 + 320, 7)
