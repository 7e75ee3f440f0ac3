"""The defaults, paths and rules of `[environment]`."""

import shlex
import sys

import pytest
from config_jobs import job
from start_rules import check

from torchtitan_rl_ft.config.derived.session_identity import frozen
from torchtitan_rl_ft.config.errors import ConfigError
from torchtitan_rl_ft.config.sections.rl import NUMBERED_ROWS
from torchtitan_rl_ft.models.tiny import make_tiny_model
from torchtitan_rl_ft.rollout.evaluation.series import series_of

GAME = "--environment.factory game.py:Game"
TOOLS = "--environment.tools game.py:look --data.path rows.jsonl"
SIZES = ("rollout.max_prompt_tokens", "rollout.max_response_tokens", "training.seq_len")


@pytest.fixture
def with_flags(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "game.py").write_text("import rules")
    text = '[model]\nhf_assets_path = "owner/model"\n'
    return lambda flags: job(tmp_path, text, *shlex.split(flags))


@pytest.mark.parametrize(
    "flags",
    [
        TOOLS,
        f"{GAME} {TOOLS}",
        f"{GAME} --data.system_prompt Play. --data.chat_template_kwargs '{{\"a\": 1}}'",
        GAME + """ --environment.options '{"secret": "elephants", "api_key": "EMPTY"}'""",
        "--environment.factory textarena:GuessTheNumber-v0-raw",
        "--environment.factory http://127.0.0.1:8000",
        "--environment.agent game.py:play",
        "--environment.factory gone.py:Game --rollout.debug_mode train_only",
    ],
)
def test_one_flag_gives_a_clean_job(with_flags, flags):
    report = check(with_flags(flags))
    assert (report.problems, report.warnings) == ([], [])


def test_a_factory_brings_its_own_rows_and_reward(with_flags):
    rl = with_flags(GAME).sections.rl
    assert (rl.reward, rl.data_source) == ([], NUMBERED_ROWS)
    assert with_flags(f"{GAME} --data.path rows.jsonl").sections.rl.reward == []
    assert with_flags(TOOLS).sections.rl.reward == "exact_match"
    rl = with_flags(f"{GAME} --rl.reward math --rl.data_source my:Rows").sections.rl
    assert (rl.reward, rl.data_source) == ("math", "my:Rows")


@pytest.mark.parametrize(
    ("flags", "sizes"),
    [
        ("", [2048, 4096, 6144]),
        ("--rollout.max_response_tokens 100", [2048, 100, 2176]),
        ("--training.seq_len 1536", [512, 1024, 1536]),
        ("--training.seq_len 1024 --rollout.max_prompt_tokens 600", [600, 424, 1024]),
        ("--model.hf_assets_path ''", [384, 128, 512]),
    ],
)
def test_token_limits_fit_one_another(with_flags, flags, sizes):
    assert list(map(with_flags(f"{GAME} {flags}").get, SIZES)) == sizes


@pytest.mark.parametrize(
    ("flags", "interval"),
    [
        ("", 128),
        ("--rollout.max_response_tokens 100", 16),
        ("--rollout.max_response_tokens 32768", 256),
        ("--recovery.partial_interval_tokens 0", 0),
    ],
)
def test_shorter_episodes_journal_their_open_replies_more_often(with_flags, flags, interval):
    assert with_flags(f"{GAME} {flags}").get("recovery.partial_interval_tokens") == interval


def test_token_limits_fit_the_context_of_the_model(with_flags, tmp_path):
    flags = f"{GAME} --model.hf_assets_path {make_tiny_model(tmp_path / 'model', 0)}"
    assert list(map(with_flags(flags).get, SIZES)) == [170, 341, 512]
    (problem,) = check(with_flags(f"{flags} --training.seq_len 640")).problems
    assert "a context of 512 tokens: lower training.seq_len" in problem


def test_paths_are_relative_to_the_job_file_and_keep_symlinks(tmp_path):
    (tmp_path / "t.py").touch()
    (tmp_path / "python").symlink_to(sys.executable)
    text = '[environment]\ntools = "t.py:a, t.py:b"\nfactory = "t.py:Game"\npython = "./python"'
    section = job(tmp_path, text).sections.environment
    assert section.tools == [f"{tmp_path}/t.py:a", f"{tmp_path}/t.py:b"]
    assert (section.factory, section.python) == (f"{tmp_path}/t.py:Game", f"{tmp_path}/python")
    registered = job(tmp_path, '[environment]\nfactory = "textarena:t.py:Mine-v0"')
    assert registered.sections.environment.factory == f"textarena:{tmp_path}/t.py:Mine-v0"
    assert not check(registered).problems


@pytest.mark.parametrize(
    ("flags", "problem"),
    [
        (f"{GAME} --environment.agent game.py:play", "a job has one environment"),
        (f"{TOOLS} --environment.factory skyrl:gsm8k", "only a class can be combined"),
        (f"{TOOLS} --environment.options '{{\"a\": 1}}'", "only a factory or an agent takes"),
        (f"{GAME} --environment.endpoint_address host:8300", "only an agent has an endpoint"),
        ("--environment.agent game.py:play --environment.endpoint_address host", "write HOST:PORT"),
        (f"{TOOLS} --rl.reward []", "rl.reward must be written"),
        (f"{GAME} --rl.reward none", "or be [] for the environment's reward"),
        (f"{GAME}?size=4", "takes environment.options"),
        (f"{GAME} --environment.python .", "this is a folder"),
        (f"{GAME} --environment.python venv/bin/python", "the interpreter does not exist"),
        (f"{GAME} --data.eval_path test.jsonl", "no effect without data.path"),
        ("--environment.tools game.py", "must be written file.py:function"),
        ("--environment.tools game.py:a,gone.py:b", "the file gone.py does not exist"),
        ("--environment.factory Wordle-v0", "textarena:ID"),
        ("--environment.factory textarena:", "textarena:ID"),
        ("--environment.factory localhost:8000", "http://HOST:PORT"),
        ("--environment.factory http://localhost:port", "http://HOST:PORT"),
        (f"{TOOLS} --environment.factory http://me:hunter2@localhost", "secrets do not belong"),
        ("--environment.factory ws://localhost/ws?token=hunter2", "secrets do not belong"),
        (TOOLS + """ --environment.options '{"a": {"api_key": "sk-hunter2"}}'""", "secrets do"),
    ],
)
def test_a_mistake_gets_one_error(with_flags, flags, problem):
    report = check(with_flags(flags))
    (found,) = report.problems
    assert problem in found and "hunter2" not in str(report)


@pytest.mark.parametrize(
    ("flags", "warning"),
    [
        ("--data.path rows.jsonl --rl.data_source game.py:Rows", "has no effect with data.path"),
        (f"{TOOLS} --environment.max_turns 1", "never sees the result"),
        (f"{GAME} --environment.max_reply_tokens 4096", "none for another turn"),
        ("--environment.factory skyrl:gsm8k --environment.max_calls 2", "has no effect"),
    ],
)
def test_a_doubtful_value_gets_one_warning(with_flags, flags, warning):
    (found,) = check(with_flags(flags)).warnings
    assert warning in found


def test_values_that_would_be_lost_are_refused(with_flags, tmp_path):
    with pytest.raises(ConfigError, match="given twice; list the tools"):
        with_flags(f"{TOOLS} --environment.tools game.py:walk")
    with pytest.raises(ConfigError, match=r"""as JSON: --environment.options '{"size": """):
        with_flags(f"{GAME} --environment.options.size 4")
    with pytest.raises(ConfigError, match=r"job.toml: environment.options: .* a date"):
        job(tmp_path, "[environment]\noptions = {today = 2024-01-31}")


def test_a_kept_session_accepts_other_workers_but_no_other_environment(with_flags):
    kept = frozen(with_flags(GAME))
    assert frozen(with_flags(f"{GAME} --environment.workers 8 --environment.timeout_s 9")) == kept
    assert frozen(with_flags(f"{GAME}2")) != kept


def test_evaluations_of_another_environment_are_another_series(with_flags, tmp_path):
    def series(flags):
        return series_of(with_flags(f"{flags} --job.dump_folder ."), [])

    assert series(GAME) == series(f"{GAME} --environment.workers 8") == 0
    assert series(f"{GAME} --environment.max_turns 3") == 1
    assert series(f"{GAME} --environment.options '{{\"size\": 5}}'") == 2
    assert [series(f"--environment.factory textarena:{name}") for name in "ABA"] == [3, 4, 3]
    (tmp_path / "rules.py").write_text("SIZE = 5")
    assert series(GAME) == 5
