"""The limits of a real model, and the order in which limits expire."""

import json
from pathlib import Path

import pytest
from start_rules import check, said_by
from upgrade.harness import unpack

from torchtitan_rl_ft.config import resolve as resolving
from torchtitan_rl_ft.config.loading.conditional_defaults import defaults_in
from torchtitan_rl_ft.config.loading.limit_order import PHASE, PHASES, SILENCE, SUM, VOTE
from torchtitan_rl_ft.config.markers import Case
from torchtitan_rl_ft.job.preflight.rules.replica_groups import timeouts, warnings
from torchtitan_rl_ft.models.tiny import make_tiny_model
from torchtitan_rl_ft.supervisor.hang_limits import job_limits

ROOT = Path(__file__).parents[2]
RECIPES = [*ROOT.glob("configs/*.toml")]
MODEL = "--model.hf_assets_path Qwen/Qwen3-8B --fault_tolerance.enable"
QUORUM = "fault_tolerance.quorum_timeout_s"
PER_PHASE = f"--recovery.enable_ft_package --{PHASES}"


@pytest.fixture(autouse=True)
def empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def job(words=""):
    return resolving.resolve(f"{MODEL} {words}".split())


def problems(resolved):
    """What the rules on time limits refuse, or warn of."""
    return said_by(timeouts, resolved) + said_by(warnings, resolved)


@pytest.mark.parametrize("words", ["", "--data.path rows.jsonl", "--model.hf_assets_path ."])
def test_a_pretrained_model_gets_real_size_defaults(words):
    resolved = job(words)
    defaults = {key: rule.value for key, rule in defaults_in([Case.REAL_SIZE]).items()}
    assert {key: resolved.get(key) for key in defaults} == defaults
    assert not any(map(resolved.given, defaults)) and not problems(resolved)
    rollout = resolved.sections.rollout
    assert rollout.health_check_interval + rollout.health_check_timeout == 180


def test_an_older_run_keeps_the_defaults_that_it_began_with():
    run = unpack(Path.cwd())  # its release had no defaults for a pretrained model
    stored = json.loads((path := run / "config.resolved.json").read_text())
    began = stored["values"]
    began["checkpoint"]["keep_latest_k"], began["training"]["local_batch_size"] = 10, 8
    began["fault_tolerance"]["process_group_timeout_ms"] = 10_000
    began["model"]["hf_assets_path"] = job().get("model.hf_assets_path")
    stored["origins"] = dict.fromkeys(stored["origins"], "default")
    stored["origins"]["model.hf_assets_path"] = "command line"
    path.write_text(json.dumps(stored))
    for _ in range(2):
        (resumed := job(f"--job.dump_folder {run}")).write()
        assert resumed.get("checkpoint.keep_latest_k") == 10
        assert resumed.get("training.local_batch_size") == 8
        assert resumed.get(SUM) == 10_000 and not problems(resumed)


def test_the_recipes_are_in_order(monkeypatch):
    monkeypatch.setattr(resolving, "on_gpus", lambda values: True)
    assert len(RECIPES) > 5
    for recipe in RECIPES:
        resolved = resolving.resolve(["--job.config_file", str(recipe)])
        assert not problems(resolved), recipe
        assert job_limits(resolved).silence_s < resolved.get(QUORUM)


@pytest.mark.parametrize(
    ("words", "key", "value"),
    [
        (f"--{PHASE} 100", SUM, 80_000),
        (f'{PER_PHASE} ["reduce=20"]', SUM, 16_000),
        ("--comm.init_timeout_seconds 200", SUM, 128_000),
        ("--fault_tolerance.manager_timeout_s 30", SUM, 24_000),
        (f"--{SILENCE} 400", QUORUM, 500),
        (
            f"--{SUM} 800000 --fault_tolerance.manager_timeout_s 900 "
            "--comm.train_timeout_seconds 900 --comm.init_timeout_seconds 999",
            PHASE,
            1000,
        ),
    ],
)
def test_an_unset_limit_follows_a_set_one(words, key, value):
    resolved = job(words)
    assert resolved.get(key) == value and not problems(resolved)
    assert any(note.startswith(key) for note in resolved.notes)


@pytest.mark.parametrize(
    ("words", "text"),
    [
        (f"--{SUM} 100000 --{PHASE} 100", "a healthy group is killed"),
        (f'--{SUM} 30000 {PER_PHASE} ["first_reduce=20"]', "a healthy group is killed"),
        (f"--{SILENCE} 90 --{QUORUM} 60", "healthy trainers give up"),
        (f"--{SILENCE} 90 --recovery.batch_wait_timeout_s 60", "healthy trainers give up"),
    ],
)
def test_an_order_that_would_end_a_healthy_role_gets_a_warning(words, text):
    assert not said_by(timeouts, job(words))
    assert sum(text in warning for warning in check(job(words)).warnings) == 1


def test_a_limit_below_one_heartbeat_is_refused():
    (problem,) = said_by(timeouts, job(f"--{SILENCE} 0.5"))
    assert "between two heartbeats" in problem


@pytest.mark.parametrize(
    ("words", "key", "value"),
    [
        ("--data.path a.csv", VOTE, 300),
        ("--data.path a.csv --comm.init_timeout_seconds 200", VOTE, 160),
        (f"--data.path a.csv --{SILENCE} 400", "fault_tolerance.quorum_retries", 499),
        ("--weights.stall_timeout_s 60", "weights.fetch_timeout_s", 720),
        ("--observability.ettr_window_s 20", "observability.ettr_sample_s", 2),
    ],
)
def test_a_derived_limit_follows_its_key(words, key, value):
    resolved = job(words)
    assert resolved.get(key) == value and not problems(resolved)
    assert resolved.with_overrides([]).values == resolved.values


@pytest.mark.parametrize(
    ("words", "limits"),
    [
        ("", (256, 256)),
        ("--rollout.max_response_tokens 100", (412, 100)),
        ("--training.seq_len 256", (128, 128)),
    ],
)
def test_unset_token_limits_fit_the_context(tmp_path, words, limits):
    model = make_tiny_model(tmp_path / "short", 0)  # 512 positions
    resolved = job(f"--data.path a.csv --model.hf_assets_path {model} {words}")
    rollout = resolved.sections.rollout
    assert (rollout.max_prompt_tokens, rollout.max_response_tokens) == limits
    assert resolved.get("training.seq_len") == sum(limits)
