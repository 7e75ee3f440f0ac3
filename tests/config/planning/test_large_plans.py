"""The plans of large jobs: attention groups, the time of a step, and the recipes for clusters."""

import json
import math
import re
import subprocess
import sys
from dataclasses import replace
from pathlib import Path

import pytest
from null_gpu import models

from torchtitan_rl_ft.base.host.gpus import Gpu, assume_gpus
from torchtitan_rl_ft.config.derived.groups import engine_groups
from torchtitan_rl_ft.config.planning import engine_memory
from torchtitan_rl_ft.config.planning.engine_options import GIB, GRAPH_BATCH, RUNNING
from torchtitan_rl_ft.config.planning.engine_sharding import Sharding
from torchtitan_rl_ft.config.planning.job_plan import JobPlan
from torchtitan_rl_ft.config.planning.model_sizes import policy_size
from torchtitan_rl_ft.config.planning.placement import engine_arguments, engine_ranks
from torchtitan_rl_ft.config.planning.rates import FLOPS, RDMA_BYTES_PER_S
from torchtitan_rl_ft.config.planning.step_time import step_time
from torchtitan_rl_ft.config.planning.training_time import TrainingTime
from torchtitan_rl_ft.config.resolve import resolve
from torchtitan_rl_ft.job.preflight.checks.engines import sharding
from torchtitan_rl_ft.job.preflight.start import Command, Start

DENSE, MOE, GPU = "qwen3-32b", "qwen3-235b-a22b", 80 * GIB
WIDE = "--tp-size=32 --ep-size=32"


@pytest.fixture(autouse=True)
def gpus(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with assume_gpus([Gpu("0", GPU)]):
        yield


class Recipe:
    """A recipe for nodes of eight GPUs. Other engine `arguments` divide the same GPUs."""

    def __init__(self, name, arguments=None, *keys, model=None):
        self.folder = models.write(Path.cwd(), model or name)
        keys = [f"--job.config_file={re.sub('[-.]', '_', name)}_math.toml", *keys]
        keys += ["--model.flavor=hf", f"--model.hf_assets_path={self.folder}"]
        if arguments is not None:
            ranks = engine_ranks(words := arguments.split())
            table = {"name": "policy", "engine_args": words, "nodes_per_engine": -(-ranks // 8)}
            table["engines"] = {DENSE: 32, MOE: 128}[name] // ranks
            keys += ["--rollout.engine_args=[]", f"--rollout.groups={json.dumps([table])}"]
        self.job = job = resolve(keys)
        self.size, (self.group,) = policy_size(job), engine_groups(job.sections.rollout)
        self.engine = engine_memory.engine(job, self.group, self.size, on_gpu=True)

    def time(self, nodes=None):
        return step_time(self.job, self.size, GPU, nodes, node_gpus=8)

    def training(self, per_node=8, **changes):
        trainers = JobPlan.of(self.job.sections).trainers
        return TrainingTime(self.job, replace(self.size, **changes), trainers, per_node)

    def refusals(self):
        return [found.text for found in sharding(Start(self.job, Command.CHECK))]


# Attention groups ---------------------------------------------------------------------------


@pytest.mark.parametrize(
    "words",
    [
        "--attn-dp-size=8",
        "--attn-dp 8",
        "--attention-data-parallel-size 8",
        "--config own.yaml",
    ],
)
def test_each_spelling_of_attention_groups_gives_the_same_engine(words):
    Path("own.yaml").write_text("attn-dp-size: 8")
    engine = Recipe(MOE, f"{WIDE} {words}").engine
    assert engine.options.sharding == Sharding(
        32, attention_groups=8, expert=32, head_per_group=True
    )
    assert engine_ranks(f"{WIDE} {words}".split()) == 32
    derived = ["--enable-dp-lm-head", "--enable-fp32-lm-head", f"{RUNNING}={8 * 512}"]
    assert engine.options.arguments(GPU) == derived  # SGLang sizes the rest


def test_an_attention_group_holds_its_own_weights_and_whole_samples():
    engine = Recipe(MOE).engine
    experts, routers = 4 * 3 * 1536, 128
    attention = 2 * (64 + 4) * 128 // 4
    tables = 2 * 151936 // 4
    rows = 94 * (experts + routers + attention) + tables
    assert engine.device["weights"] == pytest.approx(2 * 4096 * rows, rel=1e-4)
    assert engine.device["KV cache"] == 33792 * 94 * 2 * 128 * 2  # of one KV head


@pytest.mark.parametrize(
    ("name", "graph", "groups"),
    [(MOE, 128, 8), ("qwen3-30b-a3b", 512, 1), ("glm-4.7-flash", 256, 4)],
)
def test_no_batch_of_a_recipe_outgrows_its_graphs(name, graph, groups):
    engine = Recipe(name).engine
    assert engine.most_requests(GPU) == engine.options.graph_batch(GPU) == graph
    assert f"{RUNNING}={graph * groups}" in engine.options.arguments(GPU)


def test_the_limit_on_requests_is_shared_by_the_groups_but_not_that_on_tokens():
    limits = "--max-running-requests=64 --max-total-tokens=50000"
    engine = Recipe(MOE, f"{WIDE} --attn-dp-size=8 {limits}").engine
    assert (engine.most_requests(GPU), engine.cache_tokens(GPU)) == (8, 50000)


@pytest.mark.parametrize(
    ("model", "arguments", "why"),
    [
        (MOE, "--tp-size=8 --attn-dp-size=3", "is 8, but must be a multiple of --attn-dp-size 3"),
        (MOE, "--tp-size=8 --ep-size=16", "is 8, but must be a multiple of --ep-size 16"),
        (MOE, "--tp-size=4 --dp-size=2 --attn-dp-size=2", "(--dp-size); remove the option"),
        (MOE, "--tp-size=8 --dp-size=2", "(--dp-size); remove the option and add engines"),
        (MOE, "--tp-size=24 --ep-size=24 --attn-dp-size=6", "must divide its 128 experts"),
        (DENSE, "--tp-size=6 --attn-dp-size=2", "use one of 2, 4, 8, 16, 32, 64, 128 ("),
        ("llama-8b", "--tp-size=8 --attn-dp-size=2", "not for this family"),
    ],
)
def test_sizes_that_sglang_cannot_run_are_refused(model, arguments, why):
    (refusal,) = Recipe(MOE, arguments, model=model).refusals()
    assert why in refusal and refusal.startswith("rollout.groups[0].engine_args")


@pytest.mark.extended
@pytest.mark.timeout(300)
def test_sglang_divides_the_engines_as_the_planner_does():
    recipes = [Recipe(DENSE), Recipe(MOE), Recipe("qwen3-30b-a3b")]
    recipes += [Recipe("qwen3.5-35b-a3b"), Recipe("glm-4.7-flash")]
    others = "--attn-dp-size=8", "--attn-dp-size=4 --max-running-requests=256"
    recipes += [Recipe(MOE, f"{WIDE} {words}") for words in others]
    recipes += [Recipe(MOE, "--tp-size=2 --attn-dp-size=2"), Recipe(DENSE, "--tp=4")]
    cases = []
    for each in recipes:
        argv = [f"--model-path={each.folder}", f"--nnodes={each.group.nodes_per_engine}"]
        argv += [*engine_arguments(each.job.sections.rollout, each.group)]
        cases.append(([*argv, *each.engine.options.arguments(GPU)], GPU, GPU // 2))
    program = [sys.executable, Path(__file__).parents[2] / "support" / "sglang_on_gpu.py"]
    done = subprocess.run(program, input=json.dumps(cases), capture_output=True, text=True)
    assert done.returncode == 0, done.stderr[-3000:]
    for each, found in zip(recipes, json.loads(done.stdout.splitlines()[-1]), strict=True):
        options, own = each.engine.options, each.engine.options.sharding
        assert found["sizes"] == [own.copies, own.attention_groups, own.attention_ranks, own.expert]
        assert found["graph_batch"] == options.graph_batch(GPU)
        assert (found["limit"] or math.inf) == options.running_requests(GPU)
        assert each.engine.most_requests(GPU) <= found["graph_batch"]
        assert found["head_per_group"] == own.head_per_group == (own.attention_groups > 1)
        assert 0 <= found["fraction"] - options.static_fraction(GPU) < 0.005


# The time of a step -------------------------------------------------------------------------


def test_training_counts_attention():
    recipe, length = Recipe(DENSE), 0.6 * 33792
    added = recipe.training().compute_s - recipe.training(q_dim=0).compute_s
    pairs = 512 * length * length / 2
    passes, products = 4, 2  # with the recomputation
    assert added == pytest.approx(pairs * passes * products * 2 * 64 * 8192 / FLOPS / 32)


def test_fsdp_sets_the_time_where_experts_cross_nodes_for_each_micro_batch():
    recipe = Recipe(MOE)
    filled = 1 - 0.6 / 2  # on average, a row leaves room for half a sample
    rows, own = 2048 * 0.6 / 16 / filled, recipe.size.in_experts / 8
    gathers = 2.75  # with the pass for the old log-probs of three of the four updates
    experts_s = rows * own * (2 * gathers + 4) * 7 / 8 / RDMA_BYTES_PER_S
    assert experts_s < recipe.time().training_s < 1.05 * experts_s
    assert recipe.training(per_node=64).total_s < 0.6 * experts_s
    larger = Recipe(MOE, None, "--training.local_batch_size=2")
    fewer = filled / (1 + filled)
    assert larger.training().fsdp_s == pytest.approx(fewer * recipe.training().fsdp_s, rel=0.02)


def test_the_nodes_of_a_placed_group_count():
    recipe, narrow = Recipe(DENSE), {"trainer-0": [f"n{n}" for n in range(16)]}
    assert recipe.time({"trainer-0": ["a", "b"]}) == recipe.time()
    assert recipe.time(narrow).training_s > 1.1 * recipe.time().training_s


@pytest.mark.parametrize(
    ("name", "others"),
    [
        (DENSE, ["--tp=2", "--tp=4", "--tp=16", "--tp=16 --attn-dp=2", "--tp=32 --attn-dp=4"]),
        (MOE, ["--tp=8", "--tp=32", *(f"--tp={4 * n} --attn-dp={n}" for n in (2, 4, 16))]),
    ],
)
def test_no_other_size_of_engine_is_faster_than_a_recipes(name, others):
    recipe = Recipe(name)
    assert not recipe.refusals()
    for arguments in others:
        other = Recipe(name, f"{arguments} {GRAPH_BATCH}=128")
        assert recipe.time().generation_s < other.time().generation_s, arguments


def test_all_rdma_ports_count_as_rdma():
    nodes = {"trainer-0": ["a"], "engine-0": ["b"]}
    recipe = Recipe(MOE)
    assert recipe.time(nodes).transfer_s == pytest.approx(470.2e9 / RDMA_BYTES_PER_S, rel=1e-3)
