"""The options that engines on GPUs get from the job, and the estimates that rest on them."""

import json
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest
from engine_commands import prepared
from null_gpu.models import MODELS
from vision_models import make_vision_model

from torchtitan_rl_ft.base.host.gpus import Gpu, assume_gpus
from torchtitan_rl_ft.config.derived.groups import engine_groups
from torchtitan_rl_ft.config.derived.sglang_arguments import option
from torchtitan_rl_ft.config.planning import engine_memory, memory
from torchtitan_rl_ft.config.planning.concurrency import needs_prefix_cache, peak_load
from torchtitan_rl_ft.config.planning.engine_options import (
    FEATURE_CACHE_ENV,
    FILL,
    GIB,
    GRAPH_BATCH,
    MIB,
    NO_PREFIX_CACHE,
    RELEASE_GRAPHS_ENV,
    RUNNING,
    STATE_RATIO,
    STATES,
    STATIC_FRACTION,
    TOKENS,
    WINDOW_RATIO,
    mean_context,
)
from torchtitan_rl_ft.config.planning.engine_sharding import tensor_parallel_sizes
from torchtitan_rl_ft.config.planning.rates import BYTES_PER_S
from torchtitan_rl_ft.config.planning.step_time import step_time
from torchtitan_rl_ft.config.reproducible import is_reproducible
from torchtitan_rl_ft.config.resolve import resolve
from torchtitan_rl_ft.job.preflight.checks.engines import sharding
from torchtitan_rl_ft.job.preflight.start import Command, Start
from torchtitan_rl_ft.models.size import ModelSize, read_dimensions
from torchtitan_rl_ft.serving.engines import environment, launch
from torchtitan_rl_ft.serving.engines.external import ExternalIncarnation
from torchtitan_rl_ft.serving.engines.launch import SGLangCommands
from torchtitan_rl_ft.serving.engines.out_of_memory import Shortage

DENSE = dict(
    architectures=["Qwen3ForCausalLM"],
    model_type="qwen3",
    vocab_size=151936,
    hidden_size=2560,
    intermediate_size=9728,
    num_hidden_layers=36,
    num_attention_heads=32,
    num_key_value_heads=8,
    head_dim=128,
    max_position_embeddings=40960,
    rope_theta=1e6,
)
MOE = DENSE | dict(
    architectures=["Qwen3MoeForCausalLM"],
    model_type="qwen3_moe",
    num_experts=8,
    num_experts_per_tok=2,
    moe_intermediate_size=768,
)
RECURRENT = DENSE | dict(
    architectures=["Qwen3_5ForCausalLM"],
    model_type="qwen3_5_text",
    num_hidden_layers=32,
    full_attention_interval=4,
    linear_key_head_dim=128,
    linear_value_head_dim=128,
    linear_num_key_heads=16,
    linear_num_value_heads=32,
)
WINDOWED = MODELS["gemma4-31b"]
COLOCATED, IN_PLACE = "--rollout.placement=colocated", "--rollout.pause_mode=in_place"
RESIDENT = COLOCATED, "--rollout.offload=false"
LONG = "--rollout.max_response_tokens=32768"
IMAGES = "--data.max_image_pixels=602112"  # with which a prefix cache stays
PARAMETERS = 4 * 10**9


class Engine:
    """The first engine of a job that sends 256 samples to a model of 4 billion parameters."""

    def __init__(self, *keys, given=(), model=DENSE, gib=24):
        folder = Path(model["model_type"]).absolute()
        folder.mkdir(exist_ok=True)
        (folder / "config.json").write_text(json.dumps(model))
        usual = "--rl.groups_per_step=32 --rl.samples_per_prompt=8 --rl.eval_prompts=8"
        usual += " --model.flavor=hf --rollout.engines=1 --rollout.max_prompt_tokens=512"
        own = [f"--model.hf_assets_path={folder}", f"--rollout.engine_args={json.dumps(given)}"]
        self.job = job = resolve([*usual.split(), "--rollout.max_response_tokens=512", *own, *keys])
        rollout, load, self.gpu = job.sections.rollout, peak_load(job), gib * GIB
        self.size = ModelSize(**vars(read_dimensions(folder)), parameters=PARAMETERS)
        self.memory = engine_memory.engine(job, engine_groups(rollout)[0], self.size, on_gpu=True)
        self.commands = commands = SGLangCommands(
            rollout,
            folder,
            job.run_folder,
            on_cpu=False,
            load=load,
            needs_prefix_cache=needs_prefix_cache(job),
            reproducible=is_reproducible(job),
        )
        with assume_gpus([Gpu("0", self.gpu)]):
            command, self.fingerprint = prepared(commands), commands.fingerprint(0)
            self.problems = [found.text for found in sharding(Start(job, Command.CHECK))]
        command.scratch[""].rmdir()
        self.argv, self.env = command.nodes[0][3:], command.envs[0]

    def __getitem__(self, name):
        return option(self.argv, (name,))

    def time(self, nodes=None):
        return step_time(self.job, self.size, self.gpu, nodes)


@pytest.fixture(autouse=True)
def host(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv(RELEASE_GRAPHS_ENV, raising=False)
    monkeypatch.delenv(FEATURE_CACHE_ENV, raising=False)
    monkeypatch.setattr(environment, "host_problem", lambda python: None)
    monkeypatch.setattr(launch, "stored_parameters", lambda folder: PARAMETERS)


def qwen3_vl():
    return json.loads((make_vision_model(Path("tiny"), "qwen3_vl") / "config.json").read_text())


@pytest.mark.parametrize(
    ("keys", "given", "gib", "batch"),
    [
        ([], [], 24, "256"),
        (["--rollout.engines=2"], [], 24, "256"),  # the survivor gets all
        (["--rollout.engines=3"], [], 24, "128"),
        (["--rollout.engines=3"], [], 80, "256"),
        (["--rollout.max_concurrent_groups=8"], [], 24, "64"),
        (["--rl.mode=async", "--rl.max_policy_age=4"], [], 48, "512"),
        (["--rl.mode=async", "--rl.max_policy_age=4"], [], 24, "256"),  # it caches no more
        (["--rl.eval_prompts=100", "--rl.eval_samples_per_prompt=16"], [], 48, "512"),
        ([], ["--max-running-requests=32"], 24, "32"),
        ([], ["--mem-fraction-static=0.9"], 24, "72"),
        ([], ["--mem-fraction-static=0.95"], 24, None),
        ([], ["--cuda-graph-bs-decode", "1", "2"], 24, None),
        ([], ["--disable-decode-cuda-graph"], 24, None),
        ([], [], 0, None),
    ],
)
def test_graphs_cover_the_load_as_far_as_memory_allows(keys, given, gib, batch):
    assert Engine(*keys, given=given, gib=gib)[GRAPH_BATCH] == batch


@pytest.mark.parametrize(
    ("keys", "given", "gib", "limit"),
    [
        ([], [], 80, "256"),
        (["--rl.mode=async", "--rl.max_policy_age=4"], [], 80, "512"),
        (["--rl.groups_per_step=256", "--rollout.max_concurrent_groups=256"], [], 48, "512"),
        (["--rollout.engines=3"], [], 24, "128"),
        ([], [f"{GRAPH_BATCH}=160"], 80, "160"),
        ([], ["--pp-size=2"], 80, "512"),
        ([], ["--tp-size=2", "--attn-dp-size=2"], 80, "512"),  # SGLang's 256 for each group
        ([], [f"{GRAPH_BATCH}=8"], 80, None),
        ([], ["--cuda-graph-bs-decode", "1", "1024"], 80, None),
        ([], ["--disable-decode-cuda-graph"], 80, None),
        ([], [f"{GRAPH_BATCH}=256"], 0, None),
    ],
)
def test_requests_wait_rather_than_outgrow_the_graphs(keys, given, gib, limit):
    assert Engine(*keys, given=given, gib=gib)[RUNNING] == limit


@pytest.mark.parametrize(
    ("name", "model"),
    [
        *((name, RECURRENT) for name in (GRAPH_BATCH, STATE_RATIO, STATIC_FRACTION)),
        *((name, WINDOWED) for name in (RUNNING, WINDOW_RATIO)),
    ],
)
def test_the_users_value_wins_however_it_is_given(name, model):
    def value(*given):
        return Engine(LONG, model=model, given=given, gib=80)[name]

    Path("own.yaml").write_text(f"{name[2:]}: 1")
    assert value() not in (None, "1")
    assert value("--config", "own.yaml") is None
    assert value(name[:-2], "1") == "1"
    assert value(f"{name}=nan") == "nan"


@pytest.mark.parametrize(
    ("model", "given"),
    [
        (DENSE, ["--enable-deterministic-inference"]),
        (DENSE, ["--attention-backend=triton"]),
        (DENSE, ["--tp-size=2"]),
        (DENSE, ["--mem-fraction-static=0.71"]),
        (RECURRENT, []),
    ],
)
def test_only_engines_of_a_traced_kind_get_a_smaller_reserve(model, given):
    plain, other = Engine(), Engine(model=model, given=given)
    assert float(plain[STATIC_FRACTION]) > 0.8 and plain[RUNNING] == "256"
    assert float(other[STATIC_FRACTION]) == pytest.approx(0.71, abs=0.01)


def test_the_reserve_grows_with_the_requests_and_the_context():
    def fraction(*keys, **options):
        return float(Engine(*keys, **options)[STATIC_FRACTION])

    many = "--rl.groups_per_step=128", "--rollout.max_concurrent_groups=128"
    given = [f"{RUNNING}=1024"]
    assert Engine(given=given)[RUNNING] == "1024"
    assert fraction(given=given) > fraction() - 0.01  # this job never sends so many
    assert fraction(*many, given=given) < fraction(*many) - 0.08
    long = DENSE | {"max_position_embeddings": 262144}
    assert fraction(model=long) < fraction(model=long, given=["--context-length=2048"]) - 0.02


def test_a_colocated_cache_must_hold_a_sample_beside_a_trainer_that_started_first():
    alone, beside = (
        Engine(*keys, given=[f"{STATIC_FRACTION}=0.345"]) for keys in ([], [COLOCATED])
    )
    assert alone.memory.holds_a_sample(alone.gpu)
    assert not beside.memory.holds_a_sample(beside.gpu)


def test_colocated_engines_release_their_graphs_unless_the_user_objects(monkeypatch):
    engine = Engine(COLOCATED)
    assert engine.env[RELEASE_GRAPHS_ENV] == "1"
    assert (idle := engine.memory.options.idle_graph_bytes) == 658 * MIB + 256 * 151936 * 4
    others = [Engine(), Engine(COLOCATED, given=["--cuda-graph-backend-prefill=breakable"])]
    monkeypatch.setenv(RELEASE_GRAPHS_ENV, "0")
    for other in (*others, Engine(COLOCATED)):
        assert other.env.get(RELEASE_GRAPHS_ENV) != "1"
        assert "--disable-prefill-cuda-graph" not in other.argv
        assert other.memory.options.idle_graph_bytes == idle + 512 * MIB
    alone, beside = (memory.trainer_rank(e.job, e.size, on_gpu=True) for e in others)
    assert beside.device_bytes - alone.device_bytes == idle + 512 * MIB


@pytest.mark.parametrize("gib", [80, 139])
@pytest.mark.parametrize(
    ("keys", "given", "samples", "running"),
    [
        ([], [], 256, 256),
        (["--rollout.engines=2"], [], 128, 128),
        (["--rl.groups_per_step=20"], [], 160, 256),
        (["--rl.groups_per_step=64", "--rl.samples_per_prompt=16"], [], 512, 512),
        ([], [f"{RUNNING}=100"], 100, 100),
    ],
)
def test_a_resident_engine_caches_its_share_of_a_batch(keys, given, samples, running, gib):
    small = DENSE | {"num_hidden_layers": 8}
    engine, tokens = Engine(*RESIDENT, *keys, given=given, model=small, gib=gib), samples * 1024
    assert int(engine[TOKENS]) == engine.memory.cache_tokens(engine.gpu) == tokens + 1024
    assert int(engine[RUNNING]) == int(engine[GRAPH_BATCH]) == running
    assert engine.memory.device["KV cache"] == int(engine[TOKENS]) * engine.memory.token_bytes
    assert engine.memory.holds_a_sample(engine.gpu)


def test_a_resident_engine_releases_nothing_and_keeps_its_prefill_graphs():
    engine = Engine(*RESIDENT, gib=139)
    assert not {"--enable-memory-saver", "--disable-prefill-cuda-graph"} & set(engine.argv)
    assert RELEASE_GRAPHS_ENV not in engine.env
    assert engine.fingerprint != Engine(COLOCATED, gib=139).fingerprint
    # SGLang holds back a share of what was free, which a trainer that starts later must not find.
    slack = (1 - float(engine[STATIC_FRACTION])) * engine.gpu
    assert slack < engine.memory.device["buffers"]


def test_the_users_limit_sizes_a_resident_engine():
    usual, own = Engine(*RESIDENT), Engine(*RESIDENT, given=[f"{TOKENS}=5000"])
    assert sum(word.startswith(TOKENS) for word in own.argv) == 1
    saved = (int(usual[TOKENS]) - 5000) * own.memory.token_bytes
    assert usual.memory.device_bytes - own.memory.device_bytes == saved
    starved = Engine(*RESIDENT, given=[f"{TOKENS}=1000"])
    assert own.memory.holds_a_sample(own.gpu) and not starved.memory.holds_a_sample(own.gpu)


@pytest.mark.parametrize(("keys", "each"), [([], 1), ([IMAGES], 5), ([IMAGES, IN_PLACE], 1)])
def test_a_resident_engine_has_states_for_a_batch(keys, each):
    engine = Engine(*RESIDENT, *keys, model=RECURRENT, gib=139)
    assert int(engine[STATES]) == 256 * each and engine[STATE_RATIO] is None
    assert engine.argv.count(NO_PREFIX_CACHE) == (each == 1)
    assert engine.memory.most_requests(engine.gpu) == 256
    states = (256 * each + 1) * engine.memory.options.state_bytes
    assert engine.memory.device["recurrent states"] == states


def test_a_resident_engine_that_runs_out_of_memory_restarts_with_a_smaller_cache():
    engine = Engine(*RESIDENT, gib=139)
    assert engine.commands.adapt(0, Shortage("CUDA out of memory", at_work=True), 0)[0]
    with assume_gpus([Gpu("0", engine.gpu)]):
        command = prepared(engine.commands)
    command.scratch[""].rmdir()
    assert int(option(command.nodes[0], (TOKENS,))) == round(0.9 * int(engine[TOKENS]))


def test_derived_options_do_not_keep_an_engine_from_being_adopted():
    one = Engine(model=RECURRENT, gib=80)
    other = Engine("--rl.groups_per_step=2", "--rollout.max_response_tokens=4096", model=RECURRENT)
    assert all(one[name] != other[name] for name in (GRAPH_BATCH, STATE_RATIO, STATIC_FRACTION))
    assert one.fingerprint == other.fingerprint


@pytest.mark.parametrize("tokens", [512, 8192, 32768])
def test_recurrent_states_and_the_kv_cache_fill_up_together(tokens):
    engine = Engine(f"--rollout.max_response_tokens={tokens}", IMAGES, model=RECURRENT, gib=80)
    cached = engine.memory.cache_tokens(engine.gpu) / mean_context(engine.job.sections.rollout)
    assert engine.memory.most_requests(engine.gpu) == pytest.approx(cached, rel=0.02)


def test_a_recurrent_model_gives_up_its_prefix_cache_for_a_larger_batch():
    engine = Engine(model=RECURRENT)
    kept = Engine(model=RECURRENT, given=["--radix-eviction-policy=lru"])
    assert NO_PREFIX_CACHE in engine.argv and NO_PREFIX_CACHE not in kept.argv
    assert float(kept[STATE_RATIO]) == pytest.approx(5 * float(engine[STATE_RATIO]), rel=0.01)
    assert engine.memory.most_requests(engine.gpu) > 3 * kept.memory.most_requests(kept.gpu)
    assert engine.time().generation_s < 0.75 * kept.time().generation_s


@pytest.mark.parametrize(
    ("keys", "given"),
    [
        (["--rl.groups_per_step=2"], []),  # all samples have states
        (["--rollout.max_prompt_tokens=4096", "--rollout.max_response_tokens=64"], []),
        (['--environment.tools=["math:sqrt"]'], []),
        ([IMAGES], []),
        ([], [f"{RUNNING}=256"]),  # it would set the number of states, and these do not fit
        ([], ["--enable-hierarchical-cache"]),
    ],
)
def test_a_recurrent_model_keeps_a_prefix_cache_that_is_of_use(keys, given):
    engine = Engine(*keys, model=RECURRENT, given=given)
    assert NO_PREFIX_CACHE not in engine.argv
    assert engine.memory.options.states_per_request(engine.gpu) == 5


def test_without_a_prefix_cache_a_limit_allocates_its_states_or_windows():
    small, large = (Engine(IN_PLACE, model=RECURRENT, gib=gib) for gib in (24, 80))
    assert small[RUNNING] is None and small.memory.most_requests(small.gpu) < 256
    assert large[RUNNING] == "256" and large.memory.most_requests(large.gpu) == 256
    assert large.memory._state_room(large.gpu) == 257 * large.memory.options.state_bytes
    too_many = Engine(IN_PLACE, model=RECURRENT, given=[f"{RUNNING}=256"])
    assert small.memory.holds_a_sample(small.gpu) and not too_many.memory.holds_a_sample(small.gpu)
    assert Engine(IN_PLACE, model=WINDOWED, gib=80)[RUNNING] is None


def test_layers_with_a_window_get_the_cache_that_long_samples_need():
    def samples(engine):
        return engine.memory.cached_samples(engine.gpu, mean_context(engine.job.sections.rollout))

    engine = Engine(LONG, model=WINDOWED, gib=80)
    assert float(engine[WINDOW_RATIO]) == pytest.approx((1024 + 128 + 307) / 10138, rel=0.01)
    usual, low = (
        Engine(LONG, model=WINDOWED, given=[f"{WINDOW_RATIO}={x}"], gib=80) for x in (0.8, 0.05)
    )
    assert samples(engine) > 3.5 * samples(usual) and samples(engine) > 1.5 * samples(low)
    assert Engine(model=WINDOWED)[WINDOW_RATIO] is Engine(LONG)[WINDOW_RATIO] is None
    (group,) = engine_groups(engine.job.sections.rollout)
    on_cpu = engine_memory.engine(engine.job, group, engine.size, on_gpu=False)
    assert on_cpu.options.window_ratio == 0.8  # nothing is derived there


def test_qwen3_vl_gets_the_defaults_of_other_families(monkeypatch):
    names, model = ("--mm-feature-transport", "--prefill-decode-interval"), qwen3_vl()

    def values(engine):
        return [*(engine[name] for name in names), engine.env.get(FEATURE_CACHE_ENV)]

    assert values(Engine(model=model)) == ["cpu", "0", "100"]
    assert values(Engine()) == [None] * 3
    monkeypatch.setenv(FEATURE_CACHE_ENV, "0")
    assert values(Engine(model=model, given=[f"{names[0]}=cuda_ipc"])) == ["cuda_ipc", "0", "0"]


@pytest.mark.parametrize(
    ("given", "kernel", "own_heads"),
    [
        ("", "triton", False),  # for an exact proof
        ("--moe-runner-backend=cutlass", "cutlass", False),
        ("--tp-size=4", None, False),
        ("--tp-size=4 --attn-dp-size=4", None, True),
        ("--tp-size=4 --attn-dp-size=4 --enable-tp-lm-head-all-to-all", None, False),
    ],
)
def test_the_options_that_change_the_layout_of_weights(given, kernel, own_heads):
    engine = Engine(model=MOE, given=given.split(), gib=80)
    assert engine["--moe-runner-backend"] == kernel
    assert ("--enable-dp-lm-head" in engine.argv) == own_heads
    assert engine.memory.options.sharding.head_per_group == own_heads


@pytest.mark.parametrize(("on_cpu", "has_it"), [(False, False), (False, True), (True, False)])
def test_an_external_engine_with_another_output_layer_is_no_witness(tmp_path, on_cpu, has_it):
    job = Engine(given=["--tp-size=2", "--attn-dp-size=2"]).job
    rollout = job.sections.rollout
    (group,) = engine_groups(rollout)
    layout = SGLangCommands(rollout, tmp_path, job.run_folder, on_cpu=on_cpu).layout(group)
    engine = SimpleNamespace(group=group, client=SimpleNamespace(url="http://server"))
    life = SimpleNamespace(engine=engine, _shared=SimpleNamespace(rollout=rollout))
    info = {"enable_dp_lm_head": has_it}
    why = ExternalIncarnation._incomparable(life, info, layout)
    assert why is None if on_cpu or has_it else "lacks --enable-dp-lm-head" in why


def test_states_leave_room_for_a_long_evaluation_and_limit_the_speed():
    engine = Engine("--rollout.eval_max_response_tokens=32768", model=RECURRENT)
    assert engine.memory.holds_a_sample(engine.gpu)
    starved = Engine(model=RECURRENT, given=["--max-mamba-cache-size=4"])
    assert not starved.memory.holds_a_sample(starved.gpu)
    default = Engine(model=RECURRENT, given=[f"{STATE_RATIO}=0.9"])
    assert default.time().generation_s > 1.4 * Engine(model=RECURRENT).time().generation_s


def test_an_engine_of_a_reproducible_job_never_prefills_a_decoded_token():
    plain, engine = Engine(), Engine("--debug.deterministic=true")
    flags = {"--enable-deterministic-inference", "--disable-radix-cache"}
    assert {*flags, "--enable-fp32-lm-head"} <= {*engine.argv} and not flags & {*plain.argv}
    assert engine.env["SGLANG_MIN_NEW_TOKEN_RATIO_FACTOR"] == "1"
    assert "SGLANG_MIN_NEW_TOKEN_RATIO_FACTOR" not in plain.env
    assert float(engine[STATIC_FRACTION]) == engine.memory.static_fraction(engine.gpu)


def test_a_cpu_engine_of_a_reproducible_job_has_one_thread(tmp_path, monkeypatch):
    monkeypatch.setenv("OMP_NUM_THREADS", "8")
    job = Engine().job
    given = job.sections.rollout, Path(job.get("model.hf_assets_path")), job.run_folder
    for reproducible, threads in ((False, "8"), (True, "1")):
        command = prepared(SGLangCommands(*given, on_cpu=True, reproducible=reproducible))
        command.scratch[""].rmdir()
        assert command.envs[0]["OMP_NUM_THREADS"] == threads


@pytest.mark.extended
@pytest.mark.timeout(300)
def test_sglang_resolves_the_options_as_the_estimates_assume():
    engines = {
        "colocated": Engine(COLOCATED),
        "seeded": Engine(given=["--enable-deterministic-inference"]),
        "experts": Engine(model=MOE, given=["--tp-size=4"], gib=80),
        "recurrent": Engine(model=RECURRENT, gib=80),
        "in place": Engine(IN_PLACE, model=RECURRENT),
        "no prefixes": Engine(model=RECURRENT),
        "no overlap": Engine(IMAGES, model=RECURRENT, given=["--disable-overlap-schedule"]),
        "prefixes": Engine(IMAGES, model=RECURRENT, gib=80),
        "windows": Engine(LONG, model=WINDOWED, gib=80),
        "images": Engine("--rollout.max_response_tokens=64", model=qwen3_vl(), gib=80),
    }
    cases = [(e.argv, e.gpu, e.memory._room(e.gpu)) for e in engines.values()]
    sizes = [Engine(given=["--sampling-backend=pytorch"], gib=gib) for gib in (16, 24, 48, 80, 180)]
    cases += [(e.argv[:1], e.gpu, 0) for e in sizes]
    program = [sys.executable, Path(__file__).parents[2] / "support" / "sglang_on_gpu.py"]
    done = subprocess.run(
        program, input=json.dumps(cases), capture_output=True, text=True, env=sizes[0].env
    )
    assert done.returncode == 0, done.stderr[-3000:]
    answers = json.loads(done.stdout.splitlines()[-1])
    for (name, engine), found in zip(engines.items(), answers, strict=False):
        assert (found["graph_batch"], found["decode_graphs"]) == (256, "full"), name
        assert found["fraction"] == engine.memory.static_fraction(engine.gpu)
        assert found["fp32_head"], name
        assert found["window_ratio"] == engine.memory.options.window_ratio, name
        assert found["images"] == ["cpu", 0], name
        if engine.size.recurrence.layers:
            expected = engine.memory.most_requests(engine.gpu)
            assert found["requests"] == pytest.approx(expected, rel=0.04), name
    assert (answers[0]["prefill_graphs"], answers[-1]["prefill_graphs"]) == (
        "disabled",
        "breakable",
    )
    for engine, default in zip(sizes, answers[len(engines) :], strict=True):
        assert 0 <= float(engine[STATIC_FRACTION]) - default["fraction"] < 0.02


@pytest.mark.parametrize(
    ("model", "sizes"),
    [
        (DENSE, [1, 2, 4, 8, 16, 32]),
        (DENSE | {"num_attention_heads": 14, "num_key_value_heads": 2}, [1, 2]),
        (DENSE | {"num_attention_heads": 40, "num_key_value_heads": 10}, [1, 2]),
        (DENSE | {"architectures": ["Olmo2ForCausalLM"], "model_type": "olmo2"}, [1, 2, 4, 8]),
        (DENSE | {"architectures": ["SeedOssForCausalLM"], "model_type": "seed_oss"}, [1, 2, 4, 8]),
        (DENSE | {"architectures": ["SmolLM3ForCausalLM"], "model_type": "smollm3"}, [1, 2, 4, 8]),
        (MOE, [1, 2, 4, 8]),
        (RECURRENT | {"linear_num_key_heads": 4}, [1, 2, 4]),
    ],
)
def test_tensor_parallel_sizes(model, sizes):
    engine = Engine(model=model, given=[f"--tp={sizes[-1]}"])
    assert tensor_parallel_sizes(engine.size) == sizes and not engine.problems
    given = [f"--tp-size={2 * sizes[-1]}"]
    (problem,) = Engine(model=model, given=given).problems
    assert f"use one of {str(sizes)[1:-1]} (" in problem
    assert not Engine("--job.use_gpus=false", model=model, given=given).problems


def test_other_kinds_of_parallelism_allow_more_ranks():
    given = ["--tp-size=64", "--ep-size=8", "--attn-dp-size=2"]
    assert not Engine(model=MOE, given=given).problems


def test_the_layers_of_ministral_3_count_twice():
    rope = {"rope_type": "yarn", "factor": 16.0, "original_max_position_embeddings": 16384}
    names = {"architectures": ["Ministral3ForCausalLM"], "model_type": "ministral3"}
    found = Engine(model=DENSE | names | {"rope_scaling": rope}).memory.device["weights"]
    embedding_and_head = 2 * DENSE["vocab_size"] * DENSE["hidden_size"]
    assert found == 2 * (embedding_and_head + 2 * (4e9 - embedding_and_head))


def test_ranks_beyond_the_kv_heads_hold_copies():
    sizes = [Engine(given=[f"--tp-size={n}"]).memory.token_bytes for n in (1, 8, 16)]
    assert sizes == [heads * 2 * 36 * 128 * 2 for heads in (8, 1, 1)]


def test_no_number_of_engines_beats_the_longest_response_and_the_install():
    engine = Engine("--rollout.engines=256", "--rollout.max_response_tokens=2048", gib=80)
    assert engine.time().generation_s == pytest.approx(2048 * 8e9 / BYTES_PER_S + 2, rel=0.02)


@pytest.mark.parametrize(("dtype", "size"), [("fp8_e4m3", 1), ("fp8_e5m2", 1), ("auto", 2)])
def test_an_fp8_cache_holds_twice_the_tokens_and_halves_their_reads(dtype, size):
    keys = "--rl.groups_per_step=2", "--rollout.max_response_tokens=2048"  # all samples fit
    usual, engine = (Engine(*keys, given=g, gib=80) for g in ([], [f"--kv-cache-dtype={dtype}"]))
    values, sections = 2 * 36 * 8 * 128, engine.job.sections
    assert engine.memory.token_bytes == size * values
    assert engine.memory.device["weights"] == usual.memory.device["weights"]
    tokens = [e.memory.cache_tokens(e.gpu) for e in (usual, engine)]
    assert tokens[1] == pytest.approx(tokens[0] * 2 / size, abs=2)
    decoded = 2 * sections.rl.samples_per_prompt / sections.rollout.engines * FILL * 2048
    saved_s = decoded * mean_context(sections.rollout) * (2 - size) * values / BYTES_PER_S
    assert usual.time().generation_s - engine.time().generation_s == pytest.approx(saved_s)


def test_transfers_count_between_nodes():
    nodes = {"trainer-0": ["a", "b"]} | {f"engine-{i}": [str(i // 2)] for i in range(8)}
    tcp, rdma = Engine("--weights.ucx_devices=eth0"), Engine("--weights.ucx_devices=mlx5_0:1")
    assert tcp.time(nodes).transfer_s == pytest.approx(2 * 8e9 * 8 / 25e9)
    assert rdma.time(nodes).transfer_s == pytest.approx(tcp.time(nodes).transfer_s / 8)
    assert tcp.time({"trainer-0": ["a"], "engine-0": ["a"]}).transfer_s == 0


def test_patches_are_bound_by_encoding_and_applying():
    nodes = {"trainer-0": ["a", "b"]} | {f"engine-{i}": [str(i // 2)] for i in range(8)}
    encode_s, apply_s = 8e9 / 2 / (32 * 0.8e9), 8e9 / (32 * 3.3e9)
    assert Engine().time(nodes).transfer_s == pytest.approx(encode_s + apply_s)
    assert Engine().time({"trainer-0": ["a"], "engine-0": ["a"]}).transfer_s == 0
    assert Engine("--rollout.weight_transport=disk").time(nodes).transfer_s > 5


def test_more_engines_than_groups_help_only_if_samples_are_spread():
    def seconds(engines, *keys):
        sizes = "--rl.groups_per_step=2", f"--rollout.engines={engines}"
        return Engine(*sizes, *keys, gib=80).time().generation_s

    long = "--rollout.max_response_tokens=16384"
    whole = "--rollout.stream_interval_tokens=16384"  # such samples are neither split nor moved
    short = "--rollout.max_prompt_tokens=8192", "--rollout.max_response_tokens=64"
    moved = "--rollout.max_prompt_tokens=2048", "--rollout.max_response_tokens=4096"
    seeded = '--rollout.engine_args=["--enable-deterministic-inference"]'
    assert seconds(8, *short) == pytest.approx(seconds(2, *short))
    assert seconds(8, *moved) < seconds(2, *moved)
    assert seconds(8, *moved, seeded) == pytest.approx(seconds(2, *moved, seeded))
    assert seconds(8, long, whole) == pytest.approx(seconds(2, long, whole))
    assert seconds(8, long) < seconds(2, long, whole) < seconds(2, long)  # the repeated prefill
