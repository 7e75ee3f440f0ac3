"""`job.layout = "auto"` on described machines, for models with the dimensions of Qwen3."""

import json
import re
from itertools import product
from types import SimpleNamespace

import pytest
from start_rules import check

from torchtitan_rl_ft.base.host.gpus import Gpu, assume_gpus
from torchtitan_rl_ft.config.derived.session_identity import frozen
from torchtitan_rl_ft.config.planning import cluster_placement
from torchtitan_rl_ft.config.planning.engine_sharding import tensor_parallel_sizes
from torchtitan_rl_ft.config.planning.fit import shortfalls
from torchtitan_rl_ft.config.planning.job_plan import Host, JobPlan
from torchtitan_rl_ft.config.planning.layout.choices import GROUPS, RANKS, default_layout
from torchtitan_rl_ft.config.resolve import Resolved, resolve
from torchtitan_rl_ft.job.preflight.auto_layout import Planner
from torchtitan_rl_ft.job.preflight.layout import ClusterLayout
from torchtitan_rl_ft.job.preflight.node_facts import SurveyedNode
from torchtitan_rl_ft.models.architecture import Architecture, Experts
from torchtitan_rl_ft.models.rope import Rope
from torchtitan_rl_ft.models.tiny import make_tiny_model

GIB = 1 << 30
LONG = ("--rollout.max_prompt_tokens=1024", "--rollout.max_response_tokens=4096")
LOAD = (*LONG, "--rl.groups_per_step=32")
ASYNC = ("--rl.mode=async", "--rl.max_policy_age=2")


def qwen3(dim, hidden_dim, layers, heads, kv_heads=8, experts=None):
    return Architecture(
        **dict(dim=dim, hidden_dim=hidden_dim, layers=layers, heads=heads, kv_heads=kv_heads),
        **dict(vocab_size=151936, head_dim=128, norm_eps=1e-6, max_positions=40960, qk_norm=True),
        rope=Rope(1e6, "default", {}),
        tied_embeddings=dim < 4096 and not experts,
        experts=experts,
    )


MODELS = {
    "0.6B": qwen3(1024, 3072, 28, 16),
    "1.7B": qwen3(2048, 6144, 28, 16),
    "4B": qwen3(2560, 9728, 36, 32),
    "8B": qwen3(4096, 12288, 36, 32),
    "14B": qwen3(5120, 17408, 40, 40),
    "30B": qwen3(2048, 768, 48, 32, 4, Experts(count=128, active=8, normalized=True)),
}


@pytest.fixture(autouse=True)
def empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def host(count, gb, host_gb=0, name=""):
    gpus = tuple(Gpu(str(n), gb * GIB or None) for n in range(count))
    return Host(name, count, name in ("", "head"), gpus, host_gb * GIB)


def job(*keys):
    return resolve(["--job.config_file=smollm2_135m.toml", *keys])


def choose(model, count, gb, *keys, host_gb=0, session=None, earlier=None):
    """Whatever is chosen must pass every rule and every estimate of `check`."""
    machine, planner = host(count, gb, host_gb), Planner(MODELS[model])
    with assume_gpus(machine.gpus):
        chosen = planner.on_host(earlier or job(*keys), machine, session)
        if chosen.fits:
            size = planner.search(chosen.job, [machine]).model
            plan = JobPlan.of(chosen.job.sections).on_host(machine.gpus, machine.memory_bytes)
            assert check(chosen.job).problems == []
            if short := list(shortfalls(chosen.job, plan, size)):  # only for lack of a choice
                search = planner.search(earlier or job(*keys), [machine])
                assert all("barely fits" in text for text in short) or search.best() is None
                assert not any(search.fitting())
            assert plan.policy_engines[0].ranks in tensor_parallel_sizes(size)
    return chosen


def shape(job):
    """Groups x ranks, then "&" if colocated or else "+", then engines x ranks."""
    plan = JobPlan.of(job.sections)
    sides = [f"{roles.count}x{roles.ranks}" for roles in (plan.trainers, plan.engines[0])]
    return (" & " if plan.colocated else " + ").join(sides)


@pytest.mark.extended
@pytest.mark.timeout(400)
@pytest.mark.parametrize(("model", "gb"), list(product(MODELS, (24, 80))))
def test_every_machine_is_filled_or_gets_remedies_that_work(model, gb):
    for count in (1, 2, 3, 4, 8, 16):
        chosen = choose(model, count, gb, *LOAD)
        if chosen.fits:
            plan = JobPlan.of(chosen.job.sections)
            assert plan.devices_needed == count and check(chosen.job).warnings == []
            if plan.trainers.count == 1:
                assert "up to 20 steps" in chosen.text
                with assume_gpus((machine := host(count, gb)).gpus):
                    two = Planner(MODELS[model]).search(job(*LOAD, f"--{GROUPS}=2"), [machine])
                    assert not any(two.fitting())
            continue
        for way in re.search(r"would fit (.*)\. With", chosen.text)[1].split("; or "):
            flags = "".join(re.findall(r"\((--.*?)\)", way)).split()
            (more,) = re.findall(r"on (\d+) such GPUs", way) or [count]
            (larger,) = re.findall(r"(\d+) GiB on each", way) or [gb]
            assert choose(model, int(more), int(larger), *LOAD, *flags).fits, way


def test_the_cost_of_a_lone_groups_fault_depends_on_memory_snapshots():
    assert "only if no memory snapshot survives" in choose("0.6B", 1, 80).text
    without = choose("0.6B", 1, 80, "--recovery.memory_snapshot=false")
    assert "costs a restart and the training of up to 20 steps" in without.text


@pytest.mark.extended
@pytest.mark.parametrize(
    ("model", "count", "gb", "keys", "wanted"),
    [
        ("0.6B", 1, 24, (), "1x1 & 1x1"),
        ("0.6B", 2, 24, (), "2x1 & 2x1"),
        ("0.6B", 3, 24, (), "2x1 & 3x1"),
        ("0.6B", 4, 24, (), "2x1 + 2x1"),
        ("0.6B", 4, 0, (), "2x1 + 2x1"),
        ("0.6B", 2, 24, ASYNC, "1x1 + 1x1"),
        ("0.6B", 3, 24, ASYNC, "2x1 + 1x1"),
        ("8B", 8, 80, LOAD, "2x4 & 8x1"),
        ("8B", 4, 80, LOAD, "1x4 & 4x1"),
        ("0.6B", 3, 24, ["--rollout.placement=separate"], "2x1 + 1x1"),
        ("0.6B", 4, 24, ["--rollout.engines=1"], "3x1 + 1x1"),
        ("0.6B", 4, 24, [f"--{RANKS}=2"], "2x2 & 4x1"),
        ("0.6B", 4, 24, ["--parallelism.tensor_parallel_degree=2"], "2x2 & 4x1"),
        ("0.6B", 6, 24, ['--rollout.engine_args=["--tp", "2"]'], "2x1 + 2x2"),
        ("0.6B", 5, 24, ["--fault_tolerance.min_replica_size=2"], "3x1 + 2x1"),
        ("0.6B", 3, 24, ["--fault_tolerance.no-enable"], "1x1 + 2x1"),
        ("0.6B", 4, 24, ["--recovery.standby=spare"], "2x1 + 1x1"),
        ("0.6B", 4, 24, ["--rollout.standby_engines=1"], "2x1 + 1x1"),
        ("0.6B", 8, 24, ["--recovery.standby=from_rollout"], "2x1 + 6x1"),
        ("0.6B", 3, 24, ["--rollout.debug_mode=rollout_only"], "0x1 + 3x1"),
        ("0.6B", 4, 24, ["--rollout.debug_mode=train_only"], "2x2 + 0x1"),
    ],
)
def test_the_layout_honours_what_the_user_has_set(model, count, gb, keys, wanted):
    chosen, given = choose(model, count, gb, *keys), job(*keys)
    assert chosen.fits and shape(chosen.job) == wanted
    assert all(
        chosen.job.where(key) == given.where(key) for key in given.origins if given.given(key)
    )


@pytest.mark.extended
@pytest.mark.parametrize("count", [5, 6, 7])
def test_no_batch_size_leaves_a_gpu_idle(count):
    chosen = choose(
        "0.6B", count, 24, *LONG, "--rl.groups_per_step=31", "--rl.samples_per_prompt=11"
    )
    assert JobPlan.of(chosen.job.sections).devices_needed == count
    assert chosen.job.get("rl.groups_per_step") == 31


def test_the_micro_batch_follows_the_memory_unless_it_is_set():
    def rows(*arguments):
        return choose(*arguments).job.get("training.local_batch_size")

    assert rows("0.6B", 1, 20) < rows("0.6B", 1, 80) == 32
    assert rows("0.6B", 1, 80, "--training.local_batch_size=3") == 3


def test_colocation_yields_to_the_memory_of_the_host():
    assert choose("8B", 8, 80, *LOAD, host_gb=400).job.get("rollout.placement") == "colocated"
    assert choose("8B", 8, 80, *LOAD, host_gb=128).job.get("rollout.placement") == "separate"


@pytest.mark.parametrize(
    ("model", "count", "keys", "remedy"),
    [
        ("1.7B", 1, LOAD, "with LoRA (--lora.rank 16); or on 3 such GPUs"),
        ("4B", 1, LOAD, "with LoRA (--lora.rank 16); or"),
        ("4B", 1, [*LOAD, "--training.dtype=float32"], "--lora.rank 16 --training.dtype bfloat16"),
        ("0.6B", 1, ["--rollout.max_response_tokens=65536"], "shorter samples (--rollout.max_res"),
        ("0.6B", 1, ["--training.seq_len=262144"], "with --training.seq_len 512"),
        ("0.6B", 1, ASYNC, "with --rl.mode sync --rl.max_policy_age 0; or on 2 such GPUs"),
        ("0.6B", 2, ["--rollout.engines=3"], "without rollout.engines = 3 (command line)"),
        ("0.6B", 1, ["--training.local_batch_size=512"], "without training.local_batch_size"),
    ],
)
def test_the_smallest_change_is_named(model, count, keys, remedy):
    chosen = choose(model, count, 24, *keys)
    assert not chosen.fits and remedy in chosen.text


def test_a_stored_job_is_planned_again_and_keeps_the_users_engine_arguments():
    keys = (*LOAD, "--lora.rank=8", "--training.dtype=bfloat16", '--rollout.engine_args=["--x"]')
    first = choose("8B", 4, 24, *keys).job
    assert first.get("rollout.engine_args") == ["--tp-size=2", "--x"]
    first.run_folder.path.mkdir(parents=True)
    stored = Resolved.read(first.write())
    again = choose("8B", 1, 80, earlier=stored).job
    assert shape(again) == "1x1 & 1x1" and again.get("rollout.engine_args")[1:] == ["--x"]
    assert shape(default_layout(stored)) == "2x1 + 2x1"


def test_a_resume_keeps_its_layout_unless_a_key_changes_the_times():
    best = choose("0.6B", 4, 24, *LOAD).job
    separate = {"rollout.placement": "separate", "rollout.engines": 2, RANKS: 1}
    best.run_folder.path.mkdir(parents=True)
    best.with_layout(separate).write()  # as if the estimates had been others
    assert shape(choose("0.6B", 4, 24, *LOAD, "--training.steps=999").job) == "2x1 + 2x1"
    longer = choose("0.6B", 4, 24, *LONG, "--rl.groups_per_step=64")
    assert shape(longer.job) == shape(best) == "2x2 & 4x1"
    assert JobPlan.of(choose("0.6B", 6, 24, *LOAD).job.sections).devices_needed == 6


@pytest.mark.parametrize("word", ["--attn-dp-size=4", "--ep-size=4"])
def test_the_planned_engines_have_room_for_the_users_parallel_sizes(word):
    chosen = choose("30B", 8, 80, "--lora.rank=8", f'--rollout.engine_args=["{word}"]')
    assert chosen.job.get("rollout.engine_args") == ["--tp-size=4", word]


def test_the_engines_of_a_kept_session_stay_if_they_leave_room():
    session = {"rollout.placement": "separate", "rollout.engines": 1}
    session["rollout.engine_args"] = ["--tp-size=2"]
    chosen = choose("0.6B", 4, 24, session=session)
    assert chosen.keeps_engines and shape(chosen.job) == "2x1 + 1x2"
    chosen = choose("0.6B", 4, 24, f"--{RANKS}=4", session=session)
    assert not chosen.keeps_engines and shape(chosen.job) == "1x4 & 4x1"


@pytest.mark.parametrize(
    ("keys", "wanted"),
    [
        ([], "2x1 + 2x1"),
        (["--parallelism.tensor_parallel_degree=2", "--rollout.placement=colocated"], "2x2 & 4x1"),
        (["--rollout.engines=1", "--rollout.placement=colocated"], "1x1 & 1x1"),
        (["--fault_tolerance.min_replica_size=3", "--rollout.min_engines=3"], "3x1 + 3x1"),
    ],
)
def test_without_gpus_the_layout_is_the_nearest_to_two_and_two(keys, wanted):
    found = default_layout(resolve(["--job.layout=auto", *keys]))
    assert shape(found) == wanted and check(found).problems == []


@pytest.mark.parametrize(("model", "sizes"), [("8B", (8, 8)), ("30B", (8,) * 6), ("4B", (0, 4, 3))])
def test_a_cluster_is_filled_so_that_any_node_may_be_lost(model, sizes):
    hosts = [host(size, 80, name=f"n{n}" if n else "head") for n, size in enumerate(sizes)]
    wanted = job(*LOAD, "--cluster.launcher=ray").on_nodes(with_gpus=True)
    chosen = Planner(MODELS[model]).on_cluster(wanted, hosts, {}).job
    plan = cluster_placement.spread(JobPlan.of(chosen.sections), hosts, {})
    assert check(chosen).problems == [] and plan.left_out == []
    assert plan.devices_needed == sum(sizes)
    assert list(cluster_placement.single_points_of_failure(plan)) == []
    assert chosen.get("parallelism.expert_parallel_degree") == (8 if model == "30B" else 1)


def test_no_remedy_breaks_a_rule():
    chosen = choose("1.7B", 1, 24, *LOAD, "--checkpoint.initial_load_path=/earlier")
    assert "on 3 such GPUs" in chosen.text and "LoRA" not in chosen.text


def test_the_remedies_of_a_resume_suit_the_stored_run():
    saved = job().run_folder.path / job().get("checkpoint.folder") / "step-1"
    saved.mkdir(parents=True)
    (saved / "commit.json").touch()
    assert "LoRA in another job.dump_folder (--lora" in choose("1.7B", 1, 24, *LOAD).text
    long = choose("0.6B", 1, 24, "--rollout.max_response_tokens=65536")
    assert " --recovery.allow_changes)" in long.text


def test_a_small_gpu_among_large_ones_is_named_as_the_obstacle():
    gpus = tuple(Gpu(str(n), gb * GIB) for n, gb in enumerate((80, 4, 80)))
    with assume_gpus(gpus):
        text = Planner(MODELS["1.7B"]).on_host(job(), Host("", 3, True, gpus, 0), None).text
    assert "3 GPUs of 4 GiB or more" in text and "fit with CUDA_VISIBLE_DEVICES=0,2;" in text


def test_no_rank_is_left_without_a_sample():
    keys = ("--rl.groups_per_step=1", "--rl.samples_per_prompt=4", "--rollout.engines=1")
    assert shape(choose("0.6B", 8, 24, *keys).job) == "2x2 + 1x1"


@pytest.mark.parametrize("count", [7, 8])
def test_a_smaller_batch_does_not_count_as_speed(count):
    keys = (*LONG, *ASYNC, "--rl.groups_per_step=5", "--recovery.decrease_batch_size_if_needed")
    assert choose("0.6B", count, 24, *keys).job.get("rl.groups_per_step") == 5


def on_nodes(*free):
    alike = dict(draining=False, total={"GPU": 4})
    nodes = [SimpleNamespace(name=f"n{n}", free={"GPU": f}, **alike) for n, f in enumerate(free)]
    members = [SurveyedNode(node, host(4, 80).gpus) for node in nodes]
    wanted = default_layout(job("--cluster.launcher=ray"))
    return ClusterLayout.of(wanted, members, {}, Planner(MODELS["0.6B"]))


def test_a_busy_cluster_is_not_called_too_small():
    assert on_nodes(0, 0).room_problem().startswith("8 of 8 GPUs are draining, or held by other")


def test_a_resume_before_all_nodes_have_joined_says_that_it_stays_small():
    first = on_nodes(4, 4).resolved
    first.run_folder.path.mkdir(parents=True)
    first.write()
    assert "resumes on" not in " ".join(on_nodes(4, 4).warnings())
    assert "had 8 GPUs and resumes on 4" in " ".join(on_nodes(4).warnings())


def test_the_line_tells_the_groups_of_engines_apart(tmp_path):
    make_tiny_model(tmp_path / "m", 0)
    groups = '[{"name":"a","engines":1}, {"name":"b","role":"frozen","engines":1,"model":"m"}]'
    assert (
        "1 engine and 1 frozen engine" in choose("0.6B", 4, 24, f"--rollout.groups={groups}").text
    )


def with_judge(tmp_path, judge=(), **policy):
    make_tiny_model(tmp_path / "m", 0)
    table = {"name": "judge", "role": "frozen", "model": "m", **dict(judge)}
    return f"--rollout.groups={json.dumps([table, {'name': 'policy', **policy}])}"


def engines_of(job):
    return [(roles.count, roles.ranks) for roles in JobPlan.of(job.sections).engines]


@pytest.mark.parametrize("gpus", range(2, 9))
def test_the_policy_gets_the_gpus_that_a_judge_leaves(tmp_path, gpus):
    chosen = choose("1.7B", gpus, 80, *LOAD, with_judge(tmp_path))
    assert engines_of(chosen.job) == [(1, 1), (gpus - 1, 1)]


@pytest.mark.parametrize(
    ("tables", "engines"),
    [
        ({"engines": 1}, [(1, 1), (1, 1)]),
        ({"engine_args": ["--tp-size=2"], "judge": {"engines": 2}}, [(2, 1), (3, 2)]),
        ({"judge": {"engine_args": ["--tp-size=2"]}}, [(1, 2), (6, 1)]),
    ],
)
def test_the_sizes_in_a_table_stay(tmp_path, tables, engines):
    assert engines_of(choose("1.7B", 8, 80, *LOAD, with_judge(tmp_path, **tables)).job) == engines


def test_a_later_size_in_a_table_replaces_the_planned_one(tmp_path):
    job = choose("1.7B", 8, 80, *LOAD, with_judge(tmp_path)).job
    judge, policy = job.get("rollout.groups")
    changed = job.with_choice("rollout.groups", [judge, policy | {"engines": 3}], "a test")
    assert engines_of(changed) == [(1, 1), (3, 1)]


def test_a_judge_does_not_inherit_the_planned_tensor_parallelism(tmp_path):
    keys = *ASYNC, "--lora.rank=16", "--training.dtype=bfloat16", with_judge(tmp_path)
    first = choose("14B", 8, 32, *keys).job
    judge, (_, ranks) = engines_of(first)
    assert judge == (1, 1) and ranks > 1
    first.run_folder.path.mkdir(parents=True)
    first.write()
    assert engines_of(Resolved.read(first.run_folder.path)) == engines_of(first)
    kept = choose("14B", 8, 80, *keys, session=frozen(first))
    assert kept.keeps_engines and engines_of(kept.job) == engines_of(first)


def test_one_gpu_has_no_room_for_a_judge(tmp_path):
    text = choose("0.6B", 1, 80, with_judge(tmp_path)).text
    assert "frozen group cannot share a GPU" in text and "on 2 such GPUs" in text


WARM = ("recovery.warm_engines", "recovery.warm_trainers")


def warmth(chosen):
    return tuple(chosen.job.get(key) for key in WARM)


@pytest.mark.parametrize(("model", "count"), [("0.6B", 1), ("1.7B", 1), ("8B", 8)])
def test_warm_replacements_change_no_other_choice(model, count):
    warm = choose(model, count, 139, *LOAD, host_gb=1024)
    cold = choose(model, count, 139, *LOAD, *(f"--{key}=false" for key in WARM), host_gb=1024)
    assert (warmth(warm), warmth(cold)) == ((True, True), (False, False))
    assert {k for k in warm.job.origins if warm.job.get(k) != cold.job.get(k)} == set(WARM)
    plan = JobPlan.of(warm.job.sections)
    assert plan.count("standby") == plan.trainers.count and plan.devices_needed == count


def test_a_job_does_without_warm_replacements_where_memory_is_short():
    assert warmth(choose("0.6B", 1, 24, *LOAD, host_gb=1024)) == (False, False)
    by_host = [warmth(choose("0.6B", 1, 139, host_gb=gb)) for gb in range(20, 44)]
    assert by_host[0] == (False, False) and by_host[-1] == (True, True)
    assert (True, False) in by_host


def test_a_resume_decides_on_warm_replacements_anew():
    earlier = choose("0.6B", 1, 139, *LOAD).job
    assert warmth(choose("0.6B", 1, 24, earlier=earlier)) == (False, False)


@pytest.mark.parametrize(
    "keys",
    [
        ("--recovery.standby=spare",),
        ("--recovery.inprocess_restart=true", "--fault_tolerance.ranks_per_group=2"),
    ],
)
def test_no_warm_trainer_takes_the_place_of_what_the_user_has_chosen(keys):
    assert warmth(choose("0.6B", 8, 139, *keys)) == (True, False)
