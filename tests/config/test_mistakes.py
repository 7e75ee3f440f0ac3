"""A value that would give another result than the user expects is refused, until a key says that it
is meant. A run that already has it still resumes."""

import json
import shlex

import pytest
from start_rules import check
from upgrade.harness import unpack

from torchtitan_rl_ft.cli import main
from torchtitan_rl_ft.config.resolve import resolve

GROUP = [{"pattern": ".*", "optimizer_name": "AdamW", "optimizer_kwargs": {"weight_decy": 0}}]
FACTORY = "--optimizer.optimizer_factory_kwargs_by_name"
COSINE = "--lr_scheduler.decay_type=cosine"
MISTAKES = [  # (the job's keys, a part of the error, the keys with which the user decides)
    ("--rl.samples_per_prompt=1", "learns nothing", "--rl.check_reward=false"),
    ("--rollout.temperature=0", "learns nothing", "--rl.check_reward=false"),
    ("--rollout.top_k=1", "learns nothing", "--rl.check_reward=false"),
    ("--debug.seed=3", "set rl.seed", "--rl.seed=3"),
    ("--model.hf_assets_path=org/model --model.init_seed=3", "set rl.seed", "--rl.seed=3"),
    ("--rl.loss=gspo --rl.clip_against=engine", "rounding noise", "--rl.clip_ratio_high=0.2"),
    ("--lora.alpha=3", "set lora.rank", "--lora.rank=0"),
    ("--lora.targets=q_proj", "set lora.rank", "--lora.rank=2"),
    ("--rl.teacher_coef=0.5", "set rl.teacher", "--rl.teacher="),
    ("--rl.overlong_penalty=2", "set rl.overlong_buffer", "--rl.overlong_buffer_tokens=1"),
    ("--chaos.faults='kill serving at step 1'", "set chaos.enable", "--chaos.enable=false"),
    ("--environment.max_turns=3", "without environment.tools", "--environment.factory="),
    ("--environment.tools=os:getcwd", "set data.path", "--rl.data_source=own:Prompts"),
    (
        "--lr_scheduler.total_steps=50",
        "set lr_scheduler.decay_type",
        "--lr_scheduler.decay_ratio=0",
    ),
    (f"{COSINE} --lr_scheduler.total_steps=50", "would be 0", "--lr_scheduler.min_lr_factor=0"),
    (
        r"--data.path=a.csv --data.prompt_template='{q}\n{list}'",
        "two characters",
        "--data.prompt_template='Write \\n.\n{q}'",
    ),
    (
        "--job.config_file=qwen3_4b_lora_1gpu.toml --lora.rank=0 --job.use_gpus=false",
        "add --training.dtype float32",
        "--training.dtype=bfloat16",
    ),
    ("--lr_scheduler.decay_ratio=-1", "would not decay", None),
    (f"--optimizer.param_groups='{json.dumps(GROUP)}'", "'weight_decay'?", None),
    (FACTORY + """='{"SGD": {"momentum": 0.9}}'""", "no parameter uses SGD", None),
    ("""--rollout.engine_args='["--context-length=8"]'""", "reject the longest", None),
    (
        "--checkpoint.initial_load_path=/x --checkpoint.enable=false --rollout.journal=false",
        "would not be loaded",
        None,
    ),
]


def job(run, keys):
    return resolve([f"--job.dump_folder={run}", *shlex.split(keys)])


@pytest.mark.parametrize(("keys", "error", "decision"), MISTAKES, ids=[m[0] for m in MISTAKES])
def test_a_mistake_gets_one_error(tmp_path, keys, error, decision):
    (problem,) = check(job(tmp_path, keys)).problems
    assert error in problem
    if decision:
        assert check(job(tmp_path, f"{keys} {decision}")).problems == []


@pytest.mark.parametrize("command", ["check", "run"])
def test_the_commands_refuse_it_and_create_nothing(tmp_path, capsys, command):
    run, quick = tmp_path / "run", ["--quick"] * (command == "check")
    assert main([command, *quick, "rl_ft.toml", f"--job.dump_folder={run}", "--debug.seed=3"]) == 2
    (error,) = [line for line in capsys.readouterr().err.splitlines() if "error:" in line]
    assert "debug.seed = 3" in error and not run.exists()


def test_a_run_keeps_its_mistake_but_gets_no_new_one(tmp_path):
    job(run := unpack(tmp_path), "--debug.seed=3").write()
    kept = check(job(run, "--debug.seed=3"))
    assert kept.problems == [] and "set rl.seed" in kept.warnings[0]
    assert "set rl.seed" in check(job(run, "--debug.seed=4")).problems[0]


def test_a_resume_cannot_shorten_the_context(tmp_path):
    short = """--rollout.engine_args='["--context-length=8"]'"""
    job(run := unpack(tmp_path), "").write()
    assert "reject the longest" in check(job(run, short)).problems[0]
    job(run, short).write()
    assert check(job(run, short)).problems == []


def test_a_run_that_is_still_in_its_mirror_keeps_its_mistake(tmp_path):
    report = check(job(tmp_path, "--debug.seed=3"), continues=True)
    assert report.problems == [] and len(report.warnings) == 1


@pytest.mark.parametrize(
    ("keys", "expected"),
    [
        ("", (0.2, 0.2, "token")),
        ("--rl.loss=gspo", (3e-4, 4e-4, "sample")),
        ("--rl.loss=cispo", (1.0, 0.2, "token")),
        ("--rl.loss=gspo --rl.clip_ratio_low=0.2 --rl.loss_norm=token", (0.2, 4e-4, "token")),
    ],
)
def test_a_loss_brings_its_own_clip_and_average(tmp_path, keys, expected):
    made = job(tmp_path, f"--rl.updates_per_batch=2 {keys}")
    rl, report = made.sections.rl, check(made)
    assert (rl.clip_ratio_low, rl.clip_ratio_high, rl.loss_norm) == expected
    assert report.problems + report.warnings == []


def test_a_released_gspo_run_keeps_its_clip_and_average(tmp_path):
    path = unpack(tmp_path) / "config.resolved.json"
    stored = json.loads(path.read_text())
    stored["values"]["rl"]["loss"], stored["origins"]["rl.loss"] = "gspo", "command line"
    path.write_text(json.dumps(stored))
    rl = job(path.parent, "--rl.loss=gspo").sections.rl
    assert (rl.clip_ratio_low, rl.clip_ratio_high, rl.loss_norm) == (0.2, 0.2, "token")
