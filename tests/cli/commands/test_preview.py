"""`torchtitan init` and `preview`, what `check` opens, and the defaults of a job with data."""

import json
import sys
from contextlib import closing
from pathlib import Path
from types import SimpleNamespace

import pytest
import start_rules
from chat_models import byte_tokenizer, save_tokenizer
from tool_models import save_tool_model

from torchtitan_rl_ft import cli
from torchtitan_rl_ft.base.events.log import EventLog, read_events
from torchtitan_rl_ft.config.resolve import resolve
from torchtitan_rl_ft.models.tiny import make_tiny_model

TINY = ("--model.hf_assets_path", "")


@pytest.fixture
def run(tmp_path, monkeypatch, capfd):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", list(sys.path))
    Path("sums.csv").write_text("question,answer\n1+2,03\n10+20,30\n")
    Path("job.toml").write_text('[data]\npath = "sums.csv"\n')
    return lambda *argv: (cli.main(argv), *capfd.readouterr())


def test_json_is_alone_on_stdout(run):
    Path("r.py").write_text("print('loaded')\ndef f(solution_str): return len(solution_str)")
    code, out, err = run(
        *("preview", "job.toml", "--json", "--rl.reward", "r.py:f,exact_match"),
        *("--response", "--rl.x", "--rollout.max_prompt_tokens", "4"),
    )
    assert code == 0, err
    found = json.loads(out)
    assert [found[k] for k in ("rows", "prompt", "answer", "reward")] == [2, "1+2", "03", 6]
    assert found["prompt_tokens"]["max"] == 5
    assert "1 of 2 prompts are too long" in err


def test_text_shows_the_prompt_without_control_characters(run):
    Path("sums.csv").write_text("question,answer\n1\x1b[2J,3\n")
    code, out, _ = run("preview", "job.toml", "--response", "3")
    assert code == 0
    assert "first prompt     1\\x1b[2J\n" in out and "reward           1\n" in out


def test_text_says_that_a_row_has_no_answer(run):
    Path("sums.csv").write_text("question\n1+2\n")
    Path("r.py").write_text("def f(solution_str): return len(solution_str)")
    code, out, err = run("preview", "job.toml", "--rl.reward", "r.py:f")
    assert code == 0 and "first answer     (the row has none)" in out, err


def test_a_plug_in_source_is_previewed(run):
    found = json.loads(run("preview", "rl_ft.toml", "--json")[1])
    assert found["answer"] == "".join(sorted(found["prompt"][:2])) and "reward" not in found


@pytest.mark.parametrize("command", [("check",), ("preview", "--response", "3")])
@pytest.mark.parametrize(
    ("keys", "message"),
    [
        (("--data.path", "nothing.csv"), "nothing.csv"),
        (("--rl.reward", "nothing.py:f"), "the file nothing.py does not exist"),
        (("--rl.reward", "r.py:f"), "r.py:f failed on prompt '1+2'"),
        (("--rl.reward", "maths"), "built in: exact_match, math"),
        (("--rl.reward_weights", "1,2"), "one weight for each reward"),
    ],
)
def test_bad_input_is_one_error(run, command, keys, message):
    Path("r.py").write_text("def f(solution_str): raise KeyError('level')")
    code, _, err = run(*command, "job.toml", *keys)
    (error,) = [line for line in err.splitlines() if ": error: " in line]
    assert code == 2 and message in error and "Traceback" not in err


@pytest.mark.parametrize(
    ("keys", "message"),
    [
        (("--data.answer_key", "result"), "'question', 'answer'"),
        (("--rollout.max_prompt_tokens", "2"), "the prompts are too long (3 to 5 tokens)"),
    ],
)
def test_a_run_with_bad_data_starts_nothing(run, keys, message):
    code, _, err = run("run", "job.toml", *keys)
    assert code == 2 and message in err and not Path("outputs").exists()


@pytest.mark.parametrize("command", ["preview", "check", "run"])
def test_a_prompt_that_the_model_cannot_read_is_refused(run, command):
    save_tokenizer(make_tiny_model("chat", 0))
    code, _, err = run(command, "job.toml", "--model.hf_assets_path=chat")
    assert code == 2 and "266 tokens and it has 16 embeddings" in err


def test_an_argument_that_the_chat_template_ignores_is_refused(run, monkeypatch):
    Path("chat.jinja").write_text("{{ messages[-1].content }}{{ enable_thinking }}")
    keys = "--data.chat_template=chat.jinja", '--data.chat_template_kwargs={"enable_thnking": 0}'
    code, _, err = run("run", "job.toml", *keys)
    assert code == 2 and "did you mean 'enable_thinking'?" in err and not Path("outputs").exists()
    monkeypatch.setattr(
        "torchtitan_rl_ft.job.preflight.input_checks.opened.holds_run", lambda job: True
    )
    code, _, err = run("preview", "job.toml", *keys)
    assert code == 0 and "does not use 'enable_thnking'" in err, err


def test_preview_shows_what_a_job_sends_and_scores(run):
    tokenizer = byte_tokenizer()
    tokenizer.enable_truncation(4)
    tokenizer.add_tokens(["<unused>"])
    save_tokenizer(save_tool_model(Path("chat"), tags=()), tokenizer)
    Path("r.py").write_text("def f(solution_str): return solution_str == '<answer>3</answer>'")
    _, out, err = run(
        *("preview", "job.toml", "--json", "--model.hf_assets_path", "chat"),
        *("--rl.reward", "r.py:f", "--response", "<answer>3</answer><|close|>more"),
    )
    found = json.loads(out)
    assert found["prompt"] == "<|open|>user\n1+2<|close|>\n<|open|>assistant\n"
    assert found["prompt_ids"] == byte_tokenizer().encode(found["prompt"]).ids
    assert (found["response_tokens"], found["reward"]) == (4, 1)
    assert "embeddings" not in err  # no prompt has the token that lacks one
    assert "no higher" not in err  # a reward need not use the reference


@pytest.mark.parametrize("missing", [[], ["model.safetensors"], ["config.json"]])
def test_an_adapter_must_be_merged(run, missing):
    (make_tiny_model("tuned", 0) / "adapter_config.json").write_text("{}")
    for name in missing:
        Path("tuned", name).unlink()
    code, _, err = run("preview", "job.toml", "--model.hf_assets_path", "tuned")
    assert code == 2 and "merge that into its base model first" in err


def test_a_run_prints_and_records_the_warnings_of_preview_and_check(run, monkeypatch, tmp_path):
    def run_job(resolved, start, specs, session, warnings, *_):
        with closing(EventLog(Path("events"), run="r", role="s", name="s")) as events:
            warnings.record(events)
        return 0

    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    monkeypatch.setattr("torchtitan_rl_ft.job.roles.supervisor.run_job", run_job)
    monkeypatch.setattr("psutil.virtual_memory", lambda: SimpleNamespace(total=1 << 20))
    Path("test.csv").write_text("question,answer\n100+200,300\n")
    code, _, err = run(
        *("run", "job.toml", "--rollout.max_prompt_tokens", "4", "--data.eval_path", "test.csv"),
        *("--rl.max_policy_age", "1", "--rollout.weight_transport", "disk"),
    )
    assert code == 0, err
    recorded = " ".join(event.cause for event in read_events(Path("events")))
    for text in (
        "1 of 2 prompts",
        "1 of 1 evaluation prompts",
        "ignores max_policy_age",
        "does not fit",
    ):
        assert err.count(text) == recorded.count(text) == 1


def test_init_writes_a_short_job_that_works_from_another_folder(run):
    assert run("init", "my job")[0] == 0
    task = Path("my job/job.toml").read_text()
    assert len([line for line in task.splitlines() if line and not line.startswith("#")]) < 20
    answer = json.loads(Path("my job/data.jsonl").read_text().splitlines()[0])["answer"]
    for job in ("my job/job.toml", "smollm2_135m.toml"):
        code, out, err = run("preview", job, *TINY, "--json", "--response", answer)
        assert code == 0, err
        assert (json.loads(out)["rows"], json.loads(out)["reward"]) == (500, 1)


def test_init_overwrites_nothing(run):
    code, _, err = run("init", ".")
    assert code == 2 and "would overwrite job.toml" in err
    assert "sums.csv" in Path("job.toml").read_text() and not Path("reward.py").exists()


def test_a_path_on_the_command_line_is_in_the_working_folder(run, tmp_path):
    run("init", "a")
    Path("data.jsonl").touch()
    job = ["--job.config_file", "a/job.toml"]
    assert resolve(job).get("data.path") == str(tmp_path / "a/data.jsonl")
    assert resolve([*job, "--data.path", "data.*"]).get("data.path") == str(tmp_path / "data.*")


def test_defaults_for_a_real_model_come_with_data_path():
    model = ["--model.hf_assets_path", "someone/model"]
    job = resolve([*model, "--data.path", "x.csv", "--rollout.max_response_tokens", "4000"])
    assert start_rules.check(job).problems == []
    assert job.get("training.seq_len") == 5120
    assert job.get("fault_tolerance.group_size") == 2
    assert job.origins["rl.eval_interval"] == "default with data.path"
    assert resolve([]).get("rollout.max_response_tokens") == 16
