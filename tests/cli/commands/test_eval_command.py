"""`torchtitan eval` without engines: its job, prompts, figures and refusals."""

import json
import os
import tempfile
from pathlib import Path
from types import SimpleNamespace

import pytest
import start_rules
from scripted_evaluation import evaluate_sets
from upgrade import harness
from upgrade.releases import FOURTH

from torchtitan_rl_ft.base.host import gpus
from torchtitan_rl_ft.cli import dispatch
from torchtitan_rl_ft.cli.commands.evaluate import text
from torchtitan_rl_ft.cli.commands.evaluate.job import _KEPT
from torchtitan_rl_ft.config import markers
from torchtitan_rl_ft.config.derived.evaluation import GREEDY, EvalRequest
from torchtitan_rl_ft.config.errors import ConfigError
from torchtitan_rl_ft.config.loading.toml_file import shipped
from torchtitan_rl_ft.config.planning.engine_sharding import Sharding
from torchtitan_rl_ft.config.planning.job_plan import Host, JobPlan
from torchtitan_rl_ft.config.planning.placement import engine_arguments
from torchtitan_rl_ft.config.resolve import resolve
from torchtitan_rl_ft.config.schema.keys import load_schema
from torchtitan_rl_ft.job.preflight.auto_layout import Planner
from torchtitan_rl_ft.job.preflight.inputs import opened
from torchtitan_rl_ft.models.tiny import make_tiny_model
from torchtitan_rl_ft.rollout.evaluation.sets import evaluation_sets
from torchtitan_rl_ft.weights.export import writer

DEBUG = "rl_ft_debug.toml"
CARDS = [gpus.Gpu(str(i), 80 << 30) for i in range(2)]


@pytest.fixture
def started(monkeypatch, tmp_path):
    """Runs the command up to the start of its job."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(os, "environ", dict(os.environ))
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))

    def command(*words):
        found = SimpleNamespace()

        def start(job, *_):
            found.job, found.request = job, EvalRequest.of(job)
            raise KeyboardInterrupt

        monkeypatch.setattr(dispatch, "_check_and_run", start)
        found.code = dispatch.main(["eval", *map(str, words)])
        assert not list(tmp_path.glob("rl_ft-place-*"))
        return found

    return command


@pytest.mark.parametrize("count", [0, 1, 2])
@pytest.mark.parametrize("file", shipped())
def test_every_recipe_fits_this_host(started, file, count):
    with gpus.assume_gpus(CARDS[:count]):
        job = started(file).job
        if count:
            job = Planner(None).on_host(job, Host("", count, True, CARDS[:count]), None).job
        assert not start_rules.check(job).problems
    plan = JobPlan.of(job.sections)
    assert not (plan.trains or plan.on_cluster) and plan.devices_needed == max(1, count)
    (engines,) = plan.policy_engines
    assert Sharding.of(engine_arguments(job.sections.rollout, engines.group)) == Sharding()


def test_it_shares_no_service_with_the_job(started, tmp_path, capsys):
    keys = {
        "checkpoint.mirror": "/mirror",
        "metrics.enable_wandb": True,
        "observability.on_event": "true",
        "observability.status_port": 1234,
        "otel.endpoint": "http://127.0.0.1:1",
        "rollout.session_id": "kept",
        "rollout.external_urls": ["http://127.0.0.1:1"],
        "rollout.join_address": "127.0.0.1:1",
        "recovery.run_workload_inspector_server": True,
        "chaos.enable": True,
        "rl.dynamic_sampling": True,
    }
    (tmp_path / "job.toml").write_text("\n".join(f"{k} = {json.dumps(v)}" for k, v in keys.items()))
    job = started("job.toml", "--optimizer.lr=1", "--rollout.engines=3").job
    assert not any(map(job.get, keys)) and job.get("rollout.engines") == 3
    (warning,) = capsys.readouterr().err.splitlines()
    assert "optimizer.lr = 1.0 (command line) has no effect on an evaluation" in warning


def test_every_key_of_the_task_is_kept_unless_only_training_uses_it():
    flags = markers.SHAPES_REWARD, markers.SHAPES_SAMPLES
    flags += markers.SHAPES_SCORES, markers.SELECTS_PROMPTS
    keys = {key for flag in flags for key in load_schema().marked(flag)}
    assert {key for key in keys if not _KEPT.match(key)} == {
        "fault_tolerance.sync_steps",
        *("data.shuffle", "rl.filter", "rl.dynamic_sampling", "rl.loss_norm"),
        *("rl.advantage_norm", "rl.advantage_function", "rl.mask_off_policy_prefix"),
        *("rl.mask_truncated", "rl.overlong_buffer_tokens", "rl.overlong_penalty"),
        "rl.teacher",
    }


def test_it_takes_only_idle_gpus(started, monkeypatch):
    monkeypatch.setattr(gpus, "memory_in_use", lambda: [gpus.GpuUse(CARDS[0], 2 << 30)])
    with gpus.assume_gpus(CARDS):
        started(DEBUG)
    assert os.environ["CUDA_VISIBLE_DEVICES"] == "1"


def test_prompts_and_sampling(started, tmp_path):
    rows = (json.dumps({"prompt": f"{n}>", "answer": "x"}) for n in range(100))
    (tmp_path / "rows.jsonl").write_text("\n".join(rows))
    data = '[data]\npath = "rows.jsonl"\nshuffle = false\napply_chat_template = false'
    (tmp_path / "job.toml").write_text(f"rl.eval_temperature = 0.5\n{data}")

    def chosen(*words):
        found = started("job.toml", *words)
        with opened(found.job) as inputs:
            (only,) = evaluation_sets(
                inputs.source, found.job.sections, inputs.codec, found.request
            )
        return only, [prompt.index for prompt in only.prompts]

    (train, trained), (held, held_out) = chosen("--prompts=500"), chosen("--split=held-out")
    assert sorted(trained + held_out) == list(range(100))
    assert [(s.samples, s.sampling.temperature) for s in (train, held)] == [(8, 1.0), (8, 0.5)]
    few, indices = chosen("--prompts=10", "--samples=1")
    assert len(indices) == 10 and max(indices) > 50 and few.sampling == GREEDY
    assert set(chosen("--split=held-out", "--prompts=3")[1]) < set(held_out)
    with pytest.raises(ConfigError, match="holds out no prompts"):
        chosen("--split=held-out", "--rl.eval_prompts=0")
    with pytest.raises(ConfigError, match="no prompt fits"):
        chosen("--rollout.max_prompt_tokens=1")


def test_refusals_and_a_killed_run_of_a_release(started, tmp_path, capsys, monkeypatch):
    run = harness.unpack(tmp_path, FOURTH)
    before = {path: path.is_file() and path.read_bytes() for path in run.rglob("*")}
    for words, problem in {
        (run, "--step=99", "--out=new"): "step 99 has no complete checkpoint; kept steps: ",
        (run, "--step=2", "--model=m"): "leave one out",
        (run, "--out", run): "already exists",
        (run, "--rl.eval_prompts=999"): "prompts that the run has trained on",
        (run / "journal",): "is not a run folder",
        (): "no job was given",
    }.items():
        assert started(*words).code == 2
        _, line = capsys.readouterr().err.split("torchtitan: error: ")
        assert problem in line
    assert started(run).request.step > 0 and not (tmp_path / "new").exists()
    monkeypatch.setattr(writer, "write_weights", lambda *_: Path("/dev/full").write_text("x"))
    assert started(run).code == 2 and "--out or TMPDIR" in capsys.readouterr().err
    assert {path: path.is_file() and path.read_bytes() for path in run.rglob("*")} == before


def test_a_run_with_an_unused_key_of_the_environment_is_evaluated(started, tmp_path):
    run = harness.unpack(tmp_path, FOURTH)
    job = started(run, "--environment.max_turns=3").job
    assert not start_rules.check(job).problems


def scored(rewards, pass_reward=None):
    job = resolve(["--rl.samples_per_prompt=2"])
    request = EvalRequest("", None, pass_reward, 0), job.sections
    found = evaluate_sets(rewards, request=request)
    found |= {"model": "m", "verdict": text.verdict(found, job)}
    return found, text.render(found, None)


def test_figures_count_failures_and_groups_of_the_size_of_training():
    rewards = {"": [[2, 2, 0.5, 2], [0.5, 0.5, "lowest", 0.5]]}
    found, shown = scored(rewards)
    assert [found[f"pass@{k}"] for k in (1, 2, 4)] == [3 / 8, 0.5, 0.5]
    assert (found["reward/mean"], found["groups"], found["no_signal"]) == (1, 4, 0.5)
    assert "a reward >= 1" in shown and "1 of 8 responses, which count as wrong" in shown
    assert scored(rewards, pass_reward=0)[0]["pass@1"] == 7 / 8
    assert not found["incomplete"] and "incomplete" not in shown


def test_missing_answers_are_shown_and_are_in_no_figure():
    found, shown = scored({"": [[2, 2, 3, 2], [2, 2, "timeout", 4]]})
    assert (found["reward/min"], found["pass@1"], found["declined_samples"]) == (2, 1, 0)
    assert (found["groups"], found["no_signal"]) == (3, 2 / 3)
    assert "\nincomplete 1 of 8 answers is missing: timeout\n" in shown
    assert "count as wrong" not in shown and "can teach" not in shown


@pytest.mark.parametrize(
    ("rewards", "words"),
    [
        ({"": [[0, 0], [1, 1]]}, "can teach the model nothing"),
        ({"": [[1, 1]] * 19 + [[0, 1]]}, "try harder prompts"),
        ({"a": [[0, 1]], "b": [[1]], "c": [[None]]}, "rewards differ in 100%"),
        ({"a": [[0, 1]], "c": [["dropped"]]}, "the evaluation is incomplete"),
        ({"": [["timeout", "timeout"]]}, "the evaluation is incomplete"),
        ({"": [[0], [1]]}, "the signal is unknown"),
        ({"": [[None, None]]}, "no response got a score"),
    ],
)
def test_verdicts(rewards, words):
    assert words in scored(rewards)[1]


def test_a_model_that_comes_with_an_adapter_needs_a_decision(started, tmp_path):
    model = make_tiny_model(tmp_path / "model", 0)
    (model / "lora_adapter").mkdir()
    (model / "lora_adapter/adapter_config.json").write_text("{}")
    (problem,) = start_rules.check(started(DEBUG, f"--model={model}").job).problems
    assert "would not be applied" in problem
    assert not start_rules.check(
        started(DEBUG, f"--model={model}", "--lora.adapter_path=").job
    ).problems
