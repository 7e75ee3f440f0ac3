"""Context parallelism in the estimates, the automatic layout and the advice."""

import re
from dataclasses import replace

import pytest
import torch
from start_rules import check
from test_auto_layout import MODELS, choose, empty_folder, host, job, shape  # noqa: F401

from torchtitan_rl_ft.base.events.log import read_events
from torchtitan_rl_ft.base.host.gpus import Gpu, assume_gpus
from torchtitan_rl_ft.base.run_folder import RUN_ENV, SECRET_ENV
from torchtitan_rl_ft.config.derived.model_folder import model_folder
from torchtitan_rl_ft.config.markers import MUTABLE
from torchtitan_rl_ft.config.planning import memory
from torchtitan_rl_ft.config.planning.context_degrees import DEGREE, flags_to_split
from torchtitan_rl_ft.config.planning.job_plan import Host
from torchtitan_rl_ft.config.planning.layout import choices
from torchtitan_rl_ft.config.planning.layout.choices import GROUPS, MICRO_BATCH, RANKS
from torchtitan_rl_ft.config.resolve import resolve
from torchtitan_rl_ft.config.schema.keys import load_schema
from torchtitan_rl_ft.job.preflight.auto_layout import Planner
from torchtitan_rl_ft.models.size import ModelSize, Recurrence
from torchtitan_rl_ft.models.tiny import make_tiny_model
from torchtitan_rl_ft.trainer import entry

SIZE = ModelSize.of(MODELS["0.6B"])
LONG, SPLIT = "--rollout.max_response_tokens=65536", f"--{DEGREE}=2"


def manual(*keys):
    return resolve(["--job.config_file=rl_ft.toml", *keys])


def test_the_degree_divides_activations_and_not_the_state():
    def needs(degree, model=SIZE):
        wanted = job(LONG, f"--{RANKS}=2", f"--{DEGREE}={degree}")
        return memory.trainer_rank(wanted, model, on_gpu=True).device

    one, two = needs(1), needs(2)
    assert 0.5 < two["activations"] / one["activations"] < 0.6 and two["loss"] < one["loss"]
    assert all(one[part] == two[part] for part in ("parameters", "optimizer", "unsharded layers"))
    assert needs(2, replace(SIZE, heads=2, kv_heads=1))["activations"] > two["activations"]


def test_samples_are_split_only_if_nothing_else_fits():
    longer = "--rollout.max_response_tokens=120000"
    assert choose("0.6B", 4, 80, longer).job.get(DEGREE) == 1
    chosen = choose("0.6B", 4, 24, longer)
    assert "2 replica groups of 2 ranks (context parallelism 2)" in chosen.text
    assert choose("0.6B", 1, 80, earlier=chosen.job).job.get(DEGREE) == 1
    assert "on 2 such GPUs" in choose("0.6B", 1, 24, longer).text
    assert choose("0.6B", 4, 24, longer, f"--{DEGREE}=1").job.get(DEGREE) == 1  # it nearly fits
    assert f"without {DEGREE} = 1" in choose("0.6B", 4, 20, longer, f"--{DEGREE}=1").text


@pytest.mark.parametrize(("model", "gpus", "degree"), [("8B", 8, 1), ("4B", 8, 2), ("1.7B", 2, 1)])
def test_the_degree_is_chosen_for_each_placement(model, gpus, degree):
    """At `degree`, a group on all GPUs fits them to the byte, but not beside the engines."""
    planner = Planner(MODELS[model])

    def search(gpu_bytes, *keys):
        cards = tuple(Gpu(str(n), gpu_bytes) for n in range(gpus))
        wanted = choices.default_layout(job(LONG, f"--{MICRO_BATCH}=1", *keys))
        return planner.search(wanted, [Host("", gpus, True, cards)])

    def found(*keys):
        fitting = search(size, *keys).fitting()
        return {shape(each): each.get(DEGREE) for each, _ in fitting}

    with assume_gpus(host(gpus, 80).gpus):
        alone = search(None, f"--{RANKS}={gpus}", f"--{DEGREE}={degree}")
        size = memory.trainer_rank(alone.job, alone.model, on_gpu=True).device_bytes
        colocated = found("--rollout.placement=colocated")
        assert found() == colocated | found("--rollout.placement=separate")
    assert {n for name, n in colocated.items() if name.startswith(f"1x{gpus} ")} == {2 * degree}


def test_a_higher_degree_keeps_the_engines_and_gets_no_larger_micro_batch():
    session = {"rollout.placement": "separate", "rollout.engines": 2}
    chosen = choose("0.6B", 4, 24, SPLIT, session=session)
    assert chosen.keeps_engines and shape(chosen.job) == "1x2 + 2x1"
    assert chosen.job.get(MICRO_BATCH) == 1
    assert shape(choose("8B", 8, 64, SPLIT).job) == "2x4 & 8x1"


def test_recorded_and_default_layouts_merge_groups_for_a_higher_degree():
    first = choose("0.6B", 4, 24).job
    first.run_folder.path.mkdir(parents=True)
    first.write()
    resumed = choices.recorded_layout(choices.default_layout(job(SPLIT)))
    assert shape(choices.widened(resumed)) == "1x2 + 2x1"
    colocated = choices.default_layout(job(SPLIT, "--rollout.placement=colocated"))
    shapes = [shape(choices.on_kept_engines(colocated, {"rollout.engines": n})) for n in (1, 2, 4)]
    assert shapes == ["2x2 & 4x1", "1x2 & 2x1", "2x2 & 4x1"]


@pytest.mark.parametrize(
    ("keys", "wanted"),
    [
        ([], f"{SPLIT} --{RANKS}=2 --{GROUPS}=1"),
        ([f"--{RANKS}=4"], SPLIT),
        ([f"--{RANKS}=4", SPLIT], f"--{DEGREE}=4"),
        ([f"--{GROUPS}=1"], f"{SPLIT} --{RANKS}=2 on 2 GPUs for trainers"),
    ],
)
def test_the_advice_gives_a_valid_job_that_a_kept_session_accepts(keys, wanted):
    assert flags_to_split(manual(*keys), SIZE) == wanted
    assert check(manual(*keys, *re.findall(r"--\S+", wanted))).problems == []
    assert set(re.findall(r"--(\S+)=", wanted)) <= set(load_schema().marked(MUTABLE))


def test_recurrent_models_are_never_split():
    assert flags_to_split(manual(), replace(SIZE, recurrence=Recurrence(layers=3))) is None


def test_any_rank_that_runs_out_of_memory_warns_with_the_advice(monkeypatch):
    def train():
        raise torch.OutOfMemoryError("CUDA out of memory")

    run = manual(f"--{RANKS}=2")
    make_tiny_model(model_folder(run), 0)
    run.write()
    monkeypatch.setenv(RUN_ENV, str(run.run_folder.path))
    monkeypatch.setenv(SECRET_ENV, "secret")
    monkeypatch.setenv("RANK", "1")
    with pytest.raises(torch.OutOfMemoryError, match=SPLIT):
        entry._train(train)
    (warning,) = read_events(run.run_folder.events)
    assert warning.cause.startswith("trainer-0.1 ran out of GPU memory: lower training.local_b")
