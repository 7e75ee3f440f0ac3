"""What an automatic layout does with the memory that it has left."""

import pytest
from start_rules import check

from torchtitan_rl_ft.base.host.gpus import Gpu, assume_gpus
from torchtitan_rl_ft.config.derived.session_identity import frozen
from torchtitan_rl_ft.config.loading.command_line import Override
from torchtitan_rl_ft.config.planning.job_plan import Host, JobPlan
from torchtitan_rl_ft.config.planning.layout.choices import (
    BEFORE_SPEED,
    MICRO_BATCH,
    OFFLOAD,
    PLACEMENT,
    default_layout,
)
from torchtitan_rl_ft.config.planning.layout.search import HEADROOM
from torchtitan_rl_ft.config.planning.memory import GIB, trainer_rank
from torchtitan_rl_ft.config.planning.memory_changes import must_offload
from torchtitan_rl_ft.config.planning.text import render
from torchtitan_rl_ft.config.planning.trainer_options import LOSS_CHUNK, SKIP_LAYERS
from torchtitan_rl_ft.config.resolve import resolve
from torchtitan_rl_ft.job.preflight import auto_layout
from torchtitan_rl_ft.job.preflight.auto_layout import Planner
from torchtitan_rl_ft.models.architecture import Architecture
from torchtitan_rl_ft.models.rope import Rope
from torchtitan_rl_ft.models.size import ModelSize

QWEN3 = Architecture(
    **dict(dim=1024, hidden_dim=3072, layers=28, heads=16, kv_heads=8, head_dim=128),
    **dict(vocab_size=151936, norm_eps=1e-6, max_positions=40960, qk_norm=True),
    rope=Rope(1e6, "default", {}),
    tied_embeddings=True,
)
SIZE, RECIPE = ModelSize.of(QWEN3), "--job.config_file=qwen3_gsm8k_1gpu.toml"
KEYS = (MICRO_BATCH, SKIP_LAYERS, LOSS_CHUNK, OFFLOAD)


@pytest.fixture(autouse=True)
def empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def choose(gib, *keys, earlier=None, session=None, gpus=1):
    host = Host("", gpus, True, tuple(Gpu(str(n), gib * GIB) for n in range(gpus)))
    with assume_gpus(host.gpus):
        chosen = Planner(QWEN3).on_host(earlier or resolve([RECIPE, *keys]), host, session)
        found = check(chosen.job)
    assert chosen.fits and found.problems == found.warnings == []
    return chosen


def settings(job):
    return tuple(map(job.get, KEYS))


def needed(job):
    needs = trainer_rank(job, SIZE, on_gpu=True)
    return needs.device_bytes + (needs.beside or GIB)


def test_a_large_gpu_gets_every_setting_at_its_fastest():
    chosen = choose(139)
    assert settings(chosen.job) == (32, 28, 8192, False)
    assert "micro-batch 32, no recomputation in 28 layers, no offloading;" in chosen.text
    plan = JobPlan.of(chosen.job.sections).on_host((Gpu("0", 139 * GIB),))
    table = "\n".join(render(chosen.job, plan, SIZE))
    assert "stays on the GPU, beside an engine's" in table and "grows" not in table


def test_a_small_gpu_recomputes_only_as_many_layers_as_it_must():
    job = choose(24, f"--{MICRO_BATCH}=8").job
    skipped = job.get(SKIP_LAYERS)
    assert 0 < skipped < 28 and job.get(OFFLOAD)
    assert needed(job) <= HEADROOM * 24 * GIB < needed(job.with_layout({SKIP_LAYERS: skipped + 1}))


@pytest.mark.parametrize("gib", [24, 48, 80])
def test_a_tenth_of_the_gpu_stays_free(gib):
    assert needed(choose(gib).job) <= HEADROOM * gib * GIB


def test_the_recipe_takes_one_gpu_of_many():
    assert JobPlan.of(choose(80, gpus=4).job.sections).devices_needed == 1


def test_the_users_keys_stay():
    keys = [f"--{MICRO_BATCH}=3", "--activation_checkpoint.mode=full", f"--{LOSS_CHUNK}=512"]
    job = choose(139, *keys, f"--{OFFLOAD}=true").job
    assert settings(job) == (3, 0, 512, True)
    assert choose(139, f"--{SKIP_LAYERS}=5").job.get(SKIP_LAYERS) == 5


def test_a_run_that_moves_to_another_gpu_is_planned_afresh():
    large, small = choose(139).job, choose(24).job
    assert settings(choose(24, earlier=large).job) == settings(small) != settings(large)
    assert settings(default_layout(large)) == (1, *BEFORE_SPEED.values())


def test_a_resume_may_set_what_the_planner_had_built_on():
    earlier = choose(139).job.with_overrides([Override("activation_checkpoint.mode", "none")])
    assert choose(139, earlier=earlier).job.get(SKIP_LAYERS) == 0
    apart = default_layout(choose(139).job.with_overrides([Override(PLACEMENT, "separate")]))
    assert not any(OFFLOAD in text for text in (*check(apart).problems, *check(apart).warnings))


@pytest.mark.parametrize("offload", [True, False])
def test_a_kept_engine_keeps_its_way_of_sharing_the_gpu(offload):
    chosen = choose(139, session=frozen(choose(139, f"--{OFFLOAD}={offload}".lower()).job))
    assert chosen.keeps_engines and chosen.job.get(OFFLOAD) == offload


def test_a_run_that_has_not_fitted_beside_its_engine_takes_turns_with_a_new_one():
    resident = choose(139).job
    must_offload(resident.run_folder).write("trainer-0", True)
    chosen = choose(139, session=frozen(resident))
    assert chosen.job.get(OFFLOAD) and not chosen.keeps_engines
    assert choose(139, session=frozen(chosen.job)).keeps_engines
    asked = choose(139, f"--{OFFLOAD}=false", session=frozen(resident))
    assert asked.keeps_engines and not asked.job.get(OFFLOAD)


def test_kept_engines_on_a_cluster_do_not_keep_such_a_run_resident(monkeypatch):
    resident = choose(139).job
    must_offload(resident.run_folder).write("trainer-0", True)
    monkeypatch.setattr(auto_layout, "kept_keys", lambda _: frozen(resident))
    monkeypatch.setattr(auto_layout, "recorded_layout", lambda _: resident)
    hosts = [Host("a", 1, True, (Gpu("0", 139 * GIB),))]
    assert Planner(QWEN3).on_cluster(resident, hosts, {"engine-0": ("a",)}).job.get(OFFLOAD)
